//! A connection's queue of deliveries and results, its tasks, and the state that its parts share.
//!
//! | Type | Job |
//! | --- | --- |
//! | [`PendingWork`] | Keeps deliveries and results in the order that the replicas produced them |
//! | [`MessageRead`] | Reads messages that are not in memory |
//! | [`RequestTasks`] | Runs the parts of requests that have to wait |
//! | [`ClientIo`] | The pending work and the tasks, with the front end and the pipes to the broker sets |

mod queue;
mod read;
mod tasks;

use std::sync::Arc;

use leveret_base::{ChannelId, ConsumerId, QueueId, SetId};
use leveret_client::{ChannelAnswer, CreditReport, Frontend, SettleOutcome};
use leveret_control::PendingReply;
use leveret_queue::set::{Command, CommitRefusal, CommittedNumbers, Delivery, StreamView};

use crate::node::Broker;
use crate::node::caller::Caller;
use crate::node::replies::DirectReply;
use crate::publish::context::ClientContext;
use crate::rules::answers::settle_command;

pub(crate) use queue::PendingWork;
#[cfg(test)]
pub(crate) use queue::test;
pub(crate) use read::{FinishedRead, LoadedRuns, MessageRead};
pub(crate) use tasks::RequestTasks;

/// A message to a connection from its own tasks, or from the sender of a direct reply.
#[derive(Debug)]
pub(crate) enum Posted {
    /// The result of a request.
    Answer(ChannelId, ChannelAnswer),
    /// The result of a `basic.get` on this queue.
    Got(ChannelId, QueueId, ChannelAnswer),
    /// A queue was declared, exclusively for this connection if `exclusive`.
    Declared {
        channel: ChannelId,
        answer: ChannelAnswer,
        exclusive: Option<QueueId>,
    },
    /// The current step of the channel's commit with this number has ended.
    Commit(ChannelId, u64, CommitProgress),
    /// The channel's resources have been released.
    ChannelClosed(ChannelId),
    /// The connection's resources have been released.
    AllClosed,
    /// The node holds the topology's lease again.
    LeaseRenewed,
    /// A result for a consumer.
    Consumer(ConsumerId, ConsumerResult),
    /// A consumer's read has ended. This does not wait for its place among the pending work.
    Read(ConsumerId, Box<FinishedRead>),
    /// A direct reply.
    Reply(DirectReply),
}

/// The end of a step of a commit.
#[derive(Debug)]
pub(crate) enum CommitProgress {
    /// The broker sets that do not decide it would accept their parts.
    Checked,
    /// It has taken effect in the deciding set, which has given these numbers to the publishes for others.
    Decided(Vec<CommittedNumbers>),
    /// Nothing of it has taken effect.
    Refused(CommitRefusal),
    /// Nothing of it has taken effect, because one of its queues has moved meanwhile. The connection begins it again.
    Outdated,
    /// A queue or a broker set has not confirmed its part.
    Unknown,
    /// Everything has been stored.
    Complete,
}

/// The result of a consumer's wait.
#[derive(Debug)]
pub(crate) enum ConsumerResult {
    /// The answer to its `basic.consume`.
    Subscribed(ChannelId, ChannelAnswer),
    /// Its `basic.consume` found that the queue's draining home no longer has the queue.
    HomeGone(ChannelId),
    /// Its `basic.cancel` has detached it.
    Unsubscribed(ChannelId, HandoverCount),
    /// The broker sets have applied its link credit.
    CreditSet(CreditReply),
    /// Its drain must be repeated, because its queue is requeuing many messages.
    DrainPostponed,
    /// The result of a read by its stream cursor of this generation.
    StreamRead(u32, Option<Box<StreamView>>),
    /// Its no-ack deliveries up to this number may be sent.
    Announced(u64),
    /// The pause after its failed read or announcement has ended.
    RetryDue,
    /// It is a no-ack consumer, and its queue was deleted.
    QueueDeleted,
    /// It is a no-ack consumer, its broker set has cancelled it, and nothing more may be sent to it.
    Cancelled,
    /// A lease whose messages could not be read is due to be given back.
    Unreadable(SetId, Delivery),
}

/// An item in the connection's ordered queue of deliveries and results.
#[derive(Debug)]
pub(crate) enum Work {
    /// Send this consumer's deliveries, up to this place in its list.
    Send(ConsumerId, u64),
    /// Send this consumer's pooled messages, as far as its prefetch allows.
    Next(ConsumerId),
    /// Read the next messages of this consumer's stream.
    ReadStream(ConsumerId),
    /// Repeat a `basic.get` that waited for a lease pool.
    Get {
        channel: ChannelId,
        queue: String,
    },
    Posted(Posted),
}

impl Work {
    /// Returns the consumer whose earlier work this must follow.
    fn consumer(&self) -> Option<ConsumerId> {
        match self {
            Self::Send(consumer, _)
            | Self::Next(consumer)
            | Self::ReadStream(consumer)
            | Self::Posted(Posted::Consumer(consumer, _)) => Some(*consumer),
            Self::Get { .. } | Self::Posted(_) => None,
        }
    }
}

/// Everything through which the parts of a connection act. They receive this, and not each other.
pub(crate) struct ClientIo<F: ?Sized = dyn Frontend> {
    pub node: Arc<Broker>,
    pub context: ClientContext,
    pub work: PendingWork,
    pub tasks: RequestTasks,
    /// Whether the client can no longer receive anything. Its consumers then hold their deliveries until the close returns them.
    pub is_client_gone: bool,
    pub frontend: F,
}

impl ClientIo {
    /// Returns the connection's identity, for work that runs outside its task.
    pub fn caller(&self) -> Caller {
        self.context.caller.clone()
    }

    /// Sends a command at once. Returns `None` if this node does not know the broker set.
    pub fn send_request(&self, set: SetId, command: &Command) -> Option<PendingReply> {
        Some(self.node.cluster.set(set)?.send_request(command))
    }

    /// Returns leased messages to their queue, without counting a failed delivery.
    pub fn requeue(&mut self, set: SetId, delivery: &Delivery) {
        let leases = delivery.first_no..=delivery.last_no();
        let requeue = settle_command(delivery.consumer, leases, SettleOutcome::Requeue);
        self.context.push(set, &requeue);
    }
}

/// The number of handovers that a connection had waited for when it sent a request. A handover repeats the unsent deliveries, so a request
/// whose answer must follow them is repeated too.
pub(crate) type HandoverCount = u32;

/// The broker sets' answer to link credit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CreditReply {
    pub report: CreditReport,
    /// The number of their ready messages.
    pub ready: u64,
    pub handovers: HandoverCount,
}
