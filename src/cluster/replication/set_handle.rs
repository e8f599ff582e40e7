//! A uniform handle for publishing to, sending commands to and reading a set, whether it is a replica, the local set or remote.

mod reading;

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use leveret_base::{Limit, NodeId, QueueId, SetId};
use leveret_queue::batch::{MessageParts, PublishOptions};
use leveret_queue::set::{Command, QueueCounters, QueueStats, Reply};
use leveret_raft::Group;

pub use self::reading::ReadError;
use super::local_set::LocalSet;
use super::mailbox::Mailbox;
use super::message_reader::MessageReader;
use super::outbox::{AbandonOnDrop, Outbox, Pushed, SetUnavailable};
use super::peer_replicas::PeerReplicas;
use super::remote::RemoteSet;
use super::replica::SetReplica;

/// The number of queues whose statistics are read under one hold of the state machine's lock.
const STATS_CHUNK_SIZE: Limit<usize> = Limit::new(512, 1);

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

    /// Returns the broker set's leader, as far as this node knows.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        self.with_current(|current| match current {
            Self::Replica { group, .. } => group.leader(),
            Self::Remote { remote, .. } => remote.leader(),
            Self::Local { .. } => None,
        })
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
                replica.machine().view().has_nothing_to_get(queue) && !replica.has_deadline_soon()
            };
            !outbox.is_busy() && is_empty() && group.is_up_to_date() && is_empty()
        })
    }

    /// Returns the statistics of every queue in ID order, in chunks, and releases the state machine's lock between chunks. Yields nothing
    /// for a remote set.
    pub fn queue_stats(
        &self,
    ) -> impl Iterator<Item = Vec<(QueueId, QueueStats, QueueCounters)>> + '_ {
        let mut after = None;
        std::iter::from_fn(move || {
            let chunk = self.with(|replica| {
                let queue_stats = replica.machine().view().stats_after(after);
                queue_stats.take(STATS_CHUNK_SIZE.get()).collect::<Vec<_>>()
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
