//! Writes the whole cluster, as it was at one instant, to one stream: the contents of a `leveret backup` file.
//!
//! | part | kind (1) | set (4) | length (4) | then |
//! | --- | --- | --- | --- | --- |
//! | head | | | | none of these, but `LVRTSAVE`, version (4): 1, the cluster's level (1) |
//! | a set begins | 1 | its id | 0 | |
//! | frame of the set | 2 | its id | n | n bytes, as a new member receives them (`src/cluster/raft/transfer.rs`) |
//! | end | 3 | 0 | 0 | |
//! | restart | 4 | 0 | 0 | nothing; all earlier sets are void, and the topology follows again |
//!
//! The topology comes first. A backup without its end is incomplete. Release 0.2.0 wrote no restart; it repeated a single set.
//!
//! # Consistency
//!
//! Dead-lettering, redrives, shovels, subscriptions and clients move a message by removing it from its source set after the target
//! set has committed it. If the target is saved before the move and the source after it, the message is in neither. No order of
//! sets prevents that, because messages can move in cycles. The backup therefore takes all sets, and the topology, at one instant:
//!
//! 1. Every set's leader pauses new proposals, and captures its state once its log is applied.
//! 2. After the last leader has answered, every leader resumes. It reports success only if its log has not grown since the capture
//!    and a quorum confirms that it still leads in the same term, so that no other leader can have committed anything.
//!
//! Take any instant between the two steps. Each captured state was then the committed state of its set. The backup thus equals what
//! a power cut of all nodes at that instant would have left, and whatever survives such a power cut is in it: every confirmed
//! message that was not consumed, and every queue move, in the stage that it had reached. If any leader fails, all start again.
//!
//! Publishers wait for one commit and two round trips to the slowest leader. The states are sent afterwards, one set at a time, while
//! the sets work on. Until its set is sent, a leader deletes no segment.
//!
//! Only a few frames of 1 MiB are in memory, however slow the reader is. Exclusive and transient queues are not saved.
//! [`crate::backup::restore`] restores a backup.

pub(crate) mod restore;
pub(crate) mod uploads;

use std::future::ready;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::sets::Cluster;
use leveret_base::{NodeId, SetId};
use leveret_raft::{BackupFrames, BoxStream, Group, SetBackup};
use leveret_raft::{TransportCause, TransportError};
use leveret_replication::peer::{Messages, error_of};

pub(super) const MAGIC: &[u8; 8] = b"LVRTSAVE";
pub(super) const VERSION: u32 = 1;
pub(super) const BEGIN: u8 = 1;
pub(super) const FRAME: u8 = 2;
pub(super) const END: u8 = 3;
pub(super) const RESTART: u8 = 4;
/// The size of a part's head.
pub(super) const HEAD_BYTES: usize = 9;

/// The last bytes of a complete backup.
pub const BACKUP_END: [u8; HEAD_BYTES] = [END, 0, 0, 0, 0, 0, 0, 0, 0];

const PARTS_AHEAD: usize = 4;
/// The longest wait for a set to have a leader with a quorum.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(20);
/// No attempt to capture the sets begins later than this.
const CAPTURE_MAX: Duration = Duration::from_secs(60);
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The number of times that a backup starts again because a set could not be sent.
const RESTARTS_MAX: usize = 3;
/// The longest wait for the next frame of a set. Its leader may be [waiting for the bucket](leveret_bucket::with_retries).
const FRAME_WAIT_MAX: Duration = Duration::from_secs(240);
/// The longest wait for a reader that takes nothing. The leaders keep their segments meanwhile.
const READER_WAIT_MAX: Duration = Duration::from_secs(300);
/// The longest wait for this node's topology to reach the captured one.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);
const CATCH_UP_POLL: Duration = Duration::from_millis(5);

type BackupSender = mpsc::Sender<io::Result<Bytes>>;

/// The reason that a backup failed.
enum BackupError {
    /// The reader has left, or has stopped reading.
    ReaderGone,
    /// A set could not be captured or sent.
    Set(String),
    /// The bucket has not provided a set's messages.
    Bucket(String),
}

/// A set, and its backup on the leader.
type Source = (SetId, SetBackup);

fn with_set_context<E: std::fmt::Display>(set: SetId) -> impl Fn(E) -> String {
    move |why| format!("set {set}: {why}")
}

async fn write(out: &BackupSender, bytes: Bytes) -> Result<(), BackupError> {
    let sent = out.send_timeout(Ok(bytes), READER_WAIT_MAX).await;
    sent.map_err(|_| BackupError::ReaderGone)
}

async fn write_head(
    out: &BackupSender,
    kind: u8,
    set: SetId,
    length: usize,
) -> Result<(), BackupError> {
    let length = u32::try_from(length).map_err(|error| BackupError::Set(error.to_string()))?;
    let mut head = BytesMut::with_capacity(HEAD_BYTES);
    head.put_u8(kind);
    head.put_u32_le(set.0);
    head.put_u32_le(length);
    write(out, head.freeze()).await
}

fn into_backup_frames(messages: Messages) -> BackupFrames {
    Box::pin(messages.into_stream().map(|frame| match frame {
        Ok(bytes) => Ok(vec![bytes]),
        Err(status) => Err(error_of(&status)),
    }))
}

/// Writes one backup.
pub struct BackupWriter {
    cluster: Arc<Cluster>,
}

impl BackupWriter {
    /// Creates it for a node.
    #[must_use]
    pub fn new(cluster: &Arc<Cluster>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
        }
    }

    /// Streams a consistent backup of the whole cluster. The stream ends with an error if a set cannot be saved.
    pub fn stream(self) -> BoxStream<io::Result<Bytes>> {
        let (out, parts) = mpsc::channel(PARTS_AHEAD);
        self.cluster
            .supervisor()
            .clone()
            .spawn("backup", async move {
                match self.save(&out).await {
                    Ok(()) => tracing::info!("backup completed"),
                    Err(BackupError::ReaderGone) => {
                        tracing::warn!(
                            "backup cancelled: the client disconnected or stopped reading"
                        );
                    }
                    Err(BackupError::Set(reason) | BackupError::Bucket(reason)) => {
                        tracing::error!(reason, "backup failed");
                        let failure = Err(io::Error::other(reason));
                        drop(out.send_timeout(failure, READER_WAIT_MAX).await);
                    }
                }
            });
        Box::pin(stream::unfold(parts, |mut parts| async {
            Some((parts.recv().await?, parts))
        }))
    }

    async fn save(&self, out: &BackupSender) -> Result<(), BackupError> {
        let level = || self.cluster.topology().read(|topology| topology.level());
        let mut sources = self.capture_with_retries().await?;
        let written_level = level();
        let mut start = BytesMut::from(&MAGIC[..]);
        start.put_u32_le(VERSION);
        start.put_u8(written_level.0);
        write(out, start.freeze()).await?;
        let mut restarts = 0;
        loop {
            match self.send_sets(sources, out).await {
                Err(BackupError::Set(reason)) if restarts < RESTARTS_MAX => {
                    tracing::warn!(reason, "a set could not be sent; restarting the backup");
                }
                result => return result,
            }
            restarts += 1;
            sleep(RETRY_AFTER).await;
            sources = self.capture_with_retries().await?;
            if level() != written_level {
                let reason = "the cluster's feature level was raised during the backup";
                return Err(BackupError::Set(reason.to_owned()));
            }
            write_head(out, RESTART, SetId(0), 0).await?;
        }
    }

    async fn capture_with_retries(&self) -> Result<Vec<Source>, BackupError> {
        let deadline = Instant::now() + CAPTURE_MAX;
        loop {
            let sets = self.sets_to_save();
            let prepared = try_join_all(sets.iter().map(|set| self.prepare_with_retries(*set)));
            let sources = prepared.await.map_err(BackupError::Set)?;
            let started_at = Instant::now();
            let reason = match self.capture_sets(&sets, sources).await {
                Ok(sources) => return Ok(sources),
                Err(reason) => reason,
            };
            // Attempts that fail slowly must leave at least half of the time to the publishers.
            let retry_after = RETRY_AFTER + started_at.elapsed();
            if Instant::now() + retry_after > deadline {
                return Err(BackupError::Set(reason));
            }
            tracing::info!(
                reason,
                "the sets could not be captured for a backup; trying again"
            );
            sleep(retry_after).await;
        }
    }

    fn sets_to_save(&self) -> Vec<SetId> {
        let mut sets = vec![SetId::TOPOLOGY];
        self.cluster
            .topology()
            .read(|topology| sets.extend(topology.members().sets().map(|set| set.id)));
        sets
    }

    /// Captures the topology and all broker sets at one instant.
    async fn capture_sets(
        &self,
        sets: &[SetId],
        mut sources: Vec<Source>,
    ) -> Result<Vec<Source>, String> {
        let indexes = try_join_all(sources.iter_mut().map(capture)).await?;
        try_join_all(sources.iter_mut().map(resume)).await?;
        // The list of sets came from this node's topology, which may have been behind the captured one.
        let captured = indexes.first().copied();
        let topology = self.hosted_group(SetId::TOPOLOGY);
        let caught_up = async {
            while topology.as_ref().and_then(|group| group.metrics().applied) < captured {
                sleep(CATCH_UP_POLL).await;
            }
        };
        let caught_up = timeout(CATCH_UP_MAX, caught_up).await;
        caught_up.map_err(|_| "this node's replica of the topology is behind")?;
        match self.sets_to_save() == sets {
            true => Ok(sources),
            false => Err("a broker set was added".to_owned()),
        }
    }

    fn hosted_group(&self, set: SetId) -> Option<Group> {
        self.cluster.options().hub.hosted(set)?.group
    }

    /// The nodes that may lead a set, the most likely one first. A node without a replica knows only the members.
    fn possible_leaders(&self, set: SetId) -> Vec<NodeId> {
        if let Some(leader) = self.hosted_group(set).and_then(|group| group.leader()) {
            return vec![leader];
        }
        self.cluster.topology().read(|topology| {
            let Some(record) = topology.members().set(set) else {
                return Vec::new();
            };
            let mut members = record.members.clone();
            members.sort_by_key(|node| *node != record.leader);
            members
        })
    }

    async fn prepare_with_retries(&self, set: SetId) -> Result<Source, String> {
        let deadline = Instant::now() + LEADER_WAIT_MAX;
        loop {
            match self.prepare_set(set).await {
                Err(_) if Instant::now() < deadline => sleep(RETRY_AFTER).await,
                result => return result,
            }
        }
    }

    async fn prepare_set(&self, set: SetId) -> Result<Source, String> {
        if let Some(group) = self.hosted_group(set).filter(Group::is_leader) {
            let backup = SetBackup::prepare(|steps| ready(Ok(group.handle_backup(steps)))).await;
            return Ok((set, backup.map_err(with_set_context(set))?));
        }
        let mut reason = format!("set {set} has no leader");
        for node in self.possible_leaders(set) {
            let connect = |steps| async move {
                let answers = self
                    .cluster
                    .options()
                    .links
                    .backup_steps(node, set, steps)
                    .await;
                answers.map(into_backup_frames)
            };
            match SetBackup::prepare(connect).await {
                Ok(backup) => return Ok((set, backup)),
                Err(why) => reason = format!("set {set}: node {node}: {why}"),
            }
        }
        Err(reason)
    }

    async fn send_sets(&self, sources: Vec<Source>, out: &BackupSender) -> Result<(), BackupError> {
        for (set, backup) in sources {
            let failed = |why: String| BackupError::Set(with_set_context(set)(why));
            let not_sent = |error: TransportError| match error.cause {
                TransportCause::BucketUnreadable => {
                    BackupError::Bucket(with_set_context(set)(error))
                }
                _ => failed(error.text),
            };
            let mut frames = backup.frames().map_err(|error| failed(error.to_string()))?;
            write_head(out, BEGIN, set, 0).await?;
            loop {
                let next = timeout(FRAME_WAIT_MAX, frames.next()).await;
                let next = next.map_err(|_| failed("the leader stopped sending".to_owned()))?;
                let Some(frame) = next.transpose().map_err(not_sent)? else {
                    break;
                };
                let length = frame.iter().map(Bytes::len).sum();
                write_head(out, FRAME, set, length).await?;
                for part in frame {
                    write(out, part).await?;
                }
            }
        }
        write(out, Bytes::from_static(&BACKUP_END)).await
    }
}

async fn capture((set, backup): &mut Source) -> Result<u64, String> {
    backup.capture().await.map_err(with_set_context(*set))
}

async fn resume((set, backup): &mut Source) -> Result<(), String> {
    backup.resume().await.map_err(with_set_context(*set))
}
