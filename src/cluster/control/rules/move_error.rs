//! The reasons for which a queue is not moved. Each text follows "cannot move QUEUE: ".

use leveret_base::SetId;

/// The reason for which a move, spread or gather was refused or failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum MoveError {
    #[error("its tiered messages cannot be copied: {0}")]
    Bucket(String),
    #[error("no such queue")]
    NoSuchQueue,
    #[error("it was deleted")]
    Deleted,
    #[error("there is no broker set {0}; `leveret cluster status` lists the sets")]
    NoSuchSet(SetId),
    #[error("it has no partition in broker set {0}")]
    NoPartition(SetId),
    #[error("it already has a partition in broker set {0}; choose another set")]
    HasPartition(SetId),
    #[error(
        "its partition in broker set {0} is moving; try again when `leveret cluster status` no longer shows that"
    )]
    OtherPartitionMoves(SetId),
    #[error("this node is still starting; try again")]
    Starting,
    #[error("exclusive and transient queues stay on the node that declared them")]
    Local,
    #[error("a stream keeps all its messages in one broker set, which assigns its offsets")]
    Stream,
    #[error("a shard of MQTT keeps its sessions and retained messages in one broker set")]
    MqttShard,
    #[error("it has {0}, which cannot be guaranteed across several broker sets")]
    NotSpreadable(&'static str),
    #[error("it has {0}, so it cannot leave its stored messages behind")]
    NotEmpty(&'static str),
    #[error("it has {0} and delayed messages; try again when they are delivered")]
    Delayed(&'static str),
    #[error(
        "broker set {0} still holds messages from an earlier move; try again when they are consumed"
    )]
    TargetNotEmpty(SetId),
    #[error("broker set {0} does not respond; check that it has a quorum")]
    SetUnavailable(SetId),
    #[error(
        "the cluster's topology does not respond; check that a quorum of its voters is reachable"
    )]
    NoTopology,
    #[error(
        "node {0} does not respond and may have publishes in flight; try again when it is back, \
         or after consumer_disconnected_timeout"
    )]
    NodeUnreachable(String),
    #[error("another node has taken over the move; `leveret cluster status` shows its progress")]
    Superseded,
    #[error(
        "the request timed out, and the move may still complete; `leveret cluster status` shows its progress"
    )]
    TimedOut,
    #[error("broker set {set} needs {} MiB for it, but has only {} MiB until a disk alarm", needed >> 20, free >> 20)]
    NoSpace { set: SetId, needed: u64, free: u64 },
    #[error("no member of broker set {0} can read its messages")]
    Unreadable(SetId),
    #[error("node {0} does not respond, or has not finished an operation on the queue")]
    NodeBusy(String),
    #[error("it has a consumer on an unreachable node, or is still requeueing messages")]
    InUse,
    #[error(
        "the move was cancelled; `leveret cluster status` or the log of the leader of broker set {0} has the reason"
    )]
    RolledBack(SetId),
    #[error("copying its {} MiB would take longer than the load is likely to last", .0 >> 20)]
    TooLarge(u64),
    #[error("the copy does not catch up with its publishers")]
    Outpaced,
    #[error(
        "its groups still have messages from before its last move; try again when they are consumed"
    )]
    GroupsAreDivided,
    #[error(
        "the clock of one of the two broker sets has jumped or has never been set; check the time on their nodes"
    )]
    WrongClock,
    #[error(
        "the replica of broker set {0} in another zone is down or does not keep up with the copy"
    )]
    NoDistantCopy(SetId),
    #[error("no other broker set has a quorum")]
    NoHealthySet,
    #[error("{0}")]
    Topology(String),
}
