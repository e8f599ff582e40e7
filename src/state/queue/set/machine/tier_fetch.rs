//! Chooses the tiered messages that the leader fetches for a queue.

use crate::set::index::PageError;
use crate::set::machine::parts::QueueView;
use crate::set::tier::{MESSAGE_OVERHEAD_BYTES, ObjectPlace};
use leveret_base::{PositionRun, QueueId};

impl QueueView<'_> {
    /// Returns about `bytes` of tiered messages that answer a queue's request, the most urgent first. They do not overlap.
    ///
    /// # Errors
    /// [`PageError`] if a page cannot be read.
    pub fn next_portion(self, id: QueueId, bytes: u64) -> Result<Vec<PositionRun>, PageError> {
        let (tier, window) = (&self.context.tier, self.context.tier.windows.open.get(&id));
        let (Some(queue), Some(&(head, is_waiting))) =
            (self.queues.get(&id), tier.windows.requests.get(&id))
        else {
            return Ok(Vec::new());
        };
        let weight = |size: u32| u64::from(size) + MESSAGE_OVERHEAD_BYTES;
        let fetched: u64 = window
            .iter()
            .filter_map(|window| window.portions.front())
            .flatten()
            .map(|run| u64::from(run.count))
            .sum();
        let lists = self.context.store.query(|store| {
            if !queue
                .as_work()
                .is_some_and(|queue| queue.backlog().is_sorted())
            {
                return self.upcoming(
                    queue,
                    fetched + 2 * (bytes / weight(head.size)).max(head.count.into()),
                    store,
                );
            }
            // The order of groups is unknown, but each continues with later positions of the same priority.
            let first = head.first.index();
            let mut last = tier.end_of_next_range(first).unwrap_or(first);
            let mut later = self.first_runs(queue, first, &mut last, store);
            later.retain(|live| live.run.end() > head.first);
            let lane = later.first().map(|live| live.lane);
            let same = later.iter().filter(|live| Some(live.lane) == lane);
            vec![same.map(|live| (live.run, live.size)).collect()]
        })?;
        let is_wanted = |run: &PositionRun| {
            let is_readable = tier
                .object_of(run.first.index())
                .is_some_and(|object| object.place != ObjectPlace::Discarded);
            is_readable && window.is_none_or(|window| window.age_of(*run).is_none())
        };
        let head = PositionRun {
            first: head.first,
            count: head.count,
        };
        let mut portion = Vec::from_iter(Some(head).filter(|head| is_waiting && is_wanted(head)));
        for list in &lists {
            let mut room = bytes / lists.len() as u64;
            for (run, size) in list.iter().filter(|(run, _)| {
                (run.end() <= head.first || run.first >= head.end()) && is_wanted(run)
            }) {
                let Some(rest) = room.checked_sub(weight(*size) * u64::from(run.count)) else {
                    break;
                };
                room = rest;
                portion.push(*run);
            }
        }
        Ok(portion)
    }
}
