//! A uniform handle for publishing to, sending commands to and reading a set, whether it is a replica, the local set or remote.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use leveret_base::{Position, PositionRun, QueueId, SetId};
use leveret_log::LogError;
use leveret_queue::batch::{self, MessageParts, PublishOptions};
use leveret_queue::set::{Command, QueueCounters, QueueStats, Reply};
use leveret_raft::Group;

use super::local_set::LocalSet;
use super::mailbox::Mailbox;
use super::message_reader::MessageReader;
use super::outbox::{AbandonOnDrop, Outbox, Pushed, SetUnavailable};
use super::peer_replicas::PeerReplicas;
use super::remote::RemoteSet;
use super::replica::SetReplica;
use super::tier::ObjectReader;

/// The number of queues whose statistics are read under one hold of the state machine's lock.
const STATS_CHUNK_SIZE: usize = 512;
/// The most runs that one read from an object returns.
const TIERED_RUNS_MAX: usize = 512;

/// An error reading a message's bytes.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The entry could not be read from the log.
    #[error(transparent)]
    Log(#[from] LogError),
    /// This node does not have the entry, for example because its local set has dropped the message.
    #[error("the message is gone")]
    Gone,
    /// No other member of the set returned the entry.
    #[error("no replica could provide the message")]
    NoReplica,
    /// No node with the entry could be reached.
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
    /// Returns whether the message may be intact, so that a later read may succeed.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        matches!(
            self,
            Self::Log(LogError::Io { .. })
                | Self::NoReplica
                | Self::NoResponse
                | Self::Tiered
                | Self::Stopping
        )
    }
}

/// A set as this node uses it.
#[derive(Clone)]
pub enum SetHandle {
    /// A replica of a broker set. Clients reach it through [`Self::Remote`], because it may stop while the node runs.
    Replica {
        /// The replicas on other nodes.
        peers: PeerReplicas,
        /// The node's pipe to it.
        outbox: Arc<Outbox<Reply>>,
        /// The reader of its messages.
        messages: Arc<MessageReader>,
        /// Its Raft group.
        group: Group,
        /// The state machine.
        replica: Arc<Mutex<SetReplica>>,
    },
    /// The node's local set.
    Local {
        /// The pipe to it.
        outbox: Arc<Outbox<Reply>>,
        /// The set.
        set: Arc<LocalSet>,
    },
    /// A broker set, or another node's local set. It is reached through other nodes, unless a replica here has taken over.
    Remote {
        /// The node's pipe to it.
        outbox: Arc<Outbox<Reply>>,
        /// The client that receives its results.
        remote: Arc<RemoteSet>,
    },
}

/// A command on its way to a set. Dropping this withdraws the command, if it [can be](Command::is_withdrawable).
pub struct PendingReply {
    handle: SetHandle,
    command: Command,
    seq: u64,
    reply: oneshot::Receiver<Reply>,
    guard: Option<AbandonOnDrop<Reply>>,
}

impl PendingReply {
    /// Returns the set that the command was sent to.
    #[must_use]
    pub fn set(&self) -> SetId {
        self.handle.outbox().set()
    }

    /// Returns the sequence number with which the command was first sent.
    #[must_use]
    pub fn seq(&self) -> u64 {
        self.seq
    }

    /// Waits for the reply. If the replica skipped the command's entry, the reply is lost and the command is sent again, so it must be
    /// idempotent.
    ///
    /// # Errors
    /// Returns [`SetUnavailable`] if the set is remote and the reply is lost.
    pub async fn reply(mut self) -> Result<Reply, SetUnavailable> {
        loop {
            match self.recv().await {
                Err(SetUnavailable) if self.handle.is_on_this_node() => {
                    self = self.handle.send_request(&self.command)
                }
                reply => return reply,
            }
        }
    }

    /// Like [`Self::reply_without_retry`], but cancel-safe. Must not be called again after it has returned.
    ///
    /// # Errors
    /// Returns [`SetUnavailable`] if the reply is lost.
    pub async fn recv(&mut self) -> Result<Reply, SetUnavailable> {
        let reply = (&mut self.reply).await;
        if let Some(guard) = self.guard.take() {
            guard.disarm();
        }
        reply.map_err(|_| SetUnavailable)
    }

    /// Withdraws the command, and keeps listening: a copy that was already sent may still be applied and answered.
    pub fn abandon(&mut self) {
        self.guard = None;
    }

    /// Like [`Self::reply`], for a command that must not be applied twice.
    ///
    /// # Errors
    /// Returns [`SetUnavailable`] if the reply is lost, including when the replica skipped its entry.
    pub async fn reply_without_retry(mut self) -> Result<Reply, SetUnavailable> {
        self.recv().await
    }
}

impl SetHandle {
    /// Calls `read` with the handle that is in effect: a remote set may have been taken over by a replica on this node. Takes no lock.
    #[inline]
    fn with_current<T>(&self, read: impl FnOnce(&Self) -> T) -> T {
        match self {
            Self::Remote { remote, .. } => {
                read(remote.serving_replica().as_deref().unwrap_or(self))
            }
            _ => read(self),
        }
    }

    /// The node's pipe to the set.
    #[must_use]
    pub fn outbox(&self) -> &Arc<Outbox<Reply>> {
        match self {
            Self::Replica { outbox, .. }
            | Self::Local { outbox, .. }
            | Self::Remote { outbox, .. } => outbox,
        }
    }

    /// The Raft group of the replica that serves this node's clients.
    #[must_use]
    pub fn group(&self) -> Option<Group> {
        self.with_current(|current| match current {
            Self::Replica { group, .. } => Some(group.clone()),
            Self::Local { .. } | Self::Remote { .. } => None,
        })
    }

    /// As [`Self::group`], also of a replica that has not taken over yet.
    #[must_use]
    pub fn any_group(&self) -> Option<Group> {
        match self {
            Self::Remote { remote, .. } => remote.attached_group(),
            _ => self.group(),
        }
    }

    /// Whether the set's state is on this node.
    #[must_use]
    pub fn is_on_this_node(&self) -> bool {
        self.with_current(|current| !matches!(current, Self::Remote { .. }))
    }

    /// Appends a publish; [`Self::kick`] follows.
    pub fn publish(
        &self,
        from: &Arc<Mailbox>,
        queues: &[QueueId],
        options: PublishOptions,
        parts: &MessageParts<'_, impl AsRef<[u8]>>,
    ) -> Pushed {
        self.outbox().publish(from, queues, options, parts)
    }

    /// Appends a command that needs no reply. The caller must call [`Self::kick`] afterwards.
    pub fn push(&self, command: &Command) -> Pushed {
        self.outbox().push(command)
    }

    /// Sends the appended commands.
    pub fn kick(&self) {
        match self {
            Self::Replica { outbox, .. } | Self::Remote { outbox, .. } => outbox.kick(),
            Self::Local { set, .. } => set.kick(),
        }
    }

    /// Appends a command and waits for its reply.
    ///
    /// # Errors
    /// Returns [`SetUnavailable`] if the set is remote and the reply is lost.
    pub async fn request(&self, command: &Command) -> Result<Reply, SetUnavailable> {
        self.send_request(command).reply().await
    }

    /// Like [`Self::request`], but appends the command before returning.
    pub fn send_request(&self, command: &Command) -> PendingReply {
        let pending = self.pending(command, self.outbox().enqueue_request_with_seq(command));
        self.kick();
        pending
    }

    /// Appends a command that carries a message, and returns the wait for its reply. The caller must call [`Self::kick`] afterwards.
    pub fn request_with_message(
        &self,
        command: &Command,
        parts: &MessageParts<'_>,
    ) -> impl Future<Output = Result<Reply, SetUnavailable>> + use<> {
        let sent = self
            .outbox()
            .enqueue_request_with(|builder| builder.command_with_message(command, parts));
        self.pending(command, sent).reply_without_retry()
    }

    fn pending(
        &self,
        command: &Command,
        (seq, reply): (u64, oneshot::Receiver<Reply>),
    ) -> PendingReply {
        let guard = command
            .is_withdrawable()
            .then(|| AbandonOnDrop::new(self.outbox(), seq));
        PendingReply {
            handle: self.clone(),
            command: command.clone(),
            seq,
            reply,
            guard,
        }
    }

    /// Returns whether a `basic.get` that is appended now would certainly find nothing.
    #[must_use]
    pub fn has_nothing_to_get(&self, queue: QueueId) -> bool {
        self.with_current(|current| {
            let Self::Replica {
                outbox,
                group,
                replica,
                ..
            } = current
            else {
                return false;
            };
            let is_empty = || {
                let replica = replica.lock();
                replica.machine().has_nothing_to_get(queue) && !replica.has_deadline_soon()
            };
            !outbox.is_busy() && is_empty() && group.is_up_to_date() && is_empty()
        })
    }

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

    /// Returns a payload for a peer, from this node only. It holds the `wanted` messages of an entry, or else the whole entry. An entry
    /// that is not applied here is refused, because it may be uncommitted.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn load_from_this_node(
        &self,
        index: u64,
        wanted: Option<PositionRun>,
    ) -> Result<Bytes, ReadError> {
        if self.with(|replica| replica.machine().applied_index()) < Some(index) {
            return Err(ReadError::Gone);
        }
        match (self, wanted) {
            (Self::Replica { messages, .. }, None) => {
                read_blocking(messages, move |messages| messages.read_entry(index)).await
            }
            _ => {
                let run = wanted.unwrap_or(PositionRun::single(Position::new(index, 0)));
                let payloads = match self.read_applied(&[run]).await {
                    Err(_) if self.is_tiered(run) => self.read_tiered(&[run]).await,
                    read => read,
                };
                let payload = payloads?.pop().ok_or(ReadError::Gone)?;
                let part = wanted
                    .and_then(|run| batch::extract(std::slice::from_ref(&payload), &[run.slots()]));
                Ok(part.unwrap_or(payload))
            }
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
        self.with(|replica| replica.machine().annotations().of(queue, first, count))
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
                .messages_ahead(outbox.set(), runs, None, group.leader())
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
        match peers.messages(outbox.set(), run, None, None).await.ok() {
            Some(payload) => {
                tracing::warn!(set = %outbox.set(), index, %error, "an entry was read from another replica");
                Ok(vec![payload])
            }
            // Another replica may have an intact copy, although none has provided it now.
            None if is_damaged && peers.has_others(outbox.set()) => Err(ReadError::NoReplica),
            None => local_result,
        }
    }

    /// Returns whether these messages are in an object, according to this node's replica.
    pub(crate) fn is_tiered(&self, run: PositionRun) -> bool {
        self.with(|replica| replica.machine().tier().object_of(run.first.index()))
            .flatten()
            .is_some()
    }

    /// Returns the first of these runs that may be in an object. A node without a replica has to assume that of every run.
    pub fn first_maybe_tiered(
        &self,
        runs: impl IntoIterator<Item = PositionRun>,
    ) -> Option<PositionRun> {
        let mut runs = runs.into_iter().peekable();
        if self.outbox().set().is_local() || runs.peek().is_none() {
            return None;
        }
        self.with(|replica| {
            runs.find(|run| {
                replica
                    .machine()
                    .tier()
                    .object_of(run.first.index())
                    .is_some()
            })
        })
        .unwrap_or_else(|| runs.next())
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
        let runs = &runs[..runs.len().min(TIERED_RUNS_MAX)];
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

    /// Returns the statistics of every queue in ID order, in chunks, and releases the state machine's lock between chunks. Yields nothing
    /// for a remote set.
    pub fn queue_stats(
        &self,
    ) -> impl Iterator<Item = Vec<(QueueId, QueueStats, QueueCounters)>> + '_ {
        let mut after = None;
        std::iter::from_fn(move || {
            let chunk = self.with(|replica| {
                let queue_stats = replica.machine().stats_after(after);
                queue_stats.take(STATS_CHUNK_SIZE).collect::<Vec<_>>()
            })?;
            after = Some(chunk.last()?.0);
            Some(chunk)
        })
    }

    /// Calls `read` under the state machine's lock. It must be short, and not on a hot path. Returns `None` for a remote set.
    pub fn with<T>(&self, read: impl FnOnce(&SetReplica) -> T) -> Option<T> {
        self.with_current(|current| match current {
            Self::Replica { replica, .. } => Some(read(&replica.lock())),
            Self::Local { set, .. } => Some(set.with(read)),
            Self::Remote { .. } => None,
        })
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
