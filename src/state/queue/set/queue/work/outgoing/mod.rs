//! Messages that a broker set keeps until it has forwarded them: a queue's dead letters, or the publishes of committed transactions for
//! one other set.
//!
//! Each message gets the next ID. From feature level 8 on, a range of IDs also has a *source*, a name that nothing else has ever had. The
//! two identify the message to its targets. A dead letter keeps both when it moves to the list of a target that holds it up.
//!
//! From feature level 7 on, dead letters outlive their queue: deleting it moves them to `SetMachine::detached`.

mod sections;

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

pub(crate) use self::sections::ListSection;
use crate::set::index::{DuePiece, LostPages, PageContext, PageRef, Piece, Run, SortedRuns};
use crate::set::model::{
    DeadLetter, DeathReason, ForwardReport, ForwardResult, OldRule, OutgoingBatch, OutgoingList,
    TargetName,
};
use crate::set::queue::context::QueueContext;
use crate::set::queue::queue_index::QueueIndex;
use leveret_base::{Position, QueueId, Timestamp};

/// The most acceptances that one queue remembers. Beyond this, a new leader sends a dead letter to all its targets again.
const ACCEPTANCES_MAX: usize = 65_536;

/// The `acquired` of a waiting message that a queue had stored before it began to wait.
const STORED_ELSEWHERE: u32 = 0;
/// The `acquired` of a waiting message whose number of lists is in [`OutgoingMessages::unstored`], unless a queue has stored it.
const COUNTED_ONCE: u32 = u32::MAX;

/// The lists with one ID. Each message in a list holds a reference to its log entry in the [`LiveMap`](crate::set::LiveMap).
pub(crate) struct OutgoingMessages {
    /// A run of one message for each. Its due time is the ID, its level the reason, and its expiry [`DeadLetter::expired_at`].
    runs: SortedRuns,
    /// The messages that wait for one target, in the same form. No list is empty. A message's `acquired` is the number of its lists
    /// that it has not left as unrouted, [`STORED_ELSEWHERE`] or [`COUNTED_ONCE`].
    waiting: BTreeMap<TargetName, SortedRuns>,
    /// From feature level 9 on: the messages that began to wait in several lists, and that no queue has stored. Each has its remaining
    /// lists in `acquired`. It holds a further reference, because every message in a page does.
    unstored: SortedRuns,
    /// The targets that share the list of another, until that is empty.
    shared: BTreeMap<TargetName, TargetName>,
    /// The same pairs, each with the list first.
    sharing: BTreeSet<(TargetName, TargetName)>,
    /// The number and the body size of the messages in all lists.
    count: u64,
    bytes: u64,
    next_id: u64,
    /// Each source, with its first ID.
    sources: Vec<(u64, u128)>,
    /// Below feature level 8: the IDs of those that are being retried, each with a target that has accepted it.
    accepted: BTreeSet<(u64, QueueId)>,
}

impl Default for OutgoingMessages {
    fn default() -> Self {
        Self {
            runs: SortedRuns::default(),
            waiting: BTreeMap::new(),
            unstored: SortedRuns::default(),
            shared: BTreeMap::new(),
            sharing: BTreeSet::new(),
            count: 0,
            bytes: 0,
            next_id: 1,
            sources: Vec::new(),
            accepted: BTreeSet::new(),
        }
    }
}

/// Returns a name for a source that begins now, at this position in the log. The time makes it differ from any that a recovery has undone.
fn source_name(queue: QueueId, position: Position, context: &QueueContext) -> u128 {
    // The finaliser of SplitMix64.
    let mix = |hash: u64, word: u64| {
        let hash = (hash ^ word).wrapping_add(0x9E37_79B9_7F4A_7C15);
        let hash = (hash ^ (hash >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        hash ^ (hash >> 31)
    };
    let words = [context.set.0.into(), context.now.0, position.0];
    u128::from(queue.0) << 64 | u128::from(words.into_iter().fold(0, mix))
}

fn sharers_of(list: TargetName) -> std::ops::RangeInclusive<(TargetName, TargetName)> {
    (list, TargetName { digest: 0 })..=(list, TargetName { digest: u64::MAX })
}

fn letter_of(queue: QueueId, (id, piece): DuePiece) -> DeadLetter {
    DeadLetter {
        queue,
        id: id.0,
        position: piece.run.first,
        reason: reason_of(&piece),
        expired_at: piece.run.expires_at,
        size: piece.run.size,
    }
}

/// Dead letters are sorted by their IDs, which take the place of due times. No ID is so high that a transfer would shift it.
fn key_of(id: u64) -> Timestamp {
    Timestamp(id)
}

fn has_id(runs: &SortedRuns, id: u64, store: &mut PageContext) -> bool {
    let next = runs.starting_at(key_of(id), 1, store);
    next.first().is_some_and(|(found, _)| found.0 == id)
}

fn piece_of(first: Position, reason: DeathReason, size: u32, expires_at: Timestamp) -> Piece {
    let run = Run {
        first,
        count: 1,
        size,
        expires_at,
        group: 0,
        key: 0,
    };
    Piece::new(run, reason as u8)
}

/// Returns the reason of a run in one of the [`OutgoingMessages::lists`].
pub(crate) fn reason_of(piece: &Piece) -> DeathReason {
    [
        DeathReason::Expired,
        DeathReason::MaxLen,
        DeathReason::DeliveryLimit,
    ]
    .into_iter()
    .find(|reason| *reason as u8 == piece.level)
    .unwrap_or(DeathReason::Rejected)
}

impl OutgoingMessages {
    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The sum of the body sizes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns each list with its target. The first has none, and may be empty.
    pub fn lists(&self) -> impl Iterator<Item = (Option<TargetName>, &SortedRuns)> + Clone {
        let waiting = self
            .waiting
            .iter()
            .map(|(target, runs)| (Some(*target), runs));
        iter::once((None, &self.runs)).chain(waiting)
    }

    /// Returns all runs that hold references.
    pub fn all_runs(&self) -> impl Iterator<Item = &SortedRuns> {
        self.lists().map(|(_, runs)| runs).chain([&self.unstored])
    }

    pub fn list(&self, target: Option<TargetName>) -> Option<&SortedRuns> {
        match target {
            Some(target) => self.waiting.get(&target),
            None => Some(&self.runs),
        }
    }

    /// Returns the first ID of a list that has messages.
    pub fn first_id(&self, target: Option<TargetName>) -> Option<u64> {
        Some(self.list(target)?.first()?.0.0)
    }

    /// Returns the first ID in the list in which messages wait for a target.
    pub fn first_id_for(&self, target: TargetName) -> Option<u64> {
        self.first_id(Some(*self.shared.get(&target).unwrap_or(&target)))
    }

    fn list_mut(&mut self, target: Option<TargetName>) -> Option<&mut SortedRuns> {
        match target {
            Some(target) => self.waiting.get_mut(&target),
            None => Some(&mut self.runs),
        }
    }

    pub fn pages(&self) -> impl Iterator<Item = &PageRef> {
        self.all_runs().flat_map(SortedRuns::pages)
    }

    /// Passes each region to `each`, with the number of its runs that are in memory.
    pub fn memory_use(&self, mut each: impl FnMut(QueueIndex, usize)) {
        for (target, list) in self.lists() {
            list.memory_use()
                .for_each(|(region, runs)| each(QueueIndex::Outgoing(target, region), runs));
        }
        (self.unstored.memory_use())
            .for_each(|(region, runs)| each(QueueIndex::Unstored(region), runs));
    }

    /// Moves a region to pages, if the index is one of these lists.
    pub fn page_out(&mut self, index: QueueIndex, store: &mut PageContext) {
        if let QueueIndex::Outgoing(target, region) = index
            && let Some(list) = self.list_mut(target)
        {
            list.page_out(region, store);
        } else if let QueueIndex::Unstored(region) = index {
            self.unstored.page_out(region, store);
        }
    }

    /// Returns up to `max` messages of a list that follow the ID `after` and have one source.
    pub fn batch(
        &self,
        list: OutgoingList,
        after: u64,
        max: usize,
        store: &mut PageContext,
    ) -> OutgoingBatch {
        let next = self
            .list(list.target)
            .map(|runs| runs.starting_at(key_of(after.saturating_add(1)), max, store));
        let mut messages: Vec<_> = next
            .into_iter()
            .flatten()
            .map(|run| letter_of(list.queue, run))
            .collect();
        let source = messages.first().and_then(|first| self.source_of(first.id));
        messages.retain(|message| self.source_of(message.id) == source);
        let sharing = list
            .target
            .iter()
            .flat_map(|list| self.sharing.range(sharers_of(*list)));
        let sharing = sharing.map(|(_, target)| *target).collect();
        OutgoingBatch {
            messages,
            source,
            sharing,
        }
    }

    /// Returns the first ID of each list that has messages, with its target.
    pub fn heads(&self) -> impl Iterator<Item = (Option<TargetName>, u64)> {
        self.lists()
            .filter_map(|(target, runs)| Some((target, runs.first()?.0.0)))
    }

    pub fn source_of(&self, id: u64) -> Option<u128> {
        let later = self.sources.partition_point(|(first, _)| *first <= id);
        Some(self.sources[later.checked_sub(1)?].1)
    }

    /// Gives the later messages a new source, and so too those that have none.
    pub fn renew_source(&mut self, queue: QueueId, index: u64, context: &QueueContext) {
        let Some(oldest) = self.heads().map(|(_, id)| id).min() else {
            return self.sources.clear();
        };
        if context.rules.include(OldRule::DeadLettersMayRepeat) {
            return;
        }
        let first = if self.sources.is_empty() {
            0
        } else {
            self.next_id
        };
        let finished = self.sources.partition_point(|(first, _)| *first <= oldest);
        self.sources.drain(..finished.saturating_sub(1));
        self.sources.pop_if(|(unused, _)| *unused == first);
        self.sources
            .push((first, source_name(queue, Position::new(index, 0), context)));
    }

    /// Forgets the sources, because a rescue may have given their IDs to other messages.
    pub fn forget_sources(&mut self) {
        self.sources.clear();
    }

    /// Adds a message that is still live, and returns it.
    pub fn push(
        &mut self,
        queue: QueueId,
        (position, size): (Position, u32),
        (reason, expired_at): (DeathReason, Timestamp),
        context: &mut QueueContext,
    ) -> DeadLetter {
        if self.sources.is_empty() && !context.rules.include(OldRule::DeadLettersMayRepeat) {
            self.sources
                .push((0, source_name(queue, position, context)));
        }
        let run = (
            key_of(self.next_id),
            piece_of(position, reason, size, expired_at),
        );
        self.next_id += 1;
        self.insert(None, run, context);
        letter_of(queue, run)
    }

    fn insert(
        &mut self,
        target: Option<TargetName>,
        (id, piece): DuePiece,
        context: &mut QueueContext,
    ) {
        let list = target.map_or(&mut self.runs, |target| {
            self.waiting.entry(target).or_default()
        });
        list.insert(id, piece, context.store.get_mut());
        self.count += 1;
        self.bytes += piece.run.bytes();
    }

    /// Drops all messages. Those in pages are left to the [garbage](crate::set::index::Garbage).
    pub fn clear(&mut self, context: &mut QueueContext) {
        self.all_runs().for_each(|runs| context.release_runs(runs));
        *self = Self {
            next_id: self.next_id,
            sources: std::mem::take(&mut self.sources),
            ..Self::default()
        };
    }

    /// Removes the lost pages, and returns the number of their messages.
    pub fn give_up_pages(&mut self, lost: &LostPages, store: &mut PageContext) -> u64 {
        let before = self.count;
        for list in iter::once(&mut self.runs).chain(self.waiting.values_mut()) {
            let (count, bytes) = list.give_up_pages(lost, store);
            (self.count, self.bytes) = (self.count - count, self.bytes - bytes);
        }
        self.waiting.retain(|_, list| !list.is_empty());
        self.unstored.give_up_pages(lost, store);
        if self.waiting.is_empty() {
            self.unstored = SortedRuns::default();
        }
        self.shared
            .retain(|_, owner| self.waiting.contains_key(owner));
        self.index_shared();
        self.accepted.clear();
        before - self.count
    }

    /// Removes a message from one list, and releases its entry.
    pub fn remove(
        &mut self,
        target: Option<TargetName>,
        id: u64,
        context: &mut QueueContext,
    ) -> Option<Piece> {
        let list = self.list_mut(target)?;
        let piece = list.remove_due(key_of(id), context.store.get_mut())?;
        if let Some(target) = target.filter(|_| list.is_empty()) {
            self.waiting.remove(&target);
            for (_, sharer) in self.sharing.extract_if(sharers_of(target), |_| true) {
                self.shared.remove(&sharer);
            }
        }
        self.count -= 1;
        self.bytes -= piece.run.bytes();
        context.release_entries(&piece);
        for target in self.accepted_by(id) {
            self.accepted.remove(&(id, target));
        }
        Some(piece)
    }

    fn index_shared(&mut self) {
        let pairs = self.shared.iter();
        self.sharing = pairs.map(|(target, list)| (*list, *target)).collect();
    }

    /// Applies the result of forwarding some messages. Returns the lists that have got messages.
    pub fn apply(
        &mut self,
        report: &ForwardReport,
        context: &mut QueueContext,
    ) -> BTreeSet<Option<TargetName>> {
        let (OutgoingList { queue, target }, mut grown) = (report.list, BTreeSet::new());
        if let (ForwardResult::Waits { .. }, Some(_)) | (ForwardResult::Unrouted, None) =
            (&report.result, target)
        {
            return grown;
        }
        for id in report.first..report.first.saturating_add(report.count.into()) {
            if self.source_of(id) != Some(report.source) {
                continue;
            }
            let Some(piece) = self.remove(target, id, context) else {
                continue;
            };
            match &report.result {
                ForwardResult::Waits {
                    targets,
                    is_stored_elsewhere,
                } => {
                    let lists = self.choose_lists(targets);
                    self.begin_waiting((key_of(id), piece), &lists, *is_stored_elsewhere, context);
                    grown.extend(lists.into_iter().map(Some));
                }
                ForwardResult::Unrouted => {
                    if self.subtract_list(id, piece.acquired, context) {
                        let (run, reason) = (piece.run, reason_of(&piece));
                        context.live.add(run.first, 1);
                        self.push(
                            queue,
                            (run.first, run.size),
                            (reason, run.expires_at),
                            context,
                        );
                        grown.insert(None);
                    }
                }
                ForwardResult::Finished | ForwardResult::Discarded(_)
                    if piece.acquired == COUNTED_ONCE =>
                {
                    self.take_unstored(id, context);
                }
                ForwardResult::Finished | ForwardResult::Discarded(_) => {}
            }
        }
        if self.waiting.is_empty() {
            // Only a rescue leaves any behind.
            context.release_runs(&std::mem::take(&mut self.unstored));
        }
        grown
    }

    fn begin_waiting(
        &mut self,
        (id, mut piece): DuePiece,
        lists: &BTreeSet<TargetName>,
        is_stored_elsewhere: bool,
        context: &mut QueueContext,
    ) {
        piece.acquired = lists.len() as u32;
        if is_stored_elsewhere {
            piece.acquired = STORED_ELSEWHERE;
        } else if lists.len() > 1 && !context.rules.include(OldRule::EachListCountsTheOthers) {
            self.put_unstored((id, piece), context);
            piece.acquired = COUNTED_ONCE;
        }
        for list in lists {
            context.live.add(piece.run.first, 1);
            self.insert(Some(*list), (id, piece), context);
        }
    }

    fn put_unstored(&mut self, (id, piece): DuePiece, context: &mut QueueContext) {
        context.live.add(piece.run.first, 1);
        self.unstored.insert(id, piece, context.store.get_mut());
    }

    fn take_unstored(&mut self, id: u64, context: &mut QueueContext) -> Option<Piece> {
        // Removing a message that is not there would load the page of others.
        let store = context.store.get_mut();
        let is_there = has_id(&self.unstored, id, store);
        let piece = is_there.then(|| self.unstored.remove_due(key_of(id), store))??;
        context.release_entries(&piece);
        Some(piece)
    }

    /// Notes that a message with this `acquired` has left a list as unrouted. Returns whether it has now lost all its targets.
    fn subtract_list(&mut self, id: u64, acquired: u32, context: &mut QueueContext) -> bool {
        match acquired {
            STORED_ELSEWHERE => {}
            1 => return true,
            COUNTED_ONCE => match self.take_unstored(id, context) {
                Some(Piece { acquired: 1, .. }) => return true,
                Some(mut piece) => {
                    piece.acquired -= 1;
                    self.put_unstored((key_of(id), piece), context);
                }
                None => {}
            },
            _ => self.subtract_in_every_list(id, context.store.get_mut()),
        }
        false
    }

    /// Returns the lists for a message that waits for these targets. A target that has a list keeps it, so its messages stay in order.
    fn choose_lists(&mut self, targets: &[(TargetName, TargetName)]) -> BTreeSet<TargetName> {
        let mut lists = BTreeSet::new();
        for (target, proposed) in targets {
            let has_list = self.shared.contains_key(target)
                || self.waiting.contains_key(target)
                || lists.contains(target);
            let named = if has_list { target } else { proposed };
            let list = *self.shared.get(named).unwrap_or(named);
            if list != *target {
                self.shared.insert(*target, list);
                self.sharing.insert((list, *target));
            }
            lists.insert(list);
        }
        lists
    }

    /// For a message that began to wait under [`OldRule::EachListCountsTheOthers`].
    fn subtract_in_every_list(&mut self, id: u64, store: &mut PageContext) {
        for list in self.waiting.values_mut() {
            if let Some(mut piece) = list.remove_due(key_of(id), store) {
                piece.acquired = piece.acquired.saturating_sub(1);
                list.insert(key_of(id), piece, store);
            }
        }
    }

    pub fn last_id(&self) -> u64 {
        self.next_id - 1
    }

    /// Notes that a target has stored a pending dead letter.
    pub fn accept(&mut self, id: u64, target: QueueId, store: &mut PageContext) {
        if has_id(&self.runs, id, store) && self.accepted.len() < ACCEPTANCES_MAX {
            self.accepted.insert((id, target));
        }
    }

    pub(crate) fn accepted_by(&self, id: u64) -> Vec<QueueId> {
        self.accepted
            .range((id, QueueId(0))..=(id, QueueId(u64::MAX)))
            .map(|(_, target)| *target)
            .collect()
    }

    /// Replaces the expiry times of dead letters that have not been paged.
    pub(crate) fn set_expiry_times(&mut self, times: impl IntoIterator<Item = Timestamp>) {
        let runs = self
            .runs
            .front()
            .iter()
            .zip(times)
            .map(|((id, mut piece), time)| {
                piece.run.expires_at = time;
                (id, piece)
            });
        self.runs = SortedRuns::of(runs);
    }
}
