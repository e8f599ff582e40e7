//! `/api/leveret/migration`, and the operations of this API that a migration uses.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use super::auth::ApiUser;
use super::error::ApiError;
use super::internal::context;
use super::peers::{self, ClientFilter, ClientKind};
use super::queue_stats::{self, QueueLocation};
use super::request::JsonBody;
use super::{Api, ApiResponse, Context, HandlerResult, import, no_effect, policies};
use leveret_base::{ClusterLevel, NodeId, SessionId, SetId, Timestamp};
use leveret_core::deadline::allow_wait;
use leveret_core::{QueueStats, alarm};
use leveret_migration::MigrationHost;
use leveret_queue::Meta;
use leveret_topology::{
    DeclareExchange, DeclareQueue, MembersCommand, OPERATOR, PolicyScope, QueueRecord,
    SettingsCommand, Topology, TopologyCommand, TopologyReply, display_user_name,
};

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
    fn import<'a>(&'a self, document: &'a Value) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            import::import_at_startup(&self.0, document.to_string().as_bytes())
                .await
                .map_err(|error| one_line(&error))
        })
    }

    fn validate(&self, section: &str, row: &Value) -> Result<Vec<String>, String> {
        validate(
            section,
            &JsonBody(row.as_object().cloned().unwrap_or_default()),
            self.0
                .node
                .cluster
                .topology()
                .read(|topology| topology.members().layout().has_zones()),
        )
        .map_err(|error| one_line(&error))
    }

    fn queue_stats<'a>(
        &'a self,
        queues: &'a [QueueRecord],
    ) -> BoxFuture<'a, Option<Vec<QueueStats>>> {
        Box::pin(async move {
            let locations: Vec<_> = queues.iter().map(QueueLocation::from_record).collect();
            let summaries =
                queue_stats::collect(&context(&self.0, ApiUser::operator()), &locations).await;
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

fn one_line(error: &ApiError) -> String {
    error
        .reason_text()
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
}

/// Applies a row to an empty topology. Returns its settings that have no effect.
fn validate(section: &str, row: &JsonBody, has_zones: bool) -> Result<Vec<String>, ApiError> {
    let (vhost, name) = ("/".to_owned(), row.text("name")?.unwrap_or_default());
    let (user, node, incarnation, mut ignored) = (String::new(), NodeId(1), 1, Vec::new());
    let (durable, auto_delete) = (row.flag("durable")?, row.flag("auto_delete")?);
    let command = match section {
        "exchanges" if !name.starts_with("amq.") => {
            let (kind, internal, arguments) = (
                row.text("type")?.unwrap_or_default(),
                row.flag("internal")?,
                row.table("arguments")?,
            );
            TopologyCommand::DeclareExchange(DeclareExchange {
                vhost,
                name,
                kind,
                durable,
                auto_delete,
                internal,
                arguments,
                user,
                node,
                incarnation,
            })
        }
        "queues" => {
            let (mut arguments, session, sets) =
                (row.table("arguments")?, SessionId(1), vec![SetId(1)]);
            if let Some(kind) = row.text("type")? {
                arguments.insert(
                    "x-queue-type".into(),
                    leveret_amqp::value::long_string(&kind),
                );
            }
            let (server_named, exclusive, relaxed) = (false, false, false);
            TopologyCommand::DeclareQueue(DeclareQueue {
                vhost,
                name,
                server_named,
                durable,
                exclusive,
                auto_delete,
                arguments,
                session,
                node,
                incarnation,
                sets,
                relaxed,
                is_client_local: false,
                user,
            })
        }
        "policies" => {
            let mut policy = policies::parse_policy(&vhost, &name, row)?;
            let mut keys = policy.definition.inner().clone();
            keys.retain(|key, _| {
                let is_mirroring = key.as_str().starts_with("ha-");
                ignored.extend(
                    (is_mirroring || no_effect::policy_key(key.as_str(), has_zones).is_some())
                        .then(|| key.to_string()),
                );
                !is_mirroring
            });
            if keys.is_empty() {
                return Ok(ignored);
            }
            policy.definition = keys.into();
            TopologyCommand::Settings(SettingsCommand::PutPolicy {
                scope: PolicyScope::User,
                policy,
            })
        }
        "parameters" => {
            let (component, value) = (
                row.text("component")?.unwrap_or_default(),
                row.get("value").unwrap_or(&Value::Null),
            );
            return match component.as_str() {
                "operator_policy" => validate(
                    "policies",
                    &JsonBody(value.as_object().cloned().unwrap_or_default()),
                    has_zones,
                ),
                _ => {
                    policies::parameter_commands(&component, &vhost, &name, value).map(|_| ignored)
                }
            };
        }
        _ => return Ok(ignored),
    };
    let level = TopologyCommand::Members(MembersCommand::EnableLevel {
        level: ClusterLevel::NEWEST,
    });
    let vhost = TopologyCommand::AddVhost {
        name: "/".to_owned(),
        default_queue_type: String::new(),
    };
    let mut topology = Topology::new();
    match [level, vhost, command].map(|command| {
        topology.apply(
            Meta {
                index: 1,
                now: Timestamp(0),
            },
            command,
        )
    }) {
        [.., TopologyReply::Failed(error)] => Err(ApiError::bad_request(error.text)),
        _ => Ok(ignored),
    }
}
