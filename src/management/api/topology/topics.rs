//! SNS and CMQ topics and their subscriptions, read-only: the records, backlogs and delivery statistics.
//!
//! As with exchanges and queues, a user sees those in the virtual hosts that they have access to. Endpoints are shown without their
//! credentials. Any node may have delivered to a subscription, so the statistics of all nodes are merged.

use serde_json::{Value, json};

use crate::api::node::node_query::SubscriptionsQuery;
use crate::api::node::peers;
use crate::api::queue::queue_settings::known_time;
use crate::api::queue::queue_stats::{self, QueueLocation, QueueSummary};
use crate::api::web::error::ApiError;
use crate::api::web::list;
use crate::api::{Api, Context, HandlerResult};
use leveret_api_types::protocols::{SubscriptionRow, TopicRow};
use leveret_api_types::rows::QueueSubscription;
use leveret_base::Timestamp;
use leveret_pubsub::push::DeliveryStats;
use leveret_pubsub::topics::{Subscription, TOPICS, Topic};
use leveret_topology::QueueRecord;

/// The maximum number of subscriptions in one request to the other nodes.
const ROWS_PER_CHUNK: usize = 500;

fn find_topic(context: &Context, vhost: &str, name: &str) -> Result<Topic, ApiError> {
    let topic = context.read_topology(|topology| Topic::find(topology, vhost, name));
    topic.ok_or_else(ApiError::not_found)
}

/// A subscription in a list, before it is rendered.
struct ListedSubscription {
    vhost: String,
    /// `TOPIC/NAME`
    key: String,
    record: Subscription,
}

/// Returns a virtual host's subscriptions whose `TOPIC/NAME` starts with `prefix`.
fn find_subscriptions(context: &Context, vhost: &str, prefix: &str) -> Vec<ListedSubscription> {
    context.read_topology(|topology| {
        let all = Subscription::with_prefix(topology, vhost, prefix);
        let listed = |record: Subscription| ListedSubscription {
            vhost: vhost.to_owned(),
            key: record.key(),
            record,
        };
        all.filter(|one| !one.unsubscribed).map(listed).collect()
    })
}

fn topic_row(context: &Context, vhost: &str, topic: &Topic) -> Value {
    json!(TopicRow {
        name: topic.name.clone(),
        vhost: vhost.to_owned(),
        routing: topic.routing.word().to_owned(),
        fifo: topic.is_fifo(),
        max_message_size: topic.size_max,
        tags: topic.tags.clone(),
        owner: topic.owner.clone(),
        created_at: known_time(topic.created),
        subscriptions: find_subscriptions(context, vhost, &format!("{}/", topic.name)).len(),
    })
}

/// `GET /api/leveret/topics[/VHOST]`
pub async fn list_topics(context: &Context) -> HandlerResult {
    let mut topics = Vec::new();
    for vhost in context.listed_vhosts() {
        context.read_topology(|topology| {
            let all = topology
                .parameter_table()
                .parameters_with_prefix(TOPICS, &vhost, "");
            let all = all.filter_map(|(name, value)| Topic::read(name, value).ok());
            topics.extend(all.map(|topic| (vhost.clone(), topic)));
        });
    }
    let name: fn(&(String, Topic)) -> (&str, &str) = |(vhost, topic)| (vhost, &topic.name);
    let row = |(vhost, topic): (String, Topic)| topic_row(context, &vhost, &topic);
    list::paged(&context.request, topics, name, row).await
}

/// `GET /api/leveret/topics/VHOST/TOPIC`
pub async fn get_topic(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    let topic = find_topic(context, vhost, name)?;
    context.object_response(topic_row(context, vhost, &topic))
}

/// `GET /api/leveret/subscriptions[/VHOST]`
pub async fn list_subscriptions(context: &Context) -> HandlerResult {
    let vhosts = context.listed_vhosts();
    let all = vhosts.iter();
    let all = all.flat_map(|vhost| find_subscriptions(context, vhost, ""));
    subscription_list(context, all.collect()).await
}

/// `GET /api/leveret/subscriptions/VHOST/TOPIC`
pub async fn list_for_topic(context: &Context, vhost: &str, topic: &str) -> HandlerResult {
    find_topic(context, vhost, topic)?;
    let all = find_subscriptions(context, vhost, &format!("{topic}/"));
    subscription_list(context, all).await
}

/// `GET /api/leveret/subscriptions/VHOST/TOPIC/NAME`
pub async fn get_subscription(
    context: &Context,
    vhost: &str,
    topic: &str,
    name: &str,
) -> HandlerResult {
    let mut found = find_subscriptions(context, vhost, &format!("{topic}/{name}"));
    found.retain(|one| one.record.topic == topic && one.record.name == name);
    let row = subscription_rows(context, &found).await.pop();
    context.object_response(row.ok_or_else(ApiError::not_found)?)
}

async fn subscription_list(context: &Context, all: Vec<ListedSubscription>) -> HandlerResult {
    let name: fn(&ListedSubscription) -> (&str, &str) = |one| (&one.vhost, &one.key);
    let mut selection = list::select(&context.request, all, name)?;
    for chunk in selection.rows.chunks(ROWS_PER_CHUNK) {
        let rows = subscription_rows(context, chunk).await;
        selection.pending.add(rows);
    }
    selection.pending.finish(&context.request, Vec::new())
}

async fn subscription_rows(context: &Context, all: &[ListedSubscription]) -> Vec<Value> {
    let (backlogs, stats) = tokio::join!(backlogs(context, all), merged_stats(context, all));
    let rows = all.iter().zip(backlogs).zip(stats);
    rows.map(|((one, backlog), stats)| subscription_row(one, backlog.as_ref(), &stats))
        .collect()
}

/// Returns the statistics of each subscription's queue, or `None` if it has no queue or that queue is unreachable.
async fn backlogs(context: &Context, all: &[ListedSubscription]) -> Vec<Option<QueueSummary>> {
    let queues: Vec<Option<QueueLocation>> = context.read_topology(|topology| {
        let queues = all.iter();
        let queues = queues.map(|one| topology.queue(&one.vhost, &one.record.queue_name()));
        let locate = |queue: Option<&QueueRecord>| queue.map(QueueLocation::from_record);
        queues.map(locate).collect()
    });
    let existing: Vec<QueueLocation> = queues.iter().flatten().cloned().collect();
    let mut summaries = queue_stats::collect(context, &existing).await.into_iter();
    let queues = queues.iter();
    let summaries = queues.map(|queue| queue.as_ref().and_then(|_| summaries.next()));
    summaries
        .map(|summary| summary.filter(|summary| !summary.unreachable))
        .collect()
}

/// Returns each subscription's delivery statistics, merged over the nodes that respond.
async fn merged_stats(context: &Context, all: &[ListedSubscription]) -> Vec<DeliveryStats> {
    let mut merged = vec![DeliveryStats::default(); all.len()];
    if !all.iter().any(|one| one.record.has_queue) {
        return merged;
    }
    let rows = all.iter();
    let rows = rows.map(|one| (one.vhost.clone(), one.key.clone(), one.record.created.0));
    let request = SubscriptionsQuery {
        rows: rows.collect(),
    };
    for (.., rows) in peers::ask_all(context, request).await {
        for (total, stats) in merged.iter_mut().zip(rows) {
            total.merge(stats.unwrap_or_default());
        }
    }
    merged
}

/// Builds this node's response to [`merged_stats`].
pub fn local_stats(api: &Api, rows: &[(String, String, u64)]) -> Vec<Option<DeliveryStats>> {
    let stats = |(vhost, key, created): &(String, String, u64)| {
        api.push_stats.get(vhost, key, Timestamp(*created))
    };
    rows.iter().map(stats).collect()
}

fn subscription_row(
    listed: &ListedSubscription,
    backlog: Option<&QueueSummary>,
    stats: &DeliveryStats,
) -> Value {
    let record = &listed.record;
    let state = match (record.pending, stats.failing_since) {
        (true, _) => "pending",
        (false, Some(_)) => "failing",
        (false, None) => "active",
    };
    let backlog = backlog.map(|summary| summary.stats);
    let scope = match record.filters_body {
        true => "body",
        false => "attributes",
    };
    json!(SubscriptionRow {
        name: record.name.clone(),
        topic: record.topic.clone(),
        vhost: listed.vhost.clone(),
        state: state.to_owned(),
        protocol: record.protocol.word().to_owned(),
        endpoint: record.redacted_endpoint(),
        format: record.format.word().to_owned(),
        retry: record.retry.word().to_owned(),
        filter_tags: record.filter_tags.clone(),
        binding_keys: record.binding_keys.clone(),
        filter_policy: record.filter_policy.clone(),
        filter_policy_scope: scope.to_owned(),
        dead_letter_queue: record.dead_letter_queue.clone(),
        owner: record.owner.clone(),
        created_at: known_time(record.created),
        queue: record.has_queue.then(|| record.queue_name()),
        delivery_stats: json!(record.has_queue.then_some(stats)),
        messages: backlog.map(|stats| stats.ready + stats.unsettled),
        messages_ready: backlog.map(|stats| stats.ready),
        messages_unacknowledged: backlog.map(|stats| stats.unsettled),
    })
}

/// Returns the subscription whose backlog a queue holds.
pub fn subscription_of(context: &Context, queue: &QueueRecord) -> Option<QueueSubscription> {
    context.read_topology(|topology| {
        let parameters = topology.parameter_table();
        let (topic, name) = parameters.subscription_of_queue(&queue.vhost, &queue.name)?;
        let (topic, name) = (topic.to_owned(), name.to_owned());
        Some(QueueSubscription { topic, name })
    })
}
