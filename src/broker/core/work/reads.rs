//! The consumers of a connection whose deliveries are on disk. Their work is parked, so that the connection serves the others meanwhile.
//!
//! At most [`READERS_MAX`] consumers read at a time, which bounds the connection's memory. Further ones take turns with them. A consumer
//! is identified by its main ID, so that the deliveries from its queue's partitions stay in order.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Poll};

use leveret_base::ConsumerId;
use leveret_cluster::ReadError;

use crate::work::Work;
use crate::work::loader::{BodyLoader, SetRun};

const READERS_MAX: usize = 8;
/// Once two or more readers want this many bytes, no other starts.
const WANTED_BYTES_MAX: u64 = 4 << 20;

/// The parked work, and the reads that it waits for.
#[derive(Debug, Default)]
pub(super) struct ConsumerReads {
    /// Each of these consumers is either in `readers` or in `waiting`.
    parked: BTreeMap<ConsumerId, VecDeque<Work>>,
    /// A reader without parked or held work is idle. It keeps its last result until another consumer needs its place.
    readers: Vec<(ConsumerId, BodyLoader)>,
    /// The consumers that wait for their turn, with the bytes that they want.
    waiting: VecDeque<(ConsumerId, u64)>,
}

impl ConsumerReads {
    #[inline]
    pub fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    pub fn parked(&self, consumer: ConsumerId) -> Option<&VecDeque<Work>> {
        self.parked.get(&consumer)
    }

    pub fn parked_mut(&mut self, consumer: ConsumerId) -> Option<&mut VecDeque<Work>> {
        self.parked.get_mut(&consumer)
    }

    /// Returns a consumer's parked work together with its loader.
    pub fn parts_of(
        &mut self,
        consumer: ConsumerId,
    ) -> (Option<&mut VecDeque<Work>>, Option<&BodyLoader>) {
        let reader = self.readers.iter().find(|(id, _)| *id == consumer);
        (
            self.parked.get_mut(&consumer),
            reader.map(|(_, loader)| loader),
        )
    }

    pub fn lists(&self) -> impl Iterator<Item = &VecDeque<Work>> {
        self.parked.values()
    }

    pub fn lists_mut(&mut self) -> impl Iterator<Item = &mut VecDeque<Work>> {
        self.parked.values_mut()
    }

    #[inline]
    pub fn loader(&mut self, consumer: ConsumerId) -> Option<&mut BodyLoader> {
        Some(&mut self.readers.iter_mut().find(|(id, _)| *id == consumer)?.1)
    }

    /// Returns whether other consumers wait for their turn to read.
    pub fn is_contended(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns whether the consumer waits for a read, or for its turn.
    pub fn is_blocked(&mut self, consumer: ConsumerId) -> bool {
        self.parked.contains_key(&consumer)
            && self
                .loader(consumer)
                .is_none_or(|loader| loader.is_waiting())
    }

    /// Returns whether [`Self::pop`] has something to do.
    pub fn is_ready(&self) -> bool {
        self.ready_reader().is_some() || (self.is_contended() && self.free_place().is_some())
    }

    fn ready_reader(&self) -> Option<ConsumerId> {
        let is_ready = |(id, loader): &&(ConsumerId, BodyLoader)| {
            !loader.is_waiting() && self.parked.contains_key(id)
        };
        Some(self.readers.iter().find(is_ready)?.0)
    }

    fn free_place(&self) -> Option<usize> {
        let wanted: u64 = self
            .readers
            .iter()
            .map(|(_, loader)| loader.wanted_bytes)
            .sum();
        let count_max = if wanted < WANTED_BYTES_MAX {
            READERS_MAX
        } else {
            2
        };
        let unused = Some(self.readers.len()).filter(|count| *count < count_max);
        unused.or_else(|| {
            self.readers
                .iter()
                .position(|(id, loader)| !loader.is_held && !self.parked.contains_key(id))
        })
    }

    fn admit_waiting(&mut self) {
        while self.is_contended()
            && let Some(place) = self.free_place()
        {
            if place < self.readers.len() {
                self.readers.remove(place);
                continue;
            }
            self.readers.extend(
                self.waiting
                    .pop_front()
                    .map(|(id, bytes)| (id, BodyLoader::new(bytes))),
            );
        }
    }

    /// Parks a consumer whose next messages are not in memory. Returns its loader if it must start a read now.
    pub fn park(&mut self, consumer: ConsumerId, bytes: u64) -> Option<&mut BodyLoader> {
        self.parked.entry(consumer).or_default();
        let is_contended = self.is_contended();
        if self
            .loader(consumer)
            .is_none_or(|loader| is_contended && loader.has_read())
        {
            self.readers.retain(|(id, _)| *id != consumer);
            self.waiting.push_back((consumer, bytes));
            self.admit_waiting();
        }
        let loader = self.loader(consumer)?;
        loader.wanted_bytes = bytes;
        Some(loader).filter(|loader| !loader.is_waiting())
    }

    /// Returns parked work that no longer has to wait.
    pub fn pop(&mut self) -> Option<Work> {
        loop {
            self.admit_waiting();
            let consumer = self.ready_reader()?;
            match self.parked_mut(consumer)?.pop_front() {
                None => _ = self.parked.remove(&consumer),
                work => return work,
            }
        }
    }

    /// Polls the reads, and returns the consumer and the first run of one that has ended.
    pub fn poll(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<(ConsumerId, SetRun, Result<(), ReadError>)> {
        for (consumer, loader) in &mut self.readers {
            if let Poll::Ready((run, result)) = loader.poll_read(context) {
                return Poll::Ready((*consumer, run, result));
            }
        }
        Poll::Pending
    }

    /// Frees the results of the selected readers, if they are idle.
    pub fn free_idle(&mut self, is_selected: impl Fn(ConsumerId) -> bool) {
        self.readers.retain(|(id, loader)| {
            !is_selected(*id) || loader.is_held || self.parked.contains_key(id)
        });
    }
}
