//! Takes a subscription's messages out of its queue and sees each delivered, tried again, or given up.
//!
//! Need: one slow or dead endpoint costs nobody else anything, and itself little. Shape: a loop with so many deliveries under way;
//! the time until a next try is the message's lease, so that a backlog costs no task, timer or memory, and other nodes know it
//! too. While nothing succeeds, fewer messages are begun: [`pause`]. Where messages come from and go to is an [`Ends`].
//! Invariant: a message leaves the queue only when it was delivered, was not wanted, or was given up.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use futures_util::stream::FuturesUnordered;
use tokio_util::sync::CancellationToken;

use super::message::Message;
use super::retry::Schedule;
use leveret_base::Millis;
use leveret_queue::set::Outcome;

/// Failures in a row that change nothing.
const FAILURES_BORNE: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// A message that was received.
#[derive(Clone, Debug)]
pub struct Item {
    /// Ends or extends its lease.
    pub receipt: String,
    /// How often it was received, this time included.
    pub receives: u32,
    /// It has waited so long that it is not tried any more.
    pub overdue: bool,
    /// Itself.
    pub message: Message,
}

/// What became of a try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tried {
    /// It is there.
    Delivered,
    /// The subscription does not want it.
    Unwanted,
    /// It may succeed later.
    Failed(String),
    /// It never will.
    Hopeless(String),
}

/// Where messages come from and go to.
pub trait Ends: Sync {
    /// Waits for messages; none if there was nothing for long.
    fn receive(&self, count: u32) -> impl Future<Output = Vec<Item>> + Send;
    /// Tries to deliver these together; of each what became of it.
    fn deliver(&self, items: &[Item]) -> impl Future<Output = Vec<Tried>> + Send;
    /// Takes care of one that is given up; false if it must stay for now.
    fn give_up(&self, item: &Item, why: &str) -> impl Future<Output = bool> + Send;
    /// Ends and extends leases.
    fn settle(&self, receipts: Vec<(String, Outcome)>) -> impl Future<Output = ()> + Send;
}

/// How much is done at once.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    /// Messages under way.
    pub at_once: usize,
    /// Messages of one delivery.
    pub together: usize,
    /// Messages begun in a second, at most.
    pub rate: Option<u32>,
}

/// How long to wait before more is begun after so many failures in a row.
fn pause(failures: u32) -> Duration {
    match failures.checked_sub(FAILURES_BORNE) {
        None => Duration::ZERO,
        Some(more) => Duration::from_secs(1 << more.min(5)).min(PAUSE_MAX),
    }
}

/// What becomes of an item's lease, and whether its endpoint answered.
async fn judged(
    ends: &impl Ends,
    schedule: &Schedule,
    item: &Item,
    tried: &Tried,
) -> (Outcome, bool) {
    let extended = |wait: Duration| match u64::try_from(wait.as_millis()) {
        Ok(0) | Err(_) => Outcome::Requeue { failed: false },
        Ok(ms) => Outcome::Extend {
            visibility: Millis(ms),
        },
    };
    let (why, next) = match tried {
        Tried::Delivered | Tried::Unwanted => return (Outcome::Ack, true),
        Tried::Failed(why) => (why, schedule.after(item.receives)),
        Tried::Hopeless(why) => (why, None),
    };
    let outcome = match next {
        Some(wait) => extended(wait),
        None if ends.give_up(item, why).await => Outcome::Ack,
        None => extended(PAUSE_MAX),
    };
    (outcome, false)
}

/// Deliveries of one run of items; how many messages it was, and whether any endpoint answered.
async fn handled(ends: &impl Ends, schedule: &Schedule, items: Vec<Item>) -> (usize, bool) {
    let (late, timely): (Vec<Item>, Vec<Item>) = items.into_iter().partition(|item| item.overdue);
    let mut settled = Vec::with_capacity(late.len() + timely.len());
    for item in &late {
        let hopeless = Tried::Hopeless("it has waited too long".to_owned());
        let (outcome, _) = judged(ends, schedule, item, &hopeless).await;
        settled.push((item.receipt.clone(), outcome));
    }
    let mut answered = timely.is_empty();
    let tried = match timely.is_empty() {
        true => Vec::new(),
        false => ends.deliver(&timely).await,
    };
    for (item, tried) in timely.iter().zip(&tried) {
        let (outcome, good) = judged(ends, schedule, item, tried).await;
        answered |= good;
        settled.push((item.receipt.clone(), outcome));
    }
    let count = settled.len();
    ends.settle(settled).await;
    (count, answered)
}

/// Goes on until it is stopped; what is under way then is ended first.
pub async fn drain(ends: &impl Ends, schedule: &Schedule, pace: Pace, stop: &CancellationToken) {
    let mut under_way = FuturesUnordered::new();
    let (mut busy, mut failures, mut begun) = (0, 0_u32, 0_usize);
    let mut next = None;
    loop {
        let stopped = stop.is_cancelled();
        if stopped && under_way.is_empty() {
            return;
        }
        let room = match failures < FAILURES_BORNE {
            true => pace.at_once - busy,
            // One tells whether it is worth it.
            false => 1_usize.saturating_sub(busy),
        };
        // Not for each message that has left: several come in one go.
        let worth = room * 2 >= pace.at_once || busy == 0;
        if next.is_none() && worth && room > 0 && !stopped {
            let count = pace
                .rate
                .map_or(room, |rate| room.min(rate.max(1) as usize));
            let wait = pace.rate.map_or(Duration::ZERO, |rate| {
                Duration::from_secs_f64(begun as f64 / f64::from(rate.max(1)))
            });
            let wait = wait.max(pause(failures));
            next = Some(Box::pin(async move {
                if !wait.is_zero() {
                    tokio::time::sleep(wait).await;
                }
                ends.receive(u32::try_from(count).unwrap_or(u32::MAX)).await
            }));
        }
        tokio::select! {
            Some(items) = OptionFuture::from(next.as_mut()) => {
                next = None;
                begun = items.len();
                busy += items.len();
                let mut items = items.into_iter().peekable();
                while items.peek().is_some() {
                    let run: Vec<Item> = items.by_ref().take(pace.together).collect();
                    under_way.push(handled(ends, schedule, run));
                }
            }
            Some((count, answered)) = under_way.next() => {
                busy -= count;
                failures = if answered { 0 } else { failures.saturating_add(1) };
            }
            // What it has received by now goes back by itself.
            () = stop.cancelled(), if !stopped => next = None,
        }
    }
}
