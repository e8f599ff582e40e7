//! Messages that a broker set keeps until it has forwarded them: a queue's dead letters, or the publishes of committed transactions for
//! one other set.
//!
//! Each message gets the next ID. From feature level 8 on, a range of IDs also has a *source*, a name that nothing else has ever had. The
//! two identify the message to its targets. A dead letter keeps both when it moves to the list of a target that holds it up.
//!
//! From feature level 7 on, dead letters outlive their queue: deleting it moves them to `SetMachine::detached`.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;

use crate::set::index::{DuePiece, LostPages, PageContext, PageRef, Piece, Run, SortedRuns};
use crate::set::model::{
    DeadLetter, DeathReason, ForwardReport, ForwardResult, OldRule, OutgoingBatch, OutgoingList,
    TargetName,
};
use crate::set::queue::context::QueueContext;
use crate::set::queue::queue_index::QueueIndex;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Position, QueueId, Timestamp};

/// The most acceptances that one queue remembers. Beyond this, a new leader sends a dead letter to all its targets again.
const ACCEPTANCES_MAX: usize = 65_536;

/// The `acquired` of a waiting message that a queue had stored before it began to wait.
const STORED_ELSEWHERE: u32 = 0;

/// The lists with one ID. Each message in a list holds a reference to its log entry in the [`LiveMap`](crate::set::LiveMap).
pub(crate) struct OutgoingMessages {
    /// A run of one message for each. Its due time is the ID, its level the reason, and its expiry [`DeadLetter::expired_at`].
    runs: SortedRuns,
    /// The messages that wait for one target, in the same form. No list is empty. A message's `acquired` is the number of its lists
    /// that it has not left as unrouted, or [`STORED_ELSEWHERE`].
    waiting: BTreeMap<TargetName, SortedRuns>,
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

/// This is all that a snapshot has below feature level 7.
impl Stored for OutgoingMessages {
    fn put(&self, out: &mut Vec<u8>) {
        self.runs.front().len().put(out);
        for (id, piece) in self.runs.front().iter() {
            (id.0, (piece.run.first, reason_of(&piece), piece.run.size)).put(out);
        }
        (self.bytes, self.next_id).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let (mut runs, count) = (Vec::new(), from.varint()?);
        for _ in 0..count {
            let (id, (position, reason, size)) = Stored::get(from)?;
            runs.push((key_of(id), piece_of(position, reason, size, Timestamp(0))));
        }
        let (bytes, next_id) = Stored::get(from)?;
        Ok(Self {
            runs: SortedRuns::of(runs),
            count,
            bytes,
            next_id,
            ..Self::default()
        })
    }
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
        self.lists().flat_map(|(_, runs)| runs.pages())
    }

    /// Passes each region to `each`, with the number of its runs that are in memory.
    pub fn memory_use(&self, mut each: impl FnMut(QueueIndex, usize)) {
        for (target, list) in self.lists() {
            list.memory_use()
                .for_each(|(region, runs)| each(QueueIndex::Outgoing(target, region), runs));
        }
    }

    /// Moves a region to pages, if the index is one of these lists.
    pub fn page_out(&mut self, index: QueueIndex, store: &mut PageContext) {
        if let QueueIndex::Outgoing(target, region) = index
            && let Some(list) = self.list_mut(target)
        {
            list.page_out(region, store);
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
        self.lists()
            .for_each(|(_, runs)| context.release_runs(runs));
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
            let Some(mut piece) = self.remove(target, id, context) else {
                continue;
            };
            match &report.result {
                ForwardResult::Waits {
                    targets,
                    is_stored_elsewhere,
                } => {
                    let targets = self.choose_lists(targets);
                    piece.acquired = if *is_stored_elsewhere {
                        STORED_ELSEWHERE
                    } else {
                        targets.len() as u32
                    };
                    for target in targets {
                        context.live.add(piece.run.first, 1);
                        self.insert(Some(target), (key_of(id), piece), context);
                        grown.insert(Some(target));
                    }
                }
                ForwardResult::Unrouted if piece.acquired == 1 => {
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
                ForwardResult::Unrouted if piece.acquired > 1 => {
                    self.subtract_target(id, context.store.get_mut())
                }
                ForwardResult::Unrouted | ForwardResult::Finished => {}
            }
        }
        grown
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

    /// Notes in the remaining lists of a message that it has left one as unrouted.
    fn subtract_target(&mut self, id: u64, store: &mut PageContext) {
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
        let next = self.runs.starting_at(key_of(id), 1, store);
        if next.first().is_some_and(|(pending, _)| pending.0 == id)
            && self.accepted.len() < ACCEPTANCES_MAX
        {
            self.accepted.insert((id, target));
        }
    }

    pub(crate) fn accepted_by(&self, id: u64) -> Vec<QueueId> {
        self.accepted
            .range((id, QueueId(0))..=(id, QueueId(u64::MAX)))
            .map(|(_, target)| *target)
            .collect()
    }

    /// Encodes the expiry times, the acceptances and the pages, which snapshots have from feature level 7 on.
    pub(crate) fn put_details(&self, out: &mut Vec<u8>) {
        self.runs
            .front()
            .iter()
            .for_each(|(_, piece)| piece.run.expires_at.put(out));
        self.count.put(out);
        self.accepted.put(out);
        self.runs.put_later(out);
    }

    pub(crate) fn get_details(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        let times = self.runs.front().iter().map(|_| Timestamp::get(from));
        let times: Vec<Timestamp> = times.collect::<Result<_, _>>()?;
        self.set_expiry_times(times);
        self.count = Stored::get(from)?;
        self.accepted = Stored::get(from)?;
        self.runs.get_later(from)
    }

    /// Whether it has state of feature level 8.
    pub(crate) fn has_sources(&self) -> bool {
        !self.sources.is_empty()
    }

    /// Encodes the sources and the lists of single targets, which snapshots have from feature level 8 on.
    pub(crate) fn put_sources(&self, out: &mut Vec<u8>) {
        self.sources.put(out);
        self.waiting.put(out);
        self.shared.put(out);
        self.waiting.values().for_each(|list| list.put_later(out));
    }

    pub(crate) fn get_sources(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        (self.sources, self.waiting) = Stored::get(from)?;
        self.shared = Stored::get(from)?;
        self.index_shared();
        self.waiting
            .values_mut()
            .try_for_each(|list| list.get_later(from))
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
