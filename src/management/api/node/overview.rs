//! The cluster overview, `whoami`, and the small endpoints that tools probe.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_api_types::overview::{
    DeprecatedFeature, FeatureFlag, Identity, ListenerRow, LoginAttempts, ObjectTotals, Overview,
    SampleRetention,
};
use leveret_api_types::rabbitmq::{ERLANG_FULL_VERSION, ERLANG_VERSION};
use prometheus::IntCounter;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::node_query::{AttemptsQuery, OverviewQuery, StatisticsReset};
use super::peers;
use crate::api::message::history;
use crate::api::web::auth::ApiUser;
use crate::api::web::coverage;
use crate::api::web::error::ApiError;
use crate::api::web::json::elements;
use crate::api::{Api, ApiResponse, Context, HandlerResult, Listener};
use leveret_amqp::{AMQPValue, LongString};
use leveret_base::ClusterLevel;
use leveret_topology::{ParameterTable, SettingsCommand, Topology, hash_password};

/// RabbitMQ feature flags that tools check for. All are reported as enabled and required.
const FEATURES: [&str; 17] = [
    "classic_mirrored_queue_version",
    "classic_queue_type_delivery_support",
    "detailed_queues_endpoint",
    "direct_exchange_routing_v2",
    "empty_basic_get_metric",
    "feature_flags_v2",
    "implicit_default_bindings",
    "khepri_db",
    "listener_records_in_ets",
    "maintenance_mode_status",
    "message_containers",
    "quorum_queue",
    "rabbitmq_4.0.0",
    "rabbitmq_4.2.0",
    "restart_streams",
    "tracking_records_in_ets",
    "user_limits",
];

/// RabbitMQ 4.2's deprecated features: name, deprecation phase, and whether Leveret permits the feature.
const DEPRECATED: [(&str, &str, bool); 7] = [
    ("amqp_address_v1", "permitted_by_default", false),
    ("classic_queue_mirroring", "removed", false),
    ("global_qos", "permitted_by_default", true),
    (
        "management_metrics_collection",
        "permitted_by_default",
        true,
    ),
    ("queue_master_locator", "permitted_by_default", false),
    ("ram_node_type", "removed", false),
    ("transient_nonexcl_queues", "permitted_by_default", true),
];

pub async fn whoami(context: &Context) -> HandlerResult {
    context.object_response(json!(identity(context, &context.caller)))
}

pub async fn version(context: &Context) -> HandlerResult {
    Ok(ApiResponse::Json(json!(context.api.names.version)))
}

pub async fn name(context: &Context) -> HandlerResult {
    context.object_response(json!({"name": context.node().cluster_name()}))
}

pub async fn extensions(context: &Context) -> HandlerResult {
    context.list_response(vec![json!({"javascript": "dispatcher.js"})])
}

pub async fn feature_flags(context: &Context) -> HandlerResult {
    context.list_response(features(context).iter().map(|row| json!(row)).collect())
}

pub async fn deprecated_features(context: &Context) -> HandlerResult {
    context.list_response(deprecated().map(|row| json!(row)).collect())
}

/// Returns the deprecated features in use. Only transient non-exclusive queues are detected.
pub async fn deprecated_in_use(context: &Context) -> HandlerResult {
    let transient = context.read_topology(|topology| {
        let mut queues = topology.queues();
        queues.any(|queue| !queue.durable && queue.exclusive.is_none())
    });
    let rows = deprecated().filter(|row| transient && row.name == "transient_nonexcl_queues");
    context.list_response(rows.map(|row| json!(row)).collect())
}

/// Handles an operation that has no effect in Leveret.
pub async fn no_op(_: &Context) -> HandlerResult {
    Ok(ApiResponse::NoContent)
}

/// Streams a backup as a single file.
pub async fn backup(context: &Context) -> HandlerResult {
    let backup = leveret_control::BackupWriter::new(&context.node().cluster).stream();
    Ok(ApiResponse::Stream(backup, "leveret.backup"))
}

/// Clears the statistics samples on all nodes.
pub async fn reset(context: &Context) -> HandlerResult {
    peers::ask_all(context, StatisticsReset {}).await;
    Ok(ApiResponse::NoContent)
}

pub async fn reset_node(context: &Context, name: &str) -> HandlerResult {
    let node = peers::node_named(context, name)?;
    peers::ask_node(context, node, StatisticsReset {}).await?;
    Ok(ApiResponse::NoContent)
}

pub async fn hash(context: &Context, password: &str) -> HandlerResult {
    let hashing = context.api.options.passwords.hashing;
    let hash = hash_password(hashing, rand::random(), password);
    context.object_response(json!({"ok": hash}))
}

pub async fn rename(context: &Context) -> HandlerResult {
    let body = context.request.object()?;
    body.require(&["name"])?;
    let name = body.text("name")?.unwrap_or_default();
    let set = SettingsCommand::PutGlobal {
        name: ParameterTable::CLUSTER_NAME.to_owned(),
        value: AMQPValue::LongString(LongString::from(name)),
    };
    context.change_settings(set).await?;
    Ok(ApiResponse::NoContent)
}

/// Returns a node's authentication attempts, by protocol.
pub async fn attempts(context: &Context, node: &str) -> HandlerResult {
    let node = peers::node_named(context, node)?;
    let rows = peers::ask_node(context, node, AttemptsQuery { reset: false }).await?;
    context.list_response(rows.iter().map(|row| json!(row)).collect())
}

pub async fn reset_attempts(context: &Context, node: &str) -> HandlerResult {
    let node = peers::node_named(context, node)?;
    peers::ask_node(context, node, AttemptsQuery { reset: true }).await?;
    Ok(ApiResponse::NoContent)
}

/// Authentication attempts by source address. Sources are not tracked, so the list is empty.
pub async fn attempts_by_source(context: &Context, node: &str) -> HandlerResult {
    peers::node_named(context, node)?;
    match context.is_method("DELETE") {
        true => Ok(ApiResponse::NoContent),
        false => context.list_response(Vec::new()),
    }
}

/// Returns this node's authentication attempts, and resets the counters if `reset` is set.
pub fn local_attempts(api: &Api, reset: bool) -> Vec<LoginAttempts> {
    let read = |counter: &IntCounter| {
        let count = counter.get();
        if reset {
            counter.reset();
        }
        count
    };
    let stats = &api.node.stats;
    let amqp = LoginAttempts {
        protocol: "amqp091".to_owned(),
        auth_attempts: read(&stats.auth_attempts),
        auth_attempts_failed: read(&stats.auth_attempts_failed),
        auth_attempts_succeeded: read(&stats.auth_attempts_succeeded),
    };
    let http = LoginAttempts {
        protocol: "http".to_owned(),
        auth_attempts: read(&stats.http_auth_attempts),
        auth_attempts_failed: read(&stats.http_auth_attempts_failed),
        auth_attempts_succeeded: read(&stats.http_auth_attempts_succeeded),
    };
    vec![amqp, http]
}

/// The web UI's login. Returns the credentials that the UI sends with every later request.
pub async fn login(context: &Context) -> HandlerResult {
    let form =
        crate::api::web::request::parameters(&String::from_utf8_lossy(&context.request.body));
    let text = |key: &str| form.get(key).cloned().unwrap_or_default();
    let basic = crate::api::web::auth::basic_login(&context.request.headers)
        .filter(|_| !form.contains_key("username"));
    let (user, password) = basic.unwrap_or_else(|| (text("username"), text("password")));
    let user_info = context.login(&user, &password).await?;
    let (kind, value) = match crate::api::web::session::begin(&context.api, &user, &password) {
        Some(token) => ("bearer", token),
        None => ("basic", STANDARD.encode(format!("{user}:{password}"))),
    };
    Ok(ApiResponse::Json(json!({
        "token": {"type": kind, "value": value},
        "user": identity(context, &user_info),
    })))
}

fn identity(context: &Context, user: &ApiUser) -> Identity {
    Identity {
        name: user.name.clone(),
        tags: user.tags.clone(),
        is_internal_user: user.operator || user.principal.is_internal(),
        login_session_timeout: context.api.options.front.session_minutes,
    }
}

/// Enables a feature flag, or `all` of them. Only feature levels can be disabled, until an upgrade is complete.
pub async fn enable_feature_flag(context: &Context, name: &str) -> HandlerResult {
    let levels = ClusterLevel::ALL.map(|(level, _)| level);
    let level = levels.into_iter().find(|level| level_name(*level) == name);
    let level = match name {
        "all" => ClusterLevel::NEWEST,
        _ => level.unwrap_or_default(),
    };
    if level == ClusterLevel::FIRST && !features(context).iter().any(|row| row.name == name) {
        return Err(ApiError::bad_request("unsupported"));
    }
    let levels = leveret_control::FeatureLevels::new(&context.node().cluster);
    let result = levels.raise_now(level).await;
    result.map_err(|error| ApiError::bad_request(error.to_string()))?;
    Ok(ApiResponse::NoContent)
}

fn level_name(level: ClusterLevel) -> String {
    format!("leveret_level_{level}")
}

fn features(context: &Context) -> Vec<FeatureFlag> {
    let enabled_level = context.read_topology(Topology::level);
    let flag = |name: &str, stability: &str| FeatureFlag {
        name: name.to_owned(),
        state: "enabled".to_owned(),
        stability: stability.to_owned(),
        require_level: "hard".to_owned(),
        experiment_level: "unsupported".to_owned(),
        provided_by: "rabbit".to_owned(),
        ..FeatureFlag::default()
    };
    let mut rows = Vec::from(FEATURES.map(|name| flag(name, "required")));
    rows.push(flag("stream_queue", "required"));
    rows.extend(ClusterLevel::ALL.map(|(level, description)| {
        let mut row = flag(&level_name(level), "stable");
        description.clone_into(&mut row.desc);
        if level > enabled_level {
            "disabled".clone_into(&mut row.state);
        }
        row
    }));
    rows
}

fn deprecated() -> impl Iterator<Item = DeprecatedFeature> {
    let feature = |(name, phase, permitted): (&str, &str, bool)| DeprecatedFeature {
        name: name.to_owned(),
        deprecation_phase: phase.to_owned(),
        provided_by: "rabbit".to_owned(),
        state: if permitted { "permitted" } else { "denied" }.to_owned(),
        ..DeprecatedFeature::default()
    };
    DEPRECATED.into_iter().map(feature)
}

/// Returns the exchange types, for the overview and the node list.
pub fn exchange_types() -> Value {
    let kinds = [
        (
            "direct",
            "AMQP direct exchange, as per the AMQP specification",
        ),
        (
            "fanout",
            "AMQP fanout exchange, as per the AMQP specification",
        ),
        (
            "headers",
            "AMQP headers exchange, as per the AMQP specification",
        ),
        (
            "topic",
            "AMQP topic exchange, as per the AMQP specification",
        ),
        ("x-consistent-hash", "Consistent Hashing Exchange"),
        ("x-delayed-message", "Delayed Message Exchange."),
        ("x-jms-topic", "JMS selector exchange"),
        (
            "x-local-random",
            "Picks one random local binding (queue) to route via (to).",
        ),
        (
            "x-message-deduplication",
            "Fanout exchange that drops duplicates",
        ),
        ("x-modulus-hash", "Modulus Hashing Exchange"),
        (
            "x-random",
            "Picks one random binding (queue) to route via (to).",
        ),
        ("x-recent-history", "Recent History Exchange."),
    ];
    kinds
        .iter()
        .map(|(name, description)| json!({"name": name, "description": description, "enabled": true}))
        .collect()
}

fn listener_row(api: &Api, listener: &Listener) -> ListenerRow {
    ListenerRow {
        node: api.names.node.clone(),
        protocol: listener.protocol.to_owned(),
        ip_address: listener.address.ip().to_string(),
        port: listener.address.port(),
        socket_opts: json!({"backlog": 1024, "nodelay": true}),
        tls: listener.protocol.ends_with("ssl") || listener.protocol.starts_with("https"),
    }
}

/// Returns the management API's web contexts, one per listener.
pub fn contexts(api: &Api) -> Value {
    let prefix = &api.options.front.prefix;
    let path = if prefix.is_empty() { "/" } else { prefix };
    let http = api.listeners();
    let http = http.filter(|listener| matches!(listener.protocol, "http" | "https"));
    http.map(|listener| {
        json!({
            "node": api.names.node,
            "description": "RabbitMQ Management",
            "path": path,
            "ip": listener.address.ip().to_string(),
            "port": listener.address.port().to_string(),
            "ssl_opts": [],
            "cowboy_opts": "[]",
        })
    })
    .collect()
}

/// A node's contribution to the overview. It has only `sums` if the query names vhosts.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeOverview {
    sums: Value,
    listeners: Vec<ListenerRow>,
    contexts: Value,
    length_samples: Value,
}

pub fn local_overview(api: &Api, query: &OverviewQuery) -> NodeOverview {
    if let Some(vhosts) = &query.vhosts {
        return NodeOverview {
            sums: json!({"objects": crate::api::access::vhosts::local_objects(api, vhosts)}),
            ..NodeOverview::default()
        };
    }
    let (stats, ranges) = (&api.node.stats, query.ranges);
    NodeOverview {
        sums: json!({
            "message_stats": api.samples.messages(api, ranges),
            "churn_rates": api.samples.churn(api, ranges),
            "queue_totals": api.samples.lengths(api, ranges),
            "objects": {
                "connections": api.node.clients.count(),
                "channels": stats.channels.get(),
                "consumers": stats.consumers.get(),
            },
        }),
        listeners: api.listeners().map(|one| listener_row(api, &one)).collect(),
        contexts: contexts(api),
        length_samples: api.samples.length_samples(None, ranges),
    }
}

pub async fn overview(context: &Context) -> HandlerResult {
    let names = &context.api.names;
    let node = context.node();
    let with_stats = !context.request.is_set("disable_stats");
    // Only a user who lacks access to some vhost gets the costlier sums over the others.
    let mut vhosts: BTreeSet<String> = node
        .topology()
        .read(|topology| topology.vhost_table().names().map(str::to_owned).collect());
    let is_restricted = vhosts
        .extract_if(.., |vhost| !context.can_see_vhost(vhost))
        .count()
        > 0;
    let (queues, exchanges) = node.topology().read(|topology| {
        let exchanges = topology
            .vhost_table()
            .exchanges()
            .filter(|exchange| !is_restricted || vhosts.contains(&*exchange.vhost));
        let queues = match is_restricted {
            true => topology
                .queues()
                .filter(|queue| vhosts.contains(&*queue.vhost))
                .count() as u64,
            false => topology.listed_queue_count(),
        };
        (queues, exchanges.count())
    });
    let request = OverviewQuery {
        ranges: context.ranges,
        vhosts: is_restricted.then(|| vhosts.clone()),
    };
    let (mut sums, mut listeners, mut contexts) = (json!({}), Vec::new(), Vec::new());
    let responses = peers::ask_all(context, request).await;
    for (_, _, overview) in &responses {
        history::add(&mut sums, &overview.sums);
        if context.caller.is_monitor() {
            listeners.extend_from_slice(&overview.listeners);
            contexts.extend(elements(&overview.contexts).cloned());
        }
    }
    if let Value::Object(lengths) = &mut sums["queue_totals"] {
        let samples = responses.iter().map(|(.., one)| &one.length_samples);
        coverage::complete(lengths, samples);
    }
    if is_restricted {
        [sums["message_stats"], sums["queue_totals"]] =
            crate::api::access::vhosts::totals(context, &vhosts).await;
        sums["churn_rates"] = json!({});
    }
    let count = |key: &str| sums["objects"][key].as_u64().unwrap_or_default();
    let sampled = |key: &str| with_stats.then(|| sums[key].clone());
    let overview = Overview {
        node: names.node.clone(),
        cluster_name: node.cluster_name(),
        cluster_tags: names.cluster_tags.iter().cloned().collect(),
        node_tags: names.node_tags.iter().cloned().collect(),
        product_name: names.product.clone(),
        product_version: names.version.clone(),
        management_version: names.version.clone(),
        rabbitmq_version: names.version.clone(),
        leveret_version: env!("CARGO_PKG_VERSION").to_owned(),
        erlang_version: ERLANG_VERSION.to_owned(),
        erlang_full_version: ERLANG_FULL_VERSION.to_owned(),
        crypto_lib_version: String::new(),
        release_series_support_status: "supported".to_owned(),
        rates_mode: "basic".to_owned(),
        sample_retention_policies: SampleRetention {
            global: vec![600, 3_600, 28_800, 86_400, 604_800],
            basic: vec![600, 3_600, 28_800, 86_400],
            detailed: vec![600],
        },
        exchange_types: exchange_types(),
        default_queue_type: names.default_queue_type.clone(),
        disable_stats: !with_stats,
        enable_queue_totals: context.request.is_set("enable_queue_totals"),
        is_op_policy_updating_enabled: !context.api.options.front.operator_policies_fixed,
        require_definition_json_extension: false,
        object_totals: ObjectTotals {
            connections: count("connections"),
            queues,
            exchanges,
            channels: with_stats.then(|| count("channels")),
            consumers: with_stats.then(|| count("consumers")),
        },
        listeners,
        contexts,
        message_stats: sampled("message_stats"),
        churn_rates: sampled("churn_rates"),
        queue_totals: sampled("queue_totals"),
        statistics_db_event_queue: with_stats.then_some(0),
    };
    context.object_response(json!(overview))
}
