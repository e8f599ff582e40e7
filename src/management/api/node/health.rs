//! Health checks: 200 `ok`, or 503 `failed` with a reason.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::node_query::{AlarmsQuery, AttemptsQuery, NodeQuery, Query, SetsQuery};
use super::peers;
use crate::api::web::error::{ApiError, require_found};
use crate::api::web::list;
use crate::api::{Api, ApiResponse, Context, HandlerResult, doctor};
use leveret_api_types::node::{AffectedQueue, QueueHealth};
use leveret_base::SetId;
use leveret_core::alarm::Alarm;
use leveret_topology::QueueRecord;

const OUT_OF_SERVICE: &str = "this rabbit node is not in service";
const NO_QUORUM: &str = "no quorum: some replicas on this node have no leader";

const ALARM_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A check that passes whenever the node responds.
pub async fn alive(_: &Context) -> HandlerResult {
    ok(json!({}))
}

/// Responds with 200. `details` is an object with the check's own fields.
fn ok(mut details: Value) -> HandlerResult {
    details["status"] = json!("ok");
    Ok(ApiResponse::Json(details))
}

/// Fails with 503 and a health check body instead of the standard error body.
fn failed(reason: &str, mut details: Value) -> HandlerResult {
    let mut error = ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "failed", reason);
    details["status"] = json!("failed");
    details["reason"] = json!(reason);
    error.custom_body = Some(details);
    Err(error)
}

/// Responds to a check that has `details` only if it fails.
pub fn verdict(passed: bool, reason: &str, details: Value) -> HandlerResult {
    match passed {
        true => ok(json!({})),
        false => failed(reason, details),
    }
}

pub async fn port(context: &Context, port: &str) -> HandlerResult {
    let port: u16 = port
        .parse()
        .map_err(|_| ApiError::bad_request(format!("Invalid port: {port}")))?;
    let listeners = context.api.listeners();
    let ports: Vec<u16> = listeners.map(|one| one.address.port()).collect();
    match ports.contains(&port) {
        true => ok(json!({"port": port})),
        false => failed(
            "No active listener",
            json!({"missing": port, "ports": ports}),
        ),
    }
}

/// Checks that the named node is a member and responds.
pub async fn node_alive(context: &Context, name: &str) -> HandlerResult {
    let node = peers::node_named(context, name)?;
    // Every release responds to this request, which changes nothing.
    match peers::ask_node(context, node, AttemptsQuery { reset: false }).await {
        Ok(_) => ok(json!({})),
        Err(_) => context.object_response(
            json!({"status": "failed", "reason": format!("node '{name}' is not responding")}),
        ),
    }
}

pub async fn topology_has_leader(context: &Context) -> HandlerResult {
    let has_leader = context.node().cluster.topology_group().leader().is_some();
    verdict(has_leader, "The metadata store has no leader", json!({}))
}

pub async fn in_service(context: &Context) -> HandlerResult {
    if let Some((problem, action)) = context.node().cluster.lifecycle().apart_reason() {
        return failed(&format!("{problem}. {action}"), json!({}));
    }
    verdict(!is_out_of_service(context), OUT_OF_SERVICE, json!({}))
}

/// Checks that the node is ready to serve clients. With `caught_up`, its replicas must also have caught up since it started.
pub async fn ready(context: &Context) -> HandlerResult {
    in_service(context).await?;
    let mut listeners = context.api.listeners();
    if !listeners.any(|one| one.protocol.starts_with("amqp")) {
        return failed("no active listeners for AMQP/AMQPS", json!({}));
    }
    let (cluster, leaderless) = (&context.node().cluster, local_leaderless_sets(&context.api));
    if !leaderless.is_empty() && !cluster.monitor().is_stalled() {
        return failed(NO_QUORUM, json!({"sets": leaderless}));
    }
    let behind = cluster
        .monitor()
        .problem_since_start()
        .filter(|_| context.request.is_set("caught_up"));
    if let Some(problem) = cluster.monitor().service_problem().or(behind) {
        return failed(&problem.to_string(), json!({}));
    }
    below_limit(context).await
}

/// Checks that the target number of nodes is online. This node counts as one, and peers are queried only if the target is higher.
pub async fn reached_target(context: &Context) -> HandlerResult {
    let target = context.api.options.target_size.max(1);
    let mut online = 1;
    if target > 1 {
        online += peers::query_others(context, &SetsQuery {}.into(), None)
            .await
            .len();
    }
    let reason = "The cluster has fewer online nodes than its target size";
    let details = json!({"online": online, "target": target});
    verdict(online >= target, reason, details)
}

/// Returns the reason why the node cannot serve the clients of any protocol, if there is one.
pub fn unavailable_reason(context: &Context) -> Option<String> {
    if is_out_of_service(context) {
        return Some(OUT_OF_SERVICE.to_owned());
    }
    let cluster = &context.node().cluster;
    let problem = cluster.monitor().service_problem();
    let apart = || Some(cluster.lifecycle().apart_reason()?.0);
    problem
        .map(|problem| problem.to_string())
        .or_else(apart)
        .or_else(|| (!local_leaderless_sets(&context.api).is_empty()).then(|| NO_QUORUM.to_owned()))
}

/// Whether the node is stopping or has suspended its listeners.
fn is_out_of_service(context: &Context) -> bool {
    let node = context.node();
    node.supervisor.is_stopping() || node.is_suspended()
}

/// Returns the broker sets, including the topology (0), whose local replica knows no leader. Sets without a local replica are ignored,
/// because this node can still serve its own sets.
fn local_leaderless_sets(api: &Api) -> Vec<u32> {
    let cluster = &api.node.cluster;
    let topology = (SetId::TOPOLOGY, cluster.topology_group().clone());
    let sets = cluster
        .sets()
        .filter_map(|(set, handle)| Some((set, handle.group()?)));
    let all = [topology].into_iter().chain(sets);
    let leaderless = all.filter(|(_, group)| group.leader().is_none());
    leaderless.map(|(set, _)| set.0).collect()
}

/// An alarm that a node has raised.
#[derive(Serialize, Deserialize)]
pub struct AlarmRow {
    node: String,
    resource: String,
}

/// This node's alarms.
pub fn local_alarm_rows(api: &Api) -> Vec<AlarmRow> {
    let row = |resource: &str| AlarmRow {
        node: api.names.node.clone(),
        resource: resource.to_owned(),
    };
    api.node.alarms.own().raised_names().map(row).collect()
}

/// Polls the other nodes for their alarms while the controller does not report them, until the node stops.
pub async fn watch_alarms(api: &Api) {
    let (node, request) = (&api.node, NodeQuery::from(AlarmsQuery {}));
    loop {
        tokio::select! {
            () = tokio::time::sleep(ALARM_POLL_INTERVAL) => {}
            () = node.supervisor.stopping() => return,
        }
        if node.cluster.load().summary().is_some() {
            continue;
        }
        let responses = node.cluster.ask_peers(&request, None).await;
        let active = responses.into_iter().filter_map(|peer| {
            let rows = AlarmsQuery::decode(peer.answer?)?;
            let has = |resource: &str| rows.iter().any(|row| row.resource == resource);
            let alarm = Alarm {
                memory: has("memory"),
                disk: has("disk"),
                apart: false,
            };
            Some((peer.name, alarm))
        });
        if node.cluster.load().summary().is_none() {
            node.alarms.set_remote(active.collect());
        }
    }
}

pub async fn alarms(context: &Context) -> HandlerResult {
    let active = peers::ask_rows(context, AlarmsQuery {}).await;
    fail_if_any(&active, "There are alarms in effect in the cluster")
}

pub async fn local_alarms(context: &Context) -> HandlerResult {
    let active = local_alarm_rows(&context.api);
    fail_if_any(&active, "There are alarms in effect on the node")
}

fn fail_if_any(active: &[AlarmRow], reason: &str) -> HandlerResult {
    verdict(active.is_empty(), reason, json!({"alarms": active}))
}

fn normalize_protocol(protocol: &str) -> String {
    let protocol = protocol.trim().to_lowercase();
    match protocol.as_str() {
        "amqp091" | "amqp10" | "amqp0.9.1" | "amqp1.0" | "amqp0-9-1" | "amqp" => "amqp",
        "amqps" | "amqp/ssl" | "amqp-over-tls" => "amqp/ssl",
        "http" | "management" | "ui" => "http",
        "https" | "management-tls" => "https",
        "prometheus" | "http/prometheus" => "http/prometheus",
        "mqtt3.1" | "mqtt3.1.1" | "mqtt5" | "mqtt5.0" | "mqtt310" | "mqtt311" => "mqtt",
        "mqtts" | "mqtt+tls" | "mqtt+ssl" => "mqtt/ssl",
        "stomp1.0" | "stomp1.1" | "stomp1.2" | "stomp10" | "stomp11" | "stomp12" => "stomp",
        "stomps" | "stomp+tls" | "stomp+ssl" => "stomp/ssl",
        "web-mqtt" | "web_mqtt" | "webmqtt" => "http/web-mqtt",
        "web-mqtt/tls" | "web-mqtt/ssl" | "web_mqtt/ssl" => "https/web-mqtt",
        "web-stomp" | "web_stomp" | "webstomp" => "http/web-stomp",
        "web-stomp/tls" | "web-stomp/ssl" | "web_stomp/ssl" => "https/web-stomp",
        other => other,
    }
    .to_owned()
}

pub async fn protocols(context: &Context, wanted: &str) -> HandlerResult {
    let active: Vec<&str> = context.api.listeners().map(|one| one.protocol).collect();
    let wanted: Vec<String> = wanted.split(',').map(normalize_protocol).collect();
    let missing: Vec<&String> = wanted
        .iter()
        .filter(|protocol| !active.contains(&protocol.as_str()))
        .collect();
    match missing.is_empty() {
        true => ok(json!({"protocols": active})),
        false => failed(
            "No active listener",
            json!({"missing": missing, "protocols": active}),
        ),
    }
}

pub async fn below_limit(context: &Context) -> HandlerResult {
    let limit = context.node().access.load().connections_max;
    let count = context.node().clients.count() as u64;
    match limit.filter(|limit| count >= u64::from(*limit)) {
        None => ok(json!({})),
        Some(limit) => {
            let reason = format!("node connection limit ({limit}) is reached");
            failed(&reason, json!({"connections": count}))
        }
    }
}

/// Returns the broker sets whose replica on this node keeps up with its leader.
pub fn running_sets(api: &Api) -> Vec<u32> {
    api.node
        .cluster
        .monitor()
        .current_replicas()
        .map(|set| set.0)
        .collect()
}

/// Describes the messages of this node's non-durable and exclusive queues, in the virtual hosts that the caller may see.
fn loss_by_stop(context: &Context) -> Option<String> {
    let node = context.node();
    let queues = node
        .cluster
        .set(node.cluster.local())?
        .queue_stats()
        .flatten();
    let queues = queues
        .filter(|(_, stats, _)| stats.stored() > 0)
        .filter_map(|(queue, stats, _)| {
            let record = node
                .topology()
                .read(|topology| topology.queue_by_id(queue).cloned())
                .filter(|record| context.can_see_vhost(&record.vhost))?;
            Some((stats.stored(), record.title()))
        });
    let queues = Vec::from_iter(queues);
    let (total, (most, title)) = (
        queues.iter().map(|(messages, _)| messages).sum::<u64>(),
        queues.iter().max()?,
    );
    Some(format!(
        "a stop of this node loses {total} messages in {} non-durable or exclusive queues; {title} has {most}",
        queues.len()
    ))
}

/// Checks whether the topology or any broker set would be unavailable without this node. `waiting_for` says why.
pub async fn quorum_critical(context: &Context) -> HandlerResult {
    let mut result = json!(QueueHealth {
        warning: loss_by_stop(context),
        ..QueueHealth::default()
    });
    if context.node().cluster.other_nodes().is_empty() {
        result["reason"] = json!("single node cluster");
        return ok(result);
    }
    let obstacles = doctor::stop_obstacles(&context.api).await;
    if obstacles.is_empty() {
        return ok(result);
    }
    let mut sets_by_reason = BTreeMap::<_, Vec<_>>::new();
    for obstacle in &obstacles {
        for reason in &obstacle.reasons {
            sets_by_reason
                .entry(reason)
                .or_default()
                .push(obstacle.set.title());
        }
    }
    let waiting_for = Vec::from_iter(
        sets_by_reason
            .iter()
            .map(|(reason, sets)| format!("{reason} ({})", sets.join(", "))),
    );
    let critical = Vec::from_iter(obstacles.iter().map(|obstacle| obstacle.set));
    let details = QueueHealth {
        warning: None,
        queues: Some(queues_in(context, &critical, |_| true)),
        waiting_for: Some(waiting_for),
    };
    let reason =
        "There are quorum queues that would lose their quorum if the target node is shut down";
    failed(reason, json!(details))
}

pub async fn leaderless(context: &Context, pattern: &str) -> HandlerResult {
    check_leaderless(context, None, pattern)
}

pub async fn leaderless_in(context: &Context, vhost: &str, pattern: &str) -> HandlerResult {
    check_leaderless(context, Some(vhost), pattern)
}

/// Checks for queues without a leader whose names match `pattern`, in one virtual host or in all.
fn check_leaderless(context: &Context, vhost: Option<&str>, pattern: &str) -> HandlerResult {
    require_found(vhost.is_none_or(|vhost| context.has_vhost(vhost)))?;
    let pattern = list::pattern(pattern, "")?;
    let local = local_leaderless_sets(&context.api).into_iter().map(SetId);
    let mut sets: Vec<SetId> = local.chain(context.api.doctor.leaderless_sets()).collect();
    sets.retain(|set| *set != SetId::TOPOLOGY);
    let wanted = |queue: &QueueRecord| {
        vhost.is_none_or(|vhost| *queue.vhost == *vhost) && pattern.search(&queue.name)
    };
    let queues = match sets.is_empty() {
        true => Vec::new(),
        false => queues_in(context, &sets, wanted),
    };
    let reason = "There are quorum queues without an elected leader";
    let passed = queues.is_empty();
    let details = QueueHealth {
        queues: Some(queues),
        ..QueueHealth::default()
    };
    verdict(passed, reason, json!(details))
}

/// Returns up to 100 queues in these broker sets that satisfy `wanted`.
fn queues_in(
    context: &Context,
    sets: &[SetId],
    wanted: impl Fn(&QueueRecord) -> bool,
) -> Vec<AffectedQueue> {
    context.read_topology(|topology| {
        let queues = topology.listed_queues();
        let queues = queues.filter(|queue| sets.iter().any(|set| queue.has_part_in(*set)));
        queues
            .filter(|queue| wanted(queue))
            .take(100)
            .map(|queue| AffectedQueue {
                name: queue.name.clone(),
                readable_name: queue.title(),
                virtual_host: queue.vhost.to_string(),
                r#type: queue.kind.name().to_owned(),
            })
            .collect()
    })
}
