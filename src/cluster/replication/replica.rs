//! Connects a set's state machine to Raft. It applies entries, and passes confirms, deliveries and replies to this node's connections.
//!
//! This code runs inside Raft's apply step, so it only pushes to mailboxes and bounded channels, and never waits. If a committed payload
//! cannot be parsed, the process aborts, because the replica must not continue without it.

mod effects;
mod leader_effects;
pub(crate) mod liveness;
mod position_index;
mod publishes;
mod reconfigured;
#[cfg(test)]
mod test;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::Instant;

use leveret_base::{ConsumerId, NodeId, PipeId, Position, QueueId, SetId, Timestamp};
use leveret_queue::Meta;
use leveret_queue::batch::{self, Batch, BatchError, BatchItem, PublishItem};
use leveret_queue::set::{
    Applied, Command, Delivery, Effect, Effects, Enqueue, MemoryPages, Pages, Reply, SetMachine,
    Source, receiver_of,
};
use leveret_raft::{Machine, MachineError, PageStore, SnapshotPages, SnapshotReader};

pub use self::leader_effects::SetEffects;
use super::local_set::LocalEntries;
use super::mailbox::{Event, Mailbox, SkippedEntries};
use super::outbox::Outbox;
use super::pages::SetPages;
use super::proposer::SetTurns;
use super::registry::{Registry, node_of};
use super::ring::{Acknowledger, EventRing, PipeEvent};
use super::tier::SetTier;

/// The time at which the state machine needs a tick, if no other entry arrives first.
#[derive(Debug)]
pub struct Deadline {
    at: AtomicU64,
    earlier: Notify,
}

impl Default for Deadline {
    fn default() -> Self {
        Self {
            at: AtomicU64::new(u64::MAX),
            earlier: Notify::new(),
        }
    }
}

impl Deadline {
    fn set(&self, at: Option<Timestamp>) {
        let at = at.map_or(u64::MAX, |at| at.0);
        if at < self.at.swap(at, Ordering::AcqRel) {
            self.earlier.notify_one();
        }
    }

    /// The time, if there is one.
    #[must_use]
    pub fn get(&self) -> Option<Timestamp> {
        let at = self.at.load(Ordering::Acquire);
        (at != u64::MAX).then_some(Timestamp(at))
    }

    /// Completes when the deadline has moved to an earlier time.
    pub async fn earlier(&self) {
        self.earlier.notified().await;
    }
}

/// One replica of a set, on this node.
pub struct SetReplica {
    set: SetId,
    machine: SetMachine,
    outbox: Arc<Outbox<Reply>>,
    registry: Arc<Registry>,
    leader_effects: SetEffects,
    leading: bool,
    deadline: Arc<Deadline>,
    effects: Effects,
    last_mailbox: Option<(ConsumerId, Arc<Mailbox>)>,
    pages: Option<SetPages>,
    tier: Option<Arc<SetTier>>,
    turns: Option<Arc<SetTurns>>,
    /// The local set's entries. A delivery carries its entry unless that is spilled, because it may be swept before it is read.
    entries: Option<Arc<LocalEntries>>,
    ring: Arc<EventRing>,
    acknowledger: Acknowledger,
    /// Each node's pipe position (incarnation, sequence number) when a gap was last logged.
    gaps: BTreeMap<NodeId, (u64, u64)>,
    /// While set, this node gets its results from a watch, and the replica does not report them.
    is_muted: bool,
    time_applying: Duration,
    last_applied_at: Instant,
    entry_applied: Arc<Notify>,
    /// The streams whose readers wait for messages. Dropping a sender wakes them.
    watched_streams: parking_lot::Mutex<BTreeMap<QueueId, tokio::sync::watch::Sender<()>>>,
    reconfigured: parking_lot::Mutex<std::collections::BTreeSet<QueueId>>,
}

/// Consecutive publishes that have not been applied yet.
struct OpenRun {
    source: Source,
    messages: Enqueue,
    /// See [`leveret_queue::set::QueueView::counts_whole_messages`].
    counts_whole: bool,
}

impl SetReplica {
    /// Creates a replica whose state machine is empty or about to be restored.
    pub fn new(
        mut machine: SetMachine,
        outbox: Arc<Outbox<Reply>>,
        registry: Arc<Registry>,
        leader_effects: SetEffects,
        ring: Arc<EventRing>,
    ) -> Self {
        machine.assign_set(outbox.set());
        Self {
            ring,
            acknowledger: Acknowledger::default(),
            gaps: BTreeMap::new(),
            is_muted: false,
            time_applying: Duration::ZERO,
            last_applied_at: Instant::now(),
            entry_applied: Arc::default(),
            watched_streams: parking_lot::Mutex::default(),
            reconfigured: parking_lot::Mutex::default(),
            set: outbox.set(),
            machine,
            outbox,
            registry,
            leader_effects,
            leading: false,
            deadline: Arc::default(),
            effects: Effects::new(),
            last_mailbox: None,
            pages: None,
            tier: None,
            turns: None,
            entries: None,
        }
    }

    /// Sets the files in which the state machine stores its cold index pages.
    #[must_use]
    pub fn with_pages(mut self, pages: SetPages) -> Self {
        self.pages = Some(pages);
        self
    }

    /// Connects it to tiered storage.
    #[must_use]
    pub fn with_tier(mut self, tier: Arc<SetTier>) -> Self {
        self.tier = Some(tier);
        self
    }

    /// Lets it take part in the pacing of this node's broker sets.
    #[must_use]
    pub fn with_turns(mut self, turns: Arc<SetTurns>) -> Self {
        self.turns = Some(turns);
        self
    }

    /// Sets the entry store of the local set.
    #[must_use]
    pub fn with_entries(mut self, entries: Arc<LocalEntries>) -> Self {
        self.entries = Some(entries);
        self
    }

    /// Mutes a replica that will take over from a watch. It buffers this node's events, and reports none until [`Self::unmute`].
    #[must_use]
    pub fn muted(mut self) -> Self {
        self.mute();
        self
    }

    /// Stops reporting this node's events and buffers them, because a watch takes over. Returns the last entry whose events were reported.
    pub fn mute(&mut self) -> u64 {
        self.is_muted = true;
        self.ring.set_buffer_own(true);
        self.machine.applied_index()
    }

    /// Returns whether a muted replica buffers all of this node's events after entry `received_index`.
    #[must_use]
    pub fn has_own_events_after(&self, received_index: u64) -> bool {
        let node = self.outbox.pipe().node;
        self.ring.has_events_after(node, received_index)
    }

    /// Starts reporting this node's events, and returns those buffered after entry `received_index`. If a snapshot replaced some of them,
    /// reports the current state instead.
    pub fn unmute(&mut self, received_index: u64) -> Vec<PipeEvent> {
        self.is_muted = false;
        let missed = self
            .ring
            .read(self.outbox.pipe(), received_index, usize::MAX);
        self.ring.set_buffer_own(false);
        // The leader's tasks do not see a muted replica, so they have missed its effects.
        self.set_leadership(self.leading);
        let Some((events, _)) = missed else {
            self.report_skipped();
            return Vec::new();
        };
        events
    }

    /// Returns whether the results of `pipe` go directly to this node's outbox.
    fn reports_to(&self, pipe: PipeId) -> bool {
        !self.is_muted && pipe == self.outbox.pipe()
    }

    /// Returns whether this node leads the set, and therefore runs its effects.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leading
    }

    /// Returns the total time that this replica has spent applying entries.
    #[must_use]
    pub fn time_applying(&self) -> Duration {
        self.time_applying
    }

    /// Returns whether a deadline of the state machine may have passed. Its clock stands at the time when the last entry was proposed.
    #[must_use]
    pub fn has_deadline_soon(&self) -> bool {
        const COMMIT_TIME_MAX: Duration = Duration::from_secs(1);
        let unknown = self.since_last_entry() + COMMIT_TIME_MAX;
        let remaining = |at: Timestamp| Duration::from_millis(at.since(self.machine.clock()).0);
        self.machine
            .next_deadline()
            .is_some_and(|at| remaining(at) <= unknown)
    }

    /// Returns the state machine.
    #[must_use]
    pub fn machine(&self) -> &SetMachine {
        &self.machine
    }

    /// Returns a shared handle to the state machine's next deadline.
    #[must_use]
    pub fn deadline(&self) -> Arc<Deadline> {
        Arc::clone(&self.deadline)
    }

    /// Records a leadership change. A new leader resumes the unfinished effects that it finds in the state.
    pub fn set_leadership(&mut self, leading: bool) {
        self.leading = leading;
        if leading {
            for (list, _) in self.machine.lists().outgoing() {
                self.leader_effects.outgoing.report(self.set, list);
            }
        }
        self.deadline.set(self.machine.next_deadline());
    }

    /// Returns whether an entry is well-formed. A peer's batch is validated before it is applied.
    #[must_use]
    pub fn check_entry(&self, payload: &Bytes) -> bool {
        let read = || -> Result<(), BatchError> {
            let mut batch = Batch::new(payload)?;
            while let Some((_, mut items)) = batch.next_chunk()? {
                while let Some(item) = items.next_item()? {
                    if matches!(item, BatchItem::Opaque(_)) {
                        return Err(BatchError::Unknown);
                    }
                }
            }
            Ok(())
        };
        match read() {
            Ok(()) => true,
            Err(error) => {
                tracing::warn!(set = %self.set, %error, "failed to parse a peer's batch");
                false
            }
        }
    }

    /// Applies one entry and runs its effects.
    pub fn apply_entry(&mut self, index: u64, payload: &Bytes) {
        if let Err(error) = self.apply_batch(index, payload) {
            tracing::error!(set = %self.set, index, %error, "a committed entry cannot be applied");
            std::process::abort();
        }
        for stream in self.machine.take_appended_streams() {
            self.watched_streams.get_mut().remove(&stream);
        }
        self.last_applied_at = Instant::now();
        self.entry_applied.notify_waiters();
    }

    /// Returns a receiver that is closed when the stream next receives a message.
    pub fn watch_stream(&self, stream: QueueId) -> tokio::sync::watch::Receiver<()> {
        let mut watched = self.watched_streams.lock();
        if !watched.contains_key(&stream) && watched.len().is_power_of_two() {
            watched.retain(|_, sender| !sender.is_closed());
        }
        watched.entry(stream).or_default().subscribe()
    }

    fn apply_batch(&mut self, index: u64, payload: &Bytes) -> Result<(), BatchError> {
        if let Some(step) = batch::transfer_step(payload)? {
            let now = batch::stamp(payload).unwrap_or_default();
            self.machine.begin(Meta { index, now }, &mut self.effects);
            self.machine.apply_transfer_step(&step);
        } else if let Some(action) = batch::tier_action(payload)? {
            let now = batch::stamp(payload).unwrap_or_default();
            self.machine.begin(Meta { index, now }, &mut self.effects);
            self.machine.apply_tier_action(action, &mut self.effects);
        } else {
            self.apply_commands(index, payload)?;
        }
        if let Some(turns) = &self.turns {
            turns.record(self.set);
        }
        self.run_effects(index);
        self.wake_last_consumer();
        self.ring.applied(index, self.machine.clock());
        self.acknowledge_own_results(index);
        if self.machine.tier().windows.requests().next().is_some()
            && let Some(tier) = &self.tier
        {
            tier.requested.notify_one();
        }
        self.deadline.set(self.machine.next_deadline());
        Ok(())
    }

    fn apply_commands(&mut self, index: u64, payload: &Bytes) -> Result<(), BatchError> {
        let mut batch = Batch::new(payload)?;
        let meta = Meta {
            index,
            now: batch.stamp,
        };
        if batch.is_resumption() {
            self.machine.resume(meta.now);
        }
        self.machine.begin(meta, &mut self.effects);
        let sent_in = batch.epoch;
        while let Some((chunk, mut items)) = batch.next_chunk()? {
            if chunk.first_seq == Source::LEADER.seq {
                while let Some(BatchItem::Command(command)) = items.next_item()? {
                    self.machine.apply_for_leader(command, &mut self.effects);
                }
                continue;
            }
            let epoch = self.machine.epoch(chunk.pipe);
            if sent_in < epoch {
                while items.next_item()?.is_some() {}
                self.report_fenced(index, chunk.pipe, epoch);
                continue;
            }
            let mut run = None;
            let mut seq = chunk.first_seq;
            loop {
                let source = Source {
                    pipe: chunk.pipe,
                    seq,
                };
                if let Some(publish) = items.next_publish()? {
                    self.publish((index, payload), source, &publish, &mut run);
                } else {
                    self.flush(&mut run);
                    match items.next_item()? {
                        Some(BatchItem::Command(command)) => {
                            _ = self.apply_command(source, command)
                        }
                        Some(_) => return Err(BatchError::Unknown),
                        None => break,
                    }
                }
                seq += 1;
            }
            // Commands after a gap were not applied, and must be resent after the missing ones.
            if self.reports_to(chunk.pipe) {
                self.run_effects(index);
                let applied = self.machine.last_seq(chunk.pipe);
                if !self.outbox.report_progress(applied, seq - 1) {
                    self.outbox.reopen();
                    for mailbox in self.registry.mailboxes() {
                        mailbox.post(Event::Lost(self.set));
                    }
                }
            } else if self.ring.buffers_for(chunk.pipe.node) {
                self.run_effects(index);
                let (pipe, last) = (chunk.pipe, self.machine.last_seq(chunk.pipe));
                self.ring
                    .push_for(pipe, index, PipeEvent::Applied(last.min(seq - 1)));
                if last < seq - 1 {
                    self.ring.push_for(pipe, index, PipeEvent::Gap(last));
                }
            }
        }
        Ok(())
    }

    /// Notifies a pipe's node that its batch was not applied, because the pipe has reached `epoch` since it was sent.
    fn report_fenced(&self, index: u64, pipe: PipeId, epoch: u64) {
        if self.reports_to(pipe) {
            self.outbox.fenced(epoch);
        } else {
            self.buffer_for_pipe(pipe, index, PipeEvent::Fenced(epoch));
        }
    }

    fn apply_command(&mut self, source: Source, command: Command) -> Applied {
        let applied = match command {
            Command::AcknowledgeResults { index } => self.apply_acknowledgement(source, index),
            Command::Create { queue, .. }
            | Command::Declare { queue, .. }
            | Command::Transfer(queue, _)
            | Command::ConfigureAt { queue, .. }
            | Command::Configure { queue, .. } => self.apply_configuration(queue, source, command),
            _ => self.machine.apply(source, command, &mut self.effects),
        };
        if applied == Applied::Gap {
            self.log_gap(source);
        }
        applied
    }

    /// Logs that a pipe's commands are rejected because of a gap, once until the pipe advances.
    fn log_gap(&mut self, Source { pipe, seq }: Source) {
        let position = (pipe.incarnation, self.machine.last_seq(pipe));
        if self.gaps.insert(pipe.node, position) != Some(position) {
            let (set, node, applied) = (self.set, pipe.node, position.1);
            tracing::warn!(%set, %node, seq, applied, "rejecting a node's commands: earlier ones are missing, or the node has restarted");
        }
    }

    /// Handles entries that were skipped: their effects are in the state, but were never reported to this node. Fails the commands in
    /// flight, and sends each connection its consumers' current leases. Does nothing at startup.
    fn report_skipped(&self) {
        let pipe = self.outbox.pipe();
        let applied = self.machine.last_seq(pipe);
        if !self.reports_to(pipe) || applied == 0 {
            return;
        }
        self.outbox.fail_up_to(applied);
        let held = self.machine.held(pipe);
        let skipped = Arc::new(SkippedEntries { applied, held });
        for mailbox in self.registry.mailboxes() {
            mailbox.post(Event::SkippedEntries(self.set, Arc::clone(&skipped)));
        }
    }

    fn mailbox(&self, consumer: ConsumerId) -> Option<Arc<Mailbox>> {
        match self.is_muted {
            true => None,
            false => self.registry.mailbox(consumer),
        }
    }

    fn buffer_for_pipe(&self, pipe: PipeId, index: u64, event: PipeEvent) {
        if self.ring.buffers_for(pipe.node) {
            self.ring.push_for(pipe, index, event);
        }
    }

    fn buffer_for_node(&self, node: NodeId, index: u64, event: PipeEvent) {
        if self.ring.buffers_for(node) {
            self.ring.push(node, index, event);
        }
    }

    /// Posts a delivery. Consecutive deliveries usually go to the same connection, which is then looked up and woken only once.
    fn deliver(&mut self, index: u64, delivery: Delivery) {
        let known = self
            .last_mailbox
            .as_ref()
            .is_some_and(|(last, _)| *last == delivery.consumer);
        if !known {
            let next = self
                .mailbox(delivery.consumer)
                .map(|m| (delivery.consumer, m));
            let before = std::mem::replace(&mut self.last_mailbox, next);
            let same = match (&before, &self.last_mailbox) {
                (Some((_, before)), Some((_, next))) => Arc::ptr_eq(before, next),
                _ => false,
            };
            if let (Some((_, before)), false) = (before, same) {
                before.notify();
            }
        }
        if let Some((_, mailbox)) = &self.last_mailbox {
            let entries = self.entries.as_ref();
            let entry = entries.and_then(|entries| entries.get(delivery.first.index()));
            mailbox.push(Event::Deliver(self.set, delivery, entry));
        } else {
            let node = node_of(delivery.consumer);
            self.buffer_for_node(node, index, PipeEvent::Deliver(delivery));
        }
    }
}

impl Machine for SetReplica {
    fn apply(&mut self, index: u64, _term: u64, payload: &Bytes) {
        let started = Instant::now();
        self.apply_entry(index, payload);
        self.time_applying += self.last_applied_at - started;
    }

    fn snapshot(&mut self) -> Vec<u8> {
        self.machine.snapshot()
    }

    fn backup(&mut self, last: u64) -> (Vec<u8>, leveret_raft::BackupAppendix) {
        match self
            .tier
            .as_ref()
            .filter(|_| self.machine.tier().home().is_some())
        {
            Some(tier) => (
                self.machine.snapshot_without_bucket(last),
                tier.backup_appendix(self.machine.tier()),
            ),
            None => (self.machine.snapshot(), Box::new(std::iter::empty())),
        }
    }

    fn clock(&self) -> Timestamp {
        self.machine.clock()
    }

    fn unwritten_page_bytes(&self) -> u64 {
        self.pages.as_ref().map_or(0, SetPages::unwritten_bytes)
    }

    fn pages(&mut self) -> Option<Box<dyn SnapshotPages>> {
        self.pages.as_ref().map(SetPages::snapshot)
    }

    fn page_ids(&self) -> Vec<u64> {
        self.machine.page_ids().collect()
    }

    fn page_store(&self) -> Option<Arc<dyn PageStore>> {
        let pages = self.pages.clone()?;
        Some(Arc::new(pages))
    }

    fn restore(&mut self, bytes: &[u8]) -> Result<(), MachineError> {
        let pages: Box<dyn Pages> = match &self.pages {
            Some(pages) => Box::new(pages.clone()),
            None => Box::new(MemoryPages::default()),
        };
        self.machine = SetMachine::restore(bytes, pages)
            .map_err(|error| MachineError::new(error.to_string()))?;
        self.machine.assign_set(self.set);
        self.ring.reset(self.machine.applied_index());
        self.report_skipped();
        if let Some(pages) = &self.pages {
            pages.retain(&self.machine.page_ids().collect());
        }
        Ok(())
    }

    fn live_count(&self, first: u64, last: u64) -> u64 {
        self.machine.local_count(first, last)
    }

    fn snapshot_reader(&self) -> SnapshotReader {
        liveness::snapshot_reader(self.pages.clone())
    }

    fn slot_extractor(&self) -> leveret_raft::ExtractSlots {
        batch::extract
    }

    fn allows_blocks(&self) -> bool {
        self.machine.level().is_served()
    }

    fn leadership(&mut self, leading: bool, _term: u64) {
        self.set_leadership(leading);
    }
}
