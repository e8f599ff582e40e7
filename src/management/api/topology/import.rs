//! Imports definitions exported by Leveret or by RabbitMQ 3.8 to 4.x, for the HTTP API, the command line, startup and migrations.
//!
//! An import has two phases. [`plan`] turns the documents into topology commands, and tries them on a copy of the topology. Only then
//! does this module submit them. Importing is idempotent, so an import that was interrupted can be repeated.

mod plan;
mod rows;
#[cfg(test)]
mod test;

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use multer::Multipart;
use serde_json::Value;

pub use self::plan::Document;
pub(super) use self::plan::RefusedRow;
use self::plan::{ImportChange, ImportPlanner, ImportStep, Plan};
use super::policies;
use crate::api::internal::context;
use crate::api::queue::queue_pause;
use crate::api::web::auth::ApiUser;
use crate::api::web::error::ApiError;
use crate::api::web::request::JsonBody;
use crate::api::{Api, ApiOptions, ApiResponse, Context, HandlerResult};
use leveret_base::{BrokerError, ClusterLevel};
use leveret_core::DirectClient;
use leveret_core::deadline::{allow_wait, has_timed_out};
use leveret_topology::{MembersCommand, Topology, TopologyCommand};

/// The number of steps that are submitted concurrently, so that many share one entry of the topology's log.
const CONCURRENCY: usize = 64;
/// Planning restarts the request's time limit this often. It does no I/O, so it cannot stall.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub async fn post_definitions(context: &Context) -> HandlerResult {
    let content_type = context.request.header("content-type").unwrap_or_default();
    if !content_type.starts_with("multipart/form-data") {
        context.request.require_json_content_type()?;
        import_request(context, &context.request.body).await?;
        return Ok(ApiResponse::NoContent);
    }
    let form = multipart_form(context, content_type).await?;
    let file = form.get("file");
    let file = file.ok_or_else(|| ApiError::bad_request("malformed form"))?;
    import_request(context, file).await?;
    // A web page that submits the form can specify where to redirect afterwards.
    Ok(match form.get("redirect") {
        Some(location) => ApiResponse::SeeOther(String::from_utf8_lossy(location).into_owned()),
        None => ApiResponse::NoContent,
    })
}

/// Parses a multipart form into its fields, by name.
async fn multipart_form(
    context: &Context,
    content_type: &str,
) -> Result<HashMap<String, Bytes>, ApiError> {
    let malformed = |_| ApiError::bad_request("malformed form");
    let boundary = multer::parse_boundary(content_type).map_err(malformed)?;
    let body = Ok::<_, !>(Bytes::copy_from_slice(&context.request.body));
    let mut multipart_form = Multipart::new(stream::iter([body]), boundary);
    let mut fields = HashMap::new();
    while let Some(field) = multipart_form.next_field().await.map_err(malformed)? {
        if let Some(name) = field.name().map(str::to_owned) {
            fields.insert(name, field.bytes().await.map_err(malformed)?);
        }
    }
    Ok(fields)
}

/// Imports a client's document, and waits until its policies are in effect.
async fn import_request(context: &Context, file: &[u8]) -> Result<(), ApiError> {
    if file.trim_ascii().is_empty() {
        return Err(ApiError::bad_request("not_json: the file is empty"));
    }
    let body = JsonBody::read_file(file)?;
    let topology = context.node().topology();
    let version = topology.policies_version();
    let result = import(context, vec![Document::unnamed(body)]).await;
    if topology.policies_version() != version {
        policies::await_in_effect(context).await;
    }
    result
}

/// Imports the configured files as one document, before clients are accepted.
///
/// # Errors
/// Names the file and the object that was refused, in which case nothing has changed.
pub async fn import_at_startup(api: &Arc<Api>, files: Vec<Document>) -> Result<(), ApiError> {
    let context = context(api, ApiUser::default());
    if !api.options.skips_unchanged_definitions {
        return import(&context, files).await;
    }
    let content =
        serde_json::json!(Vec::from_iter(files.iter().map(|file| &file.body.0))).to_string();
    let digest = ring::digest::digest(&ring::digest::SHA256, content.as_bytes());
    let (name, value) = (
        super::policies::IMPORTED_HASH.to_owned(),
        leveret_amqp::AMQPValue::LongString(digest.as_ref().to_vec().into()),
    );
    api.node
        .cluster
        .sync_topology()
        .await
        .map_err(BrokerError::from)?;
    if api.read_topology(|topology| topology.parameter_table().global(&name) == Some(&value)) {
        tracing::info!("the definitions have not changed since their last import, and are skipped");
        return Ok(());
    }
    import(&context, files).await?;
    let record = leveret_topology::SettingsCommand::PutGlobal { name, value };
    context.change_settings(record).await
}

/// Imports the valid rows of a document, and returns the others.
pub(crate) async fn import_valid_rows(
    api: &Arc<Api>,
    body: JsonBody,
) -> Result<Vec<RefusedRow>, ApiError> {
    let context = context(api, ApiUser::default());
    let plan = prepare(&context, vec![Document::unnamed(body)]).await?;
    apply(&context, &plan).await?;
    Ok(plan.refusals)
}

/// Checks a row that depends on no other object, as an empty vhost of a cluster at the newest feature level would.
pub(crate) fn check_row(section: &str, row: &Value) -> Result<(), ApiError> {
    let options = ApiOptions::default();
    let mut planner = ImportPlanner::new(Topology::new(), &options, None, Some("/"));
    let level = ClusterLevel::NEWEST;
    planner.try_command(TopologyCommand::Members(MembersCommand::EnableLevel {
        level,
    }))?;
    planner.try_command(TopologyCommand::AddVhost {
        name: "/".to_owned(),
        default_queue_type: String::new(),
    })?;
    let body = [(section.to_owned(), Value::Array(vec![row.clone()]))];
    let (mut plan, _) = planner.plan(&[Document::unnamed(JsonBody(body.into_iter().collect()))])?;
    plan.refusals.pop().map_or(Ok(()), |one| Err(one.error))
}

async fn import(context: &Context, documents: Vec<Document>) -> Result<(), ApiError> {
    let plan = prepare(context, documents).await?;
    match plan.refusals.first() {
        Some(refusal) => Err(ApiError::bad_request(refusal.to_string())),
        None => apply(context, &plan).await,
    }
}

/// Plans an import against the cluster's current topology.
async fn prepare(context: &Context, documents: Vec<Document>) -> Result<Plan, ApiError> {
    let node = context.node();
    let synced = node.cluster.sync_topology().await;
    synced.map_err(BrokerError::from)?;
    let (api, vhost) = (Arc::clone(&context.api), context.vhost.clone());
    let failed = |why: String| ApiError::unavailable(&format!("cannot check the import: {why}"));
    // Waiting is no progress, so requests that queue behind a long plan time out instead of accumulating.
    let turn = Arc::clone(&api.import_planning).lock_owned().await;
    // The work grows with the topology and the documents.
    let mut planning = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        let mut trial = Topology::new();
        let restored = trial.restore(&api.read_topology(Topology::snapshot));
        restored.map_err(|error| failed(error.to_string()))?;
        let event_vhost = api.node.event_vhost();
        let planner = ImportPlanner::new(trial, &api.options, event_vhost, vhost.as_deref());
        planner.plan(&documents).map(|(plan, _)| plan)
    });
    loop {
        allow_wait(PROGRESS_INTERVAL);
        if let Ok(planned) = tokio::time::timeout(PROGRESS_INTERVAL, &mut planning).await {
            return planned.map_err(|error| failed(error.to_string()))?;
        }
    }
}

/// Submits a plan's steps. The node's pipe keeps the order of a stage's commands. A queue's declaration first waits for its placement, so
/// whatever needs the queue is in a later stage. After a failure, the steps in flight finish, and no others start.
async fn apply(context: &Context, plan: &Plan) -> Result<(), ApiError> {
    context.warn(plan.warnings.iter().cloned());
    let failure = OnceLock::new();
    for stage in &plan.stages {
        let positions = (0..stage.len()).take_while(|_| failure.get().is_none());
        let steps = stream::iter(positions).map(|at| apply_step(context, &stage[at]));
        let mut steps = steps.buffered(CONCURRENCY);
        while let Some(done) = steps.next().await {
            if let Err(error) = done {
                failure.get_or_init(|| error);
            }
        }
    }
    failure.into_inner().map_or(Ok(()), Err)
}

/// Submits a step that has passed the trial. It fails only if the cluster is unavailable, or another client has changed the topology.
async fn apply_step(context: &Context, step: &ImportStep) -> Result<(), ApiError> {
    let result = match has_timed_out() {
        true => Err(ApiError::unavailable("the request timed out")),
        false => submit(context, step.change.clone()).await,
    };
    let (subject, Err(error)) = (&step.subject, result) else {
        return Ok(());
    };
    if error.status == StatusCode::NOT_FOUND {
        // A running federation link replaces its exchange, for example. The deletion would have undone this step anyway.
        context.warn([format!(
            "skipping {subject}: an object that it needs was deleted during the import"
        )]);
        return Ok(());
    }
    let reason = format!(
        "the import is incomplete, so repeat it; it stopped at {subject}: {}",
        error.reason_text()
    );
    Err(match error.status.is_server_error() {
        true => ApiError::unavailable(&reason),
        false => ApiError::new(StatusCode::CONFLICT, "conflict", reason),
    })
}

/// Declares as the broker itself, without permission checks, because the exporting broker has already authorised these definitions.
async fn submit(context: &Context, change: ImportChange) -> Result<(), ApiError> {
    let operator = |vhost: &str| DirectClient::operator(context.node(), vhost);
    match change {
        ImportChange::Command(TopologyCommand::DeclareExchange(declare)) => {
            Ok(operator(&declare.vhost).import_exchange(declare).await?)
        }
        ImportChange::Command(command) => context.change_topology(command).await,
        ImportChange::Queue {
            vhost,
            name,
            declare,
            update,
            is_paused,
        } => {
            let direct = operator(&vhost);
            let existing = |topology: &Topology| topology.queue(&vhost, &name).cloned();
            let queue = match declare {
                Some(declare) => Some(direct.import_queue(declare).await?),
                None => context.read_topology(existing),
            };
            let queue = queue.ok_or_else(ApiError::not_found)?;
            if let Some(update) = update {
                direct
                    .update_queue_settings(&queue.name, update.values, update.tags)
                    .await?;
            }
            match is_paused {
                true => queue_pause::set_paused(context, &queue, true).await,
                false => Ok(()),
            }
        }
    }
}
