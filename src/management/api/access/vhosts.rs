//! Virtual hosts: list, create, update and delete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::api::message::history;
use crate::api::node::node_query::VhostsQuery;
use crate::api::node::peers;
use crate::api::queue::queue_settings;
use crate::api::statistics::samples::{self, BYTES, LENGTHS, MESSAGES, SampledObject};
use crate::api::web::error::{ApiError, require_found};
use crate::api::web::{coverage, list};
use crate::api::{Api, ApiOptions, ApiResponse, Context, HandlerResult, put_response};
use leveret_api_types::rows::VhostRow;
use leveret_topology::{
    SettingsCommand, Topology, TopologyCommand, VhostSettings, default_account, format_account,
};

/// The valid default queue types of a virtual host.
const QUEUE_TYPES: [&str; 3] = ["classic", "quorum", "stream"];

/// The key of a virtual host's deletion protection.
pub const PROTECTED: &str = "protected_from_deletion";

/// Returns a virtual host's settings, or fails with 404.
fn find_settings(context: &Context, name: &str) -> Result<VhostSettings, ApiError> {
    let known = context.read_topology(|topology| topology.vhost_table().settings(name).cloned());
    known.ok_or_else(ApiError::not_found)
}

pub async fn get(context: &Context, name: &str) -> HandlerResult {
    let settings = find_settings(context, name)?;
    let stats = cluster_stats(context, Some(name)).await;
    context.object_response(row(name, &settings, &stats, &node_states(context)))
}

/// Protects a virtual host from deletion.
pub async fn protect(context: &Context, name: &str) -> HandlerResult {
    set_protected(context, name, true).await
}

pub async fn unprotect(context: &Context, name: &str) -> HandlerResult {
    set_protected(context, name, false).await
}

async fn set_protected(context: &Context, name: &str, protected: bool) -> HandlerResult {
    require_found(context.has_vhost(name))?;
    let command = SettingsCommand::PutVhost {
        name: name.to_owned(),
        description: None,
        tags: None,
        default_queue_type: None,
        tracing: None,
        protected: Some(protected),
    };
    context.change_settings(command).await?;
    Ok(ApiResponse::NoContent)
}

/// Handles a request to start a virtual host on a node. There is nothing to do, because it runs as soon as it exists.
pub async fn start(context: &Context, name: &str, node: &str) -> HandlerResult {
    require_found(context.has_vhost(name))?;
    let nodes = context.api.node_names();
    match nodes.values().any(|name| name == node) {
        true => Ok(ApiResponse::NoContent),
        false => Err(ApiError::bad_request("unknown node")),
    }
}

pub async fn list_all(context: &Context) -> HandlerResult {
    let known: Vec<(String, VhostSettings)> = context.read_topology(|topology| {
        let names = topology.vhost_table().names();
        let known = names.map(|name| (name.to_owned(), settings_of(topology, name)));
        known.collect()
    });
    let visible = known
        .into_iter()
        .filter(|(name, _)| context.can_see_vhost(name));
    let name: fn(&(String, VhostSettings)) -> (&str, &str) = |(name, _)| ("", name);
    let selection = list::select(&context.request, visible.collect(), name)?;
    let rows = selection.rows.iter();
    let stats = cluster_stats(context, None).await;
    let states = node_states(context);
    let rows = rows.map(|(name, settings)| row(name, settings, &stats, &states));
    selection.pending.finish(&context.request, rows.collect())
}

/// Renders a virtual host's metadata, also for definitions. The account ID and the flags are included only if they differ from the
/// default.
pub fn metadata(name: &str, settings: &VhostSettings) -> Value {
    let mut metadata = json!({
        "description": settings.description,
        "tags": settings.tags,
        "default_queue_type": default_type(settings),
    });
    if settings
        .account
        .is_some_and(|account| account != default_account(name))
    {
        metadata["account"] = json!(settings.account.map(format_account));
    }
    for (key, is_set) in [
        (PROTECTED, settings.protected),
        ("tracing", settings.tracing),
    ] {
        if is_set {
            metadata[key] = json!(true);
        }
    }
    metadata
}

/// Returns a virtual host's settings, or the defaults if it does not exist.
pub fn settings_of(topology: &Topology, name: &str) -> VhostSettings {
    let settings = topology.vhost_table().settings(name);
    settings.cloned().unwrap_or_default()
}

fn default_type(settings: &VhostSettings) -> &str {
    match settings.default_queue_type.as_str() {
        "" => "classic",
        kind => kind,
    }
}

/// Each virtual host's counters by name.
type VhostStats = BTreeMap<String, Map<String, Value>>;

/// One node's statistics of virtual hosts.
#[derive(Default, Serialize, Deserialize)]
pub struct NodeVhosts {
    /// By virtual host. The key is the one name that no virtual host has.
    #[serde(rename = "")]
    length_samples: BTreeMap<String, Value>,
    #[serde(flatten)]
    rows: VhostStats,
}

/// Returns the statistics of virtual hosts, summed over all nodes.
async fn cluster_stats(context: &Context, vhost: Option<&str>) -> VhostStats {
    let mut sum = VhostStats::new();
    if context.request.is_set("disable_stats") {
        return sum;
    }
    let (vhost, ranges) = (vhost.map(str::to_owned), context.ranges);
    let responses = peers::ask_all(context, VhostsQuery { vhost, ranges }).await;
    for (name, row) in responses.iter().flat_map(|(.., node)| &node.rows) {
        history::add_table(sum.entry(name.clone()).or_default(), row);
    }
    for (name, row) in &mut sum {
        let samples = responses.iter().map(|(.., node)| &node.length_samples);
        coverage::complete(row, samples.filter_map(|of_node| of_node.get(name)));
    }
    sum
}

/// Returns the overview's `message_stats` and `queue_totals` for these virtual hosts.
pub async fn totals(context: &Context, vhosts: &BTreeSet<String>) -> [Value; 2] {
    let (all, mut sum) = (cluster_stats(context, None).await, Map::new());
    for row in vhosts.iter().filter_map(|vhost| all.get(vhost)) {
        history::add_table(&mut sum, row);
    }
    let messages = sum.remove("message_stats").unwrap_or_else(|| json!({}));
    sum.retain(|key, _| LENGTHS.contains(&key.trim_end_matches("_details")));
    [messages, Value::Object(sum)]
}

/// Counts this node's connections and channels in these virtual hosts, and the consumers of their queues that it leads.
pub fn local_objects(api: &Api, vhosts: &BTreeSet<String>) -> Value {
    let mut clients = api.node.clients.all();
    clients.retain(|client| vhosts.contains(&*client.vhost));
    let channels: usize = clients.iter().map(|client| client.meters().len()).sum();
    let mut consumers = 0;
    for (set, handle) in api
        .node
        .cluster
        .sets()
        .filter(|(_, handle)| samples::leads(handle))
    {
        for (queue, stats, _) in handle
            .queue_stats()
            .flatten()
            .filter(|(_, stats, _)| stats.consumers > 0)
        {
            let is_counted = api.read_topology(|topology| {
                topology
                    .queue_by_id(queue)
                    .is_some_and(|record| record.set() == set && vhosts.contains(&*record.vhost))
            });
            consumers += u64::from(stats.consumers) * u64::from(is_counted);
        }
    }
    json!({"connections": clients.len(), "channels": channels, "consumers": consumers})
}

/// Returns this node's statistics for one virtual host or all: the messages in the queues that it leads, and its connections' traffic.
pub fn local_stats(api: &Api, query: &VhostsQuery) -> NodeVhosts {
    let (vhost, ranges) = (query.vhost.as_deref(), query.ranges);
    let wanted = |name: &str| vhost.is_none_or(|vhost| vhost == name);
    let names: Vec<Arc<str>> = api.read_topology(|topology| {
        let names = topology.vhost_table().names().filter(|name| wanted(name));
        names.map(Arc::from).collect()
    });
    let lengths = samples::lengths_by_vhost(api, vhost);
    let (mut all, share) = (NodeVhosts::default(), coverage::led_share(api));
    for name in names {
        let meter = api.node.meters.vhost(&name);
        let local_stats = lengths.get(&name).copied().unwrap_or_default();
        let object = SampledObject::Vhost(Arc::clone(&name));
        let messages = samples::messages(&meter.counts.read());
        let bytes = samples::vhost_bytes(&meter);
        let store = &api.samples;
        let stats = store.table(&object, &MESSAGES, &messages, ranges.msg_rates);
        let mut row = store.table(&object, &BYTES, &bytes, ranges.data_rates);
        row.extend(store.table(&object, &LENGTHS, &local_stats, ranges.lengths));
        row.insert(coverage::SHARE.to_owned(), json!(share));
        let sampled = store.length_samples(Some(&name), ranges);
        all.length_samples.insert(name.to_string(), sampled);
        row.insert("message_stats".to_owned(), Value::Object(stats));
        all.rows.insert(name.to_string(), row);
    }
    all
}

fn node_states(context: &Context) -> Map<String, Value> {
    let nodes = context.api.node_names();
    let unreachable = context.api.node.cluster.monitor().unreachable_nodes();
    let state = |id| {
        if unreachable.contains_key(&id) {
            "nodedown"
        } else {
            "running"
        }
    };
    nodes
        .into_iter()
        .map(|(id, name)| (name, json!(state(id))))
        .collect()
}

fn row(
    name: &str,
    settings: &VhostSettings,
    stats: &VhostStats,
    states: &Map<String, Value>,
) -> Value {
    json!(VhostRow {
        name: name.to_owned(),
        description: settings.description.clone(),
        tags: settings.tags.clone(),
        default_queue_type: default_type(settings).to_owned(),
        tracing: settings.tracing,
        protected_from_deletion: settings.protected,
        account: settings.account.map(format_account),
        metadata: metadata(name, settings),
        cluster_state: states.clone(),
        sampled: stats.get(name).cloned().unwrap_or_default(),
    })
}

/// Validates a default queue type from a request body.
pub fn validate_queue_type(kind: Option<String>) -> Result<Option<String>, ApiError> {
    match kind {
        Some(kind) if kind.is_empty() || kind == "undefined" => Ok(None),
        Some(kind) if !QUEUE_TYPES.contains(&kind.as_str()) => {
            let reason = format!("Unsupported default queue type: '{kind}'");
            Err(ApiError::bad_request(reason))
        }
        other => Ok(other),
    }
}

pub async fn write(context: &Context, name: &str) -> HandlerResult {
    if name.is_empty() || name.len() > 255 {
        return Err(ApiError::bad_request("vhost name must be 1 to 255 bytes"));
    }
    let body = context.request.object()?;
    let kind = body.text("default_queue_type")?;
    let kind = validate_queue_type(kind.or(body.text("defaultqueuetype")?))?;
    let existed = context.has_vhost(name);
    let tracing = body.optional_flag("tracing")?;
    let protected = body.optional_flag(PROTECTED)?;
    let account = queue_settings::account_command(name, &body)?;
    if let Some(account) = &account {
        queue_settings::check_account(context, account)?;
    }
    context.read_topology(|topology| check_vhost_limit(&context.api.options, topology, name))?;
    let command = SettingsCommand::PutVhost {
        name: name.to_owned(),
        description: body.text("description")?,
        tags: body.string_list("tags")?,
        default_queue_type: kind.or_else(|| {
            let configured = context.api.names.default_queue_type.clone();
            (!existed).then_some(configured)
        }),
        tracing,
        protected,
    };
    context.change_settings(command).await?;
    if let Some(account) = account {
        context.change_topology(account).await?;
    }
    if !existed {
        let defaults = &context.api.options.vhost_defaults;
        defaults.apply(context.node(), name).await?;
    }
    if !existed && context.caller.principal.is_internal() {
        grant_full_permissions(context, name).await?;
    }
    put_response(existed)
}

/// Checks that the virtual host exists or can be created within the limit.
///
/// # Errors
/// 400 if the limit is reached.
pub fn check_vhost_limit(
    options: &ApiOptions,
    topology: &Topology,
    name: &str,
) -> Result<(), ApiError> {
    let Some(max) = options.vhosts_max.filter(|_| !topology.has_vhost(name)) else {
        return Ok(());
    };
    let count = topology.vhost_table().names().count();
    match u32::try_from(count).is_ok_and(|count| count < max) || count == 0 {
        true => Ok(()),
        false => Err(ApiError::bad_request(format!(
            "cannot create vhost '{name}': vhost limit of {max} is reached"
        ))),
    }
}

/// Grants full permissions to the user who created a virtual host over HTTP, as RabbitMQ does.
async fn grant_full_permissions(context: &Context, name: &str) -> Result<(), ApiError> {
    let all = || ".*".to_owned();
    let command = TopologyCommand::SetPermissions {
        user: context.caller.name.clone(),
        vhost: name.to_owned(),
        configure: all(),
        write: all(),
        read: all(),
    };
    context.change_topology(command).await
}

pub async fn delete(context: &Context, name: &str) -> HandlerResult {
    if find_settings(context, name)?.protected {
        let reason = format!(
            "Refusing to delete virtual host '{name}' because it is protected from deletion"
        );
        let status = StatusCode::PRECONDITION_FAILED;
        return Err(ApiError::new(status, "precondition_failed", reason));
    }
    let name = name.to_owned();
    context
        .change_topology(TopologyCommand::DeleteVhost { name })
        .await?;
    Ok(ApiResponse::NoContent)
}
