//! The commands of a broker set's state machine. The time and every external decision are inputs that arrive with the command.

use std::collections::BTreeMap;

#[cfg(doc)]
use super::config::Credit;
use super::config::{ConsumerConfig, QueueConfig};
use super::deduplication::PublishIdentity;
#[cfg(doc)]
use super::effect::Reply;
use super::forward::ForwardReport;
use super::keys::{KeyChange, MessageKey};
use super::mqtt::MqttAction;
use super::part::PartChange;
use super::sources::{FinishedSources, ForwardedPublish};
use super::transaction::{
    Commit, CommitConditions, CommitRequest, CommittedPart, Preparation, Resolution, StagedPublish,
    TransactionId,
};
use super::transfer::TransferAction;
use leveret_base::coding::{Map, Plain, Raw};
#[cfg(doc)]
use leveret_base::limits;
use leveret_base::{
    ClusterLevel, ConsumerId, Millis, NodeId, PipeId, Position, QueueId, SessionId, Timestamp,
};

/// A command, sent through a pipe. Its sequence number is [`Source::seq`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Adds a run of messages from one entry to one queue. The decoder creates one of these for each target queue of a publish and merges
    /// consecutive ones, so `count` messages at `first`, `first + 1`, … cost one step. Their sequence numbers are `seq`, `seq + 1`, …. If
    /// the queue was deleted, the messages are dropped. From [`ClusterLevel::SEVENTH`] on, they are refused if the queue is unknown.
    Enqueue(Enqueue),
    /// Adds one message, unless the queue has already seen its key (`x-deduplication`). A duplicate is still confirmed.
    EnqueueDeduplicated(Box<(Enqueue, PublishIdentity)>),
    /// Creates a queue. Idempotent: an existing queue with this ID keeps its messages and its configuration.
    Create {
        queue: QueueId,
        config: Box<QueueConfig>,
    },
    /// Like `Create`, for a configuration that was read from the topology at this epoch. For a new queue, replies [`Reply::Late`] as
    /// `ConfigureAt` does. From [`ClusterLevel::SEVENTH`] on.
    Declare {
        queue: QueueId,
        epoch: u64,
        if_missing: IfMissing,
        config: Box<QueueConfig>,
    },
    /// Like `Configure`, for a configuration that was read from the topology at this epoch. Replies [`Reply::Late`] if that is below the
    /// epoch of the last `RequireEpoch`. From [`ClusterLevel::SEVENTH`] on.
    ConfigureAt {
        queue: QueueId,
        epoch: u64,
        config: Box<QueueConfig>,
    },
    /// Keeps delayed configurations from before this epoch from taking effect. It lowers the required epoch only if that is `replaces`,
    /// which a topology that has lost entries needs. From [`ClusterLevel::SEVENTH`] on.
    RequireEpoch { epoch: u64, replaces: u64 },
    /// Limits the indexes in memory to one of this many shares of a node's budget. From [`ClusterLevel::SEVENTH`] on.
    ShareIndexBudget { shares: u32 },
    /// Deletes a queue if it is still unused after its `x-expires`. From [`ClusterLevel::SEVENTH`] on.
    Expire { queue: QueueId },
    /// Replaces the configuration of a queue (a policy changed).
    Configure {
        queue: QueueId,
        config: Box<QueueConfig>,
    },
    /// Deletes a queue, its messages and consumers. [`Reply::Count`] or
    /// [`Reply::InUse`] / [`Reply::NotEmpty`] (emptiness is tested first).
    /// From [`ClusterLevel::SEVENTH`] on, a queue with delayed messages is not empty.
    Delete {
        queue: QueueId,
        if_unused: bool,
        if_empty: bool,
    },
    /// Deletes a partition of a queue that has moved, if it is empty. From [`ClusterLevel::SECOND`] on, messages on their way to a consumer
    /// count too. From [`ClusterLevel::SIXTH`] on, the partition must be sealed. Later publishes are refused. `Reply::Count(0)`,
    /// [`Reply::NotEmpty`] or [`Reply::NoQueue`].
    Retire { queue: QueueId },
    /// Performs one step of a queue move. [`Reply::Part`], [`Reply::NotEmpty`] or [`Reply::NoQueue`]; [`Reply::Late`] if a change with a
    /// higher `epoch` was applied, or below [`ClusterLevel::SIXTH`].
    ChangePart {
        queue: QueueId,
        epoch: u64,
        change: PartChange,
    },
    /// Acts on a queue that moves with its messages. From [`ClusterLevel::SEVENTH`] on.
    Transfer(QueueId, Box<TransferAction>),
    /// Acts on an MQTT shard. From [`ClusterLevel::SEVENTH`] on.
    Mqtt(QueueId, Box<MqttAction>),
    /// Cancels or reschedules the waiting messages with a key. [`Reply::Count`], [`Reply::NoQueue`], or [`Reply::InUse`] if all messages
    /// with that key are leased. From [`ClusterLevel::SEVENTH`] on. It looks at [`limits::MESSAGES_PER_KEY_MAX`] messages. With a position
    /// (from [`ClusterLevel::EIGHTH`] on), it starts there, and may reply [`Reply::PartlyChanged`].
    ChangeByKey(QueueId, MessageKey, KeyChange, Option<Position>),
    /// Reads the state of a queue partition (from [`ClusterLevel::SIXTH`] on). [`Reply::Part`] or [`Reply::NoQueue`].
    InspectPart { queue: QueueId },
    /// Reads the next [`limits::DEDUPLICATION_KEYS_PER_COMMAND`] keys of a queue's deduplication window (from [`ClusterLevel::SIXTH`] on).
    /// [`Reply::Window`] or [`Reply::NoQueue`].
    ExportWindow { queue: QueueId, after: Option<u128> },
    /// Reads the sources and numbers of the last forwarded messages that a queue has stored (from [`ClusterLevel::SIXTH`] on).
    /// [`Reply::Window`] or [`Reply::NoQueue`].
    ExportForwarded { queue: QueueId },
    /// Removes the ready messages. Unsettled messages stay, except those received over HTTP from a queue with message groups.
    /// [`Reply::Count`], with the number of ready messages.
    Purge { queue: QueueId },
    /// Removes the ready, delayed, leased and retained messages. [`Reply::Count`], which excludes the retained ones. Below
    /// [`ClusterLevel::SIXTH`] it acts as [`Command::Purge`].
    PurgeAll { queue: QueueId },
    /// Acts as [`Command::Purge`], and also removes the delayed messages. [`Reply::Count`], with the number of both kinds. From
    /// [`ClusterLevel::SEVENTH`] on.
    PurgeWaiting { queue: QueueId },
    /// Makes retained messages visible again, or undoes that. With `dry_run`, only reports the effect. [`Reply::Rewound`] or
    /// [`Reply::NoQueue`].
    Rewind {
        queue: QueueId,
        to: Rewind,
        dry_run: bool,
    },
    /// Counts the ready messages and consumers. `touch` renews the queue's expiry, as a declaration does. [`Reply::Counts`].
    Inspect { queue: QueueId, touch: bool },
    /// Attaches a consumer. [`Reply::Subscribed`], [`Reply::ExclusiveUse`], [`Reply::NoQueue`], or [`Reply::Late`] if its options need a
    /// higher feature level.
    Subscribe {
        consumer: ConsumerId,
        queue: QueueId,
        config: ConsumerConfig,
    },
    /// Detaches a consumer (basic.cancel). Its unsettled messages stay leased to it until they are settled or
    /// the session closes. [`Reply::Unsubscribed`].
    Unsubscribe { consumer: ConsumerId },
    /// Adds `add` messages of credit to a consumer with [`Credit::Window`].
    Grant { consumer: ConsumerId, add: u32 },
    /// Reports that a consumer's node is about to send its deliveries up to number `until`, and expects no ack. They do not return to
    /// the queue if the node is lost (from [`ClusterLevel::SEVENTH`] on). [`Reply::Done`], or [`Reply::NoQueue`] without the consumer.
    AnnounceSend { consumer: ConsumerId, until: u64 },
    /// Detaches a consumer without auto-deleting its queue, and requeues the no-ack deliveries that were not reported as sent. Its leases
    /// remain. There is no reply. From [`ClusterLevel::SEVENTH`] on.
    Detach { consumer: ConsumerId },
    /// Lets a consumer with [`Credit::Window`] receive messages up to delivery number `until`. With `drain`, it keeps none of that credit
    /// beyond the messages that are ready now. [`Reply::Counts`] or [`Reply::NoQueue`]. From [`ClusterLevel::SIXTH`] on.
    SetCredit {
        consumer: ConsumerId,
        until: u64,
        drain: bool,
    },
    /// Adds annotations to a leased message. There is no reply. From [`ClusterLevel::SIXTH`] on.
    Annotate {
        consumer: ConsumerId,
        no: u64,
        annotations: Annotations,
    },
    /// Keeps a leased message invisible until `delay` from now, if it is requeued. There is no reply. From [`ClusterLevel::SEVENTH`] on.
    DelayRequeue {
        consumer: ConsumerId,
        no: u64,
        delay: Millis,
    },
    /// Reads or changes one of a stream's stored offsets, publishers or groups, by its name. From [`ClusterLevel::SIXTH`] on.
    TrackStream {
        queue: QueueId,
        change: Box<(String, TrackingAction)>,
    },
    /// Allows a sole consumer up to [`limits::LEASES_AHEAD_MAX`] leases beyond its prefetch. Only releases 0.2 and 0.3 send this command
    /// and the next.
    ReadAhead { consumer: ConsumerId, count: u32 },
    /// Takes back a consumer's leases from delivery number `first` on, which no client has seen or will see. The messages return unmarked,
    /// or as `redelivered` if another consumer may have received later ones. Read-ahead stops until the next [`Command::ReadAhead`].
    /// Deliveries after [`Effect::Recalled`](crate::set::Effect::Recalled) are new.
    Recall { consumer: ConsumerId, first: u64 },
    /// Reserves up to `size` of a queue's next messages for this node. They arrive as deliveries to `pool`, and
    /// [`Effect::Cancelled`](crate::set::Effect::Cancelled) reports that the pool was refused or has ended.
    /// [`Effect::Recalled`](crate::set::Effect::Recalled) asks the node to close it. From [`ClusterLevel::SIXTH`] on.
    OpenPool {
        queue: QueueId,
        pool: ConsumerId,
        size: u32,
    },
    /// Changes the size of a pool. Size 0 closes it: the node has claimed every message that it sent, and the others return unmarked.
    ResizePool {
        queue: QueueId,
        pool: ConsumerId,
        size: u32,
    },
    /// Leases the pool's first `count` messages, from delivery number `no` on, to the consumer or get holder that they were sent to. With
    /// `no_ack`, a get holder consumes them. More than one needs [`ClusterLevel::SEVENTH`].
    Claim {
        queue: QueueId,
        consumer: ConsumerId,
        no: u64,
        count: u32,
        no_ack: bool,
    },
    /// basic.qos global=true: all consumers of (session, channel) in this set together hold at most `limit`
    /// unsettled messages; 0 lifts the limit.
    LimitChannel {
        session: SessionId,
        channel: u16,
        limit: u32,
    },
    /// basic.get. Leases the next message to `holder` (created on first use, owned by `session`), or consumes it immediately if `no_ack`.
    /// [`Reply::Got`], [`Reply::GotNothing`] or [`Reply::NoQueue`]. From [`ClusterLevel::SIXTH`] on, [`Reply::Late`] means that the next
    /// message is withheld to keep the order, and the caller should retry.
    Get {
        queue: QueueId,
        holder: ConsumerId,
        session: SessionId,
        channel: u16,
        no_ack: bool,
    },
    /// Leases the next messages to a holder that belongs to the queue, not to a session. Such a lease ends only by
    /// [`Command::SettleByReceipt`] or at its deadline. [`Reply::Received`], [`Reply::NoQueue`], or [`Reply::Late`] below
    /// [`ClusterLevel::FOURTH`].
    Receive {
        queue: QueueId,
        options: ReceiveOptions,
    },
    /// Leases the unleased messages at `positions`, anywhere in the queue, to a holder as [`Command::Get`] does. Without `take`, only
    /// reports which are present. [`Reply::Picked`], [`Reply::Full`], [`Reply::NoQueue`], or [`Reply::Late`] below
    /// [`ClusterLevel::FOURTH`].
    Pick {
        queue: QueueId,
        holder: ConsumerId,
        session: SessionId,
        take: bool,
        positions: Vec<Position>,
    },
    /// Ends the active leases of `consumer` with delivery numbers `first..=last`. Numbers that were already settled or have expired are
    /// skipped and counted as late, which is never an error.
    Settle {
        consumer: ConsumerId,
        first: u64,
        last: u64,
        outcome: Outcome,
    },
    /// Ends or extends lease `no` of `consumer`, for a client that presents its receipt (from [`ClusterLevel::THIRD`] on). [`Reply::Done`],
    /// or [`Reply::Late`] if the lease has ended. With a `claim` (from [`ClusterLevel::FOURTH`] on), [`Reply::EndedLease`] reports the
    /// state of a message whose lease has ended.
    SettleByReceipt {
        consumer: ConsumerId,
        no: u64,
        outcome: Outcome,
        claim: Option<ReceiptClaim>,
    },
    /// Reports a closed channel or connection. Detaches the consumers of the session, or of one channel, and immediately requeues their
    /// messages as `failed`. [`Reply::Closed`] lists the queues that were auto-deleted as a result.
    CloseSession {
        session: SessionId,
        channel: Option<u16>,
    },
    /// Opens a node's pipe. If the incarnation is higher than the node's last one, everything held by older incarnations is released first.
    /// This is an incarnation's first command (seq 1). It is also the first command after a broker set has lost the pipe along with all its
    /// queues, as a node's local set does on restart.
    OpenPipe,
    /// Declares a node lost: releases everything held by its incarnations up to this one, and ends their consumers. Does nothing if this
    /// incarnation has returned more than `returns` times. [`Reply::Done`] or [`Reply::Returned`]. From [`ClusterLevel::SIXTH`] on, it also
    /// advances the epoch of the node's pipe, which fences the batches that the node sent.
    CloseNode {
        node: NodeId,
        incarnation: u64,
        returns: u64,
    },
    /// Reports that a node's incarnations up to this one have failed, so that other clients need not wait for `CloseNode`. From
    /// [`ClusterLevel::SEVENTH`] on.
    NodeFailed {
        node: NodeId,
        incarnation: u64,
        failure: NodeFailure,
    },
    /// Reports that this pipe's node is reachable again, which voids any earlier decision to close it. [`Reply::Done`].
    NodeReturned,
    /// Removes dead letter `id` of `queue`, after it was published or found unroutable.
    DeadLettered { queue: QueueId, id: u64 },
    /// Records that a target has accepted a dead letter that must be retried for others. From [`ClusterLevel::SEVENTH`] on.
    DeadLetterAccepted {
        queue: QueueId,
        id: u64,
        target: QueueId,
    },
    /// Reports the result of forwarding some messages. It replaces the two commands above from [`ClusterLevel::EIGHTH`] on.
    Forwarded(Box<ForwardReport>),
    /// Counts the messages that wait to be forwarded, and the decisions that other sets may need. [`Reply::Count`]. From
    /// [`ClusterLevel::EIGHTH`] on.
    CountOutgoing,
    /// Keeps a publish for the next [`Command::Commit`] of this pipe. From [`ClusterLevel::EIGHTH`] on.
    Stage(Box<StagedPublish>),
    /// Applies the settlements and then the staged publishes, or none of them. [`Reply::Committed`] or [`Reply::CommitRefused`]. From
    /// [`ClusterLevel::EIGHTH`] on.
    Commit(Box<Commit>),
    /// Checks the part of a transaction that another set decides. [`Reply::Done`] or [`Reply::CommitRefused`]. From
    /// [`ClusterLevel::EIGHTH`] on.
    CheckCommit(Box<CommitConditions>),
    /// Adds a forwarded message to each of its queues that has not taken it yet. This command and the following ones, up to
    /// [`Command::ForgetDecision`], need [`ClusterLevel::NINTH`].
    Forward(Box<ForwardedPublish>),
    /// Asks the deciding set or the target whether a transaction's publishes have been stored. [`Reply::Done`] or [`Reply::Late`].
    CheckForwarded(Box<CommittedPart>),
    /// Finds those of these queues that still have messages to forward, and begins a new round. [`Reply::Unfinished`].
    FindUnfinished { queues: Vec<QueueId> },
    /// Lets all queues forget these sources. [`Reply::Done`].
    ForgetSources(Box<FinishedSources>),
    /// Like [`Command::Commit`], with further conditions.
    Decide(Box<CommitRequest>),
    /// Keeps leases from ending until [`Command::Resolve`]. [`Reply::Done`] or [`Reply::CommitRefused`].
    Prepare(Box<Preparation>),
    /// Passes on the decision about a prepared transaction. [`Reply::Done`].
    Resolve(TransactionId, Resolution),
    /// Asks the deciding set about a prepared transaction. [`Reply::Done`] if it is committed, and otherwise [`Reply::CommitRefused`].
    AskDecision(TransactionId),
    /// Reports that all sets know about the commit of a prepared transaction. There is no reply.
    ForgetDecision(TransactionId),
    /// Only advances the time, so that deadlines fire.
    Tick,
    /// Reports that this pipe's node has received its results of all entries up to `index`. The replicas may then drop the copies that
    /// they keep outside the state machine. From [`ClusterLevel::EIGHTH`] on.
    AcknowledgeResults { index: u64 },
    /// Switches the state machine to the rules of this feature level. The level never decreases.
    EnableLevel { level: ClusterLevel },
}

impl Command {
    /// The incarnation in [`Self::CloseNode`] for a node that has left the cluster. From feature level 6 on, the set then forgets its pipe.
    pub const ALL_INCARNATIONS: u64 = u64::MAX;

    /// A command that changes nothing. Its reply shows that the pipe's earlier commands have been applied.
    pub const BARRIER: Self = Self::Inspect {
        queue: QueueId(0),
        touch: false,
    };

    /// Whether the command is withdrawn when its caller stops waiting for the reply. These commands would harm messages that
    /// arrive in the meantime. All others are harmless when late, or release resources and must run.
    #[must_use]
    pub fn is_withdrawable(&self) -> bool {
        matches!(
            self,
            Self::Purge { .. }
                | Self::PurgeAll { .. }
                | Self::PurgeWaiting { .. }
                | Self::Delete { .. }
                | Self::Get { .. }
                | Self::Receive { .. }
                | Self::Pick { .. }
                | Self::ChangeByKey(..)
                | Self::Rewind { .. }
                | Self::Configure { .. }
                | Self::ConfigureAt { .. }
                | Self::Retire { .. }
                | Self::ChangePart { .. }
        ) || matches!(self, Self::Mqtt(_, action) if action.is_withdrawable())
    }

    /// Notes the message that follows the command in its entry, if it has one. `read` returns that message's slot and size.
    pub(crate) fn find_message<E>(
        &mut self,
        read: impl FnOnce() -> Result<(u32, u32), E>,
    ) -> Result<(), E> {
        match self {
            Self::Stage(publish) => (publish.slot, publish.whole_size) = read()?,
            Self::Forward(publish) => (publish.slot, publish.whole_size) = read()?,
            Self::Mqtt(_, action) => {
                if let MqttAction::Retain(retain) = &mut **action {
                    retain.slot = read()?.0;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Creates the command for a run, or for one message with an identity.
    #[must_use]
    pub fn publish(run: Enqueue, identity: PublishIdentity) -> Self {
        if identity.is_empty() {
            Self::Enqueue(run)
        } else {
            Self::EnqueueDeduplicated(Box::new((run, identity)))
        }
    }
}

/// The origin of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Source {
    /// The pipe.
    pub pipe: PipeId,
    /// Sequence number in the pipe, from 1. Only the next number is applied: a duplicate (≤ last) is ignored, and a gap is refused.
    pub seq: u64,
}

/// See [`Command::Enqueue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Enqueue {
    /// The queue.
    pub queue: QueueId,
    /// Position of the first message.
    pub first: Position,
    /// Number of messages, at least 1, in consecutive slots.
    pub count: u32,
    /// Body size of each message, in bytes.
    pub size: u32,
    /// The bytes that all of them together take apart from `size`.
    pub overhead: u32,
    /// Per-message TTL (`expiration`), ms.
    pub ttl: Option<Millis>,
    /// The message's priority property.
    pub priority: Option<u8>,
    /// Delivered no earlier than this long after the entry's time (delayed messages), ms.
    pub delay: Option<Millis>,
    /// The key of its message group, 0 for none.
    pub group: u32,
    /// The publisher requests fair queuing, whatever the queue's configuration (from [`ClusterLevel::SIXTH`] on).
    pub fair: bool,
}

/// The options of [`Command::Receive`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiveOptions {
    /// Maximum number of messages, at most [`limits::RECEIVE_BATCH_MAX`].
    pub count: u32,
    /// Maximum total body size. The first message is returned even if it is larger.
    pub bytes: u64,
    /// Lease duration, overriding the queue's. At most [`limits::VISIBILITY_TIMEOUT_MS_MAX`].
    pub visibility: Option<Millis>,
    /// If no message is ready afterwards, notify this pipe's node once when one is.
    pub wait: bool,
}

/// The information in a received message's receipt, besides its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiptClaim {
    /// The message's position.
    pub position: Position,
    /// Time of the receive. The lease can be extended to at most [`limits::VISIBILITY_TIMEOUT_MS_MAX`] after it.
    pub at: Timestamp,
}

/// The target of a rewind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rewind {
    /// Redelivers every message that became visible at or after this time, except those currently leased.
    Time(Timestamp),
    /// Removes the messages that the last rewind restored and that have not been delivered since.
    Undo,
}

/// How a settled lease ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Deleted.
    Ack,
    /// Like `Ack`. With a receipt claim it also succeeds after the lease has ended, if the message has not been delivered since.
    Delete,
    /// Visible again at its original position, as `redelivered`. `failed` increments the delivery count (basic.reject, a lost channel).
    /// Otherwise only the acquired count is incremented (basic.nack, basic.recover).
    Requeue { failed: bool },
    /// Dead-lettered with reason `rejected`, or dropped.
    Reject,
    /// Stays leased for this long from the entry's time, ms.
    Extend { visibility: Millis },
    /// Stays leased, in another state. It also applies to all of the holder's no-ack deliveries that are not reported as sent. From
    /// [`ClusterLevel::SEVENTH`] on.
    Mark(SendState),
}

/// A node's report on a leased message. Only the return of a sent message counts as a delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SendState {
    /// The client may have received it.
    #[default]
    Sent,
    /// The node waits for the bucket, or was lost. It may have sent the message since its last report, so a return sets `redelivered`.
    /// The report also withdraws a [`Command::AnnounceSend`].
    Uncertain,
    /// It will not reach the client. No later report changes this state.
    Unsent,
}

impl Source {
    /// The source of the commands in a [`leader_entry`](crate::batch::leader_entry).
    pub const LEADER: Self = Self {
        pipe: PipeId {
            node: NodeId(0),
            incarnation: 0,
        },
        seq: 0,
    };
}

/// One message's annotations by name. The state machine does not interpret the values.
pub type Annotations = BTreeMap<String, Vec<u8>>;

/// The encoding of a message's annotations, in a command and between nodes.
pub type AnnotationsFormat = Map<Plain, Raw>;

/// An operation on the offset, publisher or group with a given name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrackingAction {
    /// Replaces the offset. `Reply::Done`.
    StoreOffset(u64),
    /// `Reply::Count` with the offset, or `Reply::GotNothing`.
    QueryOffset,
    /// Forgets the offset. `Reply::Done`, or `Reply::GotNothing`.
    DeleteOffset,
    /// Records a publisher's name for listings. `Reply::Done`.
    NamePublisher,
    /// `Reply::Count` with the publisher's highest stored ID, or `Reply::GotNothing`.
    QuerySequence,
    /// Adds a consumer to the group. The number is the stream's index in a super stream, or 0. `Reply::Done` or `Reply::Full`.
    Join(ConsumerId, u32),
    /// Makes a member active if it is its turn and no other is active. `Reply::Done` or `Reply::InUse`.
    Activate(ConsumerId),
    /// Ends a member's activity. `Reply::Done`.
    Resign(ConsumerId),
}

/// The kind of failure of a node that does not respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NodeFailure {
    /// It may still be running, and its clients may be working on their messages.
    Silent,
    /// Its process has ended.
    Dead,
}

/// The effect of a declaration if the broker set does not have the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfMissing {
    /// Reply [`Reply::NoQueue`] if the set has deleted the queue, and otherwise create it.
    CreateUnlessDeleted = 0,
    /// Create it in any case.
    Create = 1,
    /// Reply [`Reply::NoQueue`] if the set has deleted the queue, and otherwise [`Reply::Done`].
    OnlyReport = 2,
}

impl Command {
    /// Returns the command that deletes a queue without conditions.
    #[must_use]
    pub fn delete(queue: QueueId) -> Self {
        Self::Delete {
            queue,
            if_unused: false,
            if_empty: false,
        }
    }
}
