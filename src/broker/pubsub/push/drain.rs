//! Drains a subscription's queue. Each message is delivered, retried or given up.
//!
//! A slow or dead endpoint must not affect other subscriptions, and must itself cost little. One loop runs a bounded number of deliveries
//! at a time. The delay before a retry is the message's lease, so a backlog needs no task, timer or memory, and survives a change of node.
//! While deliveries keep failing, the loop slows down ([`backoff`]). A [`SubscriptionWorker`] supplies and delivers the messages.
//!
//! A message leaves the queue only when it was delivered, filtered out or given up.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use tokio_util::sync::CancellationToken;

use super::message::PushMessage;
use super::subscription_worker::SubscriptionWorker;
use leveret_base::Millis;
use leveret_queue::set::Outcome;

/// The number of consecutive failures after which the loop starts to back off.
const FAILURES_BEFORE_BACKOFF: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// A message that was received.
#[derive(Clone, Debug)]
pub struct PushItem {
    /// The receipt that settles the message or extends its lease.
    pub receipt: String,
    /// The number of times that it was received, including this time.
    pub receive_count: u32,
    /// Whether it has waited too long to be attempted again.
    pub overdue: bool,
    /// Whether the subscription's filter lets it through.
    pub is_wanted: bool,
    /// The message.
    pub message: PushMessage,
}

/// The result of a delivery attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeliveryResult {
    /// The endpoint accepted the message.
    Delivered,
    /// The subscription's filter excludes the message.
    Filtered,
    /// The attempt failed, but a retry may succeed.
    Failed(String),
    /// The attempt failed, and no retry can succeed.
    PermanentFailure(String),
}

/// The concurrency and rate limits of a drain loop.
#[derive(Clone, Copy, Debug)]
pub struct DrainLimits {
    /// The maximum number of messages in flight.
    pub in_flight_max: usize,
    /// The maximum number of messages per delivery.
    pub batch_size: usize,
    /// The maximum number of messages started per second.
    pub rate: Option<u32>,
}

/// Returns the delay before receiving more messages, after this many consecutive failures.
fn backoff(failures: u32) -> Duration {
    match failures.checked_sub(FAILURES_BEFORE_BACKOFF) {
        None => Duration::ZERO,
        Some(more) => Duration::from_secs(1 << more.min(5)).min(PAUSE_MAX),
    }
}

/// Returns the outcome for an item's lease, and whether the attempt succeeded.
async fn decide_outcome(
    worker: &SubscriptionWorker,
    item: &PushItem,
    result: &DeliveryResult,
) -> (Outcome, bool) {
    let extended = |wait: Duration| match u64::try_from(wait.as_millis()) {
        Ok(0) | Err(_) => Outcome::Requeue { failed: false },
        Ok(ms) => Outcome::Extend {
            visibility: Millis(ms),
        },
    };
    let schedule = &worker.plan.schedule;
    let (reason, next) = match result {
        DeliveryResult::Delivered | DeliveryResult::Filtered => return (Outcome::Ack, true),
        DeliveryResult::Failed(reason) => (reason, schedule.delay_after(item.receive_count)),
        DeliveryResult::PermanentFailure(reason) => (reason, None),
    };
    let outcome = match next {
        Some(wait) => extended(wait),
        None if worker.give_up(item, reason).await => Outcome::Ack,
        None => extended(PAUSE_MAX),
    };
    (outcome, false)
}

/// Delivers and settles one batch. Returns its size, and false if every attempted delivery failed.
async fn deliver_batch(worker: &SubscriptionWorker, items: Vec<PushItem>) -> (usize, bool) {
    let (overdue_items, current_items): (Vec<PushItem>, Vec<PushItem>) = items
        .into_iter()
        .partition(|item| item.overdue && item.is_wanted);
    let mut settlements = Vec::with_capacity(overdue_items.len() + current_items.len());
    for item in &overdue_items {
        let expired =
            DeliveryResult::PermanentFailure("the message is too old to retry".to_owned());
        let (outcome, _) = decide_outcome(worker, item, &expired).await;
        settlements.push((item.receipt.clone(), outcome));
    }
    let mut any_succeeded = current_items.is_empty();
    let result = match current_items.is_empty() {
        true => Vec::new(),
        false => worker.deliver(&current_items).await,
    };
    for (item, result) in current_items.iter().zip(&result) {
        let (outcome, succeeded) = decide_outcome(worker, item, result).await;
        any_succeeded |= succeeded;
        settlements.push((item.receipt.clone(), outcome));
    }
    let count = settlements.len();
    worker.settle(settlements).await;
    (count, any_succeeded)
}

/// Runs until `stop` is cancelled, and then finishes the deliveries in flight.
pub async fn drain(worker: &SubscriptionWorker, stop: &CancellationToken) {
    let limits = worker.plan.limits;
    let mut in_flight = FuturesUnordered::new();
    let (mut busy, mut failures, mut last_received) = (0, 0_u32, 0_usize);
    let mut next = None;
    loop {
        let stopped = stop.is_cancelled();
        if stopped && in_flight.is_empty() {
            return;
        }
        let room = match failures < FAILURES_BEFORE_BACKOFF {
            true => limits.in_flight_max - busy,
            // While backing off, probe the endpoint with a single message.
            false => 1_usize.saturating_sub(busy),
        };
        // Wait until half of the slots are free, so that one receive fetches several messages.
        let worth_receiving = room * 2 >= limits.in_flight_max || busy == 0;
        if next.is_none() && worth_receiving && room > 0 && !stopped {
            let count = limits
                .rate
                .map_or(room, |rate| room.min(rate.max(1) as usize));
            let wait = limits.rate.map_or(Duration::ZERO, |rate| {
                Duration::from_secs_f64(last_received as f64 / f64::from(rate.max(1)))
            });
            let wait = wait.max(backoff(failures));
            next = Some(Box::pin(async move {
                if !wait.is_zero() {
                    tokio::time::sleep(wait).await;
                }
                worker
                    .receive(u32::try_from(count).unwrap_or(u32::MAX))
                    .await
            }));
        }
        tokio::select! {
            Some(items) = OptionFuture::from(next.as_mut()) => {
                next = None;
                last_received = items.len();
                busy += items.len();
                let mut items = items.into_iter().peekable();
                while items.peek().is_some() {
                    let run: Vec<PushItem> = items.by_ref().take(limits.batch_size).collect();
                    in_flight.push(deliver_batch(worker, run));
                }
            }
            Some((count, any_succeeded)) = in_flight.next() => {
                busy -= count;
                failures = if any_succeeded { 0 } else { failures.saturating_add(1) };
            }
            // Dropping the pending receive requeues its messages. If they are being filtered, they return when their leases end.
            () = stop.cancelled(), if !stopped => next = None,
        }
    }
}
