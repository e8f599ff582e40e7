//! Reads a set's messages from memory, from this node's disk, from the bucket or from another node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use leveret_base::{Limit, Position, PositionRun, QueueId};
use leveret_log::LogError;
use leveret_queue::batch;

use super::SetHandle;
use crate::message_reader::MessageReader;
use crate::tier::ObjectReader;

/// The most runs that one read from an object returns.
const TIERED_RUNS_MAX: Limit<usize> = Limit::new(512, 1);
/// A read for another node ends once it has this many bytes, or has taken this long. It reads from the disk in steps of this many runs.
const PEER_READ_BYTES: Limit<usize> = Limit::new(1 << 20, 1);
const PEER_READ_DURATION: Duration = Duration::from_millis(50);
const PEER_READ_STEP_RUNS: Limit<usize> = Limit::new(64, 1);

/// An error reading a message's bytes.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The entry could not be read from the log.
    #[error(transparent)]
    Log(#[from] LogError),
    /// This node does not have the entry, for example because its local set has dropped the message.
    #[error("the message is gone")]
    Gone,
    /// This replica has not applied the entry yet, for example because it has just restarted.
    #[error("the replica is behind")]
    Behind,
    /// Every other member of the set has failed to read the entry, or the leader no longer has it.
    #[error("no replica could provide the message")]
    NoReplica,
    /// A node that may have the entry could not be reached.
    #[error("no node that holds the message has responded")]
    NoResponse,
    /// The message is tiered, and has not been fetched.
    #[error("the message has not been fetched from the bucket")]
    Tiered,
    /// An operator has given up the object with the message.
    #[error("the message has been discarded")]
    Discarded,
    /// The read task ended early because the node is stopping.
    #[error("the node is shutting down")]
    Stopping,
}

impl ReadError {
    /// Returns whether only the bucket or a peer has failed to respond. No later message may then pass this one.
    #[must_use]
    pub const fn must_wait(&self) -> bool {
        matches!(self, Self::Tiered | Self::NoResponse)
    }

    /// Returns whether the message may be intact, so that a later read may succeed.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        matches!(
            self,
            Self::Log(LogError::Io { .. })
                | Self::Behind
                | Self::NoReplica
                | Self::NoResponse
                | Self::Tiered
                | Self::Stopping
        )
    }
}

impl SetHandle {
    /// Returns a payload that holds these messages, if one is in memory.
    #[must_use]
    pub fn cached(&self, run: PositionRun) -> Option<Bytes> {
        self.with_current(|current| match current {
            Self::Replica { messages, .. } => messages.cached(run),
            Self::Local { set, .. } => set
                .payload(run.first.index())
                .or_else(|| set.spilled()?.cached(run)),
            Self::Remote { .. } => None,
        })
    }

    /// Returns whether these messages would have to be read from this node's disk.
    #[must_use]
    pub fn is_on_disk(&self, run: PositionRun) -> bool {
        self.with_current(|current| {
            let is_in_memory = || matches!(current, Self::Local { set, .. } if set.payload(run.first.index()).is_some());
            current.reader().is_some_and(|reader| !reader.is_cached(run) && !is_in_memory())
        })
    }

    fn reader(&self) -> Option<&Arc<MessageReader>> {
        match self {
            Self::Replica { messages, .. } => Some(messages),
            Self::Local { set, .. } => set.spilled(),
            Self::Remote { .. } => None,
        }
    }

    /// Returns a payload with only its messages for the first of `runs`, and for the next ones up to about [`PEER_READ_BYTES`]. It asks no
    /// other node.
    ///
    /// # Errors
    /// The first run cannot be read.
    pub async fn load_from_this_node(&self, runs: &[PositionRun]) -> Result<Vec<Bytes>, ReadError> {
        // An entry that is not applied here may be uncommitted.
        let applied = self.with(|replica| replica.machine().applied_index());
        let is_applied = |run: &&PositionRun| Some(run.first.index()) <= applied;
        let runs = &runs[..runs.iter().take_while(is_applied).count()];
        if runs.is_empty() && !matches!(self, Self::Local { .. }) {
            return Err(ReadError::Behind);
        }
        let (mut parts, mut bytes, began) = (Vec::new(), 0, Instant::now());
        while let rest @ [run, ..] = &runs[parts.len()..]
            && bytes < PEER_READ_BYTES.get()
            && (parts.is_empty() || began.elapsed() < PEER_READ_DURATION)
        {
            let payloads = match self
                .read_applied(&rest[..rest.len().min(PEER_READ_STEP_RUNS.get())])
                .await
            {
                Ok(payloads) => payloads,
                // The runs that have been read must not wait for the bucket.
                Err(_) if !parts.is_empty() => break,
                Err(_) if self.is_tiered(*run) => self.read_tiered(rest).await?,
                Err(error) => return Err(error),
            };
            if payloads.is_empty() {
                break;
            }
            for (payload, run) in payloads.into_iter().zip(rest) {
                let part = batch::extract(std::slice::from_ref(&payload), &[run.slots()])
                    .unwrap_or(payload);
                bytes += part.len();
                parts.push(part);
                if bytes >= PEER_READ_BYTES.get() {
                    break;
                }
            }
        }
        match parts.is_empty() {
            true => Err(ReadError::Gone),
            false => Ok(parts),
        }
    }

    async fn read_applied(&self, runs: &[PositionRun]) -> Result<Vec<Bytes>, ReadError> {
        if let Some(payload) = runs.first().and_then(|run| self.cached(*run)) {
            return Ok(vec![payload]);
        }
        let messages = self.reader().ok_or(ReadError::Gone)?;
        let runs = runs.to_vec();
        match read_blocking(messages, move |messages| messages.read(&runs)).await {
            // A local set has no other replica, so a retry cannot help.
            Err(ReadError::Log(LogError::Gone { .. } | LogError::Missing { .. }))
                if matches!(self, Self::Local { .. }) =>
            {
                Err(ReadError::Gone)
            }
            read => read,
        }
    }

    /// Returns the annotations that consumers have added to a run of a queue's messages.
    #[must_use]
    pub fn annotations(
        &self,
        queue: QueueId,
        first: Position,
        count: u32,
    ) -> std::collections::BTreeMap<Position, leveret_queue::set::Annotations> {
        self.with(|replica| {
            replica
                .machine()
                .view()
                .annotations()
                .of(queue, first, count)
        })
        .unwrap_or_else(|| match self {
            Self::Remote { remote, .. } => remote.annotations.lock().of(queue, first, count),
            _ => std::collections::BTreeMap::new(),
        })
    }

    /// Returns a payload that holds these messages, from memory, from disk, or else from another replica.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn load(&self, run: PositionRun) -> Result<Bytes, ReadError> {
        self.load_many(&[run])
            .await?
            .pop()
            .ok_or(ReadError::NoReplica)
    }

    /// Like [`Self::load`] for the first of `runs`. Also returns the payloads of as many of the next ones as the same read has fetched.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn load_many(&self, runs: &[PositionRun]) -> Result<Vec<Bytes>, ReadError> {
        let (Self::Remote { remote, .. }, Some(&run)) = (self, runs.first()) else {
            return self.load_from_replica(runs).await;
        };
        let fetched = remote.take_fetched_body(run.first);
        let serving = remote.serving_replica().clone();
        match (serving, fetched.filter(|body| !body.is_empty())) {
            (Some(replica), _) => replica.load_from_replica(runs).await,
            (None, Some(body)) => Ok(vec![body]),
            (None, None) => remote.fetch_messages(runs).await,
        }
    }

    /// Reads from this node's replica, or else asks another one for the first of `runs`.
    async fn load_from_replica(&self, runs: &[PositionRun]) -> Result<Vec<Bytes>, ReadError> {
        let Some(&run) = runs.first() else {
            return Ok(Vec::new());
        };
        let index = run.first.index();
        let local_result = self.read_applied(runs).await;
        let (
            Err(error),
            Self::Replica {
                peers,
                outbox,
                group,
                ..
            },
        ) = (&local_result, self)
        else {
            return local_result;
        };
        if self.is_tiered(run) {
            if group.is_leader() {
                return self.read_tiered(runs).await;
            }
            return match peers
                .messages(outbox.set(), runs, None, [None, group.leader()])
                .await
            {
                Err(error) if error.may_pass() => Err(ReadError::Tiered),
                read => read,
            };
        }
        let is_damaged = matches!(error, ReadError::Log(LogError::Damaged { .. }));
        // A block file is rewritten without the sectors that cannot be read.
        let is_unreadable_block = matches!(error, ReadError::Log(LogError::Io { .. }))
            && group.log().block_file_of(index).is_some();
        if is_damaged || is_unreadable_block {
            group.report_damage(index);
        }
        // A committed message has the same bytes on every replica.
        match peers.messages(outbox.set(), &[run], None, [None; 2]).await {
            Ok(payloads) => {
                tracing::warn!(set = %outbox.set(), index, %error, "an entry was read from another replica");
                Ok(payloads)
            }
            // Another replica may have an intact copy, although none has provided it now.
            Err(failure) if (is_damaged || error.may_pass()) && peers.has_others(outbox.set()) => {
                Err(failure)
            }
            Err(_) => local_result,
        }
    }

    /// Returns whether these messages are in an object, according to this node's replica.
    pub(crate) fn is_tiered(&self, run: PositionRun) -> bool {
        self.with(|replica| replica.machine().tier().object_of(run.first.index()))
            .flatten()
            .is_some()
    }

    /// Returns whether reading these messages needs neither the bucket nor another node.
    #[must_use]
    pub fn has_on_this_node(&self, runs: impl IntoIterator<Item = PositionRun>) -> bool {
        let has_all = self.with(|replica| {
            let tier = replica.machine().tier();
            runs.into_iter()
                .all(|run| tier.object_of(run.first.index()).is_none())
        });
        has_all == Some(true)
    }

    /// Returns the reader of objects, if this is the handle of a replica.
    #[must_use]
    pub fn object_reader(&self) -> Option<ObjectReader> {
        let Self::Replica {
            messages, group, ..
        } = self
        else {
            return None;
        };
        Some(ObjectReader {
            tier: messages.tier.clone()?,
            log: Arc::clone(messages),
            group: group.clone(),
        })
    }

    /// Reads the first of `runs` from its object, with some of the next ones, if this node leads the set.
    async fn read_tiered(&self, runs: &[PositionRun]) -> Result<Vec<Bytes>, ReadError> {
        let runs = &runs[..runs.len().min(TIERED_RUNS_MAX.get())];
        let located = self
            .with(|replica| replica.machine().tier().locate(runs))
            .into_iter()
            .flatten();
        let read = located
            .take(1)
            .find(|read| read.runs[0].run == runs[0])
            .ok_or(ReadError::Tiered)?;
        if read.object.place == leveret_queue::set::tier::ObjectPlace::Discarded {
            return Err(ReadError::Discarded);
        }
        let reader = self
            .object_reader()
            .filter(|reader| reader.group.is_leader())
            .ok_or(ReadError::Tiered)?;
        let stored = Box::pin(reader.read_on_demand(read))
            .await
            .map_err(|_| ReadError::Tiered)?;
        Ok(stored
            .into_iter()
            .zip(runs)
            .map_while(|(stored, run)| (stored.run == *run).then_some(stored.payload))
            .collect())
    }

    /// Discards the body at `position` that arrived with a reply from a remote set.
    pub fn discard_fetched_body(&self, position: Position) {
        if let Self::Remote { remote, .. } = self {
            drop(remote.take_fetched_body(position));
        }
    }
}

/// Reads on a blocking thread.
async fn read_blocking<T: Send + 'static>(
    messages: &Arc<MessageReader>,
    read: impl FnOnce(&MessageReader) -> Result<T, LogError> + Send + 'static,
) -> Result<T, ReadError> {
    if leveret_base::is_simulated() {
        return Ok(read(messages)?);
    }
    let messages = Arc::clone(messages);
    let read = tokio::task::spawn_blocking(move || read(&messages));
    Ok(read.await.map_err(|_| ReadError::Stopping)??)
}
