//! Access to a set that has no replica on this node: another node's local set, or a broker set on other nodes. [`super::replica`] handles
//! sets with a replica here.
//!
//! One task watches the set on its owner or on the nearest member, and turns the events into confirms, replies and deliveries, as a local
//! replica would. A second task forwards the outbox to the leader.
//!
//! A broken watch resumes where it stopped, on the same member or another. If that is impossible, because no member
//! [has the events](super::ring) any more, the commands in flight are failed and the connections are notified.
//! A local set [ends with its owner](owner).
//!
//! Both tasks pause while a replica on this node does their work; see [`handover`].

mod handover;
pub(crate) mod held_bodies;
mod nearest;
mod owner;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use leveret_base::coding::Stored;
use leveret_base::{HashMap, NodeId, PipeId, Position, PositionRun, SetId, Timestamp};
use leveret_queue::set::{Reply, receiver_of};
use leveret_runtime::{Backoff, Supervisor};

pub use self::handover::AttachedReplica;
use super::mailbox::Event;
use super::outbox::Outbox;
use super::peer::{Messages, PeerLinks, PipeEvents, RunBodies, WatchHeader, WatchRequest};
use super::peer_replicas::PeerReplicas;
use super::proposer::{self, ResendTimer};
use super::registry::Registry;
use super::ring::{Acknowledger, PipeEvent};
use super::set_handle::{ReadError, SetHandle};

const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_millis(500);
/// A fetch is repeated for this long while no node responds, because later deliveries would otherwise overtake its messages.
const FETCH_RETRY_MAX: Duration = Duration::from_secs(60);

/// The client side of a broker set, or of another node's local set.
pub struct RemoteSet {
    outbox: Arc<Outbox<Reply>>,
    registry: Arc<Registry>,
    links: PeerLinks,
    peers: PeerReplicas,
    /// Message bodies that arrived with a reply, such as for `basic.get`, until the caller takes them.
    fetched_bodies: Mutex<HashMap<Position, Bytes>>,
    /// The annotations that have arrived with deliveries.
    pub(crate) annotations: Mutex<leveret_queue::set::AnnotatedMessages>,
    leader: watch::Sender<Option<NodeId>>,
    /// The last entry whose events have all been received.
    last_received: AtomicU64,
    /// The incarnation of the local set that they came from, or the epoch of the broker set.
    owner: AtomicU64,
    /// How often this node's consumers were lost.
    losses: AtomicU64,
    /// The node on which a watch is open.
    watched: Mutex<Option<NodeId>>,
    /// The replica that runs on this node.
    attached: Mutex<Option<AttachedReplica>>,
    /// The same replica, once it has taken over.
    serving: ArcSwapOption<SetHandle>,
    tasks: watch::Sender<Tasks>,
    /// The watch task holds this lock for as long as it may deliver events.
    progress: tokio::sync::Mutex<WatchProgress>,
    /// Held while this node, as the leader, changes the group's members. Raft allows one change at a time.
    pub membership_change: tokio::sync::Mutex<()>,
}

/// The work that the two tasks should do.
#[derive(Clone, Copy)]
struct Tasks {
    watch: bool,
    forward: bool,
    /// The set no longer exists, so all commands fail.
    is_removed: bool,
}

/// The position of a watch, from which it can resume.
struct WatchProgress {
    after: Option<u64>,
    owner: u64,
    last_received: Instant,
    /// The number of times in a row that a member could not resume the watch.
    refusals: usize,
    acknowledger: Acknowledger,
}

impl WatchProgress {
    fn new(after: Option<u64>) -> Self {
        Self {
            after,
            owner: 0,
            last_received: Instant::now(),
            refusals: 0,
            acknowledger: Acknowledger::default(),
        }
    }
}

impl RemoteSet {
    /// Creates a remote set for `outbox`. The caller must spawn [`Self::run`] and [`Self::forward_outbox`].
    #[must_use]
    pub fn new(
        outbox: Arc<Outbox<Reply>>,
        registry: Arc<Registry>,
        links: PeerLinks,
        peers: PeerReplicas,
    ) -> Self {
        Self {
            outbox,
            registry,
            links,
            peers,
            fetched_bodies: Mutex::default(),
            annotations: Mutex::default(),
            leader: watch::Sender::new(None),
            last_received: AtomicU64::new(0),
            owner: AtomicU64::new(0),
            losses: AtomicU64::new(0),
            watched: Mutex::default(),
            attached: Mutex::default(),
            serving: ArcSwapOption::empty(),
            tasks: watch::Sender::new(Tasks {
                watch: true,
                forward: true,
                is_removed: false,
            }),
            progress: tokio::sync::Mutex::new(WatchProgress::new(None)),
            membership_change: tokio::sync::Mutex::default(),
        }
    }

    async fn wait_for_tasks(&self, condition: fn(&Tasks) -> bool) {
        // Waiting cannot fail, because `self` owns the sender.
        drop(self.tasks.subscribe().wait_for(condition).await);
    }

    /// Removes and returns a body that arrived with a reply.
    #[must_use]
    pub fn take_fetched_body(&self, position: Position) -> Option<Bytes> {
        self.fetched_bodies.lock().remove(&position)
    }

    /// Like [`PeerReplicas::messages`], but waits a while for a member to respond.
    ///
    /// # Errors
    /// No member has provided the first run.
    pub async fn fetch_messages(&self, runs: &[PositionRun]) -> Result<Vec<Bytes>, ReadError> {
        let owner = self
            .set()
            .is_local()
            .then(|| self.owner.load(Ordering::Acquire));
        let (begin, losses) = (Instant::now(), self.losses.load(Ordering::Acquire));
        let may_retry =
            || begin.elapsed() < FETCH_RETRY_MAX && self.losses.load(Ordering::Acquire) == losses;
        loop {
            match self
                .peers
                .messages(self.set(), runs, owner, [self.watched(), self.leader()])
                .await
            {
                Err(ReadError::NoResponse) if may_retry() => tokio::time::sleep(RETRY_MAX).await,
                fetched => return fetched,
            }
        }
    }

    /// Stops watching a set that no longer exists, cancels its consumers, and fails all commands from now on.
    pub fn mark_removed(&self) {
        self.tasks.send_replace(Tasks {
            watch: false,
            forward: false,
            is_removed: true,
        });
        self.notify_consumers_lost();
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        *self.leader.borrow()
    }

    fn watched(&self) -> Option<NodeId> {
        *self.watched.lock()
    }

    fn set(&self) -> SetId {
        self.outbox.set()
    }

    fn pipe(&self) -> PipeId {
        self.outbox.pipe()
    }

    /// Watches the set whenever no replica here serves the clients, until the node stops or the set is removed.
    pub async fn run(self: Arc<Self>, supervisor: Supervisor) {
        let watch_when_needed = async {
            loop {
                self.wait_for_tasks(|tasks| tasks.watch).await;
                let mut progress = self.progress.lock().await;
                tokio::select! {
                    biased;
                    () = self.wait_for_tasks(|tasks| !tasks.watch) => {}
                    incarnation = self.next_owner_incarnation() => self.handle_owner_restart(incarnation, &mut progress),
                    () = self.watch_any_member(&mut progress) => {}
                }
                self.watched.lock().take();
            }
        };
        tokio::select! {
            () = watch_when_needed => {}
            () = self.wait_for_tasks(|tasks| tasks.is_removed) => {}
            () = supervisor.stopping() => {}
        }
    }

    /// Watches the set on one member after another. Never completes.
    async fn watch_any_member(&self, progress: &mut WatchProgress) {
        let (mut attempt, mut backoff) = (0, Backoff::new(RETRY_MIN, RETRY_MAX));
        loop {
            let candidates = self.peers.by_distance(self.set());
            if let Some((_, node)) = candidates.get(attempt % candidates.len().max(1)) {
                // An attempt on a frozen node takes seconds.
                let was_established = tokio::select! {
                    biased;
                    () = self.last_queue_deleted(), if attempt > 0 => false,
                    was_established = self.watch(*node, candidates.len(), progress) => was_established,
                    nearer = self.nearer_member() => {
                        attempt = nearer;
                        continue;
                    }
                };
                if was_established {
                    backoff.reset();
                }
            }
            attempt += 1;
            self.watched.lock().take();
            self.leader.send_replace(None);
            self.handle_unreachable_owner(progress);
            backoff.sleep().await;
        }
    }

    /// Opens a watch that should continue after an entry of this epoch or incarnation.
    async fn open_watch(
        &self,
        node: NodeId,
        after: Option<u64>,
        owner: u64,
    ) -> Option<(WatchHeader, Messages)> {
        let request = WatchRequest {
            pipe: self.pipe(),
            after,
            owner,
            knows_misrouted: true,
        };
        let opened = self
            .links
            .watch(node, self.set(), request.to_bytes().into())
            .await;
        let mut messages = opened
            .inspect_err(|error| tracing::debug!(set = %self.set(), %node, %error, "cannot watch"))
            .ok()?
            .recording(&self.outbox.transit);
        let head = WatchHeader::from_bytes(&next(&mut messages).await?).ok()?;
        Some((head, messages))
    }

    /// Watches the set on one of `members` nodes until the stream ends. Returns whether the watch was established.
    async fn watch(&self, node: NodeId, members: usize, progress: &mut WatchProgress) -> bool {
        let Some((head, mut messages)) =
            self.open_watch(node, progress.after, progress.owner).await
        else {
            return false;
        };
        // A watch that starts afresh would skip results that the local replica will report. A node that is starting can do without them.
        let is_starting = progress.after.is_some() && self.outbox.applied_seq() == 0;
        // A replica that gets a snapshot skips them too.
        let will_report = self
            .attached_group()
            .is_some_and(|group| group.log().staged_from().is_none());
        if !head.resumed && will_report && !is_starting {
            return false;
        }
        // The topology decides the results of the pending commands when it records the owner's restart.
        let known_owner = self
            .peers
            .topology()
            .read(|now| self.owner_incarnation(now));
        if self.set().is_local()
            && progress.owner != 0
            && head.owner > known_owner.max(progress.owner)
        {
            return false;
        }
        // Another member may still have the events.
        let may_resume = progress.after.is_some() && head.owner == progress.owner;
        if !head.resumed && may_resume && progress.refusals + 1 < members {
            progress.refusals += 1;
            return false;
        }
        progress.refusals = 0;
        self.handle_watch_header(head, progress);
        *self.watched.lock() = Some(node);
        while let Some(message) = next(&mut messages).await {
            let Ok(events) = PipeEvents::decode(&message) else {
                tracing::warn!(set = %self.set(), %node, "failed to decode watch events from a peer");
                break;
            };
            self.set_leader(events.leader);
            progress.acknowledger.count(events.events.len());
            for (event, body) in events.events {
                self.handle_event(event, Some(body));
            }
            self.last_received.store(events.index, Ordering::Release);
            progress
                .acknowledger
                .acknowledge_if_due(&self.outbox, events.index);
            progress.after = Some(events.index);
            progress.last_received = Instant::now();
        }
        progress.last_received = Instant::now();
        true
    }

    fn handle_watch_header(&self, head: WatchHeader, progress: &mut WatchProgress) {
        let had_results = head.applied > 0 || self.outbox.applied_seq() > 0 || progress.owner != 0;
        if !head.resumed && progress.after.is_some() && had_results {
            let new_owner = head.owner != progress.owner;
            tracing::info!(set = %self.set(), new_owner, "watch could not be resumed; restarting it");
            match new_owner || self.outbox.has_lost_commands(head.applied) {
                true => self.reopen_pipe(),
                false => self.fail_up_to(head.applied),
            }
        }
        self.last_received.store(head.index, Ordering::Release);
        progress.after = Some(head.index);
        progress.owner = head.owner;
        self.owner.store(head.owner, Ordering::Release);
        progress.last_received = Instant::now();
        self.set_leader(head.leader);
    }

    fn set_leader(&self, leader: Option<NodeId>) {
        self.leader.send_if_modified(|now| {
            let changed = *now != leader;
            *now = leader;
            changed
        });
    }

    /// Fails the commands up to `seq`, whose results are lost, and notifies the connections that their consumers are lost.
    fn fail_up_to(&self, seq: u64) {
        self.outbox.fail_up_to(seq);
        self.notify_consumers_lost();
    }

    fn notify_consumers_lost(&self) {
        self.losses.fetch_add(1, Ordering::AcqRel);
        for mailbox in self.registry.mailboxes() {
            mailbox.post(Event::Lost(self.set()));
        }
        self.fetched_bodies.lock().clear();
    }

    /// Handles an event as a local replica would. `body` is `None` if the messages are in this node's log.
    fn handle_event(&self, event: PipeEvent, body: Option<Bytes>) {
        match event {
            PipeEvent::Applied(seq) => self.outbox.applied(seq),
            PipeEvent::Gap(applied) => {
                if !self.outbox.handle_gap(applied) {
                    self.reopen_pipe();
                }
            }
            PipeEvent::Fenced(epoch) => self.outbox.fenced(epoch),
            PipeEvent::Refused(seq, why) => self.outbox.report_rejected(seq, why),
            PipeEvent::Duplicate(seq, first) => self.outbox.report_duplicate(seq, first),
            PipeEvent::Reply(seq, reply) => {
                if let Some(body) = body.filter(|_| self.outbox.is_awaited(seq)) {
                    self.store_fetched_bodies(&reply, body);
                }
                self.outbox.reply(seq, reply);
            }
            PipeEvent::Available(queue) => {
                if let Some(mailbox) = self.registry.mailbox(receiver_of(queue)) {
                    mailbox.post(Event::Available(queue));
                }
            }
            PipeEvent::Deliver(delivery) => {
                if let Some(mailbox) = self.registry.mailbox(delivery.consumer) {
                    let is_kept = |body: &Bytes| !body.is_empty() && mailbox.bodies.has_room();
                    let body = body.filter(is_kept).map(|body| mailbox.bodies.hold(&body));
                    mailbox.post(Event::Deliver(self.set(), delivery, body));
                }
            }
            PipeEvent::Annotations(queue, position, added) => {
                self.annotations.lock().merge(queue, position, added)
            }
            PipeEvent::Cancelled(consumer) => {
                if let Some(mailbox) = self.registry.mailbox(consumer) {
                    mailbox.post(Event::Cancelled(consumer));
                }
            }
            PipeEvent::Recalled(consumer) => {
                if let Some(mailbox) = self.registry.mailbox(consumer) {
                    mailbox.post(Event::Recalled(consumer));
                }
            }
            PipeEvent::SettledByReceipt(consumer, no) => {
                if let Some(mailbox) = self.registry.mailbox(consumer) {
                    mailbox.post(Event::SettledByReceipt(consumer, no));
                }
            }
            PipeEvent::TimedOut(timed_out) => {
                if let Some(mailbox) = self.registry.mailbox(timed_out.consumer) {
                    mailbox.post(Event::TimedOut(timed_out));
                }
            }
        }
    }

    /// Stores the bodies that arrived with a reply until the caller takes them.
    fn store_fetched_bodies(&self, reply: &Reply, body: Bytes) {
        match reply {
            Reply::Got { delivery, .. } => {
                self.fetched_bodies.lock().insert(delivery.first, body);
            }
            Reply::Received { runs, .. } => {
                let mut fetched_bodies = self.fetched_bodies.lock();
                for (run, body) in runs.iter().zip(RunBodies(body)) {
                    fetched_bodies.insert(run.delivery.first, body);
                }
            }
            Reply::Picked(picked) => {
                let mut fetched_bodies = self.fetched_bodies.lock();
                for (delivery, body) in picked.iter().zip(RunBodies(body)) {
                    fetched_bodies.insert(delivery.first, body);
                }
            }
            _ => {}
        }
    }

    /// Forwards the outbox to the current leader whenever no replica is attached, until the node stops.
    pub async fn forward_outbox(self: Arc<Self>, supervisor: Supervisor) {
        let forward_when_needed = async {
            loop {
                self.wait_for_tasks(|tasks| tasks.forward || tasks.is_removed)
                    .await;
                if self.tasks.borrow().is_removed {
                    return self.fail_commands().await;
                }
                tokio::select! {
                    biased;
                    () = self.wait_for_tasks(|tasks| !tasks.forward) => {}
                    () = self.forward_to_leader() => {}
                }
            }
        };
        tokio::select! {
            () = forward_when_needed => {}
            () = supervisor.stopping() => {}
        }
    }

    /// Forwards the outbox to one leader after another. Never completes.
    async fn forward_to_leader(&self) {
        let mut leader = self.leader.subscribe();
        let mut resend_timer = ResendTimer::new(Instant::now(), None);
        loop {
            let now = *leader.borrow_and_update();
            let changed = async { drop(leader.changed().await) };
            match now {
                Some(node) => {
                    proposer::forward(&self.outbox, &self.links, node, changed, &mut resend_timer)
                        .await
                }
                None => changed.await,
            }
        }
    }

    /// Fails every command that is appended. Never completes.
    async fn fail_commands(&self) {
        loop {
            if self.outbox.is_busy() {
                // This includes the deferred commands in the next batch.
                self.outbox.kick();
                while self.outbox.seal(Timestamp(0)).is_some() {}
                self.outbox.fail_up_to(u64::MAX);
            }
            self.outbox.kick.notified().await;
        }
    }
}

async fn next(messages: &mut Messages) -> Option<Bytes> {
    let message = messages.next().await.ok().flatten();
    message.map(Bytes::from)
}
