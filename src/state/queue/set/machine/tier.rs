//! The actions and queries of [tiered storage](crate::set::tier).

use super::SetMachine;
use super::live_positions::{LiveSearchError, merge};
use crate::Meta;
use crate::set::model::Effects;
use crate::set::queue::QueueContext;
use crate::set::tier::{ObjectId, ObjectPlace, TierAction, TierObject, TierState};
use leveret_base::LiveRun;

impl SetMachine {
    /// Applies the action in the current entry.
    pub fn apply_tier_action(&mut self, action: TierAction, effects: &mut Effects) {
        if self.page_error().is_some() {
            return;
        }
        let QueueContext {
            tier, live, now, ..
        } = &mut self.context;
        match action {
            TierAction::Fetched(queue, runs) => {
                tier.windows.add(queue, &runs, None);
                self.deliveries().dispatch(queue, effects);
            }
            TierAction::AddPortion(queue, runs, kept) => {
                tier.windows.add(queue, &runs, Some(&kept));
                self.deliveries().dispatch(queue, effects);
            }
            TierAction::Close(queues) => {
                for queue in queues {
                    self.context.tier.windows.close(queue);
                    self.deliveries().dispatch(queue, effects);
                }
            }
            _ => tier.apply(
                action,
                Meta {
                    index: self.index,
                    now: *now,
                },
                live,
            ),
        }
    }

    /// Returns the state of tiered storage.
    #[must_use]
    pub fn tier(&self) -> &TierState {
        &self.context.tier
    }

    /// Like [`LiveMap::count`](crate::set::LiveMap::count), for what each replica must keep on its disk.
    #[must_use]
    pub fn local_count(&self, first: u64, last: u64) -> u64 {
        let messages = self
            .tier()
            .untiered(first, last)
            .into_iter()
            .map(|(first, last)| self.live().count(first, last));
        messages
            .chain(self.tier().chunks(first, last).map(|run| run.count.into()))
            .sum()
    }

    /// Like [`live_positions`](super::LiveMessages::live_positions), for what each replica must keep on its disk.
    ///
    /// # Errors
    /// [`LiveSearchError`].
    pub fn local_positions(&self, first: u64, last: u64) -> Result<Vec<LiveRun>, LiveSearchError> {
        self.local_positions_by(first, last, |first, last| {
            self.messages().live_positions(first, last)
        })
    }

    /// Like [`Self::local_positions`], with another `search` for the live messages of some entries.
    ///
    /// # Errors
    /// That of `search`.
    pub fn local_positions_by(
        &self,
        first: u64,
        last: u64,
        search: impl FnMut(u64, u64) -> Result<Vec<LiveRun>, LiveSearchError>,
    ) -> Result<Vec<LiveRun>, LiveSearchError> {
        let mut runs = self.live_in(self.tier().untiered(first, last), search)?;
        let messages = runs.len();
        runs.extend(self.tier().chunks(first, last).map(|run| LiveRun {
            run,
            size: TierObject::CHUNK_BYTES,
            lane: 0,
            rank: 0,
        }));
        Ok(if runs.len() == messages {
            runs
        } else {
            merge(runs)
        })
    }

    fn live_in(
        &self,
        ranges: Vec<(u64, u64)>,
        mut search: impl FnMut(u64, u64) -> Result<Vec<LiveRun>, LiveSearchError>,
    ) -> Result<Vec<LiveRun>, LiveSearchError> {
        let mut runs = Vec::new();
        for (first, last) in ranges
            .into_iter()
            .filter(|(first, last)| self.live().any(*first, *last))
        {
            runs.append(&mut search(first, last)?);
        }
        Ok(runs)
    }

    /// Returns the live messages of an object.
    ///
    /// # Errors
    /// [`LiveSearchError`].
    pub fn live_in_object(&self, id: ObjectId) -> Result<Vec<LiveRun>, LiveSearchError> {
        let search = |first, last| self.messages().live_positions(first, last);
        self.live_in(self.tier().ranges_of(id).collect(), search)
    }

    /// Returns the live count of an object, if some of its messages may no longer be live.
    #[must_use]
    pub fn reduced_count(&self, id: ObjectId) -> Option<u64> {
        self.tier().reduced_count(id, self.live())
    }

    /// Returns a snapshot that knows no bucket. It expects the objects of [`TierState::in_bucket`] in the entries after `last`, in order.
    pub fn snapshot_without_bucket(&mut self, last: u64) -> Vec<u8> {
        let (tier, index) = (self.context.tier.clone(), self.index);
        for (object, index) in tier.in_bucket().zip(last + 1..) {
            self.context
                .tier
                .set_place(object.id, ObjectPlace::Log(index));
            self.index = index;
        }
        self.context.tier.set_home(None);
        let snapshot = self.snapshot();
        (self.context.tier, self.index) = (tier, index);
        snapshot
    }
}
