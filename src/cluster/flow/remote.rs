//! Access to a set that has no replica on this node: another node's local set, or a broker set on other nodes. [`super::replica`] handles
//! sets with a replica here.
//!
//! One task watches the set on its owner or on any member, and turns the events into confirms, replies and deliveries, as a local replica
//! would. A second task forwards the outbox to the leader.
//!
//! A broken watch resumes where it stopped, on the same member or another. If that is impossible, because a local set ended with its node
//! or too many events were missed, the commands in flight are failed and the connections are notified.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use leveret_base::{HashMap, NodeId, PipeId, Position, SetId};
use leveret_queue::set::{Reply, receiver_of};
use leveret_runtime::Supervisor;

use super::mailbox::Event;
use super::outbox::Outbox;
use super::peer::{Messages, PeerLinks, PipeEvents, RunBodies, WatchHeader, WatchRequest};
use super::proposer::{self, ResendTimer};
use super::registry::Registry;
use super::ring::PipeEvent;
use super::set_handle::SetHandle;

const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_millis(500);
/// Commands for another node's local set are failed after that node has been unreachable for this long.
const OWNER_UNREACHABLE_MAX: Duration = Duration::from_secs(10);

/// The client side of a set whose state is on other nodes.
pub struct RemoteSet {
    outbox: Arc<Outbox<Reply>>,
    registry: Arc<Registry>,
    links: PeerLinks,
    /// Message bodies that arrived with a reply, such as for `basic.get`, until the caller takes them.
    fetched_bodies: Mutex<HashMap<Position, Bytes>>,
    leader: watch::Sender<Option<NodeId>>,
    /// The last entry whose events have all been received.
    last_received: AtomicU64,
    /// Whether a watch is open.
    is_watching: AtomicBool,
    /// The replica that is starting on this node, and whether it has taken over.
    pending_replica: OnceLock<SetHandle>,
    taken_over: AtomicBool,
    handover: watch::Sender<Handover>,
}

/// The progress of the handover from the two tasks to a replica on this node. It only moves forward.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Handover {
    NotBegun,
    /// The replica's proposer now sends the outbox to the leader.
    StopForwarding,
    /// The replica has caught up, so the watch must stop.
    StopWatching,
    /// The watch has stopped, and delivers no more events.
    WatchStopped,
}

/// The position of a watch, from which it can resume.
struct WatchProgress {
    after: Option<u64>,
    owner: u64,
    last_received: Instant,
}

impl RemoteSet {
    /// Creates a remote set for `outbox`. The caller must spawn [`Self::run`] and [`Self::forward_outbox`].
    #[must_use]
    pub fn new(outbox: Arc<Outbox<Reply>>, registry: Arc<Registry>, links: PeerLinks) -> Self {
        Self {
            outbox,
            registry,
            links,
            fetched_bodies: Mutex::default(),
            leader: watch::Sender::new(None),
            last_received: AtomicU64::new(0),
            is_watching: AtomicBool::new(false),
            pending_replica: OnceLock::new(),
            taken_over: AtomicBool::new(false),
            handover: watch::Sender::new(Handover::NotBegun),
        }
    }

    fn advance_handover(&self, step: Handover) {
        self.handover.send_modify(|now| *now = step.max(*now));
    }

    async fn wait_for_handover(&self, step: Handover) {
        // Waiting cannot fail, because `self` owns the sender.
        drop(self.handover.subscribe().wait_for(|now| *now >= step).await);
    }

    /// Removes and returns a body that arrived with a reply.
    #[must_use]
    pub fn take_fetched_body(&self, position: Position) -> Option<Bytes> {
        self.fetched_bodies.lock().remove(&position)
    }

    /// Returns the replica on this node, once it has taken over.
    #[must_use]
    pub fn local_replica(&self) -> Option<&SetHandle> {
        self.pending_replica
            .get()
            .filter(|_| self.taken_over.load(Ordering::Acquire))
    }

    /// Returns the replica on this node, whether or not it has taken over.
    #[must_use]
    pub fn pending_replica(&self) -> Option<&SetHandle> {
        self.pending_replica.get()
    }

    /// Returns whether a replica has been attached.
    #[must_use]
    pub fn has_replica(&self) -> bool {
        self.pending_replica.get().is_some()
    }

    /// Attaches a new replica on this node. It sends the outbox to the leader from now on, while it catches up.
    pub fn attach_replica(&self, handle: SetHandle) {
        self.advance_handover(Handover::StopForwarding);
        // There is only one caller, and a second value would be ignored.
        drop(self.pending_replica.set(handle));
    }

    /// Hands over to the local replica if it has caught up with the watch. Returns whether it has taken over.
    pub async fn take_over(&self) -> bool {
        let Some(handle) = self.pending_replica.get() else {
            return false;
        };
        let SetHandle::Replica { replica, .. } = handle else {
            return false;
        };
        if self.taken_over.load(Ordering::Acquire) {
            return true;
        }
        // If the watch has received nothing, the replica has nothing to catch up with.
        let last_received = self.last_received.load(Ordering::Acquire);
        if last_received > 0 {
            let replica = replica.lock();
            // An open watch may still deliver events that the replica skipped with a snapshot. Once the members know of this replica, they
            // no longer serve the watch.
            let has_own_events = !self.is_watching.load(Ordering::Acquire)
                || replica.has_own_events_after(last_received);
            if !has_own_events || replica.machine().applied_index() < last_received {
                return false;
            }
        }
        self.advance_handover(Handover::StopWatching);
        self.wait_for_handover(Handover::WatchStopped).await;
        // From here on, deliveries are read from this node's log.
        self.taken_over.store(true, Ordering::Release);
        let last_received = self.last_received.load(Ordering::Acquire);
        let mut replica = replica.lock();
        for event in replica.unmute(last_received) {
            self.handle_event(event, None);
        }
        true
    }

    fn set(&self) -> SetId {
        self.outbox.set()
    }

    fn pipe(&self) -> PipeId {
        self.outbox.pipe()
    }

    /// Watches the set until the node stops or a local replica takes over. `members` returns the nodes to try.
    pub async fn run(
        self: Arc<Self>,
        members: impl Fn() -> Vec<NodeId> + Send,
        supervisor: Supervisor,
    ) {
        let mut progress = WatchProgress {
            after: None,
            owner: 0,
            last_received: Instant::now(),
        };
        let (mut attempt, mut pause) = (0, RETRY_MIN);
        loop {
            let candidates = members();
            if let Some(node) = candidates.get(attempt % candidates.len().max(1)) {
                let watched = self.watch(*node, &mut progress);
                tokio::select! {
                    established = watched => if established { pause = RETRY_MIN },
                    () = self.wait_for_handover(Handover::StopWatching) => return self.advance_handover(Handover::WatchStopped),
                    () = supervisor.stopping() => return,
                }
            }
            attempt += 1;
            self.leader.send_replace(None);
            let owner_unreachable = progress.last_received.elapsed() >= OWNER_UNREACHABLE_MAX;
            if self.set().is_local() && owner_unreachable && self.outbox.is_busy() {
                self.reopen_pipe();
                progress.after = None;
                progress.last_received = Instant::now();
            }
            tokio::select! {
                () = tokio::time::sleep(pause) => pause = (pause * 2).min(RETRY_MAX),
                () = self.wait_for_handover(Handover::StopWatching) => return self.advance_handover(Handover::WatchStopped),
                () = supervisor.stopping() => return,
            }
        }
    }

    /// Watches the set on one node until the stream ends. Returns whether the watch was established.
    async fn watch(&self, node: NodeId, progress: &mut WatchProgress) -> bool {
        let request = WatchRequest {
            pipe: self.pipe(),
            after: progress.after,
            owner: progress.owner,
        };
        let opened = self.links.watch(node, self.set(), request.encode()).await;
        let mut messages = match opened {
            Ok(messages) => messages,
            Err(error) => {
                tracing::debug!(set = %self.set(), %node, %error, "cannot watch");
                return false;
            }
        };
        let Some(head) = next(&mut messages)
            .await
            .and_then(|bytes| WatchHeader::decode(&bytes).ok())
        else {
            return false;
        };
        // The local replica may have sent commands to the leader before this first watch began. Only the replica has their results.
        if progress.after.is_none() && self.has_replica() {
            return false;
        }
        self.handle_watch_header(head, progress);
        self.is_watching.store(true, Ordering::Release);
        while let Some(message) = next(&mut messages).await {
            let Ok(events) = PipeEvents::decode(&message) else {
                tracing::warn!(set = %self.set(), %node, "failed to decode watch events from a peer");
                break;
            };
            self.set_leader(events.leader);
            for (event, body) in events.events {
                self.handle_event(event, Some(body));
            }
            self.last_received.store(events.index, Ordering::Release);
            progress.after = Some(events.index);
            progress.last_received = Instant::now();
        }
        self.is_watching.store(false, Ordering::Release);
        progress.last_received = Instant::now();
        true
    }

    fn handle_watch_header(&self, head: WatchHeader, progress: &mut WatchProgress) {
        if !head.resumed && progress.after.is_some() {
            let new_owner = progress.owner != 0 && head.owner != progress.owner;
            tracing::info!(set = %self.set(), new_owner, "watch could not be resumed; restarting it");
            match new_owner || self.outbox.has_lost_commands(head.applied) {
                true => self.reopen_pipe(),
                false => self.fail_up_to(head.applied),
            }
        }
        self.last_received.store(head.index, Ordering::Release);
        progress.after = Some(head.index);
        progress.owner = head.owner;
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

    /// Reopens the pipe after the set has lost all record of it.
    fn reopen_pipe(&self) {
        self.outbox.reopen();
        self.notify_consumers_lost();
    }

    fn notify_consumers_lost(&self) {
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
            PipeEvent::Refused(seq) => self.outbox.report_rejected(seq),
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
                    mailbox.post(Event::Deliver(self.set(), delivery, body));
                }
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

    /// Forwards the outbox to the current leader, until the node stops or a local replica is attached.
    pub async fn forward_outbox(self: Arc<Self>, supervisor: Supervisor) {
        let mut leader = self.leader.subscribe();
        let mut resend_timer = ResendTimer::new(Instant::now());
        loop {
            let now = *leader.borrow_and_update();
            let forwarding = async {
                match now {
                    Some(node) => {
                        let changed = async { drop(leader.changed().await) };
                        let outbox = &self.outbox;
                        proposer::forward(outbox, &self.links, node, changed, &mut resend_timer)
                            .await;
                    }
                    None => drop(leader.changed().await),
                }
            };
            tokio::select! {
                () = forwarding => {}
                () = self.wait_for_handover(Handover::StopForwarding) => return,
                () = supervisor.stopping() => return,
            }
        }
    }
}

async fn next(messages: &mut Messages) -> Option<Bytes> {
    let message = messages.next().await.ok().flatten();
    message.map(Bytes::from)
}
