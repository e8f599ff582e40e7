//! Keeps the order of a queue whose publishers move before its backlog has.
//!
//! While the source may have older messages, new publishes are stored in a holding queue. Afterwards a bridge moves them to their queue.
//! Publishers wait only for the last of them. The holding queue and its bridge stay until the end, so a late publish is never lost.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use leveret_amqp::value::{long_string, table};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_core::{Broker, DirectClient, Overflow};
use leveret_topology::{DeclareQueue, MIGRATION_HOLDS, PublishHold, QueueRecord};

use super::bridge::{self, BridgeHandle, BridgePlan, BridgeProgress, Direction};
use super::record::{parameters_of, set_parameter};
use super::room::LengthLimits;
use super::source::QueueKey;

/// Publishers are made to wait only when the holding queue is shorter than this, and for at most [`RELEASE_TIMEOUT`].
const RELEASE_BELOW: u64 = 2000;
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const RELEASE_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The hold on one queue.
#[derive(Default)]
pub(crate) struct Hold {
    bridge: Option<BridgeHandle>,
    /// See [`BridgePlan::may_overflow`].
    pub may_overflow: bool,
}

fn current_hold(node: &Broker, vhost: &str, name: &str) -> Option<PublishHold> {
    node.topology()
        .read(|topology| topology.parameter_table().publish_hold(vhost, name))
}

async fn set_hold(
    node: &Arc<Broker>,
    queue: &QueueRecord,
    blocks: Option<bool>,
) -> Result<(), String> {
    let hold = blocks.map(|blocks| PublishHold {
        holding_queue: queue.holding_queue(),
        blocks,
    });
    if current_hold(node, &queue.vhost, &queue.name) == hold {
        return Ok(());
    }
    let key = (
        MIGRATION_HOLDS.to_owned(),
        queue.vhost.to_string(),
        queue.name.clone(),
    );
    set_parameter(node, key, hold.map(|hold| hold.to_parameter())).await
}

/// Lets the publishers continue that an interrupted release has left waiting. Their messages go to the holding queues again.
pub(crate) async fn unblock_all(node: &Arc<Broker>) -> Result<(), String> {
    for ((_, vhost, name), _) in parameters_of(node, MIGRATION_HOLDS) {
        if let Some((_, queue)) = DirectClient::operator(node, &vhost).queue(&name)
            && current_hold(node, &vhost, &name).is_some_and(|hold| hold.blocks)
        {
            set_hold(node, &queue, Some(false)).await?;
        }
    }
    Ok(())
}

/// Sends all publishes straight to their queues.
pub(crate) async fn end_all(node: &Arc<Broker>) -> Result<(), String> {
    for (key, _) in parameters_of(node, MIGRATION_HOLDS) {
        set_parameter(node, key, None).await?;
    }
    Ok(())
}

/// Returns the arguments that make a holding queue refuse, deduplicate and dead-letter as its queue would. It never drops its oldest
/// messages, because no consumer has had a chance to take them.
fn holding_arguments(node: &Broker, queue: &QueueRecord) -> FieldTable {
    let config = node.queue_config(queue);
    let overflow = match config.overflow {
        Overflow::DropHead => None,
        Overflow::RejectPublish => Some("reject-publish"),
        Overflow::RejectPublishDlx => Some("reject-publish-dlx"),
    };
    let target = queue.dead_letter.as_ref();
    let texts = [
        ("x-queue-type", Some("classic")),
        ("x-overflow", overflow),
        (
            "x-dead-letter-exchange",
            target.map(|to| to.exchange.as_str()),
        ),
        (
            "x-dead-letter-routing-key",
            target.and_then(|to| to.routing_key.as_deref()),
        ),
    ];
    let numbers = [
        ("x-max-length", overflow.and(config.max_length)),
        ("x-max-length-bytes", overflow.and(config.max_length_bytes)),
        (
            "x-deduplication",
            config.deduplication.map(|window| window.0),
        ),
    ];
    let texts = texts
        .into_iter()
        .filter_map(|(key, text)| Some((key, long_string(text?))));
    let numbers = numbers
        .into_iter()
        .filter_map(|(key, number)| Some((key, AMQPValue::LongLongInt(number?.try_into().ok()?))));
    table(texts.chain(numbers))
}

/// Stops moving held messages, which their holding queues keep. Returns whether all bridges have closed their channels.
pub(crate) async fn stop_all(holds: Vec<&mut Hold>) -> bool {
    let stopping: Vec<_> = holds
        .into_iter()
        .filter_map(|hold| Some(hold.bridge.take()?.stop()))
        .collect();
    futures_util::future::join_all(stopping)
        .await
        .iter()
        .all(|progress| progress.is_closed)
}

impl Hold {
    /// Like [`Self::release`], for a queue whose messages do not move and which may not exist in this cluster.
    pub async fn release_by_name(
        &mut self,
        node: &Arc<Broker>,
        (vhost, name): &QueueKey,
    ) -> Result<(), String> {
        match DirectClient::operator(node, vhost).queue(name) {
            Some((_, queue)) => self.release(node, &queue).await.map(drop),
            None => Ok(()),
        }
    }

    /// Returns whether publishes go straight to the queue.
    pub fn is_released(&self, node: &Broker, queue: &QueueRecord) -> bool {
        self.bridge.is_some() && current_hold(node, &queue.vhost, &queue.name).is_none()
    }

    pub async fn begin(&mut self, node: &Arc<Broker>, queue: &QueueRecord) -> Result<(), String> {
        self.bridge = None;
        let (client, name) = (
            DirectClient::operator(node, &queue.vhost),
            queue.holding_queue(),
        );
        if client.queue(&name).is_none() {
            let arguments = holding_arguments(node, queue);
            client
                .import_queue(DeclareQueue::durable(&queue.vhost, &name, arguments))
                .await
                .map_err(|error| error.text)?;
        }
        set_hold(node, queue, Some(false)).await
    }

    /// Takes the next step towards the release. Returns the number of messages that are still held.
    pub async fn release(
        &mut self,
        node: &Arc<Broker>,
        queue: &QueueRecord,
    ) -> Result<u64, String> {
        let client = DirectClient::operator(node, &queue.vhost);
        let Some((_, holding)) = client.queue(&queue.holding_queue()) else {
            return set_hold(node, queue, None).await.map(|()| 0);
        };
        let bridge = self.bridge.get_or_insert_with(|| {
            let plan = BridgePlan {
                queue: (queue.vhost.to_string(), queue.name.clone()),
                direction: Direction::Held(holding.name.clone()),
                prefetch: bridge::PREFETCH_MAX,
                prefetch_bytes: u64::MAX,
                may_overflow: self.may_overflow,
                waits_for_consumers: false,
                has_dead_letter_exchange: false,
                source_limits: LengthLimits::default(),
                stream: None,
            };
            bridge::start(node, plan, BridgeProgress::default())
        });
        let is_full = bridge.progress.lock().is_full;
        let count = async || {
            client
                .counts(&holding)
                .await
                .map(|[ready, unsettled, _]| ready + unsettled)
                .map_err(|error| error.text)
        };
        let held = count().await?;
        if held >= RELEASE_BELOW || (is_full && held > 0) || self.is_released(node, queue) {
            return Ok(held);
        }
        set_hold(node, queue, Some(true)).await?;
        let drained = timeout(RELEASE_TIMEOUT, async {
            let is_flushed = node.flush_publishers(&holding).await;
            while is_flushed && count().await != Ok(0) {
                sleep(RELEASE_CHECK_INTERVAL).await;
            }
            is_flushed
        });
        let is_drained = drained.await == Ok(true);
        set_hold(node, queue, (!is_drained).then_some(false)).await?;
        Ok(if is_drained { 0 } else { held.max(1) })
    }
}
