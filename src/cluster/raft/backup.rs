//! Backs up one broker set as a stream of frames, which [`mod@super::restore`] reads.
//!
//! The frames are those that a new member would receive ([`super::transfer`]): the state machine's state, its pages, and the entries that
//! hold its messages. The node that takes a backup drives a [`SetBackup`] through four steps, which the set's leader performs
//! ([`Group::handle_backup`]):
//!
//! | Step | The leader |
//! | --- | --- |
//! | prepare (1) | confirms with a quorum that it leads, and stops deleting segments and pages |
//! | capture (2) | pauses proposals, waits until its whole log is applied, and copies the state to memory |
//! | resume (3) | ends the pause, and checks that its log has not grown since the capture and that it still leads in the same term |
//! | send (4) | sends the frames |
//!
//! A step is one byte. The response to the first three is 0 and the index of the last log entry (8 bytes), or 1 and an error text.
//!
//! If resume succeeds, the captured state was the set's committed state at every moment between the response to capture and the request to
//! resume. A restore is atomic. A pause ends after at most [`PAUSE_MAX`], and the captured state stays in memory until it is sent. The
//! caller combines the backups of a cluster's sets and stores the frames.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use futures_util::{StreamExt, stream};
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::codec;
use super::shipping::{self, BackupState, ShippingProgress, SnapshotPin, SnapshotRecipient};
use super::snapshot::{DurableSnapshot, blocking};
use super::types::{LogId, SnapshotMeta, StoredMembers, Vote};
use super::{BoxStream, Group, PeerFrame, TransportError};

const PREPARE: u8 = 1;
const CAPTURE: u8 = 2;
const RESUME: u8 = 3;
const SEND: u8 = 4;

const DONE: u8 = 0;
const FAILED: u8 = 1;

/// The longest time for which a backup delays proposals. Only an overloaded or failing node makes a pause last that long.
const PAUSE_MAX: Duration = Duration::from_secs(4);
/// The longest wait for the answer to a step.
const STEP_MAX: Duration = Duration::from_secs(10);
const CONFIRM_RETRY_INTERVAL: Duration = Duration::from_millis(50);
const DRAIN_POLL: Duration = Duration::from_millis(1);

/// The frames of a set. They end with an error if the set cannot be read completely.
pub type BackupFrames = BoxStream<Result<PeerFrame, TransportError>>;

/// The reason why a step in the backup of a set failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SetBackupError {
    /// The leader did not respond in time.
    #[error("the leader did not answer")]
    NoResponse,
    /// The step could not be sent.
    #[error("the connection to the leader was lost")]
    ConnectionLost,
    /// The transport reported this error.
    #[error("{0}")]
    Transport(TransportError),
    /// The leader could not perform the step, for this reason.
    #[error("{0}")]
    Failed(String),
}

/// The backup of one set, on the node that takes it. Dropping it ends the pause and releases the leader's files.
pub struct SetBackup {
    steps: mpsc::UnboundedSender<Bytes>,
    answers: BackupFrames,
}

impl SetBackup {
    /// Starts a backup and prepares it. `connect` carries the steps to [`Group::handle_backup`] and returns the answers.
    ///
    /// # Errors
    /// The error of `connect`, or the replica does not lead its set.
    pub async fn prepare<F>(
        connect: impl FnOnce(BoxStream<Bytes>) -> F,
    ) -> Result<Self, SetBackupError>
    where
        F: Future<Output = Result<BackupFrames, TransportError>>,
    {
        let (steps, sent) = mpsc::unbounded_channel();
        let connected = timeout(
            STEP_MAX,
            connect(Box::pin(UnboundedReceiverStream::new(sent))),
        );
        let answers = connected.await.map_err(|_| SetBackupError::NoResponse)?;
        let answers = answers.map_err(SetBackupError::Transport)?;
        let mut backup = Self { steps, answers };
        backup.step(PREPARE).await?;
        Ok(backup)
    }

    /// Pauses the set and captures its state. Returns the index of the last entry in that state.
    ///
    /// # Errors
    /// The leader does not answer, or cannot commit its log in time.
    pub async fn capture(&mut self) -> Result<u64, SetBackupError> {
        self.step(CAPTURE).await
    }

    /// Ends the pause.
    ///
    /// # Errors
    /// The set may have changed since the capture.
    pub async fn resume(&mut self) -> Result<(), SetBackupError> {
        self.step(RESUME).await.map(drop)
    }

    /// Returns the frames of the captured state.
    ///
    /// # Errors
    /// The connection to the leader is lost.
    pub fn frames(self) -> Result<BackupFrames, SetBackupError> {
        self.request(SEND)?;
        Ok(self.answers)
    }

    fn request(&self, step: u8) -> Result<(), SetBackupError> {
        let sent = self.steps.send(vec![step].into());
        sent.map_err(|_| SetBackupError::ConnectionLost)
    }

    async fn step(&mut self, step: u8) -> Result<u64, SetBackupError> {
        self.request(step)?;
        let answer = timeout(STEP_MAX, self.answers.next()).await;
        let answer = answer.ok().flatten().ok_or(SetBackupError::NoResponse)?;
        let answer = answer.map_err(SetBackupError::Transport)?.concat();
        match answer.split_first() {
            Some((&DONE, index)) => {
                let index = index.try_into().map(u64::from_le_bytes);
                index.map_err(|error| SetBackupError::Transport(TransportError::other(error)))
            }
            Some((_, reason)) => Err(SetBackupError::Failed(
                String::from_utf8_lossy(reason).into_owned(),
            )),
            None => Err(SetBackupError::NoResponse),
        }
    }
}

fn error_text(error: impl ToString) -> String {
    error.to_string()
}

/// The backup of one set, on its leader.
struct LeaderBackup {
    group: Group,
    pin: Option<SnapshotPin>,
    pause: Option<oneshot::Sender<()>>,
    captured: Option<Captured>,
}

struct Captured {
    snapshot: DurableSnapshot,
    state: BackupState,
    last: LogId,
    vote: Vote,
    /// The value of [`leveret_log::Log::installs`] at the capture.
    installs: u64,
}

impl LeaderBackup {
    fn new(group: Group) -> Self {
        Self {
            group,
            pin: None,
            pause: None,
            captured: None,
        }
    }

    fn last_entry(&self) -> Result<LogId, String> {
        let log = self.group.log();
        let last = log.last().or_else(|| log.purged());
        let (index, meta) = last.ok_or("the log is empty")?;
        let (_, term) = codec::record_term(&meta).map_err(error_text)?;
        Ok(codec::log_id(term, index))
    }

    /// Confirms with a quorum that this replica leads in the term of `last`.
    async fn confirm_leadership(&self, last: LogId) -> Result<u64, String> {
        let leads = || {
            let now = *self.group.leadership().borrow();
            now.leading && now.term == last.leader_id.term
        };
        // One round of heartbeats may time out on a busy machine. A later round in the same term proves as much.
        let confirmed = async {
            while leads() {
                let round = self.group.raft().ensure_linearizable(ReadPolicy::ReadIndex);
                if round.await.is_ok() && leads() {
                    return Ok(last.index);
                }
                sleep(CONFIRM_RETRY_INTERVAL).await;
            }
            Err("the replica is not the leader".to_owned())
        };
        let confirmed = timeout(STEP_MAX / 2, confirmed).await;
        confirmed.map_err(|_| "the leader cannot reach a quorum")?
    }

    async fn prepare(&mut self) -> Result<u64, String> {
        let index = self.confirm_leadership(self.last_entry()?).await?;
        let shared = Arc::clone(self.group.shared());
        // The last entry is not known before the capture.
        let pin = blocking(move || Ok(SnapshotPin::new(&shared, u64::MAX)));
        self.pin = Some(pin.await.map_err(error_text)?);
        Ok(index)
    }

    async fn capture(&mut self) -> Result<u64, String> {
        if self.pin.is_none() {
            return Err("the backup was not prepared".to_owned());
        }
        self.pause = Some(self.group.pause_proposals(PAUSE_MAX));
        let drained = timeout(PAUSE_MAX, self.drain()).await;
        let last = drained.map_err(|_| "the leader did not commit its log in time")??;
        let (shared, metrics) = (self.group.shared(), self.group.raft().metrics());
        let members = Arc::clone(&metrics.borrow_watched().membership_config);
        let mut snapshot = DurableSnapshot::new(SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembers::clone(&members),
        });
        let vote = (*shared.vote.lock()).ok_or("the replica has never voted")?;
        let installs = shared.log.installs();
        let mut machine = shared.machine.lock();
        let state = machine.backup(last.index);
        snapshot.pages = machine.page_ids().into();
        drop(machine);
        self.pin = Some(SnapshotPin::new(shared, last.index));
        self.captured = Some(Captured {
            snapshot,
            state,
            last,
            vote,
            installs,
        });
        Ok(last.index)
    }

    /// Waits until the whole log is applied, and returns its last entry.
    async fn drain(&self) -> Result<LogId, String> {
        loop {
            if self.group.proposals_drained() {
                let last = self.last_entry()?;
                if self.group.shared().applied_index() == Some(last.index) {
                    return Ok(last);
                }
            }
            sleep(DRAIN_POLL).await;
        }
    }

    async fn resume(&mut self) -> Result<u64, String> {
        let last = self.last_entry()?;
        self.pause = None;
        if self.captured.as_ref().map(|captured| captured.last) != Some(last) {
            return Err("the set changed before all other sets were paused".to_owned());
        }
        self.confirm_leadership(last).await
    }

    fn frames(self) -> BackupFrames {
        let Some(captured) = self.captured else {
            return single(Err(TransportError::other(
                "the set's state was not captured",
            )));
        };
        let (shared, recipient) = (
            Arc::clone(self.group.shared()),
            SnapshotRecipient::Backup(captured.state),
        );
        let progress = Arc::new(ShippingProgress::pinned(self.pin));
        let frames = shipping::frames(
            &shared,
            captured.snapshot,
            recipient,
            captured.vote,
            &progress,
        );
        let installs = captured.installs;
        let failure = stream::once(async move {
            // A pin does not keep a former leader from installing its successor's snapshot, which removes entries.
            let replaced = shared.log.installs() != installs;
            let replaced = replaced
                .then(|| TransportError::other("the replica's log was replaced by a snapshot"));
            progress.failure().or(replaced)
        });
        let failure = failure.filter_map(|failure| ready(failure.map(Err)));
        Box::pin(frames.map(Ok).chain(failure))
    }
}

fn single(answer: Result<PeerFrame, TransportError>) -> BackupFrames {
    Box::pin(stream::once(ready(answer)))
}

impl Group {
    /// Performs the steps of a [`SetBackup`], and answers each. The answers end after the first step that fails.
    pub fn handle_backup(&self, steps: BoxStream<Bytes>) -> BackupFrames {
        let start = Some((LeaderBackup::new(self.clone()), steps));
        let answers = stream::unfold(start, |next| async move {
            let (mut backup, mut steps) = next?;
            let step = steps.next().await?;
            let result = match step.first().copied() {
                Some(PREPARE) => backup.prepare().await,
                Some(CAPTURE) => backup.capture().await,
                Some(RESUME) => backup.resume().await,
                Some(SEND) => return Some((backup.frames(), None)),
                _ => Err("unknown backup step".to_owned()),
            };
            let mut answer = Vec::new();
            match &result {
                Ok(index) => {
                    answer.put_u8(DONE);
                    answer.put_u64_le(*index);
                }
                Err(reason) => {
                    answer.put_u8(FAILED);
                    answer.put_slice(reason.as_bytes());
                }
            }
            let next = result.is_ok().then_some((backup, steps));
            Some((single(Ok(vec![answer.into()])), next))
        });
        Box::pin(answers.flatten())
    }
}
