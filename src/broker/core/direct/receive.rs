//! Receives messages without a connection, for the HTTP APIs. A receive returns several messages, immediately or as soon as any arrive,
//! each with a receipt that can settle it from any node.
//!
//! One command leases the available messages in a single log entry. A receive that finds none waits among its queue's [`LongPoll`]s. No
//! lease stays with a caller that has gone: until the messages are handed over, dropping the future requeues them, including those of a
//! command still in flight. Receipts are in `receipt`.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use leveret_amqp::RawProperties;
use leveret_amqp::value::as_int;
use leveret_base::uuid::uuid_from_bytes;
use leveret_base::{BrokerError, ErrorCode, Millis, Position, QueueId, SetId, Timestamp};
use leveret_client::Lease;
use leveret_control::{PendingReply, SetHandle, SetUnavailable};
use leveret_queue::batch;
use leveret_queue::set::{
    Command, Delivery, EndedLease, ReceiptClaim, ReceiveOptions, ReceivedRun, Reply,
};
use leveret_topology::{Permission, QueueKind, QueueRecord};

use crate::SettleOutcome;
use crate::direct::{DirectClient, FetchedMessage};
use crate::node::Broker;
use crate::node::attempts::ReceivedBatch;
use crate::node::polls::LongPoll;
use crate::node::receipt::Receipt;
use crate::observe::stats::QueueType;
use crate::rules::answers::{channel_error, saturating_count, settle_command};
use crate::rules::death::{EARLIER_RECEIVES, FIRST_SENT};
use crate::rules::headers::{first_location, with_count_headers};
use crate::rules::stream::check_not_stream;

/// The pause before a long poll asks a broker set again that does not have its queue.
const MISSING_PARTITION_RETRY: Duration = Duration::from_millis(500);

/// The parameters of a receive.
#[derive(Clone, Copy, Debug)]
pub struct ReceiveRequest {
    /// The maximum number of messages.
    pub count: u32,
    /// The lease duration. `None` uses the queue's visibility timeout.
    pub visibility: Option<Millis>,
    /// The maximum time to wait for the first message.
    pub wait: Duration,
    /// The maximum total body size. At least one message is returned even if it is larger.
    pub bytes_max: usize,
}

/// A message that was received.
#[derive(Debug)]
pub struct ReceivedMessage {
    /// The receipt that settles the message or extends its lease.
    pub receipt: String,
    /// The message.
    pub message: FetchedMessage,
    /// The broker set and the position at which the message was first stored.
    pub location: (SetId, Position),
    /// The time at which it entered the queue.
    pub published: Timestamp,
    /// When it was received for the first time.
    pub first_received: Timestamp,
    /// The time of this receive, which is the start of the lease.
    pub at: Timestamp,
    /// How often it was received, this time included.
    pub receive_count: u32,
    /// Whether the broker has dead-lettered it.
    pub is_dead_letter: bool,
}

impl ReceivedMessage {
    fn dead_letter_number(&self, header: &str) -> Option<u64> {
        let value = self
            .is_dead_letter
            .then(|| self.message.properties.header(header.as_bytes()))??;
        u64::try_from(as_int(&value)?).ok()
    }

    /// Returns how often it was received, including from the queues whose receive limit it has passed.
    #[must_use]
    pub fn total_receive_count(&self) -> u64 {
        let earlier = self.dead_letter_number(EARLIER_RECEIVES).unwrap_or(0);
        earlier.saturating_add(self.receive_count.into())
    }

    /// Returns the time at which it was sent. A receive limit does not change that time, except in a FIFO queue.
    #[must_use]
    pub fn sent_at(&self) -> Timestamp {
        self.dead_letter_number(FIRST_SENT)
            .map_or(self.published, Timestamp)
    }

    /// Returns the publisher's `message_id`, or else an ID derived from the message's location, which is the same on every receive.
    #[must_use]
    pub fn id(&self) -> Cow<'_, str> {
        let id = self.message.properties.message_id_slice();
        match id.filter(|id| !id.is_empty()) {
            Some(id) => str::from_utf8(id).map_or_else(|_| String::from_utf8_lossy(id), Cow::from),
            None => {
                let (set, position) = self.location;
                uuid_from_bytes(
                    &[u64::from(set.0).to_be_bytes(), position.0.to_be_bytes()].concat(),
                )
                .into()
            }
        }
    }
}

/// The result of using a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiptResult {
    /// The lease was settled or extended.
    Done,
    /// No effect: the lease has ended. The message has not been delivered since, so `Outcome::Delete` would still delete it.
    Expired,
    /// No effect: the lease has ended, and the message has been delivered again since. This is also the result for any ended lease of an
    /// AMQP consumer, where nothing more is known.
    Redelivered,
    /// No effect: the message is no longer in its queue.
    MessageGone,
}

impl ReceiptResult {
    pub(super) fn from_reply(reply: &Reply) -> Self {
        match reply {
            Reply::Done => Self::Done,
            Reply::EndedLease(EndedLease::Requeued) => Self::Expired,
            Reply::EndedLease(EndedLease::Removed) => Self::MessageGone,
            _ => Self::Redelivered,
        }
    }
}

/// A receive command in flight. If it is dropped, any messages that it leases are requeued.
struct PendingReceive {
    node: Arc<Broker>,
    handle: SetHandle,
    queue: QueueId,
    pending: Option<PendingReply>,
}

impl PendingReceive {
    fn new(node: &Arc<Broker>, handle: &SetHandle, queue: QueueId, command: &Command) -> Self {
        Self {
            node: Arc::clone(node),
            handle: handle.clone(),
            queue,
            pending: Some(handle.send_request(command)),
        }
    }

    async fn answer(mut self) -> Result<Reply, SetUnavailable> {
        let Some(pending) = &mut self.pending else {
            return Err(SetUnavailable);
        };
        let reply = pending.recv().await;
        self.pending = None;
        reply
    }
}

impl Drop for PendingReceive {
    fn drop(&mut self) {
        let Some(mut pending) = self.pending.take() else {
            return;
        };
        pending.abandon();
        // Without a runtime, the node has already stopped.
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let queue_use = self.node.topology().uses().begin(self.queue);
        let (handle, supervisor) = (self.handle.clone(), self.node.supervisor.clone());
        self.node
            .supervisor
            .spawn("requeue abandoned receive", async move {
                let _use = queue_use;
                tokio::select! {
                    reply = pending.recv() => if let Ok(Reply::Received { runs, .. }) = reply {
                        drop(UnclaimedLeases::new(&handle, &runs));
                    },
                    () = supervisor.stopping() => {}
                }
            });
    }
}

/// Leases that have not been handed to the client yet. Dropping them requeues the messages.
struct UnclaimedLeases {
    handle: SetHandle,
    runs: Vec<Delivery>,
}

impl UnclaimedLeases {
    fn new(handle: &SetHandle, runs: &[ReceivedRun]) -> Self {
        Self {
            handle: handle.clone(),
            runs: runs.iter().map(|run| run.delivery).collect(),
        }
    }

    /// Passes the leases to the client, so that they are not requeued.
    fn hand_over(mut self) {
        self.runs.clear();
    }
}

impl Drop for UnclaimedLeases {
    fn drop(&mut self) {
        for run in &self.runs {
            self.handle.discard_fetched_body(run.first);
            let leases = run.first_no..=run.first_no + u64::from(run.count) - 1;
            self.handle.push(&settle_command(
                run.consumer,
                leases,
                SettleOutcome::Requeue,
            ));
        }
        if !self.runs.is_empty() {
            self.handle.kick();
        }
    }
}

/// The result of one pass over a queue's partitions.
#[derive(Default)]
struct ReceiveRound {
    received: Vec<ReceivedMessage>,
    batch: ReceivedBatch,
    leases: Vec<UnclaimedLeases>,
    /// The number of ready messages left for other polls.
    remaining: u64,
    /// Whether a partition was missing because the queue is being moved, created or deleted.
    missing: bool,
}

impl DirectClient {
    /// Receives messages from all partitions of a queue. If there are none, waits for the first.
    ///
    /// # Errors
    /// The same as for an AMQP client.
    pub async fn receive(
        &self,
        queue: &str,
        request: &ReceiveRequest,
    ) -> Result<Vec<ReceivedMessage>, BrokerError> {
        let received = self.receive_batch(queue, request).await;
        received.map(|(received, _)| received)
    }

    /// Like [`Self::receive`], but also returns the batch from which the messages can be read again.
    pub(super) async fn receive_batch(
        &self,
        queue: &str,
        request: &ReceiveRequest,
    ) -> Result<(Vec<ReceivedMessage>, ReceivedBatch), BrokerError> {
        let node = &self.0.node;
        let deadline = Instant::now() + request.wait;
        let mut poll: Option<LongPoll> = None;
        loop {
            let mut changes = node.cluster.topology().changes();
            // Look the queue up on every pass, because it may have been moved or deleted.
            let record = self.find_receivable_queue(queue).inspect_err(|_| {
                // Wake the next poll, so that it gets the error too.
                poll.iter().for_each(|poll| poll.wake(1));
            })?;
            if !request.wait.is_zero() && poll.as_ref().is_none_or(|poll| poll.queue() != record.id)
            {
                poll = Some(LongPoll::new(node, record.id));
            }
            // Boxed, so that a waiting poll does not hold this future's memory.
            let round = Box::pin(self.round(Arc::clone(&record), request, poll.as_ref())).await;
            if let Some(poll) = &poll {
                let remaining = round.as_ref().map_or(1, |round| round.remaining);
                poll.wake(remaining.div_ceil(u64::from(request.count.max(1))));
            }
            let ReceiveRound {
                received,
                batch,
                leases,
                missing,
                ..
            } = round?;
            leases.into_iter().for_each(UnclaimedLeases::hand_over);
            let Some(poll) = poll.as_ref().filter(|_| received.is_empty()) else {
                return Ok((received, batch));
            };
            tokio::select! {
                () = poll.wait_for_wakeup() => {}
                // The topology will show what happened to the missing partition.
                _ = changes.changed(), if missing => {}
                // Its creation does not change the topology, though.
                () = sleep(MISSING_PARTITION_RETRY), if missing => {}
                // A new partition does not know of this poll yet.
                () = node.topology().until(|topology| topology.queue_by_id(record.id).is_some_and(|now| now.parts != record.parts)) => {}
                () = sleep_until(deadline) => return Ok((received, batch)),
                () = node.supervisor.stopping() => return Ok((received, batch)),
            }
        }
    }

    fn find_receivable_queue(&self, queue: &str) -> Result<Arc<QueueRecord>, BrokerError> {
        let record = self.0.find_queue(queue, Permission::Read)?;
        check_not_stream(&record, "receiving")?;
        if record.has_single_active() {
            let text = format!(
                "{} has a single active consumer: nothing is received beside it",
                record.title()
            );
            return Err(channel_error(ErrorCode::ResourceLocked, text));
        }
        Ok(record)
    }

    /// Receives from the queue's partitions one after another, until the request is satisfied.
    async fn round(
        &self,
        record: Arc<QueueRecord>,
        request: &ReceiveRequest,
        poll: Option<&LongPoll>,
    ) -> Result<ReceiveRound, BrokerError> {
        let node = &self.0.node;
        let (_use, record) = node.use_queue(&record).await;
        let mut round = ReceiveRound::default();
        let default_visibility = || record.visibility_timeout(&node.options.queue_defaults);
        let mut bytes = request.bytes_max;
        if let Some(touched) = node.touch_parts(&record) {
            touched.await;
        }
        let mut sets = node.usable_sets(&record);
        if sets.len() > 1 {
            // Start at a random partition, because the first one tried is drained first.
            let start = rand::random::<u32>() as usize % sets.len();
            sets.rotate_left(start);
        }
        for set in sets {
            let received_so_far = u32::try_from(round.received.len()).unwrap_or(u32::MAX);
            if received_so_far > 0 && (received_so_far >= request.count || bytes == 0) {
                // This partition was not queried, so assume that it has more messages.
                round.remaining += 1;
                continue;
            }
            let handle = self.0.set(set)?;
            let receive = Command::Receive {
                queue: record.id,
                options: ReceiveOptions {
                    count: request.count - received_so_far,
                    bytes: bytes as u64,
                    visibility: Some(request.visibility.unwrap_or_else(default_visibility)),
                    wait: poll.is_some(),
                },
            };
            let reply = PendingReceive::new(node, handle, record.id, &receive).answer();
            let Some(reply) = node.unless_skipped(record.id, set, reply).await else {
                continue;
            };
            let (runs, at, ready) = match reply {
                Ok(Reply::Received { runs, at, ready }) => (runs, at, ready),
                Ok(_) => {
                    round.missing = true;
                    continue;
                }
                Err(_) if received_so_far > 0 => continue,
                Err(error) => return Err(error.into()),
            };
            round.leases.push(UnclaimedLeases::new(handle, &runs));
            round.remaining += ready;
            for (index, run) in runs.iter().enumerate() {
                let Some(read) = self.read_run(&record, (set, handle), run, at, ready).await else {
                    runs[index..]
                        .iter()
                        .for_each(|run| super::get::return_unread(handle, &run.delivery, false));
                    break;
                };
                round.batch.push((set, at, *run));
                bytes = bytes.saturating_sub(read.iter().map(|one| one.message.body.len()).sum());
                match round.received.is_empty() {
                    true => round.received = read,
                    false => round.received.extend(read),
                }
            }
        }
        if round.received.is_empty() {
            let kind = QueueType::of(record.kind);
            node.stats.get_empty.add(kind, 1);
        }
        Ok(round)
    }

    /// Reads the messages of an earlier receive again, with the same receipts.
    pub(super) async fn read_again(
        &self,
        record: &QueueRecord,
        batch: &ReceivedBatch,
    ) -> Result<Vec<ReceivedMessage>, BrokerError> {
        let mut received = Vec::new();
        for (set, at, run) in batch {
            let location = (*set, &self.0.set(*set)?.clone());
            received.extend(
                self.read_run(record, location, run, *at, 0)
                    .await
                    .unwrap_or_default(),
            );
        }
        Ok(received)
    }

    /// Reads the messages of a run. An unreadable message stays leased, and is redelivered until it reaches the queue's delivery limit.
    /// Returns `None` if the bucket or a replica does not respond.
    async fn read_run(
        &self,
        record: &QueueRecord,
        (set, handle): (SetId, &SetHandle),
        run: &ReceivedRun,
        at: Timestamp,
        ready: u64,
    ) -> Option<Vec<ReceivedMessage>> {
        let node = &self.0.node;
        let delivery = &run.delivery;
        let unreadable = |position: Position, error: &dyn std::fmt::Display| {
            tracing::error!(?position, %error, "a message cannot be read");
            node.stats.unreadable.inc();
        };
        let payload = match node
            .memory
            .load(handle, delivery.run(), delivery.size)
            .await
        {
            Ok(payload) => payload,
            Err(error) if error.must_wait() => return None,
            Err(error) => {
                unreadable(delivery.first, &error);
                return Some(Vec::new());
            }
        };
        // Older releases did not timestamp a batch that was in flight to a leader that failed.
        let published =
            batch::published_at(&payload, delivery.first.slot()).filter(|stamp| stamp.0 > 0);
        let published = published.unwrap_or(run.first);
        let (counts, redelivered) = (record.kind == QueueKind::Quorum, delivery.redelivered);
        let mut received = Vec::with_capacity(delivery.count as usize);
        for one in 0..delivery.count {
            let position = delivery.first.plus(one);
            let message = match batch::message(&payload, position.slot()) {
                Ok(message) => message,
                Err(error) => {
                    unreadable(position, &error);
                    continue;
                }
            };
            let properties = RawProperties(with_count_headers(&message, counts, delivery));
            if message.flags.traced {
                self.record_get(record, redelivered, &properties, SettleOutcome::Ack);
            }
            let lease = Lease {
                consumer: delivery.consumer,
                no: delivery.first_no + u64::from(one),
            };
            let receipt = Receipt {
                claim: Some(ReceiptClaim { position, at }),
                ..Receipt::new(set, record.id, lease)
            };
            received.push(ReceivedMessage {
                receipt: receipt.to_signed_string(&node.cluster),
                message: FetchedMessage {
                    redelivered,
                    exchange: message.exchange,
                    routing_key: message.routing_key,
                    properties,
                    body: message.body,
                    remaining: saturating_count(ready),
                },
                location: first_location(&payload, set, position),
                published,
                first_received: run.first,
                at,
                receive_count: run.receives,
                is_dead_letter: message.flags.dead_lettered,
            });
        }
        let kind = QueueType::of(record.kind);
        node.stats
            .record_get(kind, false, redelivered, received.len() as u64);
        Some(received)
    }
}
