//! openraft's state machine adapter: applies committed entries, and takes and installs snapshots.
//!
//! Each payload is passed to the state machine by reference. The mutex is held for one entry at a time, so that readers can run in between.
//! A snapshot is captured here, between two entries, and written by a separate task. The state machine's state, `applied` and `members` are
//! always consistent at that point.
//!
//! [`super::maintenance`] decides when to take snapshots, and compacts the log afterwards.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::{Stream, StreamExt};
use openraft::RaftSnapshotBuilder;
use openraft::storage::{EntryResponder, RaftStateMachine};

use super::checksums;
use super::cleaner::if_unpinned;
use super::codec;
use super::liveness::LiveCounts;
use super::machine::SnapshotPages;
use super::receiving::ReceivedSnapshot;
use super::repair::repair_segment;
use super::shared::GroupShared;
use super::snapshot::{DurableSnapshot, SnapshotHandle, SnapshotSource, blocking, decode, encode};
use super::store::{EntryCursor, LogStore};
use super::types::{
    Entry, EntryContent, LogId, ProposedPayload, RaftTypes, Snapshot, SnapshotMeta, StoredMembers,
};
use leveret_log::LogError;

/// Applies committed entries to the state machine.
pub struct Applier {
    shared: Arc<GroupShared>,
    applied: Option<LogId>,
    members: StoredMembers,
}

impl Applier {
    /// Creates an applier whose state machine is at the newest snapshot, if there is one.
    pub(super) fn new(shared: Arc<GroupShared>) -> Self {
        let meta = shared
            .snapshot
            .lock()
            .as_ref()
            .map(|durable| durable.meta.clone());
        let meta = meta.unwrap_or_default();
        Self {
            shared,
            applied: meta.last_log_id,
            members: meta.last_membership,
        }
    }

    fn apply_one(&mut self, id: LogId, payload: &EntryContent, starts_term: bool) {
        let (index, term) = (id.index, id.leader_id.term);
        if starts_term {
            self.shared.note_term(term);
        }
        let mut machine = self.shared.machine.lock();
        let clock_before = machine.clock();
        match payload {
            EntryContent::Normal(ProposedPayload(bytes)) => machine.apply(index, term, bytes),
            EntryContent::Blank => machine.applied_blank(index, term),
            EntryContent::Members(members) => {
                machine.applied_blank(index, term);
                self.members = StoredMembers::new(Some(id), members.clone());
            }
        }
        let needs_checksum = checksums::is_due(starts_term, clock_before, machine.clock());
        let state = needs_checksum.then(|| machine.snapshot());
        drop(machine);
        if let Some(state) = state {
            self.shared.checksums.lock().add(index, &state);
        }
        if let EntryContent::Normal(ProposedPayload(bytes)) = payload {
            self.count_applied_bytes(bytes.len() as u64);
        }
    }

    /// Reads an entry whose payload the [store](super::store) has left out. `cursor` serves the entries that follow it.
    async fn read_again(&self, id: LogId, cursor: &mut Option<EntryCursor>) -> io::Result<Entry> {
        cursor.take_if(|cursor| cursor.is_at_end());
        let cursor = cursor.get_or_insert_with(|| {
            // It must not read ahead into entries that a new leader may truncate.
            let committed = self.shared.committed.lock().map_or(0, |id| id.index);
            let last = self
                .shared
                .log
                .last()
                .map_or(0, |(last, _)| last.min(committed));
            EntryCursor::new(
                LogStore::new(Arc::clone(&self.shared)),
                id.index,
                last.max(id.index) + 1,
            )
        });
        let entry = cursor.next().await.transpose()?;
        let entry = entry.filter(|entry| entry.log_id == id);
        entry.ok_or_else(|| {
            io::Error::other(format!(
                "the committed entry {} is not in the log",
                id.index
            ))
        })
    }

    /// Installs a received snapshot's files: first the pages, then the log and the snapshot atomically.
    async fn install_received(
        &self,
        durable: &DurableSnapshot,
        arrived: ReceivedSnapshot,
    ) -> io::Result<()> {
        let last = durable.meta.last_log_id;
        let last = last.ok_or_else(|| io::Error::other("the snapshot covers no log entries"))?;
        let has_last_entry = log_contains(&self.shared, last).await?;
        let (shared, name) = (Arc::clone(&self.shared), durable.name());
        blocking(move || {
            if let Some(pages) = arrived.pages() {
                pages.commit_staged()?;
            }
            let log = &shared.log;
            let bytes = arrived.bytes.clone();
            if has_last_entry {
                // Keep the log: it has all earlier entries too, and the later ones may still be needed.
                return log.write_snapshot(name, &bytes).map_err(io::Error::other);
            }
            let mark = codec::purge_mark_meta(&last);
            let installed = log.install(arrived.records, last.index, mark, name, &bytes);
            installed.map_err(io::Error::other)
        })
        .await
    }

    fn count_applied_bytes(&self, bytes: u64) {
        let due = self.shared.snapshot_every_bytes;
        let before = self.shared.replay_bytes.fetch_add(bytes, Ordering::Relaxed);
        if before < due && before.saturating_add(bytes) >= due {
            self.shared.snapshot_due.notify_one();
        }
    }
}

impl RaftStateMachine<RaftTypes> for Applier {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembers), io::Error> {
        Ok((self.applied, self.members.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<RaftTypes>, io::Error>> + Unpin + Send,
    {
        let mut left_out = None;
        while let Some(item) = entries.next().await {
            let (mut entry, responder) = item?;
            let is_left_out =
                matches!(&entry.payload, EntryContent::Normal(payload) if payload.0.is_empty());
            if is_left_out || left_out.is_some() {
                // This is rare, and its future would enlarge that of every call.
                entry = Box::pin(self.read_again(entry.log_id, &mut left_out)).await?;
            }
            let new_term =
                Some(entry.log_id.leader_id.term) != self.applied.map(|id| id.leader_id.term);
            self.apply_one(entry.log_id, &entry.payload, new_term);
            self.applied = Some(entry.log_id);
            if new_term {
                // Applying the first entry of a term makes its leader `leading` and the followers ready.
                self.shared.publish_applied(entry.log_id);
            }
            self.shared.note_applied(entry.log_id.index);
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        if let Some(id) = self.applied {
            self.shared.publish_applied(id);
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<SnapshotWriter> {
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotWriter {
        let horizon = self.applied.map_or(0, |id| id.index);
        let ranges = LiveCounts::ranges(&self.shared.log, horizon);
        let mut machine = self.shared.machine.lock();
        let state = machine.snapshot();
        let pages = machine.pages();
        let page_ids = machine.page_ids();
        let live = LiveCounts::of(&*machine, ranges);
        drop(machine);
        let replayed = self.shared.replay_bytes.load(Ordering::Relaxed);
        SnapshotWriter {
            shared: Arc::clone(&self.shared),
            meta: SnapshotMeta {
                last_log_id: self.applied,
                last_membership: self.members.clone(),
            },
            state,
            pages,
            page_ids,
            live,
            replayed,
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotHandle,
    ) -> Result<(), io::Error> {
        let (bytes, arrived) = match snapshot.0 {
            SnapshotSource::Received(arrived) => (arrived.bytes.clone(), Some(arrived)),
            SnapshotSource::File { log, durable } => {
                let read = move || log.read_snapshot(durable.name()).map_err(io::Error::other);
                (blocking(read).await?, None)
            }
        };
        let (found, state) = decode(&bytes).map_err(io::Error::other)?;
        if found != *meta {
            return Err(io::Error::other("the snapshot is not the one announced"));
        }
        let mut durable = DurableSnapshot::new(found);
        let shared = Arc::clone(&self.shared);
        let _guard = shared.publishing.lock().await;
        match arrived {
            Some(arrived) => self.install_received(&durable, *arrived).await?,
            None => durable.write(&self.shared.log, bytes).await?,
        }
        shared.note_term(meta.last_log_id.map_or(0, |id| id.leader_id.term));
        let restored = durable.restore(&shared.machine, &state, &shared.log);
        restored.map_err(io::Error::other)?;
        *self.shared.snapshot.lock() = Some(durable);
        self.applied = meta.last_log_id;
        self.members = meta.last_membership.clone();
        let index = self.applied.map_or(0, |id| id.index);
        tracing::info!(set = %self.shared.set, index, "a snapshot of the leader was installed");
        if let Some(id) = self.applied {
            self.shared.note_applied(id.index);
            self.shared.publish_applied(id);
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let durable = self.shared.snapshot.lock();
        Ok(durable
            .as_ref()
            .map(|durable| durable.snapshot(&self.shared.log)))
    }
}

/// Whether the log contains exactly this entry. An unreadable entry is first repaired from a peer, because wrongly returning false would
/// discard later entries that this replica may have acknowledged.
pub(super) async fn log_contains(shared: &GroupShared, last: LogId) -> io::Result<bool> {
    let purged = shared.log.purged();
    if purged.is_some_and(|(purged, _)| purged >= last.index) {
        return Ok(false);
    }
    let get = || {
        let log = shared.log.clone();
        blocking(move || match log.get(last.index) {
            Ok(record) => Ok(Some(record)),
            Err(LogError::Gone { .. } | LogError::Missing { .. }) => Ok(None),
            Err(error) => Err(io::Error::other(error)),
        })
    };
    let found = match get().await {
        Ok(found) => found,
        Err(_) => {
            let repaired = repair_segment(shared, last.index).await;
            repaired.map_err(|error| io::Error::other(error.to_string()))?;
            get().await?
        }
    };
    let Some(record) = found else {
        return Ok(false);
    };
    let (_, term) = codec::record_term(&record.meta)
        .map_err(|error| io::Error::other(format!("entry {}: {error}", last.index)))?;
    Ok(term == last.leader_id.term)
}

/// A snapshot that has been captured but not yet written.
pub struct SnapshotWriter {
    shared: Arc<GroupShared>,
    meta: SnapshotMeta,
    state: Vec<u8>,
    pages: Option<Box<dyn SnapshotPages>>,
    page_ids: Vec<u64>,
    live: LiveCounts,
    replayed: u64,
}

impl RaftSnapshotBuilder<RaftTypes> for SnapshotWriter {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let shared = Arc::clone(&self.shared);
        let _guard = shared.publishing.lock().await;
        let newer = shared.snapshot.lock().clone();
        if let Some(newer) =
            newer.filter(|durable| durable.meta.last_log_id > self.meta.last_log_id)
        {
            // A newer snapshot from the leader was installed meanwhile, so this one is obsolete.
            return Ok(newer.snapshot(&shared.log));
        }
        let pages = self.pages.take();
        let pages = blocking(move || match pages {
            Some(mut pages) => pages.sync().map(|()| Some(pages)),
            None => Ok(None),
        })
        .await?;
        // The quorum that committed the applied entries need not include this disk. Sync the log first, or after a crash the snapshot could
        // refer to message bodies that were lost.
        let log = self.shared.log.clone();
        blocking(move || log.sync_barrier().map_err(io::Error::other)).await?;
        let bytes = encode(&self.meta, &self.state);
        self.state = Vec::new();
        let mut durable = DurableSnapshot::new(self.meta.clone());
        durable.pages = std::mem::take(&mut self.page_ids).into();
        durable.live = Arc::new(std::mem::take(&mut self.live));
        durable.write(&self.shared.log, bytes).await?;
        let snapshot = durable.snapshot(&self.shared.log);
        *self.shared.snapshot.lock() = Some(durable);
        self.shared
            .replay_bytes
            .fetch_sub(self.replayed, Ordering::Relaxed);
        if let Some(pages) = pages {
            let shared = Arc::clone(&self.shared);
            // Pages are kept while a snapshot is being sent. The next published snapshot then frees them.
            blocking(move || Ok(if_unpinned(&*shared, 0, || pages.published()))).await?;
        }
        Ok(snapshot)
    }
}
