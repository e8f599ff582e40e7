//! `/api/leveret/migration`, and the operations of this API that a migration uses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde_json::{Map, Value, json};

use crate::api::internal::context;
use crate::api::node::peers::{self, ClientFilter, ClientKind};
use crate::api::queue::queue_stats;
use crate::api::topology::{import, no_effect, policies};
use crate::api::web::auth::ApiUser;
use crate::api::web::error::ApiError;
use crate::api::web::request::JsonBody;
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use leveret_core::deadline::allow_wait;
use leveret_core::{QueueStats, alarm};
use leveret_migration::MigrationHost;
use leveret_topology::{OPERATOR, QueueRecord, display_user_name};

/// The time for reading a large source.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);

pub async fn get_status(context: &Context) -> HandlerResult {
    Ok(ApiResponse::Json(json!(
        leveret_migration::status(context.node()).ok_or_else(ApiError::not_found)?
    )))
}

pub async fn start(context: &Context) -> HandlerResult {
    let request = serde_json::from_value(Value::Object(context.request.object()?.0));
    let request = request.map_err(|error| ApiError::bad_request(error.to_string()))?;
    allow_wait(CHECK_TIMEOUT);
    let check =
        leveret_migration::start(context.node(), &Host(Arc::clone(&context.api)), request).await;
    Ok(ApiResponse::Json(json!(
        check.map_err(ApiError::bad_request)?
    )))
}

pub async fn abort(context: &Context) -> HandlerResult {
    let result = if context.request.is_set("force") {
        leveret_migration::end_now(context.node(), true).await
    } else {
        leveret_migration::abort(context.node()).await
    };
    result
        .map(|()| ApiResponse::NoContent)
        .map_err(ApiError::bad_request)
}

pub async fn finish(context: &Context) -> HandlerResult {
    leveret_migration::end_now(context.node(), false)
        .await
        .map_err(ApiError::bad_request)?;
    Ok(ApiResponse::NoContent)
}

/// Runs the cluster's migration whenever it is this node's turn, until the node stops.
pub async fn run(api: &Arc<Api>) {
    leveret_migration::run(Arc::clone(&api.node), Arc::new(Host(Arc::clone(api)))).await;
}

struct Host(Arc<Api>);

impl MigrationHost for Host {
    fn import<'a>(
        &'a self,
        section: &'a str,
        rows: Vec<Value>,
    ) -> BoxFuture<'a, Result<BTreeMap<usize, String>, String>> {
        Box::pin(async move {
            let body = JsonBody(Map::from_iter([(section.to_owned(), Value::Array(rows))]));
            let refused = import::import_valid_rows(&self.0, body).await;
            let refused = refused.map_err(|error| error.reason_line())?.into_iter();
            Ok(refused.map(|one| (one.index, one.to_string())).collect())
        })
    }

    fn validate(&self, section: &str, row: &Value) -> Result<Vec<String>, String> {
        let definition = match (section, row["component"].as_str()) {
            ("policies", _) => &row["definition"],
            ("parameters", Some("operator_policy")) => &row["value"]["definition"],
            ("parameters", Some(other)) if !policies::COMPONENTS.contains(&other) => {
                return Err(format!("component {other} not found"));
            }
            ("exchanges" | "queues" | "parameters", _) => &Value::Null,
            _ => return Ok(Vec::new()),
        };
        import::check_row(section, row).map_err(|error| error.reason_line())?;
        let topology = self.0.node.topology();
        let has_zones = topology.read(|topology| topology.members().layout().has_zones());
        let keys = definition.as_object().into_iter().flat_map(Map::keys);
        let is_ignored = |key: &&String| no_effect::policy_key(key, has_zones).is_some();
        Ok(keys.filter(is_ignored).cloned().collect())
    }

    fn queue_stats<'a>(
        &'a self,
        queues: &'a [QueueRecord],
    ) -> BoxFuture<'a, Option<Vec<QueueStats>>> {
        Box::pin(async move {
            let summaries =
                queue_stats::of_records(&context(&self.0, ApiUser::operator()), queues).await;
            summaries
                .into_iter()
                .map(|summary| (!summary.unreachable).then_some(summary.stats))
                .collect()
        })
    }

    fn clients(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async {
            let context = context(&self.0, ApiUser::operator());
            let keys =
                peers::client_keys(&context, ClientKind::Connections, &ClientFilter::default())
                    .await;
            let clients = keys
                .into_iter()
                .filter(|key| key.user != display_user_name(OPERATOR));
            let unreachable = context.unreachable_nodes.lock().clone().into_iter();
            let unknown = unreachable
                .map(|node| format!("any on {node}, which does not respond; start or remove it"));
            clients
                .map(|key| format!("{} (user '{}')", key.name, key.user))
                .chain(unknown)
                .collect()
        })
    }

    fn disk_room(&self) -> u64 {
        alarm::measure(&self.0.limits.data_dir)
            .disk_free_bytes
            .saturating_sub(self.0.limits.disk_free_bytes())
    }
}
