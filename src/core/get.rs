//! basic.get: asks the parts of a queue in turn, and reads what was got.

use std::time::Duration;

use tokio::time::Instant;

use leveret_amqp::{ProtocolError, ReplyCode};
use leveret_base::{ChannelId, ClusterLevel, ConsumerId, SetId};
use leveret_cluster::{PendingReply, SetHandle};
use leveret_queue::batch;
use leveret_queue::set::{Command, Reply};
use leveret_session::{ChannelAnswer, Lease};
use leveret_topology::{Permission, QueueKind, QueueRecord};

use super::connection::{Connection, Posted};
use super::consumer::HolderKind;
use super::deliver::with_counts;
use super::queues::{Asker, count, no_queue, soft};
use super::requests::{answer, stopping};
use super::stats::QueueType;
use super::stream::no_stream;

/// A get waits this long for a message that its queue withholds to keep the order. That covers the longest wait of a move for
/// leases in the old part, and of a queue for messages leased ahead.
const WITHHELD_WITHIN: Duration = Duration::from_secs(7);
const WITHHELD_RETRY: Duration = Duration::from_millis(20);

/// The retries of a get that was answered with [`Reply::Late`].
#[derive(Default)]
pub(super) struct Withheld(Option<Instant>);

impl Withheld {
    /// Pauses before the next attempt. Returns false if the time is up, and the queue counts as empty.
    pub async fn retry(&mut self) -> bool {
        let since = *self.0.get_or_insert_with(Instant::now);
        tokio::time::sleep(WITHHELD_RETRY).await;
        since.elapsed() < WITHHELD_WITHIN
    }
}

/// Sends each part its get until one has a message. `sent` is the first part's get, if it is already on its way.
/// Returns the last part that was asked and its reply, which is `None` if the reply was lost.
async fn take_one(
    asks: &[(SetHandle, Command)],
    mut sent: Option<PendingReply>,
) -> Option<(&SetHandle, Option<Reply>)> {
    let mut withheld = Withheld::default();
    loop {
        let (mut last, mut late) = (None, false);
        for (handle, get) in asks {
            let pending = sent.take().unwrap_or_else(|| handle.asking(get));
            let reply = match get {
                // Without acknowledgements, a repeat would consume a second message.
                Command::Get { no_ack: true, .. } => pending.answer_once().await.ok(),
                _ => pending.answer().await.ok(),
            };
            last = Some(match reply {
                Some(Reply::Late) => {
                    late = true;
                    (handle, Some(Reply::GotNothing))
                }
                // A part may have been retired since the queue was looked up.
                Some(Reply::GotNothing | Reply::NoQueue) => (handle, reply),
                _ => return Some((handle, reply)),
            });
        }
        if !late || !withheld.retry().await {
            return last;
        }
    }
}

impl Connection {
    pub(super) fn get(&mut self, channel: ChannelId, queue: &str, no_ack: bool) {
        let found = self.asker().find(queue, Permission::Read);
        let found = found.and_then(|record| {
            no_stream(&record, "basic.get")?;
            Ok(record)
        });
        let record = match found {
            Ok(record) => record,
            Err(error) => {
                return self
                    .session
                    .answer_channel(channel, ChannelAnswer::Failed(error));
            }
        };
        if record.kind == QueueKind::Quorum && self.node.cluster.config_of(&record).single_active {
            let text = format!(
                "cannot obtain access to locked {}. basic.get operations are not supported by quorum queues with single active consumer",
                record.title()
            );
            let error = soft(ReplyCode::ResourceLocked, text);
            return self
                .session
                .answer_channel(channel, ChannelAnswer::Failed(error));
        }
        // The parts of a spread queue take turns. A moving queue is asked oldest part first.
        self.publisher.rotation += 1;
        let mut sets: Vec<SetId> = record.sets().collect();
        if !record.is_moving() {
            let turn = self.publisher.rotation as usize % sets.len().max(1);
            sets.rotate_left(turn);
        }
        let mut asks = Vec::new();
        for set in sets {
            let Some(handle) = self.node.cluster.set(set).cloned() else {
                continue;
            };
            let holder = self.holder(channel, &record, set);
            let (session, queue) = (self.id, record.id);
            let get = Command::Get {
                queue,
                holder,
                session,
                channel: channel.0,
                no_ack,
            };
            asks.push((handle, get));
        }
        // Sent before anything else of this channel; further parts only if the first has nothing.
        let first = asks.first().map(|(handle, get)| handle.asking(get));
        let asker = self.asker();
        let queue = record.id;
        let rejected = self.consumers.rejected.of(channel);
        self.abandonable_task(async move {
            let mut taken = take_one(&asks, first).await;
            if !rejected.is_empty() && matches!(taken, Some((_, Some(Reply::GotNothing)))) {
                // The client may be looking for the messages that it has just rejected.
                rejected.dead_lettered(&asker.node).await;
                taken = take_one(&asks, None).await;
            }
            let got = match taken {
                Some((handle, reply)) => asker.got(reply, handle, &record, no_ack).await,
                None => Err(stopping()),
            };
            Some(Posted::Got(channel, queue, answer(got)))
        });
    }

    fn holder(&mut self, channel: ChannelId, record: &QueueRecord, set: SetId) -> ConsumerId {
        let key = (channel, record.id, set);
        if let Some(holder) = self.consumers.holders.get(&key) {
            return *holder;
        }
        let holder = self.add_consumer(channel, record, set, HolderKind::Holder);
        let receipts = record.gives_receipts() && self.level() >= ClusterLevel::THIRD;
        if let Some(entry) = self.consumers.all.get_mut(&holder) {
            entry.receipts = receipts;
        }
        self.consumers.holders.insert(key, holder);
        holder
    }
}

impl Asker {
    fn exists(&self, record: &QueueRecord) -> bool {
        let topology = &self.node.cluster.topology;
        topology.read(|topology| topology.queue_by_id(record.id).is_some())
    }

    pub(super) async fn got(
        &self,
        reply: Option<Reply>,
        handle: &SetHandle,
        record: &QueueRecord,
        no_ack: bool,
    ) -> Result<ChannelAnswer, ProtocolError> {
        let stats = &self.node.stats;
        let (delivery, ready) = match reply {
            Some(Reply::Got { delivery, ready }) => (delivery, ready),
            Some(Reply::NoQueue) if !self.exists(record) => {
                return Err(no_queue(&record.name, &record.vhost));
            }
            // Not there, but somewhere: it moves, or is being made.
            Some(Reply::GotNothing | Reply::NoQueue) => {
                stats.get_empty.add(QueueType::of(record.kind), 1);
                return Ok(ChannelAnswer::GotNothing);
            }
            Some(_) => return Err(no_queue(&record.name, &record.vhost)),
            None => return Err(stopping()),
        };
        let position = delivery.first;
        let unreadable = |error: &dyn std::fmt::Display| {
            tracing::error!(?position, %error, "a message cannot be read");
            stats.unreadable.inc();
            let text = format!("failed to read a message of {}", record.title());
            soft(ReplyCode::InternalError, text)
        };
        let payload = handle
            .load(position)
            .await
            .map_err(|error| unreadable(&error))?;
        let message =
            batch::message(&payload, position.slot()).map_err(|error| unreadable(&error))?;
        stats.got(QueueType::of(record.kind), no_ack, delivery.redelivered);
        let counts = record.kind == QueueKind::Quorum;
        let properties = leveret_amqp::RawProperties(with_counts(&message, counts, &delivery));
        let lease = Lease {
            consumer: delivery.consumer,
            no: delivery.first_no,
        };
        Ok(ChannelAnswer::Got {
            lease: (!no_ack).then_some(lease),
            redelivered: delivery.redelivered,
            exchange: message.exchange,
            routing_key: message.routing_key,
            properties,
            body: message.body,
            messages: count(ready),
            traced: message.flags.traced,
        })
    }
}
