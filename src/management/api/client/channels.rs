//! The channels and consumers of this node, and of other nodes through [`crate::api::node::peers`].
//!
//! Counters are read from the shared meters. Only a connection's task knows its channel modes, prefetch and consumers, so the tasks of the
//! displayed rows are queried for them. A row whose task does not reply within [`DESCRIBE_TIMEOUT`] is shown without those details.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Map, Value, json};

use super::connections;
use crate::api::message::history::SampleRanges;
use crate::api::node::node_query::{
    ClientList, ClientQuery, ConsumersQuery, HoldersQuery, SentKey,
};
use crate::api::node::peers::{self, ClientFilter};
use crate::api::statistics::samples::{MESSAGES, SampledObject, messages};
use crate::api::web::error::ApiError;
use crate::api::web::{json as values, list};
use crate::api::{Api, Context, HandlerResult};
use leveret_api_types::rows::{ChannelRow, ConsumerChannel, ConsumerRow, QueueName};
use leveret_base::{Clock, ConsumerId, HashMap, QueueId, SessionId, SetId, WallClock};
use leveret_core::{ChannelMeter, ChannelView, Client, ConnectionDetails, ConsumerView};
use leveret_topology::QueueRecord;

const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
const DESCRIBE_BATCH_SIZE: usize = 256;

fn name(client: &Client, number: u16) -> String {
    format!("{} ({number})", client.name())
}

/// Returns the keys of this node's channels that match the filter.
pub fn keys(api: &Api, filter: &ClientFilter) -> Vec<SentKey> {
    let mut keys = Vec::new();
    for client in connections::clients(api, filter) {
        if let Some(wanted) = &filter.name
            && !wanted.starts_with(&client.name())
        {
            continue;
        }
        for meter in client.meters() {
            let name = name(&client, meter.number);
            if filter.name.as_ref().is_none_or(|wanted| *wanted == name) {
                keys.push(connections::key(&client, meter.number, name));
            }
        }
    }
    keys
}

/// Queries the connections' tasks for their channel details.
pub(crate) async fn describe_connections(
    clients: Vec<Arc<Client>>,
) -> Vec<(Arc<Client>, ConnectionDetails)> {
    let mut all = Vec::with_capacity(clients.len());
    for chunk in clients.chunks(DESCRIBE_BATCH_SIZE) {
        let requests = chunk.iter().map(|client| client.describe(DESCRIBE_TIMEOUT));
        let details = join_all(requests.collect::<Vec<_>>()).await;
        let details = details.into_iter().map(Option::unwrap_or_default);
        all.extend(chunk.iter().cloned().zip(details));
    }
    all
}

/// Returns the keys or the rows of this node's channels.
pub async fn answer(api: &Api, query: &ClientQuery) -> ClientList<ChannelRow> {
    let Some(wanted) = &query.rows else {
        return ClientList::Keys(keys(api, &query.filter));
    };
    let mut clients: HashMap<u64, Arc<Client>> = HashMap::default();
    for (session, _) in wanted {
        if let Some(client) = api.node.clients.get(SessionId(*session)) {
            clients.insert(*session, client);
        }
    }
    let details = describe_connections(clients.into_values().collect()).await;
    let details: HashMap<u64, (Arc<Client>, ConnectionDetails)> = details
        .into_iter()
        .map(|(client, details)| (client.session.0, (client, details)))
        .collect();
    let rows = wanted.iter().map(|(session, number)| {
        let (client, details) = details.get(session)?;
        let meters = client.meters();
        let meter = meters.iter().find(|meter| meter.number == *number)?;
        let view = details
            .channels
            .iter()
            .find(|view| view.state.number == *number);
        let mut row = row(api, client, meter, view, query.ranges);
        if query.detailed {
            let consumers = view.into_iter().flat_map(|view| {
                let consumers = view.consumers.iter();
                consumers.map(move |one| consumer_row(api, client, view, one))
            });
            row.consumer_details = Some(consumers.collect());
            (row.publishes, row.deliveries) = (Some(Vec::new()), Some(Vec::new()));
        }
        Some(row)
    });
    ClientList::Rows(rows.collect())
}

fn row(
    api: &Api,
    client: &Client,
    meter: &ChannelMeter,
    view: Option<&ChannelView>,
    ranges: SampleRanges,
) -> ChannelRow {
    let state = view.map(|view| &view.state);
    let uncommitted = state.map_or((0, 0), |state| state.uncommitted);
    let (object, samples) = (
        SampledObject::Channel(client.session, meter.number),
        &api.samples,
    );
    let counts = messages(&meter.counts.read());
    ChannelRow {
        name: name(client, meter.number),
        number: meter.number,
        vhost: client.vhost.to_string(),
        user: client.user.to_string(),
        user_who_performed_action: client.user.to_string(),
        node: api.names.node.clone(),
        state: "running".to_owned(),
        connection_details: connections::name_of(client),
        consumer_count: view.map_or(0, |view| view.consumers.len()),
        confirm: state.is_some_and(|state| state.confirm),
        transactional: state.is_some_and(|state| state.transactional),
        prefetch_count: state.map_or(0, |state| state.prefetch),
        global_prefetch_count: state.map_or(0, |state| state.global_prefetch),
        messages_unacknowledged: meter.unacked.load(Ordering::Relaxed),
        messages_unconfirmed: meter.unconfirmed.load(Ordering::Relaxed),
        messages_uncommitted: uncommitted.0,
        acks_uncommitted: uncommitted.1,
        message_stats: samples.table(&object, &MESSAGES, &counts, ranges.msg_rates),
        ..ChannelRow::default()
    }
}

fn record(api: &Api, id: QueueId) -> Option<QueueRecord> {
    api.read_topology(|topology| topology.queue_by_id(id).cloned())
}

/// Returns the queue's single active consumer, if it has one and this node has a replica.
fn active_consumer(api: &Api, record: &QueueRecord) -> Option<ConsumerId> {
    let handle = api.node.cluster.set(record.set())?;
    let stats = handle.with(|replica| replica.machine().view().queue_stats(record.id));
    stats.flatten()?.active
}

/// Returns a consumer's number of unsettled messages, and the age of the oldest in ms. Both are `None` without a local replica.
fn lag(api: &Api, record: &QueueRecord, consumer: ConsumerId) -> (Option<u64>, Option<u64>) {
    let now = WallClock.now();
    let (mut count, mut age) = (None, None);
    let mut sets: BTreeSet<SetId> = record.sets().collect();
    sets.insert(record.set());
    for set in sets {
        let handle = api.node.cluster.set(set);
        let held =
            handle.and_then(|set| set.with(|replica| replica.machine().view().unsettled(consumer)));
        if let Some((held, first)) = held.flatten() {
            *count.get_or_insert(0) += held;
            let arrived = first.and_then(|entry| api.doctor.trends.entry_time(set, entry));
            age = age.max(arrived.map(|arrived| now.since(arrived).0));
        }
    }
    (count, age)
}

/// Returns a channel's acknowledgements per second if it has exactly one consumer, whose rate that is.
fn ack_rate(api: &Api, client: &Client, channel: &ChannelView) -> Option<f64> {
    let [_] = channel.consumers[..] else {
        return None;
    };
    let number = channel.state.number;
    let meters = client.meters();
    let meter = meters.iter().find(|meter| meter.number == number)?;
    let (object, counts) = (
        SampledObject::Channel(client.session, number),
        meter.counts.read(),
    );
    let counts = messages(&counts);
    let table = api.samples.table(&object, &MESSAGES, &counts, None);
    table.get("ack_details")?["rate"].as_f64()
}

fn consumer_row(
    api: &Api,
    client: &Client,
    channel: &ChannelView,
    consumer: &ConsumerView,
) -> ConsumerRow {
    let number = channel.state.number;
    let record = record(api, consumer.queue);
    let config = record.as_ref().map(|record| api.node.queue_config(record));
    let single = config.as_ref().is_some_and(|config| config.single_active);
    let is_active = match (&record, single) {
        (Some(record), true) => active_consumer(api, record)
            .is_none_or(|active_consumer| active_consumer == consumer.id),
        _ => true,
    };
    let is_active = consumer.is_active_member.unwrap_or(is_active);
    let status = match (single || consumer.is_active_member.is_some(), is_active) {
        (false, _) => "up",
        (true, true) => "single_active",
        (true, false) => "waiting",
    };
    let lag = record.as_ref().map(|record| lag(api, record, consumer.id));
    let (unsettled, age) = lag.unwrap_or_default();
    let timeout = config.map(|config| config.visibility);
    let (vhost, queue) = record.map_or_else(Default::default, |record| {
        (record.vhost.to_string(), record.name)
    });
    ConsumerRow {
        consumer_tag: consumer.tag.clone(),
        active: is_active,
        activity_status: status.to_owned(),
        ack_required: !consumer.no_ack,
        exclusive: consumer.exclusive,
        prefetch_count: consumer.prefetch,
        arguments: values::from_table(&consumer.arguments),
        consumer_timeout: consumer.visibility.or(timeout).unwrap_or_default().0,
        queue: QueueName { name: queue, vhost },
        messages_unacknowledged: unsettled,
        oldest_unacknowledged_age: age,
        ack_rate: ack_rate(api, client, channel),
        channel_details: ConsumerChannel {
            name: name(client, number),
            number,
            user: client.user.to_string(),
            connection_name: client.name(),
            peer_host: client.peer.ip().to_string(),
            peer_port: client.peer.port(),
            node: api.names.node.clone(),
        },
    }
}

/// Returns this node's consumers that match the filter, for one queue or for all.
pub async fn consumers(
    api: &Api,
    filter: &ClientFilter,
    queue: Option<u64>,
) -> Vec<(u64, ConsumerRow)> {
    let details = describe_connections(connections::clients(api, filter)).await;
    let mut rows = Vec::new();
    for (client, details) in &details {
        for channel in &details.channels {
            let consumers = channel.consumers.iter();
            let wanted = consumers.filter(|one| queue.is_none_or(|queue| one.queue.0 == queue));
            rows.extend(wanted.map(|one| (one.id.0, consumer_row(api, client, channel, one))));
        }
    }
    rows
}

async fn cluster_consumers(
    context: &Context,
    filter: &ClientFilter,
    queue: Option<QueueId>,
) -> Vec<ConsumerRow> {
    let request = ConsumersQuery {
        filter: filter.clone(),
        queue: queue.map(|queue| queue.0),
    };
    peers::ask_rows(context, request).await
}

/// Lists every consumer that the user may see.
pub async fn list_consumers(context: &Context) -> HandlerResult {
    if context.request.is_set("disable_stats") {
        let reason = "Stats in management UI are disabled on this node";
        return Err(ApiError::bad_request(reason));
    }
    let filter = peers::visibility_filter(context, context.vhost_filter());
    let rows = cluster_consumers(context, &filter, None).await;
    if context.request.parameter("page").is_none() {
        return context.list_response(rows.iter().map(|row| json!(row)).collect());
    }
    let named = rows.into_iter().map(|row| {
        let name = format!("{} {}", row.queue.name, row.consumer_tag);
        (row.queue.vhost.clone(), name, json!(row))
    });
    let name: fn(&(String, String, Value)) -> (&str, &str) = |(vhost, name, _)| (vhost, name);
    let page = list::select(&context.request, named.collect(), name)?;
    let rows = page.rows.into_iter().map(|(.., row)| row).collect();
    page.pending.finish(&context.request, rows)
}

/// Returns a queue's consumers on all nodes.
pub async fn consumers_of(context: &Context, record: &QueueRecord) -> Vec<ConsumerRow> {
    let filter = ClientFilter {
        vhost: Some(record.vhost.to_string()),
        ..ClientFilter::default()
    };
    cluster_consumers(context, &filter, Some(record.id)).await
}

/// Returns the queue's consumers that the user may see, by consumer ID.
pub async fn consumers_by_id(context: &Context, record: &QueueRecord) -> Map<String, Value> {
    let filter = peers::visibility_filter(context, Some(record.vhost.to_string()));
    let request = HoldersQuery {
        filter,
        queue: Some(record.id.0),
    };
    let responses = peers::ask_all(context, request).await.into_iter();
    let rows = responses.flat_map(|(.., rows)| rows);
    rows.map(|(id, row)| (id, json!(row))).collect()
}
