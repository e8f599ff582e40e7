//! The index of a stream: runs in arrival order, numbered by offsets from 0, and kept after they are read.
//!
//! Any number of consumers read at their own offsets, and only retention removes messages. The structure is that of a ready index
//! ([`crate::set::backlog::ready`]): a decoded head once retention reaches it, immutable external pages, and the tail being filled. Each
//! page records its first offset and its time range, so a seek by offset or time takes two binary searches and at most one page read. A few
//! recently read pages per broker set stay decoded.
//!
//! Offsets and times increase through `head`, `middle` and `tail`. Offsets are contiguous, unless a [rescue](crate::set::machine::rescue)
//! has removed a page. A run's `expires_at` holds its arrival time here, because only the stream's retention rules expire messages. `head`
//! holds at most one page, `tail` less than two, and the cache [`limits::STREAM_PAGES_HOT_MAX`] per broker set. Consumers and retention are
//! in queue/stream/mod.rs.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::page_access::PageContext;
use super::pages::{LostPages, PageRef, RUNS_MAX, Run};
use super::relocation::relocated;
use crate::set::model::StreamStart;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{ConsumerId, Timestamp, fields, limits};

/// A run and the offset of its first message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OffsetRun {
    pub offset: u64,
    pub run: Run,
}

impl OffsetRun {
    /// The offset after its last message.
    pub fn end(&self) -> u64 {
        self.offset + u64::from(self.run.count)
    }

    /// Its arrival time.
    pub fn since(&self) -> Timestamp {
        self.run.expires_at
    }
}

/// A reference to an external page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamPage {
    pub id: u64,
    /// Offset of its first message.
    pub offset: u64,
    pub messages: u64,
    pub bytes: u64,
    /// Arrival time of its first run. `until` is that of its last.
    pub since: Timestamp,
    pub until: Timestamp,
    pub index_min: u64,
    pub index_max: u64,
}

impl StreamPage {
    pub fn new(page: PageRef, offset: u64, (since, until): (Timestamp, Timestamp)) -> Self {
        Self {
            id: page.id,
            offset,
            messages: page.messages,
            bytes: page.bytes,
            since,
            until,
            index_min: page.index_min,
            index_max: page.index_max,
        }
    }

    pub fn page(&self) -> PageRef {
        PageRef {
            id: self.id,
            messages: self.messages,
            bytes: self.bytes,
            index_min: self.index_min,
            index_max: self.index_max,
        }
    }
}

/// The messages of a stream, or the retained messages of a priority level.
#[derive(Default)]
pub(crate) struct StreamIndex {
    /// Offset of the next message.
    next: u64,
    head: VecDeque<OffsetRun>,
    middle: VecDeque<StreamPage>,
    tail: VecDeque<OffsetRun>,
    /// Consumers that have reached the end.
    waiting: BTreeSet<ConsumerId>,
}

/// Decoded pages, with the most recently used last. This is not replicated state.
pub(crate) type PageCache = VecDeque<(u64, Arc<[OffsetRun]>)>;

fn read_page(page: &StreamPage, store: &mut PageContext) -> Vec<OffsetRun> {
    let mut offset = page.offset;
    let number = |run: Run| {
        let span = OffsetRun { offset, run };
        offset = span.end();
        span
    };
    store.read(page.id).into_iter().map(number).collect()
}

fn read_cached(page: &StreamPage, store: &mut PageContext) -> Arc<[OffsetRun]> {
    if let Some(at) = store.hot.iter().position(|(id, _)| *id == page.id) {
        // The most recently used page is usually needed next.
        if at + 1 < store.hot.len()
            && let Some(found) = store.hot.remove(at)
        {
            store.hot.push_back(found);
        }
        if let Some((_, spans)) = store.hot.back() {
            return Arc::clone(spans);
        }
    }
    let spans: Arc<[OffsetRun]> = read_page(page, store).into();
    if store.hot.len() >= limits::STREAM_PAGES_HOT_MAX.get() {
        store.hot.pop_front();
    }
    store.hot.push_back((page.id, Arc::clone(&spans)));
    spans
}

fields!(StreamIndex {
    next,
    head,
    middle,
    tail,
    waiting
});

impl StreamIndex {
    pub fn starting_at(next: u64) -> Self {
        Self {
            next,
            ..Self::default()
        }
    }

    /// Returns the offset of the next message.
    pub fn next_offset(&self) -> u64 {
        self.next
    }

    /// Returns the runs in memory that precede the pages.
    pub fn head(&self) -> &VecDeque<OffsetRun> {
        &self.head
    }

    /// Returns the middle, which is paged out.
    pub fn pages(&self) -> &VecDeque<StreamPage> {
        &self.middle
    }

    /// Returns the runs in memory that follow the pages.
    pub fn tail(&self) -> &VecDeque<OffsetRun> {
        &self.tail
    }

    /// Notes that a consumer has reached the end.
    pub fn add_waiting(&mut self, id: ConsumerId) {
        self.waiting.insert(id);
    }

    pub fn remove_waiting(&mut self, id: ConsumerId) {
        self.waiting.remove(&id);
    }

    pub fn take_waiting(&mut self) -> BTreeSet<ConsumerId> {
        std::mem::take(&mut self.waiting)
    }

    /// Offset of the oldest message, [`Self::next`] if there is none.
    pub fn first(&self) -> u64 {
        let spans = [self.head.front(), self.tail.front()];
        match (spans, self.middle.front()) {
            ([Some(span), _], _) => span.offset,
            (_, Some(page)) => page.offset,
            ([_, Some(span)], _) => span.offset,
            _ => self.next,
        }
    }

    /// Arrival time of the oldest message.
    pub fn since(&self) -> Option<Timestamp> {
        let head = self.head.front().map(OffsetRun::since);
        let middle = || self.middle.front().map(|page| page.since);
        let tail = || self.tail.front().map(OffsetRun::since);
        head.or_else(middle).or_else(tail)
    }

    /// Appends; joins the last run if this one continues it.
    pub fn push(&mut self, run: Run, store: &mut PageContext) {
        let offset = self.next;
        self.next += u64::from(run.count);
        let last = if self.tail.is_empty() && self.middle.is_empty() {
            self.head.back_mut()
        } else {
            self.tail.back_mut()
        };
        if let Some(last) = last
            && last.run.is_continued_by(&run)
        {
            last.run.count += run.count;
            return;
        }
        self.tail.push_back(OffsetRun { offset, run });
        store.growth += 1;
        if self.tail.len() >= 2 * RUNS_MAX {
            self.spill(RUNS_MAX, store);
        }
    }

    fn spill(&mut self, runs: usize, store: &mut PageContext) {
        let spans: Vec<OffsetRun> = self.tail.drain(..runs).collect();
        let (Some(first), Some(last)) = (spans.first(), spans.last()) else {
            return;
        };
        let runs: Vec<Run> = spans.iter().map(|span| span.run).collect();
        let (page, times) = (store.write(&runs, &[]), (first.since(), last.since()));
        self.middle
            .push_back(StreamPage::new(page, first.offset, times));
    }

    /// Moves the tail to pages, except for the newest runs, which most readers need next.
    pub fn page_out(&mut self, store: &mut PageContext) {
        let kept = store.pages.budget().kept_runs;
        while self.tail.len() > kept {
            self.spill((self.tail.len() - kept).min(RUNS_MAX), store);
        }
        self.tail.shrink_to_fit();
    }

    /// The oldest run. Loads a page if necessary.
    pub fn front(&mut self, store: &mut PageContext) -> Option<OffsetRun> {
        if self.head.is_empty() {
            if let Some(page) = self.middle.pop_front() {
                self.head = read_page(&page, store).into();
                store.discard(page.id);
            } else {
                self.head.shrink_to(64);
                std::mem::swap(&mut self.head, &mut self.tail);
            }
        }
        store.approach(self.middle.front().map(|page| page.id), self.head.len());
        self.head.front().copied()
    }

    /// Takes `count` messages off the oldest run, which has at least that many.
    pub fn advance(&mut self, count: u32) {
        if let Some(span) = self.head.front_mut() {
            if span.run.count > count {
                span.offset += u64::from(count);
                span.run.first = span.run.first.plus(count);
                span.run.count -= count;
            } else {
                self.head.pop_front();
            }
        }
    }

    /// The run that holds the message at `offset`. Two binary searches.
    pub fn find(&self, offset: u64, store: &mut PageContext) -> Option<OffsetRun> {
        let before = |span: &OffsetRun| span.offset <= offset;
        let found = if self.tail.front().is_some_and(before) {
            let at = self.tail.partition_point(before);
            self.tail.get(at.checked_sub(1)?).copied()
        } else if self
            .middle
            .front()
            .is_some_and(|page| page.offset <= offset)
        {
            let at = self.middle.partition_point(|page| page.offset <= offset);
            let page = self.middle.get(at.checked_sub(1)?)?;
            let spans = read_cached(page, store);
            let index = spans.partition_point(before).checked_sub(1)?;
            store.approach(self.middle.get(at).map(|page| page.id), spans.len() - index);
            spans.get(index).copied()
        } else {
            let at = self.head.partition_point(before);
            self.head.get(at.checked_sub(1)?).copied()
        };
        found.filter(|span| offset < span.end())
    }

    /// Returns the offset of the first message at or after `offset`. At the end, that is a future message.
    pub fn skip_removed(&self, offset: u64) -> u64 {
        let head = self
            .head
            .front()
            .filter(|_| self.head.back().is_some_and(|last| offset < last.end()));
        let page = || {
            self.middle.get(
                self.middle
                    .partition_point(|page| page.offset + page.messages <= offset),
            )
        };
        let start = head
            .map(|span| span.offset)
            .or_else(|| page().map(|page| page.offset));
        let tail = self.tail.front().map_or(self.next, |span| span.offset);
        offset.max(start.unwrap_or(tail))
    }

    pub fn give_up_pages(&mut self, lost: &LostPages) {
        self.middle.retain(|page| !lost.contains(&page.id));
    }

    /// The offset a reader begins at.
    pub fn seek(&self, start: StreamStart, now: Timestamp, store: &mut PageContext) -> u64 {
        match start {
            StreamStart::First => self.first(),
            StreamStart::Last => {
                let last = self.tail.back().or(self.head.back());
                last.map_or(self.next, |span| span.offset)
            }
            StreamStart::Next => self.next,
            StreamStart::Offset(offset) => offset,
            StreamStart::Time(time) => self.at_time(time, store),
            StreamStart::Ago(span) => self.at_time(now.minus(span), store),
        }
    }

    /// Offset of the first message that arrived at or after `time`.
    fn at_time(&self, time: Timestamp, store: &mut PageContext) -> u64 {
        let before = |span: &OffsetRun| span.since() < time;
        let in_tail = || self.tail.get(self.tail.partition_point(before));
        let found = if self.head.back().is_some_and(|span| span.since() >= time) {
            self.head.get(self.head.partition_point(before)).copied()
        } else {
            let at = self.middle.partition_point(|page| page.until < time);
            match self.middle.get(at) {
                Some(page) => {
                    let spans = read_cached(page, store);
                    spans.get(spans.partition_point(before)).copied()
                }
                None => in_tail().copied(),
            }
        };
        found.map_or(self.next, |span| span.offset)
    }

    /// The number of messages and their body bytes. O(pages).
    pub fn size(&self) -> (u64, u64) {
        let decoded = self.head.iter().chain(&self.tail);
        let decoded = decoded.map(|span| (u64::from(span.run.count), span.run.bytes()));
        let all = decoded.chain(self.middle.iter().map(|page| (page.messages, page.bytes)));
        all.fold((0, 0), |sum, part| (sum.0 + part.0, sum.1 + part.1))
    }

    /// Body bytes of the messages from offset `from` up to `to`. O(pages); reads at most two.
    pub fn bytes(&self, from: u64, to: u64, store: &mut PageContext) -> u64 {
        let part = |span: &OffsetRun| {
            let count = span.end().min(to).saturating_sub(span.offset.max(from));
            count * u64::from(span.run.size)
        };
        let decoded = self.head.iter().chain(&self.tail);
        let mut sum: u64 = decoded.map(part).sum();
        let end = |page: &StreamPage| page.offset + page.messages;
        let first = self.middle.partition_point(|page| end(page) <= from);
        for page in self.middle.range(first..) {
            if page.offset >= to {
                break;
            }
            let fully_covered = page.offset >= from && end(page) <= to;
            sum += match fully_covered {
                true => page.bytes,
                false => read_cached(page, store).iter().map(part).sum(),
            };
        }
        sum
    }

    /// Empties the stream. Passes the runs in memory to `each`, and returns the pages.
    pub fn drain(&mut self, mut each: impl FnMut(Run)) -> Vec<PageRef> {
        self.head
            .drain(..)
            .chain(self.tail.drain(..))
            .for_each(|span| each(span.run));
        self.middle.drain(..).map(|page| page.page()).collect()
    }

    /// Gives the runs of entries `from ..= to` to `each`; reads only pages that may hold some.
    pub fn visit(&self, from: u64, to: u64, store: &mut PageContext, mut each: impl FnMut(&Run)) {
        let mut one = |run: &Run| {
            if (from..=to).contains(&run.first.index()) {
                each(run);
            }
        };
        self.head.iter().for_each(|span| one(&span.run));
        for page in &self.middle {
            if page.index_min <= to && page.index_max >= from {
                store.read(page.id).iter().for_each(&mut one);
            }
        }
        self.tail.iter().for_each(|span| one(&span.run));
    }
}

fields!(OffsetRun { offset, run });

impl Stored for StreamPage {
    fn put(&self, out: &mut Vec<u8>) {
        (self.id, self.offset, self.messages).put(out);
        (self.bytes, self.since, self.until).put(out);
        (self.index_min, self.index_max).put(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let ((id, offset, messages), (bytes, since, until), (index_min, index_max)) =
            Stored::get(from)?;
        let page = relocated(
            PageRef {
                id,
                messages,
                bytes,
                index_min,
                index_max,
            },
            from,
        )?;
        Ok(Self::new(page, offset, (since, until)))
    }
}
