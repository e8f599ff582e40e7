//! One read of a consumer's messages. It fetches those of many deliveries, because a queue's messages may be scattered over the log.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use leveret_base::{Position, PositionRun, SetId};
use leveret_control::{ReadError, SetHandle};

use crate::node::Broker;
use crate::node::limits::memory::MemoryCharge;

/// The consumers of a connection read about this many MiB at a time, and one of them at most half of it. Further ones wait their turn.
pub(super) const CONNECTION_READ_MIB: usize = 8;

/// The count and the payload of each run that a read has fetched.
#[derive(Debug, Default)]
pub(crate) struct LoadedRuns {
    runs: BTreeMap<Position, (u32, Bytes)>,
    bytes: usize,
}

impl LoadedRuns {
    /// Returns a payload with these messages.
    #[inline]
    pub fn get(&self, wanted: PositionRun) -> Option<&Bytes> {
        let (&first, (count, payload)) = self.runs.range(..=wanted.first).next_back()?;
        let count = *count;
        (PositionRun { first, count }.contains(wanted)).then_some(payload)
    }

    /// Returns the size of the payloads.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn extend(&mut self, runs: &[PositionRun], payloads: Vec<Bytes>) {
        let mut previous = None;
        for (run, payload) in runs.iter().zip(payloads) {
            if previous.replace(payload.as_ptr()) != Some(payload.as_ptr()) {
                self.bytes += payload.len();
            }
            self.runs.entry(run.first).or_insert((run.count, payload));
        }
    }
}

/// A read that has not begun.
pub(crate) struct MessageRead {
    pub set: SetId,
    /// The read fails only if the first of these cannot be read.
    pub runs: Vec<PositionRun>,
    /// The estimated size of the first message.
    pub message_bytes: usize,
    /// The read goes on until it has this many bytes. It otherwise returns about 256 KiB.
    pub wanted_bytes: usize,
    /// The turns of its connection, unless it need not wait for one.
    pub turns: Option<Arc<Semaphore>>,
}

/// The end of a [`MessageRead`].
#[derive(Debug)]
pub(crate) struct FinishedRead {
    pub set: SetId,
    pub first: PositionRun,
    pub result: Result<LoadedRuns, ReadError>,
    pub turn: Option<OwnedSemaphorePermit>,
}

impl MessageRead {
    /// Returns the result, and the charge that covers it.
    pub async fn run(self, node: &Broker, handle: &SetHandle) -> (FinishedRead, MemoryCharge) {
        let first = self.runs[0];
        let bytes = (self.message_bytes * first.count as usize).max(self.wanted_bytes);
        let mib = (bytes >> 20).clamp(1, CONNECTION_READ_MIB / 2);
        let turn = match self.turns.clone() {
            Some(turns) => turns.acquire_many_owned(mib as u32).await.ok(),
            None => None,
        };
        let sizes = (self.message_bytes, bytes);
        let (result, mut charge) = (node.memory)
            .read((handle, first), sizes, self.load(handle))
            .await;
        charge.resize(result.as_ref().map_or(0, LoadedRuns::bytes));
        let finished = FinishedRead {
            set: self.set,
            first,
            result,
            turn,
        };
        (finished, charge)
    }

    async fn load(&self, handle: &SetHandle) -> Result<LoadedRuns, ReadError> {
        let (mut loaded, mut rest) = (LoadedRuns::default(), &self.runs[..]);
        let mut payloads = handle.load_many(rest).await?;
        while !payloads.is_empty() {
            let (read, later) = rest.split_at(payloads.len().min(rest.len()));
            loaded.extend(read, payloads);
            rest = later;
            // The messages that have been read must not wait for the bucket.
            let goes_on = |next: &PositionRun| handle.has_on_this_node([*next]);
            if loaded.bytes >= self.wanted_bytes || !rest.first().is_some_and(goes_on) {
                break;
            }
            payloads = handle.load_many(rest).await.unwrap_or_default();
        }
        Ok(loaded)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn run(slot: u32, count: u32) -> PositionRun {
        let first = Position::new(5, slot);
        PositionRun { first, count }
    }

    #[test]
    fn payload_serves_only_the_messages_that_were_read_and_counts_once() {
        let (mut loaded, payload) = (LoadedRuns::default(), Bytes::from("entry"));
        loaded.extend(&[run(2, 3), run(7, 1), run(9, 1)], vec![payload; 2]);
        let wanted = [
            run(2, 3),
            run(4, 1),
            run(7, 1),
            run(4, 2),
            run(1, 1),
            run(9, 1),
        ];
        assert_eq!(
            wanted.map(|run| loaded.get(run).is_some()),
            [true, true, true, false, false, false]
        );
        assert_eq!(loaded.bytes(), 5);
    }
}
