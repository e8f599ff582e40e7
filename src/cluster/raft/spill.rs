//! Block files for a set that has no log and no replicas, and whose messages do not all fit in memory.
//!
//! The set passes its oldest entries to [`Spill::write`], and from time to time a snapshot to [`Spill::set_snapshot`]. The same cleaner as
//! a replica's then frees the space. Nothing is synced, because the files are of no use after the process has ended.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::GroupOptions;
use super::block_job::{BlockJob, CleanerError};
use super::cleaner::{
    Cleaner, CleanerHost, CleanerTurn, CleanerTurns, FILE_COUNT_MAX, NewestSnapshot, file_bytes_max,
};
use super::liveness::{ExtractSlots, Liveness, OpenSnapshot};
use super::machine::MachineError;
use super::snapshot::blocking;
use leveret_base::SetId;
use leveret_log::{Log, LogError, LogOptions};

/// A past state of the set.
pub struct SpillSnapshot {
    /// The last entry that had been spilled when it was taken.
    pub spilled: u64,
    /// Opens it. This may take long.
    pub open: Box<dyn Fn() -> Result<Box<dyn Liveness>, MachineError> + Send + Sync>,
}

struct SpillHost {
    set: SetId,
    /// It has only block files.
    log: Log,
    extract: ExtractSlots,
    /// The newest snapshot, and its number.
    snapshot: Mutex<Option<(u64, Arc<SpillSnapshot>)>>,
}

impl CleanerHost for SpillHost {
    fn set(&self) -> SetId {
        self.set
    }

    fn log(&self) -> &Log {
        &self.log
    }

    fn slot_extractor(&self) -> ExtractSlots {
        self.extract
    }

    fn newest_snapshot(&self) -> Option<NewestSnapshot> {
        let (name, snapshot) = self.snapshot.lock().clone()?;
        let (last, counts) = (snapshot.spilled, Arc::default());
        Some(NewestSnapshot { name, last, counts })
    }

    fn open_snapshot(&self, _name: u64) -> Result<OpenSnapshot, MachineError> {
        let newest = self.snapshot.lock().clone();
        let (_, snapshot) = newest.ok_or_else(|| MachineError::new("there is no snapshot"))?;
        Ok(OpenSnapshot::new((snapshot.open)()?, snapshot.spilled))
    }
}

/// The spilled messages of one set.
pub struct Spill {
    host: Arc<SpillHost>,
    cleaner: Arc<Mutex<Cleaner>>,
    turns: CleanerTurns,
    next_step: Option<Instant>,
}

impl Spill {
    /// Deletes the files in the directory of `options`.
    ///
    /// # Errors
    /// Any I/O error.
    pub async fn erase(options: &GroupOptions) -> io::Result<()> {
        let (disk, dir) = (Arc::clone(&options.disk), options.dir.clone());
        blocking(move || leveret_log::erase(&*disk, &dir, "").map_err(io::Error::other)).await
    }

    /// Creates an empty spill in the directory of `options`.
    ///
    /// # Errors
    /// Any I/O error.
    pub async fn create(options: &GroupOptions, extract: ExtractSlots) -> io::Result<Self> {
        Self::erase(options).await?;
        let (disk, dir) = (Arc::clone(&options.disk), options.dir.clone());
        let log_options = LogOptions {
            spare_segments: 0,
            direct: false,
            ..options.log.clone()
        };
        let log = blocking(move || {
            Log::open_for_blocks(disk, dir, log_options).map_err(io::Error::other)
        })
        .await?;
        let (set, snapshot) = (options.set, Mutex::default());
        let host = Arc::new(SpillHost {
            set,
            log,
            extract,
            snapshot,
        });
        Ok(Self {
            cleaner: Arc::new(Mutex::new(Cleaner::new(
                Arc::<SpillHost>::clone(&host),
                Duration::ZERO,
            ))),
            host,
            turns: options.cleaner_turns.clone(),
            next_step: None,
        })
    }

    /// Returns the log from which the spilled messages are read.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.host.log
    }

    /// Writes the live messages of the first `entries` to one file, and returns the last entry that no longer has to be kept in memory.
    /// `entries` must follow those of earlier calls, and `live` must not be older than any snapshot.
    ///
    /// # Errors
    /// The file cannot be written.
    pub async fn write(
        &self,
        entries: BTreeMap<u64, Bytes>,
        live: Box<dyn Liveness>,
    ) -> io::Result<Option<u64>> {
        let host = Arc::clone(&self.host);
        let write = move || -> Result<Option<u64>, CleanerError> {
            let (Some(&first), Some(&last)) = (entries.keys().next(), entries.keys().next_back())
            else {
                return Ok(None);
            };
            let (mut live, log) = (OpenSnapshot::new(live, last), &host.log);
            let last = live.reach(first, last, FILE_COUNT_MAX);
            let Some(built) = BlockJob::new(&*host, &entries).build(
                &mut live,
                (first, last),
                file_bytes_max(log),
            )?
            else {
                return Ok(Some(last));
            };
            // These messages must not take the last space from those that have to survive.
            if log.free_bytes() / 2 < built.bytes.len() as u64 {
                return Err(LogError::DiskFull {
                    path: log.location().1,
                }
                .into());
            }
            Ok(Some(log.add_block_file(&built.bytes)?.last))
        };
        blocking(move || write().map_err(io::Error::other)).await
    }

    /// Lets the cleaner free the space of the messages that this snapshot does not need.
    pub fn set_snapshot(&mut self, snapshot: SpillSnapshot, is_disk_short: bool) {
        let mut newest = self.host.snapshot.lock();
        let name = newest.as_ref().map_or(0, |(name, _)| name + 1);
        *newest = Some((name, Arc::new(snapshot)));
        if is_disk_short {
            self.cleaner.lock().hurry();
        }
        self.next_step = Some(Instant::now());
    }

    /// Completes when the cleaner has work and may do it. This is cancel-safe.
    pub async fn wait_for_turn(&self) -> SpillTurn {
        match self.next_step {
            Some(at) => SpillTurn(self.turns.take(at).await),
            None => std::future::pending().await,
        }
    }

    /// Takes one step of the cleaner.
    pub async fn clean(&mut self, mut turn: SpillTurn) {
        let cleaner = Arc::clone(&self.cleaner);
        let stepped = blocking(move || Ok(cleaner.lock().step(&mut turn.0))).await;
        self.next_step = stepped.unwrap_or_default().at;
    }
}

/// The right to take one step of the cleaner.
pub struct SpillTurn(CleanerTurn);
