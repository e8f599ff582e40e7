//! Moves the local set's oldest messages to disk while it holds too many, and frees their space later.
//!
//! A get without acknowledgement removes its message before anyone has read it. The cleaner therefore uses a snapshot only after it has
//! aged for one interval, and while no such reply waits for a peer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep_until};

use leveret_base::LiveRun;
use leveret_queue::batch;
use leveret_raft::{GroupOptions, Liveness, MachineError, Spill, SpillSnapshot};

use super::LocalSet;
use crate::message_reader::MessageReader;
use crate::replica::liveness::{live_runs, open_state};

/// The interval between snapshots, and the delay after a failure.
const INTERVAL: Duration = Duration::from_secs(5);

/// Where and when the local set spills.
pub struct SpillOptions {
    /// The directory and the disk. The set keeps as much in memory as the log's tail cache would hold.
    pub files: GroupOptions,
    /// Returns whether the disk alarm is raised. Messages then stay in memory.
    pub is_disk_short: Box<dyn Fn() -> bool + Send + Sync>,
}

/// The present state of the set.
struct PresentState(Arc<LocalSet>);

impl Liveness for PresentState {
    fn live_count(&self, first: u64, last: u64) -> u64 {
        self.0
            .with(|replica| replica.machine().live().count(first, last))
    }

    fn live_runs(&self, first: u64, last: u64) -> Result<Vec<LiveRun>, MachineError> {
        self.0
            .with(|replica| live_runs(replica.machine(), first, last))
    }
}

/// The task that spills.
pub(super) struct Spiller {
    set: Arc<LocalSet>,
    options: SpillOptions,
    /// It is created when it is first needed.
    spill: Option<Spill>,
    /// The snapshot that is ageing.
    next_snapshot: Option<SpillSnapshot>,
    /// The last spilled entry, and the live count up to there, when the last snapshot was taken.
    snapshot_at: (u64, u64),
    /// Whether it waits for the next round, because of a failure or a disk alarm.
    is_paused: bool,
}

impl Spiller {
    pub(super) fn new(set: Arc<LocalSet>, options: SpillOptions) -> Self {
        set.inner.lock().live_bytes_max = options.files.log.cache_bytes;
        Self {
            set,
            options,
            spill: None,
            next_snapshot: None,
            snapshot_at: (0, 0),
            is_paused: false,
        }
    }

    /// Deletes the files of this process or of an earlier one.
    pub(super) async fn erase(&self) {
        if let Err(error) = Spill::erase(&self.options.files).await {
            tracing::warn!(%error, "cannot delete the spilled messages of exclusive and non-durable queues");
        }
    }

    /// Never returns.
    pub(super) async fn run(&mut self) {
        self.erase().await;
        let mut next_round = None;
        loop {
            let turn = async {
                match &self.spill {
                    Some(spill) => spill.wait_for_turn().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = self.set.is_full.notified(), if !self.is_paused => self.spill_excess().await,
                turn = turn => if let Some(spill) = &mut self.spill {
                    spill.clean(turn).await;
                },
                () = sleep_until(next_round.unwrap_or_else(Instant::now)), if next_round.is_some() => {
                    next_round = None;
                    self.pass_on_snapshot();
                    self.spill_excess().await;
                }
            }
            let has_files = self
                .spill
                .as_ref()
                .is_some_and(|spill| spill.log().block_file_from(0).is_some());
            if has_files || self.is_paused {
                next_round.get_or_insert_with(|| Instant::now() + INTERVAL);
            }
        }
    }

    /// Writes one file if the set holds too much.
    async fn spill_excess(&mut self) {
        let entries = self.set.excess_entries();
        if entries.is_empty() || (self.options.is_disk_short)() {
            self.is_paused = !entries.is_empty();
            return self.set.set_spilling(false);
        }
        self.set.set_spilling(true);
        let written = self.write(entries).await;
        self.set.set_spilling(written.is_ok());
        match written {
            Ok(()) => self.is_paused = false,
            Err(error) if !std::mem::replace(&mut self.is_paused, true) => {
                tracing::warn!(%error, "cannot move messages of exclusive and non-durable queues to disk; they stay in memory");
            }
            Err(_) => {}
        }
    }

    async fn write(&mut self, entries: BTreeMap<u64, Bytes>) -> std::io::Result<()> {
        let spill = match self.spill.take() {
            Some(spill) => spill,
            None => Spill::create(&self.options.files, batch::extract).await?,
        };
        let spill = self.spill.insert(spill);
        self.set
            .spilled
            .get_or_init(|| Arc::new(MessageReader::new(spill.log().clone(), None)));
        let live = Box::new(PresentState(Arc::clone(&self.set)));
        if let Some(last) = spill.write(entries, live).await? {
            let inner = &mut *self.set.inner.lock();
            inner.last_spilled = last;
            self.set.sweep(inner);
        }
        Ok(())
    }

    /// Gives the cleaner the snapshot of the last round, and takes a new one if the spilled messages have changed.
    fn pass_on_snapshot(&mut self) {
        let (inner, is_disk_short) = (self.set.inner.lock(), (self.options.is_disk_short)());
        let first_unsent = inner
            .replica
            .ring()
            .entries_of_unsent_gets()
            .first()
            .copied();
        if first_unsent.is_some_and(|first| first <= inner.last_spilled) {
            return;
        }
        if let Some((spill, snapshot)) = self.spill.as_mut().zip(self.next_snapshot.take()) {
            spill.set_snapshot(snapshot, is_disk_short);
        }
        let spilled = inner.last_spilled;
        let now = (spilled, inner.replica.machine().live().count(0, spilled));
        if std::mem::replace(&mut self.snapshot_at, now) != now {
            let (state, pages) = (inner.replica.machine().snapshot(), self.set.pages.copy());
            let open = Box::new(move || open_state(&state, Box::new(pages.clone())));
            self.next_snapshot = Some(SpillSnapshot { spilled, open });
        }
    }
}

impl LocalSet {
    pub(super) fn set_spilling(&self, is_spilling: bool) {
        let mut inner = self.inner.lock();
        inner.is_spilling = is_spilling;
        self.update_congestion(&inner);
    }

    /// Returns the oldest entries that have not been spilled, except for the newest half of the limit, if the limit is exceeded.
    fn excess_entries(&self) -> BTreeMap<u64, Bytes> {
        let inner = self.inner.lock();
        if inner.live_bytes <= inner.live_bytes_max {
            return BTreeMap::new();
        }
        let mut room = (inner.live_bytes - inner.live_bytes_max / 2).min(inner.live_bytes_max);
        let store = self.store.0.lock();
        let oldest = store
            .range(inner.last_spilled + 1..)
            .take_while(|(_, payload)| {
                let has_room = room > 0;
                room = room.saturating_sub(payload.len());
                has_room
            });
        oldest
            .map(|(index, payload)| (*index, payload.clone()))
            .collect()
    }
}
