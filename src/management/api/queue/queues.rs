//! Queues: list, get, declare, delete and purge.
//!
//! The cost of a page depends on its size, even with 20,000 queues. A list holds only IDs and names until it has been filtered, sorted and
//! paginated. The remaining rows are rendered [`ROWS_PER_CHUNK`] at a time, and a long unpaginated list is rendered as it is sent.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use futures_util::stream;
use serde_json::{Map, Value, json};

use super::queue_settings;
use super::queue_stats::{self, QueueLocation, QueueSummary};
use crate::api::client::{channels, connections};
use crate::api::message::history;
use crate::api::node::balance;
use crate::api::statistics::samples::{LENGTHS, QUEUE, SampledObject};
use crate::api::topology::topics;
use crate::api::web::error::ApiError;
use crate::api::web::request::check_short;
use crate::api::web::row_filter::Condition;
use crate::api::web::{json as values, list};
use crate::api::{ApiResponse, Context, HandlerResult, Rows, put_response};
use leveret_api_types::rows::{
    ConsumerRow, QueueConsumerTags, QueueCounts, QueueDetails, QueueReplicas, QueueRow,
    QueueStatistics,
};
use leveret_base::{Clock, HashMap, NodeId, QueueId, SetId, WallClock};
use leveret_topology::{QueueKind, QueueRecord};

const ROWS_PER_CHUNK: usize = 500;

pub async fn delete(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    context.find_queue(vhost, name)?;
    let request = &context.request;
    let (unused, empty) = (request.is_set("if-unused"), request.is_set("if-empty"));
    let direct = context.direct(vhost);
    direct.delete_queue(name, unused, empty).await?;
    Ok(ApiResponse::NoContent)
}

pub async fn purge(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    context.find_queue(vhost, name)?;
    let direct = context.direct(vhost);
    match context.request.parameter("delayed") {
        Some("true") => direct.purge_waiting(name).await?,
        Some("false") | None => direct.purge(name).await?,
        Some(other) => {
            let reason = format!("delayed must be true or false, not '{other}'");
            return Err(ApiError::bad_request(reason));
        }
    }
    Ok(ApiResponse::NoContent)
}

/// Rejects RabbitMQ's mirrored queue actions, because Leveret has no mirrored queues.
pub async fn post_action(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    context.find_queue(vhost, name)?;
    let body = context.request.object()?;
    body.require(&["action"])?;
    let action = body.text("action")?.unwrap_or_default();
    Err(ApiError::bad_request(format!(
        "{{unknown,<<\"{action}\">>}}"
    )))
}

/// Identifies a queue in a list before it is rendered.
struct QueueKey {
    id: QueueId,
    vhost: Arc<str>,
    name: String,
}

/// Returns whether a list includes the holding queues of delayed exchanges. A script that purges or deletes every listed queue must not
/// meet them, so the request has to ask for them by their name or by the column that they are about.
fn asks_for_holding_queues(context: &Context) -> bool {
    let parameter = |name| context.request.parameter(name).unwrap_or_default();
    parameter("name").replace('\\', "").contains("amq.delayed")
        || parameter("columns")
            .split(',')
            .any(|column| matches!(column, "messages_delayed" | "messages_dlx"))
        || context.request.is_set("holding_queues")
}

pub async fn list_all(context: &Context) -> HandlerResult {
    let wanted = context.vhost_filter();
    let shows_holding_queues = asks_for_holding_queues(context);
    let mut queues: Vec<QueueKey> = context.read_topology(|topology| {
        let queues = topology
            .listed_queues()
            .filter(|queue| shows_holding_queues || !queue.is_delayed_queue());
        let queues =
            queues.filter(|queue| wanted.as_ref().is_none_or(|vhost| **vhost == *queue.vhost));
        queues
            .map(|queue| QueueKey {
                id: queue.id,
                vhost: Arc::clone(&queue.vhost),
                name: queue.name.clone(),
            })
            .collect()
    });
    let mut visible: HashMap<Arc<str>, bool> = HashMap::default();
    queues.retain(|queue| {
        let visible = visible.entry(Arc::clone(&queue.vhost));
        *visible.or_insert_with(|| context.can_see_objects_in(&queue.vhost))
    });
    let name: fn(&QueueKey) -> (&str, &str) = |queue| (&queue.vhost, &queue.name);
    let mut selection = list::select(&context.request, queues, name)?;
    if selection.needs_values() {
        let mut locations = locate_queues(context, selection.rows.iter().map(|queue| queue.id));
        let mut summaries = queue_stats::collect(context, &locations).await;
        let (filtered, kept) = selection.filter_early(|condition| {
            evaluate_condition(context, condition, &locations, &summaries)
        })?;
        selection = filtered;
        if let Some(key) = selection.key().map(str::to_owned) {
            list::retain_marked(&mut locations, &kept);
            list::retain_marked(&mut summaries, &kept);
            if let Some(values) =
                queue_stats::sort_values(&context.api, &key, &locations, &summaries)
            {
                selection = selection.sort_by_values(values)?;
            }
        }
    }
    let detail = DetailLevel::from_request(context);
    if selection.is_plain() && selection.rows.len() > ROWS_PER_CHUNK {
        let ids = selection.rows.iter().map(|queue| queue.id).collect();
        return Ok(ApiResponse::Rows(stream_rows(context.fork(), detail, ids)));
    }
    for chunk in selection.rows.chunks(ROWS_PER_CHUNK) {
        let ids: Vec<QueueId> = chunk.iter().map(|queue| queue.id).collect();
        let rows = render_rows(context, &detail, &ids).await;
        selection.pending.add(rows.iter().map(|row| json!(row)));
    }
    selection.pending.finish(&context.request, Vec::new())
}

/// Evaluates a condition for each queue. Returns `None` if that would require rendering the rows.
fn evaluate_condition(
    context: &Context,
    condition: &Condition,
    locations: &[QueueLocation],
    summaries: &[QueueSummary],
) -> Option<Vec<bool>> {
    let mut results = vec![false; locations.len()];
    let (placements, topology) = (Placements::load(context), context.node().cluster.topology());
    for field in &condition.fields {
        if let Some(values) = queue_stats::sort_values(&context.api, field, locations, summaries) {
            for (result, value) in results.iter_mut().zip(values) {
                *result |= condition.is_satisfied_by(Some(&json!(value)));
            }
            continue;
        }
        let read = basic_field(field)?;
        topology.read(|topology| {
            for ((result, location), summary) in results.iter_mut().zip(locations).zip(summaries) {
                let queue = topology.queue_by_id(location.id).filter(|_| !*result);
                let value = queue.map(|queue| read(queue, &placements, !summary.unreachable));
                *result |= value.is_some_and(|value| condition.is_satisfied_by(Some(&value)));
            }
        });
    }
    Some(results)
}

/// Reads a field of a queue's row. The flag tells whether the queue's broker set has responded.
type FieldReader = fn(&QueueRecord, &Placements, bool) -> Value;

/// Returns the reader of a field that needs no statistics, so that a filter can evaluate it without rendering the rows.
fn basic_field(name: &str) -> Option<FieldReader> {
    Some(match name {
        "name" => |queue, _, _| json!(queue.name),
        "vhost" => |queue, _, _| json!(&*queue.vhost),
        "type" => |queue, _, _| json!(queue.kind.name()),
        "durable" => |queue, _, _| json!(queue.durable),
        "auto_delete" => |queue, _, _| json!(queue.auto_delete),
        "exclusive" => |queue, _, _| json!(queue.exclusive.is_some()),
        "arguments" => |queue, _, _| values::from_table(&queue.arguments),
        "policy" => |queue, _, _| json!(policy_of(queue)),
        "node" => |queue, placements, _| json!(placements.node_of(queue)),
        "state" => |queue, placements, reachable| json!(placements.state_of(queue, reachable)),
        _ => return None,
    })
}

fn policy_of(queue: &QueueRecord) -> Option<String> {
    queue.effective.as_ref()?.policy.clone()
}

/// Streams a long list, rendering it in chunks.
fn stream_rows(context: Context, detail: DetailLevel, queues: Vec<QueueId>) -> Rows {
    let chunks = queues.chunks(ROWS_PER_CHUNK).map(<[QueueId]>::to_vec);
    let chunks: VecDeque<Vec<QueueId>> = chunks.collect();
    let state = (context, detail, chunks, true);
    let rows = stream::unfold(state, |(context, detail, mut chunks, first)| async move {
        let chunk = chunks.pop_front()?;
        let mut text = Vec::new();
        for (at, row) in render_rows(&context, &detail, &chunk)
            .await
            .into_iter()
            .enumerate()
        {
            text.push(if first && at == 0 { b'[' } else { b',' });
            let row = list::columns(&context.request, json!(row));
            text.extend_from_slice(row.to_string().as_bytes());
        }
        // All queues of the first chunk may have been deleted in the meantime.
        let first = first && text.is_empty();
        if chunks.is_empty() {
            text.extend_from_slice(if first { b"[]" } else { b"]" });
        }
        Some((text, (context, detail, chunks, first)))
    });
    Box::pin(rows)
}

/// How much detail to render for each queue.
#[derive(Clone, Copy, Debug)]
struct DetailLevel {
    totals: bool,
    details: bool,
}

impl DetailLevel {
    fn from_request(context: &Context) -> Self {
        let without_stats = context.request.is_set("disable_stats");
        Self {
            totals: !without_stats || context.request.is_set("enable_queue_totals"),
            details: !without_stats,
        }
    }
}

fn locate_queues(context: &Context, queues: impl Iterator<Item = QueueId>) -> Vec<QueueLocation> {
    context.read_topology(|topology| {
        queues
            .map(|id| match topology.queue_by_id(id) {
                Some(record) => QueueLocation::from_record(record),
                None => QueueLocation {
                    id,
                    sets: Vec::new(),
                    stream: false,
                },
            })
            .collect()
    })
}

/// Renders these queues. Queues that have since been deleted are omitted.
async fn render_rows(context: &Context, detail: &DetailLevel, queues: &[QueueId]) -> Vec<QueueRow> {
    let records: Vec<QueueRecord> = context.read_topology(|topology| {
        let records = queues.iter().filter_map(|id| topology.queue_by_id(*id));
        records.cloned().collect()
    });
    let summaries = match detail.totals {
        true => queue_stats::of_records(context, &records).await,
        false => vec![QueueSummary::default(); records.len()],
    };
    let placements = Placements::load(context);
    let rows = records.iter().zip(summaries);
    rows.map(|(record, summary)| {
        let mut row = base_row(&placements, record, !summary.unreachable);
        row.subscription = topics::subscription_of(context, record);
        row.counts = detail.totals.then(|| counts(&summary));
        if detail.details {
            let (lengths, flows) = sampled(context, record, &summary);
            row.sampled = lengths;
            row.statistics = Some(statistics(context, record, &summary, flows));
            row.consumer_tags = Some(QueueConsumerTags::default());
        }
        row
    })
    .collect()
}

/// The leader and members of each broker set, looked up once per chunk.
struct Placements {
    names: BTreeMap<NodeId, String>,
    /// The names of unreachable nodes.
    unreachable: Vec<String>,
    sets: HashMap<SetId, (Option<String>, Vec<String>)>,
}

impl Placements {
    /// Looks up all broker sets. For a set without a local replica, the preferred leader is assumed to lead, unless the set is
    /// unavailable.
    fn load(context: &Context) -> Self {
        let names = context.api.node_names();
        let cluster = &context.node().cluster;
        let (records, unavailable): (Vec<_>, _) = cluster.topology().read(|topology| {
            (
                topology.members().sets().cloned().collect(),
                topology.scheduling().unavailable_sets().clone(),
            )
        });
        let sets = records.into_iter().map(|record| {
            let group = cluster.set(record.id).and_then(|handle| handle.group());
            let leader = match group {
                Some(group) => group.metrics().leader,
                None => (!unavailable.contains(&record.id)).then_some(record.leader),
            };
            let members = record.members.iter().map(|id| name_of(&names, *id));
            let placement = (leader.map(|id| name_of(&names, id)), members.collect());
            (record.id, placement)
        });
        let unreachable = cluster.monitor().unreachable_nodes().into_keys();
        Self {
            unreachable: unreachable.map(|id| name_of(&names, id)).collect(),
            sets: sets.collect(),
            names,
        }
    }

    fn leader(&self, set: SetId) -> Option<String> {
        match set.local_node() {
            Some(node) => Some(name_of(&self.names, node)),
            None => self.sets.get(&set)?.0.clone(),
        }
    }

    fn node_of(&self, queue: &QueueRecord) -> String {
        let leader = self.leader(queue.set());
        leader.unwrap_or_else(|| name_of(&self.names, queue.node))
    }

    fn state_of(&self, queue: &QueueRecord, reachable: bool) -> &'static str {
        match (reachable, self.leader(queue.set()).is_some()) {
            (true, true) if queue.is_paused() => "paused",
            (true, true) => "running",
            (true, false) => "minority",
            (false, _) => "down",
        }
    }

    fn members(&self, set: SetId) -> Vec<String> {
        match (set.local_node(), self.sets.get(&set)) {
            (Some(node), _) => vec![name_of(&self.names, node)],
            (None, Some((_, members))) => members.clone(),
            (None, None) => Vec::new(),
        }
    }
}

fn name_of(names: &BTreeMap<NodeId, String>, id: NodeId) -> String {
    let known = names.get(&id).cloned();
    known.unwrap_or_else(|| format!("node-{id}"))
}

fn base_row(placements: &Placements, record: &QueueRecord, reachable: bool) -> QueueRow {
    let effective = record.effective.as_ref();
    let replicas = (record.kind != QueueKind::Classic).then(|| {
        let members = placements.members(record.set());
        let is_online = |member: &&String| !placements.unreachable.contains(*member);
        QueueReplicas {
            leader: placements.leader(record.set()),
            online: members.iter().filter(is_online).cloned().collect(),
            members,
        }
    });
    let definition = effective.map(|effective| values::from_table(&effective.definition));
    QueueRow {
        name: record.name.clone(),
        vhost: record.vhost.to_string(),
        r#type: record.kind.name().to_owned(),
        node: placements.node_of(record),
        state: placements.state_of(record, reachable).to_owned(),
        durable: record.durable,
        auto_delete: record.auto_delete,
        exclusive: record.exclusive.is_some(),
        paused: record.is_paused(),
        arguments: values::from_table(&record.arguments),
        settings: values::from_table(&record.settings.values),
        effective_policy_definition: definition.unwrap_or_else(|| json!({})),
        policy: policy_of(record),
        operator_policy: effective.and_then(|effective| effective.operator.clone()),
        storage_version: 2,
        replicas,
        ..QueueRow::default()
    }
}

fn counts(summary: &QueueSummary) -> QueueCounts {
    let stats = &summary.stats;
    QueueCounts {
        messages: stats.ready + stats.unsettled,
        messages_ready: stats.ready,
        messages_unacknowledged: stats.unsettled,
        messages_delayed: stats.delayed,
        limited_by: stats.reached_limit.map(|limit| limit.name().to_owned()),
        limit_filled_for: stats.limit_filled_at.map(|at| WallClock.now().since(at).0),
        counts_partial: summary.partial.then_some(true),
    }
}

/// Returns the `…_details` of a queue's lengths, and its `message_stats`.
fn sampled(
    context: &Context,
    record: &QueueRecord,
    summary: &QueueSummary,
) -> (Map<String, Value>, Map<String, Value>) {
    let values = summary.values();
    let (flows, lengths) = values.split_at(QUEUE.len());
    let (object, samples) = (SampledObject::Queue(record.id), &context.api.samples);
    let mut table = samples.table(&object, &LENGTHS, lengths, context.ranges.lengths);
    table.retain(|name, _| name.ends_with("_details"));
    let mut stats = samples.table(&object, &QUEUE, flows, context.ranges.msg_rates);
    for (at, name) in QUEUE.iter().chain(&LENGTHS).enumerate() {
        let Some(remote_rate) = summary.rates.get(at) else {
            break;
        };
        let table = if at < QUEUE.len() {
            &mut stats
        } else {
            &mut table
        };
        if let Some(details) = table.get_mut(&format!("{name}_details")) {
            history::add(details, &json!({"rate": remote_rate}));
        }
    }
    summary.merge_samples_into(&mut table);
    summary.merge_samples_into(&mut stats);
    (table, stats)
}

fn statistics(
    context: &Context,
    record: &QueueRecord,
    summary: &QueueSummary,
    message_stats: Map<String, Value>,
) -> QueueStatistics {
    let (stats, node) = (&summary.stats, context.node());
    let all_bytes = stats.ready_bytes + stats.unsettled_bytes;
    let if_durable = |count| if record.durable { count } else { 0 };
    let owner = record.exclusive.and_then(|owner| node.clients.get(owner));
    let config = node.cluster.policies().config_of(record);
    let limit = config.delivery_limit.map(Value::from);
    let is_quorum = record.kind == QueueKind::Quorum;
    let discards = summary.flow.discards();
    QueueStatistics {
        message_stats,
        consumers: stats.consumers,
        active_consumers: match config.single_active {
            true => u32::from(stats.active.is_some()),
            false => stats.consumers,
        },
        consumer_utilisation: summary.capacity.fraction(),
        consumer_capacity: summary.capacity.fraction(),
        messages_persistent: if_durable(stats.ready + stats.unsettled),
        messages_dlx: stats.dead_letters,
        messages_retained: stats.retained,
        message_bytes: all_bytes,
        message_bytes_ready: stats.ready_bytes,
        message_bytes_unacknowledged: stats.unsettled_bytes,
        message_bytes_persistent: if_durable(all_bytes),
        message_bytes_dlx: stats.dead_letter_bytes,
        messages_discarded: discards.map(|(why, n)| (why.to_owned(), n)).collect(),
        disk_bytes: summary.disk,
        head_message_timestamp: summary.head_timestamp,
        owner_pid_details: owner.map(|owner| connections::name_of(&owner)),
        delivery_limit: is_quorum.then(|| limit.unwrap_or_else(|| json!("unlimited"))),
        open_files: is_quorum.then(Map::new),
        ..QueueStatistics::default()
    }
}

pub async fn get(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    let record = context.find_queue(vhost, name)?;
    let mut rows = render_rows(context, &DetailLevel::from_request(context), &[record.id]).await;
    let mut row = rows.pop().ok_or_else(ApiError::not_found)?;
    let (partitions, consumers, publishers) = tokio::join!(
        balance::partitions(context, &record),
        channels::consumers_of(context, &record),
        queue_stats::publishers(context, record.id)
    );
    let tag = |predicate: fn(&&ConsumerRow) -> bool| {
        let found = consumers.iter().find(predicate);
        found.map(|consumer| consumer.consumer_tag.clone())
    };
    row.consumer_tags = Some(QueueConsumerTags {
        exclusive_consumer_tag: tag(|consumer| consumer.exclusive),
        single_active_consumer_tag: tag(|consumer| consumer.activity_status == "single_active"),
    });
    row.details = Some(QueueDetails {
        consumer_details: consumers,
        publishers,
        partitions,
        tags: record.settings.tags.clone(),
        created_at: queue_settings::known_time(record.settings.created),
        modified_at: queue_settings::known_time(record.settings.modified),
        ..balance::queue_placement(context, &record)
    });
    context.object_response(json!(row))
}

pub async fn declare(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    check_short("queue name", name)?;
    let body = context.request.object()?;
    if let Some(node) = body.text("node")? {
        let names = context.api.node_names();
        if !names.values().any(|known| *known == node) {
            return Err(ApiError::bad_request(format!("no such node: {node}")));
        }
    }
    let existed = context.find_queue(vhost, name).is_ok();
    let (durable, auto_delete) = (body.flag("durable")?, body.flag("auto_delete")?);
    let arguments = body.table("arguments")?;
    let direct = context.direct(vhost);
    direct
        .declare_queue(name.to_owned(), durable, auto_delete, arguments)
        .await?;
    put_response(existed)
}
