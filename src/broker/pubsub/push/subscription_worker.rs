//! Connects one subscription's queue to its endpoint: receives and filters messages, records each attempt, and dead-letters what fails.
//!
//! A message is retried for a day, or for two weeks if its endpoint is a queue.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::delivery::{DeliveryAttempt, publish_result};
use super::drain::{DeliveryResult, PushItem};
use super::message::PushMessage;
use super::plan::DeliveryPlan;
use super::stats::DeliveryStats;
use super::{PushService, RecordValues, record_values};
use crate::topics::{Subscription, SubscriptionProtocol};
use leveret_amqp::AMQPValue;
use leveret_base::{Clock, Millis, Timestamp, WallClock};
use leveret_core::{
    DirectClient, LONG_CONFIRM_TIMEOUT, MessageOrigin, ReceiveRequest, ReceivedMessage,
};
use leveret_queue::set::Outcome;

/// Longer than one attempt can take. Messages that a failed node had in flight are pushed again after this time.
const LEASE: Millis = Millis(30_000);
/// The interval at which leases are renewed while their messages are filtered.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// Filtering that costs more than this, or about 5 ms, would hold up other clients.
const FILTER_COST_IN_PLACE_MAX: usize = 4_000_000;
/// The highest cost of a short run. It covers a full receive and a policy with 30 conditions.
const SHORT_FILTER_COST_MAX: usize = 100_000_000;
/// The duration of a long poll on an empty queue.
const RECEIVE_WAIT: Duration = Duration::from_secs(600);
/// The delay before retrying a queue that could not be read.
const RECEIVE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum total body size that one receive returns.
const BYTES_MAX: usize = 1 << 20;
const HOUR: u64 = 3_600_000;
/// The header that records why a dead-lettered message could not be delivered.
const FAILURE_HEADER: &str = "x-push-failure";
/// The minimum interval between warnings about one failing endpoint.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Connects one subscription's queue to its endpoint, for the drain loop.
pub struct SubscriptionWorker {
    pub shared: Arc<PushService>,
    pub vhost: String,
    /// The records that the worker was started with, and their plan.
    pub records: RecordValues,
    pub plan: Arc<DeliveryPlan>,
    pub stats: Arc<Mutex<DeliveryStats>>,
    /// The time of the last warning about a failed attempt.
    pub last_warning: Mutex<Option<Instant>>,
}

impl SubscriptionWorker {
    fn subscription(&self) -> &Subscription {
        &self.plan.form.subscription
    }

    fn direct(&self) -> DirectClient {
        DirectClient::operator(&self.shared.node, &self.vhost)
    }

    /// Returns a new plan if the records have changed. The worker is replaced shortly afterwards, but a change applies at once.
    fn changed_plan(&self) -> Option<DeliveryPlan> {
        let key = self.subscription().key();
        let records = self.shared.node.topology().read(|topology| {
            let (subscription, topic) = record_values(topology, &self.vhost, &key)?;
            let changed = *subscription != self.records.0 || *topic != self.records.1;
            changed.then(|| (subscription.clone(), topic.clone()))
        })?;
        self.shared.plan(&self.vhost, &key, &records).ok()
    }

    fn attempt<'a>(&'a self, changed_plan: Option<&'a DeliveryPlan>) -> DeliveryAttempt<'a> {
        DeliveryAttempt {
            shared: &self.shared,
            direct: self.direct(),
            plan: changed_plan.unwrap_or(&self.plan),
        }
    }

    /// Marks the messages that the filter excludes. If that takes long, it runs on another thread, and their leases are renewed meanwhile.
    /// The next receive waits for it, which bounds the memory.
    async fn filter(&self, mut items: Vec<PushItem>) -> Vec<PushItem> {
        let plan = self
            .changed_plan()
            .map_or_else(|| Arc::clone(&self.plan), Arc::new);
        let costs = items.iter().map(|item| plan.filter_cost(&item.message));
        let cost = costs.fold(0, usize::saturating_add);
        let is_cheap = cost <= FILTER_COST_IN_PLACE_MAX;
        let renew = |item: &PushItem| (item.receipt.clone(), Outcome::Extend { visibility: LEASE });
        let renewals: Vec<_> = items.iter().filter(|_| !is_cheap).map(renew).collect();
        let filter = move || {
            for item in &mut items {
                item.is_wanted = plan.accepts(&item.message);
            }
            items
        };
        if is_cheap {
            return filter();
        }
        let threads = if cost <= SHORT_FILTER_COST_MAX {
            &self.shared.short_filters
        } else {
            &self.shared.long_filters
        };
        let filtered = threads.run(&self.vhost, &self.subscription().topic, filter);
        let mut filtered = std::pin::pin!(filtered);
        loop {
            match tokio::time::timeout(RENEWAL_INTERVAL, &mut filtered).await {
                // If the node is stopping, the leases end and another node receives the messages.
                Ok(items) => return items.unwrap_or_default(),
                Err(_) => self.settle(renewals.clone()).await,
            }
        }
    }

    fn count(&self, outcome: &str) {
        let protocol = self.subscription().protocol.word();
        let stats = &self.shared.node.stats;
        stats.pushes.with_label_values(&[protocol, outcome]).inc();
    }

    /// Records an attempt in the node's metrics and in the subscription's statistics.
    fn record_attempt(&self, item: &PushItem, result: &DeliveryResult, now: Timestamp) {
        let mut stats = self.stats.lock();
        stats.retries += u64::from(item.receive_count > 1 && *result != DeliveryResult::Filtered);
        match result {
            DeliveryResult::Delivered => {
                stats.record_success(now);
                self.count("delivered");
            }
            DeliveryResult::Filtered => {
                stats.filtered += 1;
                self.count("unwanted");
            }
            DeliveryResult::Failed(why) | DeliveryResult::PermanentFailure(why) => {
                stats.record_failure(why, now);
                drop(stats);
                self.count("failed");
                self.log_failure(why);
            }
        }
    }

    fn record_dropped(&self) {
        self.count("dropped");
        self.stats.lock().dropped += 1;
    }

    /// Logs a failed attempt, as a warning at most once per [`WARN_INTERVAL`].
    fn log_failure(&self, why: &str) {
        let (vhost, subscription) = (&self.vhost, self.subscription().key());
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|last_warning| last_warning.elapsed() > WARN_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(vhost, subscription, why, "a message was not delivered");
        } else {
            tracing::debug!(vhost, subscription, why, "a message was not delivered");
        }
    }

    /// Waits for up to `count` messages. Returns none if the wait times out.
    pub async fn receive(&self, count: u32) -> Vec<PushItem> {
        let request = ReceiveRequest {
            count,
            visibility: Some(LEASE),
            wait: RECEIVE_WAIT,
            bytes_max: BYTES_MAX,
        };
        let queue_name = self.subscription().queue_name();
        let received = match self.direct().receive(&queue_name, &request).await {
            Ok(received) => received,
            Err(error) => {
                // The queue is being created, or was just deleted. In that case this task is about to be stopped.
                tracing::debug!(queue = queue_name, %error, "failed to receive from a subscription's queue");
                tokio::time::sleep(RECEIVE_RETRY_DELAY).await;
                return Vec::new();
            }
        };
        let max_age = match self.subscription().protocol {
            SubscriptionProtocol::Queue => Some(14 * 24 * HOUR),
            SubscriptionProtocol::Http | SubscriptionProtocol::Sms => Some(25 * HOUR),
            SubscriptionProtocol::Mail => None,
        };
        let now = WallClock.now().0;
        let item = |received: ReceivedMessage| PushItem {
            receive_count: received.receive_count,
            overdue: max_age.is_some_and(|age| received.published.0 + age < now),
            is_wanted: true,
            message: PushMessage::from_received(&received),
            receipt: received.receipt,
        };
        self.filter(received.into_iter().map(item).collect()).await
    }

    /// Attempts to deliver these messages together, and returns a result for each.
    pub async fn deliver(&self, items: &[PushItem]) -> Vec<DeliveryResult> {
        let changed_plan = self.changed_plan();
        let attempt = self.attempt(changed_plan.as_ref());
        let wanted = items.iter().filter(|item| item.is_wanted);
        let wanted = wanted.map(|item| &item.message).collect();
        let mut attempts = attempt.deliver(wanted).await.into_iter();
        let result = |item: &PushItem| {
            if !item.is_wanted {
                return DeliveryResult::Filtered;
            }
            attempts
                .next()
                .unwrap_or(DeliveryResult::Failed("no answer".to_owned()))
        };
        let results: Vec<DeliveryResult> = items.iter().map(result).collect();
        let now = WallClock.now();
        for (item, result) in items.iter().zip(&results) {
            self.record_attempt(item, result, now);
        }
        results
    }

    /// Disposes of a message that is given up. Returns false if it must stay in the queue for now.
    pub async fn give_up(&self, item: &PushItem, why: &str) -> bool {
        // The subscription may have a dead-letter queue that this node does not know yet.
        if self.shared.node.sync_topology().await.is_err() {
            return false;
        }
        let changed_plan = self.changed_plan();
        let attempt = self.attempt(changed_plan.as_ref());
        let subscription = &attempt.plan.form.subscription;
        let (vhost, name) = (&self.vhost, subscription.key());
        let Some(queue) = subscription.dead_letter_queue.as_deref() else {
            tracing::warn!(
                vhost,
                subscription = name,
                why,
                "dropped an undeliverable message"
            );
            self.record_dropped();
            return true;
        };
        let sent = match attempt.publication(&item.message, queue).await {
            Ok(mut publication) => {
                let header = [(FAILURE_HEADER, AMQPValue::LongString(why.into()))];
                publication.properties = publication.properties.with_headers_set(&header);
                let sent = attempt.direct.publish_one(
                    MessageOrigin::Broker,
                    publication,
                    LONG_CONFIRM_TIMEOUT,
                );
                publish_result(queue, sent.await)
            }
            Err(why) => DeliveryResult::Failed(why),
        };
        match sent {
            DeliveryResult::Delivered | DeliveryResult::Filtered => {
                self.count("dead-lettered");
                self.stats.lock().dead_lettered += 1;
            }
            DeliveryResult::PermanentFailure(why) => {
                tracing::warn!(
                    vhost,
                    subscription = name,
                    queue,
                    why,
                    "dropped an undeliverable message that cannot be dead-lettered"
                );
                self.record_dropped();
            }
            DeliveryResult::Failed(why) => {
                tracing::warn!(
                    vhost,
                    subscription = name,
                    queue,
                    why,
                    "failed to dead-letter an undeliverable message; retrying later"
                );
                return false;
            }
        }
        true
    }

    /// Settles or extends leases.
    pub async fn settle(&self, receipts: Vec<(String, Outcome)>) {
        let receipts: Vec<_> = receipts
            .iter()
            .map(|(receipt, outcome)| (receipt.as_str(), *outcome))
            .collect();
        for result in self.direct().settle_by_receipts(None, &receipts).await {
            if let Err(error) = result {
                // The lease will expire, and the message will be delivered again.
                let subscription = self.subscription().key();
                tracing::warn!(subscription, %error, "failed to settle a pushed message; it will be delivered again");
            }
        }
    }
}
