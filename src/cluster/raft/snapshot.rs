//! A snapshot's encoding, its file, and the handle that openraft passes around.
//!
//! The encoding is: version, last log ID, membership, the length and bytes of the state machine's state, and a CRC32 of all these. Message
//! bodies stay in the log's segments.
//!
//! A snapshot gets its final name only when it is complete and durable, and an invalid one is never restored.

use std::sync::Arc;
use std::{fmt, io};

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;

use super::RaftError;
use super::codec::{self, RaftCodecError};
use super::liveness::LiveCounts;
use super::machine::{Machine, MachineError};
use super::receiving::ReceivedSnapshot;
use super::start::LoadError;
use super::types::{Snapshot, SnapshotMeta};
use leveret_base::coding::{Reader, Truncated};
use leveret_log::{Log, LogError};

/// The reason that a snapshot cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SnapshotFileError {
    /// The checksum does not match.
    #[error("wrong checksum")]
    Checksum,
    /// The content is malformed.
    #[error(transparent)]
    Codec(#[from] RaftCodecError),
}

impl From<Truncated> for SnapshotFileError {
    fn from(error: Truncated) -> Self {
        Self::Codec(error.into())
    }
}

/// Encodes a snapshot.
pub(super) fn encode(meta: &SnapshotMeta, state: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(state.len() + 256);
    codec::put_version(&mut out);
    codec::put_log_id(&mut out, meta.last_log_id.as_ref());
    codec::put_stored_members(&mut out, &meta.last_membership);
    out.put_u64_le(state.len() as u64);
    out.put_slice(state);
    let crc = crc32fast::hash(&out);
    out.put_u32_le(crc);
    Bytes::from(out)
}

/// Decodes a snapshot into its metadata and the state machine's bytes.
pub(super) fn decode(bytes: &Bytes) -> Result<(SnapshotMeta, Bytes), SnapshotFileError> {
    let (body, crc) = bytes.split_last_chunk::<4>().ok_or(Truncated)?;
    if crc32fast::hash(body) != u32::from_le_bytes(*crc) {
        return Err(SnapshotFileError::Checksum);
    }
    let mut reader = Reader::new(body);
    codec::read_version(&mut reader)?;
    let last_log_id = codec::read_log_id(&mut reader)?;
    let last_membership = codec::read_stored_members(&mut reader)?;
    let len = usize::try_from(reader.u64()?).map_err(|_| Truncated)?;
    let state = bytes.slice_ref(reader.bytes(len)?);
    let meta = SnapshotMeta {
        last_log_id,
        last_membership,
    };
    Ok((meta, state))
}

/// A handle to a snapshot: either this replica's newest file, or one received from a peer with its pages and entries.
pub struct SnapshotHandle(pub(super) SnapshotSource);

/// The source of a snapshot. It is boxed because openraft's largest command holds one, and each replica reserves room for 4,096 commands.
pub(super) enum SnapshotSource {
    File {
        log: Log,
        durable: Box<DurableSnapshot>,
    },
    Received(Box<ReceivedSnapshot>),
}

impl fmt::Debug for SnapshotHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            SnapshotSource::File { durable, .. } => write!(f, "file {}", durable.name),
            SnapshotSource::Received(received) => write!(f, "{} bytes", received.bytes.len()),
        }
    }
}

impl SnapshotHandle {
    /// A snapshot that came from a peer.
    pub(super) fn received(received: Box<ReceivedSnapshot>) -> Self {
        Self(SnapshotSource::Received(received))
    }
}

/// The newest durable snapshot of this replica.
#[derive(Clone, Debug)]
pub(super) struct DurableSnapshot {
    pub(super) meta: SnapshotMeta,
    name: u64,
    /// The IDs of the pages that it refers to.
    pub(super) pages: Arc<[u64]>,
    /// The live counts of the segments that it covers.
    pub(super) live: Arc<LiveCounts>,
}

impl DurableSnapshot {
    /// Loads the newest snapshot on disk, with the state machine's bytes.
    pub(super) fn newest(log: &Log) -> Result<Option<(Self, Bytes)>, LoadError> {
        let newest = log.newest_snapshot().map_err(|error| {
            let reason = RaftError::Snapshot(error.to_string());
            match error {
                LogError::Damaged { .. } => LoadError::Damage(reason),
                _ => LoadError::Other(reason),
            }
        })?;
        let Some((name, bytes)) = newest else {
            return Ok(None);
        };
        let (meta, state) = decode(&bytes)
            .map_err(|error| RaftError::Snapshot(format!("number {name}: {error}")))?;
        Ok(Some((Self::new(meta), state)))
    }

    /// A snapshot with no pages that needs all of the log.
    pub(super) fn new(meta: SnapshotMeta) -> Self {
        Self {
            name: meta.last_log_id.map_or(0, |id| id.index + 1),
            meta,
            pages: Arc::default(),
            live: Arc::default(),
        }
    }

    /// Restores a state machine from this snapshot's `state`, and records what the snapshot refers to.
    pub(super) fn restore(
        &mut self,
        machine: &Mutex<dyn Machine>,
        state: &[u8],
        log: &Log,
    ) -> Result<(), MachineError> {
        let ranges = LiveCounts::ranges(log, self.name.saturating_sub(1));
        let mut machine = machine.lock();
        machine.restore(state)?;
        self.pages = machine.page_ids().into();
        self.live = Arc::new(LiveCounts::of(&*machine, ranges));
        Ok(())
    }

    /// The name of its file.
    pub(super) fn name(&self) -> u64 {
        self.name
    }

    /// Writes the snapshot durably and deletes older ones. `bytes` is the output of [`encode`].
    pub(super) async fn write(&self, log: &Log, bytes: Bytes) -> io::Result<()> {
        let (name, log) = (self.name, log.clone());
        blocking(move || log.write_snapshot(name, &bytes).map_err(io::Error::other)).await
    }

    /// Returns openraft's representation of this snapshot, whose file is in `log`.
    pub(super) fn snapshot(&self, log: &Log) -> Snapshot {
        Snapshot {
            meta: self.meta.clone(),
            snapshot: SnapshotHandle(SnapshotSource::File {
                log: log.clone(),
                durable: Box::new(self.clone()),
            }),
        }
    }
}

/// Runs disk I/O on a blocking thread.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if leveret_base::is_simulated() {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(io::Error::other(error)),
    }
}
