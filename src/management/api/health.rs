//! Health checks: 200 `ok`, or 503 `failed` with a reason.

use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::{Api, ApiResponse, Context, Handled, certificates, list, peers};
use leveret_base::{NodeId, SetId};
use leveret_core::alarm::Alarm;
use leveret_topology::QueueRecord;

const ALARMS_EVERY: Duration = Duration::from_secs(1);

/// What is so as long as the node answers.
pub async fn alive(_: &Context) -> Handled {
    ok(json!({}))
}

pub fn ok(more: Value) -> Handled {
    let mut row = json!({"status": "ok"});
    extend(&mut row, more);
    Ok(ApiResponse::Json(row))
}

fn extend(row: &mut Value, more: Value) {
    if let (Some(row), Value::Object(more)) = (row.as_object_mut(), more) {
        row.extend(more);
    }
}

/// 503; the body is not an error's but the check's own.
pub fn failed(reason: &str, more: Value) -> Handled {
    let mut error = ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "failed", reason);
    let mut row = Map::new();
    row.insert("status".to_owned(), json!("failed"));
    row.insert("reason".to_owned(), json!(reason));
    row.extend(more.as_object().cloned().unwrap_or_default());
    error.whole = Some(Value::Object(row));
    Err(error)
}

pub async fn port(context: &Context, port: &str) -> Handled {
    let port: u16 = port
        .parse()
        .map_err(|_| ApiError::bad_request(format!("Invalid port: {port}")))?;
    let listeners = context.api.listeners.iter();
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
pub async fn node_alive(context: &Context, name: &str) -> Handled {
    let node = peers::node_named(context, name)?;
    // Every release responds to this request, which changes nothing.
    match peers::one(context, node, &json!({"what": "attempts", "reset": false})).await {
        Ok(_) => ok(json!({})),
        Err(_) => context
            .one(json!({"status": "failed", "reason": format!("node '{name}' is not responding")})),
    }
}

pub async fn topology_is_led(context: &Context) -> Handled {
    match context.node().cluster.topology_group().leader() {
        Some(_) => ok(json!({})),
        None => failed("The metadata store has no leader", json!({})),
    }
}

pub async fn certificates_expire(context: &Context, within: &str, unit: &str) -> Handled {
    certificates::check(context, within, unit)
}

pub async fn in_service(context: &Context) -> Handled {
    match is_away(context) {
        false => ok(json!({})),
        true => failed("this rabbit node is not in service", json!({})),
    }
}

/// Whether clients may be sent here.
pub async fn ready(context: &Context) -> Handled {
    in_service(context).await?;
    let mut listeners = context.api.listeners.iter();
    if !listeners.any(|one| one.protocol.starts_with("amqp")) {
        return failed("no active listeners for AMQP/AMQPS", json!({}));
    }
    let unled = unled_here(&context.api);
    if !unled.is_empty() {
        let reason = "no majority: some replicas on this node have no leader";
        return failed(reason, json!({"sets": unled}));
    }
    below_limit(context).await
}

/// A node that serves is online by itself; the others are only asked if they are to be counted.
pub async fn reached_target(context: &Context) -> Handled {
    let target = context.api.options.target_size.max(1);
    let mut online = 1;
    if target > 1 {
        online += peers::others(context, &json!({"what": "sets"}), None)
            .await
            .len();
    }
    match online >= target {
        true => ok(json!({})),
        false => failed(
            "The cluster has fewer online nodes than its target size",
            json!({"online": online, "target": target}),
        ),
    }
}

/// The node stops, or takes no clients for now.
fn is_away(context: &Context) -> bool {
    let node = context.node();
    node.supervisor.is_stopping() || node.is_suspended()
}

/// Sets of which this node has a replica that knows no leader, the topology (0) among them. One that is elsewhere concerns
/// those who have it: the others still serve their own.
fn unled_here(api: &Api) -> Vec<u32> {
    let cluster = &api.node.cluster;
    let topology = (SetId::TOPOLOGY, cluster.topology_group());
    let sets = cluster
        .sets()
        .filter_map(|(set, handle)| Some((set, handle.group()?)));
    let all = [topology].into_iter().chain(sets);
    let unled = all.filter(|(_, group)| group.leader().is_none());
    unled.map(|(set, _)| set.0).collect()
}

/// This node's alarms.
pub fn own_alarms(api: &Api) -> Vec<Value> {
    let node = &api.names.node;
    let short = api.node.alarms.own().short();
    short
        .map(|resource| json!({"node": node, "resource": resource}))
        .collect()
}

/// Asks the others for their alarms until the node stops: each blocks publishers here too.
pub async fn watch_alarms(api: &Api) {
    let node = &api.node;
    let question = Bytes::from(json!({"what": "alarms"}).to_string());
    loop {
        tokio::select! {
            () = tokio::time::sleep(ALARMS_EVERY) => {}
            () = node.supervisor.stopping() => return,
        }
        let answers = node.cluster.ask_figures(question.clone(), None).await;
        let raised = answers.into_iter().filter_map(|told| {
            let rows: Vec<Value> = serde_json::from_slice(&told.answer?).ok()?;
            let has = |resource: &str| rows.iter().any(|row| row["resource"] == resource);
            let alarm = Alarm {
                memory: has("memory"),
                disk: has("disk"),
            };
            Some((told.name, alarm))
        });
        node.alarms.hear(raised.collect());
    }
}

pub async fn alarms(context: &Context) -> Handled {
    let mut raised = own_alarms(&context.api);
    let question = json!({"what": "alarms"});
    for (_, _, answer) in peers::others(context, &question, None).await {
        raised.extend(answer.as_array().cloned().unwrap_or_default());
    }
    none_of(&raised, "There are alarms in effect in the cluster")
}

pub async fn local_alarms(context: &Context) -> Handled {
    let raised = own_alarms(&context.api);
    none_of(&raised, "There are alarms in effect on the node")
}

fn none_of(raised: &[Value], reason: &str) -> Handled {
    match raised.is_empty() {
        true => ok(json!({})),
        false => failed(reason, json!({"alarms": raised})),
    }
}

fn normal(protocol: &str) -> String {
    let protocol = protocol.trim().to_lowercase();
    match protocol.as_str() {
        "amqp091" | "amqp10" | "amqp0.9.1" | "amqp1.0" | "amqp0-9-1" | "amqp" => "amqp",
        "amqps" | "amqp/ssl" | "amqp-over-tls" => "amqp/ssl",
        "http" | "management" | "ui" => "http",
        "https" | "management-tls" => "https",
        "prometheus" | "http/prometheus" => "http/prometheus",
        other => other,
    }
    .to_owned()
}

pub async fn protocols(context: &Context, wanted: &str) -> Handled {
    let active: Vec<&str> = context
        .api
        .listeners
        .iter()
        .map(|one| one.protocol)
        .collect();
    let wanted: Vec<String> = wanted.split(',').map(normal).collect();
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

pub async fn below_limit(context: &Context) -> Handled {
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

/// The sets of which this node has a replica that runs, as it tells the others.
pub fn own_sets(api: &Api) -> Vec<u32> {
    let sets = api.node.cluster.sets();
    sets.filter(|(_, handle)| handle.group().is_some())
        .map(|(set, _)| set.0)
        .collect()
}

/// Whether a set keeps its majority when one more of its members goes, of whom `others` besides it run.
const fn stands(members: usize, others: usize) -> bool {
    others > members / 2
}

/// Sets that would lose their majority without this node, whoever leads them: the others are asked what they run.
pub async fn quorum_critical(context: &Context) -> Handled {
    let cluster = &context.node().cluster;
    let own = cluster.node();
    let (nodes, sets) = cluster.topology.read(|topology| {
        let mine = topology.sets().filter(|set| set.members.contains(&own));
        let sets: Vec<_> = mine.map(|set| (set.id, set.members.clone())).collect();
        (topology.nodes().count(), sets)
    });
    if nodes < 2 {
        return ok(json!({"reason": "single node cluster"}));
    }
    let told = peers::others(context, &json!({"what": "sets"}), None).await;
    let runs = |node: NodeId, set: SetId| {
        let answer = told.iter().find(|(of, ..)| *of == node);
        let sets = answer.and_then(|(_, _, sets)| sets.as_array());
        sets.is_some_and(|sets| sets.iter().any(|id| id.as_u64() == Some(u64::from(set.0))))
    };
    let mut critical = Vec::new();
    if !stands(nodes, told.len()) {
        critical.push(SetId::TOPOLOGY);
    }
    for (set, members) in &sets {
        let others = members.iter().filter(|node| runs(**node, *set));
        if !stands(members.len(), others.count()) {
            critical.push(*set);
        }
    }
    match critical.is_empty() {
        true => ok(json!({})),
        false => failed(
            "There are quorum queues that would lose their quorum if the target node is shut down",
            json!({"queues": queues_in(context, &critical, |_| true)}),
        ),
    }
}

pub async fn leaderless(context: &Context) -> Handled {
    unled(context, None, "")
}

pub async fn leaderless_like(context: &Context, pattern: &str) -> Handled {
    unled(context, None, pattern)
}

pub async fn leaderless_in(context: &Context, vhost: &str) -> Handled {
    unled(context, Some(vhost), "")
}

pub async fn leaderless_in_like(context: &Context, vhost: &str, pattern: &str) -> Handled {
    unled(context, Some(vhost), pattern)
}

/// Of the queues in a vhost, or in all, whose names a pattern is found in.
fn unled(context: &Context, vhost: Option<&str>, pattern: &str) -> Handled {
    if vhost.is_some_and(|vhost| !context.has_vhost(vhost)) {
        return Err(ApiError::not_found());
    }
    let pattern = list::pattern(pattern, "")?;
    let here = unled_here(&context.api).into_iter().map(SetId);
    let mut sets: Vec<SetId> = here.chain(context.api.doctor.unled()).collect();
    sets.retain(|set| *set != SetId::TOPOLOGY);
    let wanted = |queue: &QueueRecord| {
        vhost.is_none_or(|vhost| *queue.vhost == *vhost) && pattern.search(&queue.name)
    };
    let queues = match sets.is_empty() {
        true => Vec::new(),
        false => queues_in(context, &sets, wanted),
    };
    match queues.is_empty() {
        true => ok(json!({})),
        false => failed(
            "There are quorum queues without an elected leader",
            json!({"queues": queues}),
        ),
    }
}

/// At most a hundred of the queues in these sets that are wanted.
fn queues_in(
    context: &Context,
    sets: &[SetId],
    wanted: impl Fn(&QueueRecord) -> bool,
) -> Vec<Value> {
    let topology = &context.node().cluster.topology;
    topology.read(|topology| {
        let queues = topology.queues();
        let queues = queues.filter(|queue| sets.iter().any(|set| queue.lives_in(*set)));
        queues
            .filter(|queue| wanted(queue))
            .take(100)
            .map(|queue| {
                json!({
                    "name": queue.name,
                    "readable_name": queue.title(),
                    "virtual_host": &*queue.vhost,
                    "type": queue.kind.name(),
                })
            })
            .collect()
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_set_stands_while_a_majority_is_left_without_the_node() {
        for (members, others, stand) in [
            (1, 0, false),
            (2, 1, false),
            (3, 2, true),
            (3, 1, false),
            (5, 3, true),
            (5, 2, false),
        ] {
            assert_eq!(stands(members, others), stand, "{others} of {members}");
        }
    }
}
