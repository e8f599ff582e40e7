//! Moves the commands in a broker set's outbox to its leader, by proposing them locally or by forwarding them.
//!
//! The proposer takes everything that is pending whenever [`Outbox::may_send`] holds. An idle leader proposes a tick when the state
//! machine's next deadline passes.
//!
//! Everything that is not yet applied is resent after a leader change, after a broken connection, or if the pipe makes
//! [no progress](ResendTimer). The pipe's sequence numbers make duplicates harmless.
//!
//! Invariant: within one tenure of a leader, the pipe's batches are proposed without a gap, starting at the first unapplied one. A sequence
//! that began in one tenure, locally or on a peer's stream, never continues in another.

mod entries;
mod pacing;
mod resend;
mod tenure;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;

use leveret_base::{Clock, NodeId, SystemClock, Timestamp, limits};
use leveret_queue::batch;
use leveret_queue::set::{Command, Reply};
use leveret_raft::{Group, Leadership};
use leveret_runtime::{BoxedTask, LazyTimer, Supervisor};

pub use self::pacing::SetTurns;
pub use self::resend::ResendTimer;
use self::tenure::TenureProposals;
use super::clock::SharedLeaderClock;
use super::outage::{LEADERLESS_MIN, OutageTracker, SUSPENSION_CHECK_INTERVAL};
use super::outbox::Outbox;
use super::peer::{ForwardedBatches, PeerLinks};
use super::replica::Deadline;

/// Pause before a leader that cannot be reached is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// See [`Proposer::first_commands`].
pub type FirstCommands = Box<dyn Fn() -> BoxFuture<'static, Vec<Command>> + Send + Sync>;

/// The task that moves one outbox's commands to the broker set's leader.
pub struct Proposer<R> {
    /// The pipe.
    pub outbox: Arc<Outbox<R>>,
    /// This node's replica of the set.
    pub group: Group,
    /// The leader's clock, while this node leads.
    pub clock: Arc<SharedLeaderClock>,
    /// The batches of other nodes, while this node leads.
    pub forwarded: Arc<ForwardedBatches>,
    /// Whether an entry may have several batches.
    pub may_merge: bool,
    /// Returns the commands with which a new leader must begin, before it takes any from the pipes.
    pub first_commands: Option<FirstCommands>,
    /// The turns of this node's replicas.
    pub turns: Arc<SetTurns>,
    /// The state machine's next deadline.
    pub deadline: Arc<Deadline>,
    /// Appends a tick. Does nothing for a state machine without deadlines.
    pub tick: fn(&Outbox<R>),
    /// Connections to other nodes.
    pub links: PeerLinks,
    /// This node.
    pub node: NodeId,
}

impl Proposer<Reply> {
    /// Returns [`Self::run`] as a task. This function is not generic, so the task is compiled here, with optimisation.
    pub fn into_task(
        self,
        last_stamp: Box<dyn Fn() -> Timestamp + Send>,
        supervisor: Supervisor,
    ) -> BoxedTask {
        Box::pin(self.run(last_stamp, supervisor))
    }
}

impl<R: Send + 'static> Proposer<R> {
    /// Runs until the node or the replica stops. `last_stamp` reads the state machine's clock.
    pub async fn run(
        self,
        last_stamp: impl Fn() -> Timestamp + Send + 'static,
        supervisor: Supervisor,
    ) {
        let mut leadership = self.group.leadership();
        let mut resend_timer = ResendTimer::new(Instant::now(), Some(self.group.transit().clone()));
        let mut outages = OutageTracker::new(Instant::now());
        loop {
            let state = *leadership.borrow_and_update();
            if state.stopped {
                return;
            }
            let leader = state.leader.filter(|leader| *leader != self.node);
            outages.observe(state.leading || leader.is_some(), Instant::now());
            let keep_running = if state.leading {
                let commands = match &self.first_commands {
                    Some(find) => find().await,
                    None => Vec::new(),
                };
                if *leadership.borrow() != state {
                    continue;
                }
                self.begin_tenure(
                    state.term,
                    &commands,
                    outages.is_after_outage(Instant::now()),
                    last_stamp(),
                );
                self.clock.set_leadership(Some(last_stamp()));
                let keep_running = self
                    .run_as_leader(&mut leadership, &mut resend_timer, &supervisor)
                    .await;
                self.clock.set_leadership(None);
                keep_running
            } else if let Some(leader) = leader {
                self.forward(
                    leader,
                    state,
                    &mut leadership,
                    &mut resend_timer,
                    &supervisor,
                )
                .await
            } else {
                self.wait_for_leader(&mut leadership, &supervisor).await
            };
            if !keep_running {
                return;
            }
        }
    }

    /// Proposes a leader's first entries. No other can be proposed before the clock runs. If one is rejected, the tenure has ended.
    fn begin_tenure(
        &self,
        term: u64,
        commands: &[Command],
        is_after_outage: bool,
        last_stamp: Timestamp,
    ) {
        // The old stamp keeps deadlines from passing before these commands.
        for commands in commands.chunks(limits::ENTRY_COMMANDS_MAX.get()) {
            drop(
                self.group
                    .propose_in(term, batch::leader_entry(commands, last_stamp)),
            );
        }
        if is_after_outage || !commands.is_empty() {
            drop(
                self.group
                    .propose_in(term, batch::resumption(SystemClock.now().max(last_stamp))),
            );
        }
    }

    fn is_idle(&self) -> bool {
        !self.outbox.is_busy()
    }

    /// Proposes batches while this node is the leader. Returns whether the proposer should keep running.
    async fn run_as_leader(
        &self,
        leadership: &mut watch::Receiver<Leadership>,
        resend_timer: &mut ResendTimer,
        supervisor: &Supervisor,
    ) -> bool {
        let outbox = &*self.outbox;
        let tenure = leadership.borrow().tenure();
        let has_ended = |now: &Leadership| !now.leading || now.stopped || now.tenure() != tenure;
        let mut changes = leadership.clone();
        let mut ended = pin!(async {
            tokio::select! {
                biased;
                changed = changes.wait_for(has_ended) => changed.is_ok(),
                () = self.stopping(supervisor) => false,
                never = outbox.run_deferral_timer() => match never {},
            }
        });
        let mut timer = LazyTimer::default();
        let mut last_turn = Instant::now();
        let mut proposals = TenureProposals::begin(tenure.term, &self.forwarded, &self.turns);
        outbox.resend();
        loop {
            outbox.gather_commands().await;
            let current = *leadership.borrow_and_update();
            if has_ended(&current) {
                return !current.stopped;
            }
            let (Some(stamp), now) = (self.clock.now(), Instant::now()) else {
                return true;
            };
            if now - std::mem::replace(&mut last_turn, now) >= LEADERLESS_MIN {
                drop(self.group.propose_in(tenure.term, batch::resumption(stamp)));
            }
            timer.expire_by(now + SUSPENSION_CHECK_INTERVAL);
            resend_timer.resend_if_overdue(outbox, now);
            if proposals
                .propose(&self.group, outbox, self.may_merge, (stamp, now))
                .is_none()
            {
                proposals = TenureProposals::begin(tenure.term, &self.forwarded, &self.turns);
                outbox.resend();
            }
            if let Some(deadline) = proposals.deadline(now) {
                timer.expire_by(deadline);
            }
            if let Some(due) = self.deadline.get() {
                if due <= stamp {
                    outbox.wake_when_idle();
                    if outbox.in_flight() == 0 && !outbox.may_send() {
                        (self.tick)(outbox);
                        continue;
                    }
                }
                timer.expire_by(now + Duration::from_millis(due.since(stamp).0.clamp(1, 60_000)));
            }
            if outbox.in_flight() > 0 {
                timer.expire_by(resend_timer.deadline);
            }
            tokio::select! {
                biased;
                () = outbox.kick.notified() => {}
                () = &mut timer => {}
                () = self.deadline.earlier() => {}
                keep_running = &mut ended => return keep_running,
                () = proposals.changed() => {}
            }
        }
    }

    /// Forwards batches while `leader` is the leader. Returns whether the proposer should keep running.
    async fn forward(
        &self,
        leader: NodeId,
        state: Leadership,
        leadership: &mut watch::Receiver<Leadership>,
        resend_timer: &mut ResendTimer,
        supervisor: &Supervisor,
    ) -> bool {
        let changed = async {
            loop {
                if leadership.changed().await.is_err() {
                    return;
                }
                let now = *leadership.borrow_and_update();
                if now.stopped || (now.leader, now.term) != (state.leader, state.term) {
                    return;
                }
            }
        };
        tokio::select! {
            () = forward(&self.outbox, &self.links, leader, changed, resend_timer) => true,
            () = self.stopping(supervisor) => false,
        }
    }

    /// Completes when the node is stopping and the outbox is empty.
    async fn stopping(&self, supervisor: &Supervisor) {
        supervisor.stopping().await;
        while !self.is_idle() {
            self.outbox.idle.notified().await;
        }
    }

    /// Waits for a leadership change while there is no leader. Returns whether the proposer should keep running.
    async fn wait_for_leader(
        &self,
        leadership: &mut watch::Receiver<Leadership>,
        supervisor: &Supervisor,
    ) -> bool {
        tokio::select! {
            changed = leadership.changed() => changed.is_ok(),
            () = self.stopping(supervisor) => false,
        }
    }
}

/// Streams the pending batches to `leader` until `changed` completes. If the stream breaks or stalls first, returns after a short delay.
pub async fn forward<R>(
    outbox: &Outbox<R>,
    links: &PeerLinks,
    leader: NodeId,
    changed: impl Future<Output = ()>,
    resend_timer: &mut ResendTimer,
) {
    // The channel is bounded in effect, because it only holds batches that are in flight.
    let (batches, out) = mpsc::unbounded_channel();
    let out = UnboundedReceiverStream::new(out);
    let mut pipe = pin!(links.pipe(leader, outbox.set(), out, &outbox.transit));
    let mut changed = pin!(changed);
    let mut announced = 0;
    let mut send_batch = |batch| {
        let epoch = links.policies_epoch().load(Ordering::Acquire);
        if std::mem::replace(&mut announced, epoch) != epoch {
            drop(batches.send(Bytes::copy_from_slice(&epoch.to_le_bytes())));
        }
        batches.send(batch).is_ok()
    };
    let (mut deferral_timer, mut timer) = (pin!(outbox.run_deferral_timer()), LazyTimer::default());
    outbox.resend();
    loop {
        outbox.gather_commands().await;
        let resend_at = resend_timer.refresh(outbox, Instant::now());
        send(outbox, &mut send_batch);
        if outbox.in_flight() > 0 {
            timer.expire_by(resend_at);
        }
        tokio::select! {
            ended = &mut pipe => {
                tracing::debug!(set = %outbox.set(), %leader, %ended, "the pipe to the leader ended");
                break;
            }
            () = outbox.kick.notified() => {}
            () = &mut timer => if resend_timer.resend_if_overdue(outbox, Instant::now()) { break },
            never = &mut deferral_timer => match never {},
            () = &mut changed => return,
        }
    }
    tokio::select! {
        () = tokio::time::sleep(RETRY_DELAY) => {}
        () = changed => {}
    }
}

fn send<R>(outbox: &Outbox<R>, mut send_batch: impl FnMut(Bytes) -> bool) {
    let mut sent = true;
    if outbox.take_resend() {
        for payload in outbox.unapplied() {
            sent &= send_batch(payload);
        }
    }
    // The leader sets the timestamp.
    while sent
        && outbox.may_send()
        && let Some(payload) = outbox.seal(Timestamp(0))
    {
        sent = send_batch(payload);
    }
}

/// Appends a tick to a broker set's outbox.
pub fn push_tick(outbox: &Outbox<Reply>) {
    outbox.push(&Command::Tick);
}
