//! Messages received without a connection: several at once, now or as soon as there are some, each with the receipt that settles
//! it from anywhere.
//!
//! Need: programs that ask over HTTP. Shape: one command leases what is there in one entry; whoever finds nothing sleeps among
//! the [`Poll`]s of its queue. Invariant: no lease stays with somebody who is gone: until the messages are handed over, dropping
//! the future gives them back, also those of a command that is still under way. Not here: receipts (receipt.rs).

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use leveret_amqp::{ProtocolError, RawProperties, ReplyCode};
use leveret_base::uuid::uuid_of;
use leveret_base::{ClusterLevel, Millis, Position, SetId};
use leveret_cluster::{PendingReply, Refusal, SetHandle};
use leveret_queue::batch;
use leveret_queue::set::{Claim, Command, Delivery, Ended, Outcome, ReceivedRun, Reply, Wish};
use leveret_session::Lease;
use leveret_topology::{Permission, QueueKind, QueueRecord};

use super::attempts::Gift;
use super::deliver::with_counts;
use super::direct::{Direct, Got, Settled};
use super::node::Node;
use super::polls::Poll;
use super::queues::{count, soft};
use super::receipt::{Receipt, redeeming};
use super::stats::QueueType;
use super::stream::no_stream;

/// What is wanted of a queue.
#[derive(Clone, Copy, Debug)]
pub struct Receive {
    /// Messages, at most.
    pub count: u32,
    /// How long they are leased, if not as the queue says.
    pub visibility: Option<Millis>,
    /// How long to wait for the first.
    pub wait: Duration,
    /// Bytes of bodies, at most, but always one message.
    pub bytes_max: usize,
}

/// A message that was received.
#[derive(Debug)]
pub struct Received {
    /// Settles it, or extends its lease, once.
    pub receipt: String,
    /// Itself.
    pub got: Got,
    /// Where it is.
    pub place: (SetId, Position),
    /// Since when its queue has it.
    pub published: Millis,
    /// When it was received for the first time.
    pub first_received: Millis,
    /// When it was received now: its lease runs since.
    pub at: Millis,
    /// How often it was received, this time included.
    pub receives: u32,
}

impl Received {
    /// What it is called: as its publisher says, or by its place, which is the same each time it is received.
    #[must_use]
    pub fn id(&self) -> Cow<'_, str> {
        let id = self.got.properties.message_id_in_place();
        match id.filter(|id| !id.is_empty()) {
            Some(id) => str::from_utf8(id).map_or_else(|_| String::from_utf8_lossy(id), Cow::from),
            None => {
                let (set, position) = self.place;
                uuid_of(&[u64::from(set.0).to_be_bytes(), position.0.to_be_bytes()].concat()).into()
            }
        }
    }
}

/// What became of a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redeemed {
    /// Done.
    Done,
    /// Nothing: the lease is over. Nobody has had the message since, and [`Outcome::Delete`] would still delete it.
    Over,
    /// Nothing: the lease is over, and somebody else has had the message since, or has it. Of a receipt that came with a
    /// delivery to a consumer more is not known than that the lease is over.
    Taken,
    /// Nothing: the message is not in its queue any more.
    Gone,
}

impl Redeemed {
    fn of(reply: &Reply) -> Self {
        match reply {
            Reply::Done => Self::Done,
            Reply::Ended(Ended::Free) => Self::Over,
            Reply::Ended(Ended::Gone) => Self::Gone,
            _ => Self::Taken,
        }
    }
}

/// A command under way. If nobody waits for its answer any more, what it brings is given back.
struct Asking {
    node: Arc<Node>,
    handle: SetHandle,
    asked: Option<PendingReply>,
}

impl Asking {
    fn new(node: &Arc<Node>, handle: &SetHandle, command: &Command) -> Self {
        Self {
            node: Arc::clone(node),
            handle: handle.clone(),
            asked: Some(handle.asking(command)),
        }
    }

    async fn answer(mut self) -> Result<Reply, Refusal> {
        let Some(asked) = &mut self.asked else {
            return Err(Refusal);
        };
        let reply = asked.answered().await;
        self.asked = None;
        reply
    }
}

impl Drop for Asking {
    fn drop(&mut self) {
        let Some(mut asked) = self.asked.take() else {
            return;
        };
        asked.abandon();
        // Without a runtime the node has ended.
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let (handle, supervisor) = (self.handle.clone(), self.node.supervisor.clone());
        self.node.supervisor.spawn("received in vain", async move {
            tokio::select! {
                reply = asked.answered() => if let Ok(Reply::Received { runs, .. }) = reply {
                    drop(UnclaimedLeases::new(&handle, &runs));
                },
                () = supervisor.stopping() => {}
            }
        });
    }
}

/// Leases that nobody has been given yet; given back when they are dropped.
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

    /// They are somebody's now.
    fn hand_over(mut self) {
        self.runs.clear();
    }
}

impl Drop for UnclaimedLeases {
    fn drop(&mut self) {
        for run in &self.runs {
            self.handle.forget_got(run.first);
            self.handle.push(&Command::Settle {
                consumer: run.consumer,
                first: run.first_no,
                last: run.first_no + u64::from(run.count) - 1,
                outcome: Outcome::Requeue { failed: false },
            });
        }
        if !self.runs.is_empty() {
            self.handle.kick();
        }
    }
}

/// What one round over a queue's parts brought.
#[derive(Default)]
struct Round {
    received: Vec<Received>,
    gift: Gift,
    held: Vec<UnclaimedLeases>,
    /// Messages that others may have.
    left: u64,
    /// A part was not there: the queue moves, is being made, or goes.
    missing: bool,
}

impl Direct {
    /// Receives messages of a queue, from all its parts; waits for the first if there are none.
    ///
    /// # Errors
    /// As a client would get them.
    pub async fn receive(
        &self,
        queue: &str,
        wish: &Receive,
    ) -> Result<Vec<Received>, ProtocolError> {
        let received = self.receive_gift(queue, wish).await;
        received.map(|(received, _)| received)
    }

    /// See [`Self::receive`]; with what the messages can be read by again.
    pub(super) async fn receive_gift(
        &self,
        queue: &str,
        wish: &Receive,
    ) -> Result<(Vec<Received>, Gift), ProtocolError> {
        let node = &self.0.node;
        let until = Instant::now() + wish.wait;
        let mut poll: Option<Poll> = None;
        loop {
            let mut changes = node.cluster.topology.changes();
            // Each time: it may have moved, or be gone.
            let record = self.receivable(queue).inspect_err(|_| {
                // The next one is to hear of it too.
                poll.iter().for_each(|poll| poll.wake(1));
            })?;
            if !wish.wait.is_zero() && poll.as_ref().is_none_or(|poll| poll.queue() != record.id) {
                poll = Some(Poll::new(node, record.id));
            }
            // In a box of its own: whoever waits does not keep the room for it.
            let round = Box::pin(self.round(record, wish, poll.as_ref())).await;
            if let Some(poll) = &poll {
                let left = round.as_ref().map_or(1, |round| round.left);
                poll.wake(left.div_ceil(u64::from(wish.count.max(1))));
            }
            let Round {
                received,
                gift,
                held,
                missing,
                ..
            } = round?;
            held.into_iter().for_each(UnclaimedLeases::hand_over);
            let Some(poll) = poll.as_ref().filter(|_| received.is_empty()) else {
                return Ok((received, gift));
            };
            tokio::select! {
                () = poll.turn() => {}
                // What became of the queue is told by its record.
                _ = changes.changed(), if missing => {}
                () = sleep_until(until) => return Ok((received, gift)),
                () = node.supervisor.stopping() => return Ok((received, gift)),
            }
        }
    }

    fn receivable(&self, queue: &str) -> Result<Arc<QueueRecord>, ProtocolError> {
        let record = self.0.find(queue, Permission::Read)?;
        no_stream(&record, "receiving")?;
        if self.0.node.level() < ClusterLevel::FOURTH {
            let text = "messages are received without a connection once every node runs a release that knows how";
            return Err(soft(ReplyCode::PreconditionFailed, text.to_owned()));
        }
        if record.has_single_active() {
            let text = format!(
                "{} has a single active consumer: nothing is received beside it",
                record.title()
            );
            return Err(soft(ReplyCode::ResourceLocked, text));
        }
        Ok(record)
    }

    /// Asks the parts of a queue in turn until there is enough.
    async fn round(
        &self,
        record: Arc<QueueRecord>,
        wish: &Receive,
        poll: Option<&Poll>,
    ) -> Result<Round, ProtocolError> {
        let node = &self.0.node;
        let mut round = Round::default();
        let mut bytes = wish.bytes_max;
        let mut sets: Vec<SetId> = record.sets().collect();
        if sets.len() > 1 {
            // Whichever part is asked first is drained first.
            let turn = rand::random::<u32>() as usize % sets.len();
            sets.rotate_left(turn);
        }
        for set in sets {
            let had = u32::try_from(round.received.len()).unwrap_or(u32::MAX);
            if had > 0 && (had >= wish.count || bytes == 0) {
                // Nobody has asked there whether there is more.
                round.left += 1;
                continue;
            }
            let handle = self.0.set(set)?;
            let receive = Command::Receive {
                queue: record.id,
                wish: Wish {
                    count: wish.count - had,
                    bytes: bytes as u64,
                    visibility: wish.visibility,
                    wait: poll.is_some(),
                },
            };
            let mut reply = Asking::new(node, handle, &receive).answer().await;
            if let Ok(Reply::Late) = reply {
                node.raise(handle);
                reply = Asking::new(node, handle, &receive).answer().await;
            }
            let (runs, at, ready) = match reply {
                Ok(Reply::Received { runs, at, ready }) => (runs, at, ready),
                Ok(_) => {
                    round.missing = true;
                    continue;
                }
                Err(_) if had > 0 => continue,
                Err(refusal) => return Err(refusal.into()),
            };
            round.held.push(UnclaimedLeases::new(handle, &runs));
            round.left += ready;
            for run in runs {
                let place = (set, handle);
                round.gift.push((set, at, run));
                let read = self.read_run(&record, place, &run, at, ready).await;
                bytes = bytes.saturating_sub(read.iter().map(|one| one.got.body.len()).sum());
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

    /// What was given before, as it was.
    pub(super) async fn read_again(
        &self,
        record: &QueueRecord,
        gift: &Gift,
    ) -> Result<Vec<Received>, ProtocolError> {
        let mut received = Vec::new();
        for (set, at, run) in gift {
            let place = (*set, &self.0.set(*set)?.clone());
            received.extend(self.read_run(record, place, run, *at, 0).await);
        }
        Ok(received)
    }

    /// The messages of a run. One that cannot be read stays leased: it comes again, until its queue's limit ends that.
    async fn read_run(
        &self,
        record: &QueueRecord,
        (set, handle): (SetId, &SetHandle),
        run: &ReceivedRun,
        at: Millis,
        ready: u64,
    ) -> Vec<Received> {
        let node = &self.0.node;
        let delivery = &run.delivery;
        let unreadable = |position: Position, error: &dyn std::fmt::Display| {
            tracing::error!(?position, %error, "a message cannot be read");
            node.stats.unreadable.inc();
        };
        let payload = match handle.load(delivery.first).await {
            Ok(payload) => payload,
            Err(error) => {
                unreadable(delivery.first, &error);
                return Vec::new();
            }
        };
        // Older releases gave no stamp to what was on its way to a leader that fell.
        let published = batch::stamp(&payload).filter(|stamp| stamp.0 > 0);
        let published = published.unwrap_or(run.first);
        let counts = record.kind == QueueKind::Quorum;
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
            let (kind, redelivered) = (QueueType::of(record.kind), delivery.redelivered);
            node.stats.got(kind, false, redelivered);
            let properties = RawProperties(with_counts(&message, counts, delivery));
            if message.flags.traced {
                self.note_got(record, redelivered, &properties, Settled::Consumed);
            }
            let lease = Lease {
                consumer: delivery.consumer,
                no: delivery.first_no + u64::from(one),
            };
            let receipt = Receipt {
                set,
                queue: record.id,
                lease,
                claim: Some(Claim { position, at }),
            };
            received.push(Received {
                receipt: receipt.sealed(&node.cluster),
                got: Got {
                    redelivered,
                    exchange: message.exchange,
                    routing_key: message.routing_key,
                    properties,
                    body: message.body,
                    left: count(ready),
                },
                place: (set, position),
                published,
                first_received: run.first,
                at,
                receives: run.receives,
            });
        }
        received
    }

    /// Ends or extends leases for who has their receipts, all at once; the answers in their order. With a `queue`, a receipt of
    /// another one is refused. They are on their way when this returns.
    pub fn redeem_all(
        &self,
        queue: Option<&str>,
        receipts: &[(&str, Outcome)],
    ) -> impl Future<Output = Vec<Result<Redeemed, ProtocolError>>> + use<> {
        let of = queue.map(|queue| self.0.find(queue, Permission::Read));
        let of = of.map(|found| found.map(|record| record.id)).transpose();
        let (asker, mut sets) = (&self.0, Vec::new());
        let mut ask = |receipt: &str, outcome| -> Result<_, ProtocolError> {
            let Some((set, command)) = redeeming(
                &asker.node,
                &asker.user,
                receipt.as_bytes(),
                of.clone()?,
                outcome,
            )?
            else {
                return Ok(None);
            };
            if !sets.contains(&set) {
                sets.push(set);
            }
            Ok(Some(asker.set(set)?.outbox().ask_later(&command)))
        };
        let asked: Vec<_> = receipts
            .iter()
            .map(|(receipt, outcome)| ask(receipt, *outcome))
            .collect();
        sets.into_iter()
            .flat_map(|set| asker.set(set))
            .for_each(SetHandle::kick);
        async move {
            let mut redeemed = Vec::with_capacity(asked.len());
            // When the last has its answer, those before it have theirs: one wake-up.
            for asked in asked.into_iter().rev() {
                redeemed.push(match asked {
                    Ok(Some(answer)) => answer
                        .await
                        .map(|reply| Redeemed::of(&reply))
                        .map_err(|_| Refusal.into()),
                    Ok(None) => Ok(Redeemed::Gone),
                    Err(error) => Err(error),
                });
            }
            redeemed.reverse();
            redeemed
        }
    }
}
