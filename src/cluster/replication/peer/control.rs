//! Control requests and responses between nodes. Each is encoded as a version, a tag and the fields in order.

mod call;
mod lease;
mod recovery;
mod release;
#[cfg(test)]
mod test;
mod transfer;

use bytes::Bytes;

pub use self::call::ControlError;
pub use self::lease::{LeaseGrant, LeaseRequest};
pub use self::recovery::{RecoveryRequest, RecoveryStep, ReplicaSurvey, ZoneStage};
pub use self::release::ReleaseRequest;
pub use self::transfer::{SourceReport, TransferCall, TransferRequest};
use super::{BucketAccess, NodeCondition, NodeIdentity};
use crate::load_report::{ClusterLoad, Decision, LoadReport};
use leveret_api_types::status::ClusterStatus;
use leveret_base::coding::{
    CodecError, Fixed, Format, List, Maybe, Nested, Plain, Reader, Stored, Trailing,
};
use leveret_base::{ClusterLevel, NodeId, QueueId, SetId};
use leveret_base::{fields, variants};
use leveret_queue::set::Reply;
use leveret_runtime::audit::{self, Name};
use leveret_topology::Formation;

const VERSION: u8 = 1;

/// A control request to a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerRequest {
    /// Requests a node's identity and the cluster that it belongs to. Sent by a node that has not joined one yet.
    Hello,
    /// Requests that the sender be added to the cluster.
    Join {
        /// Node name.
        name: String,
        /// The address at which peers reach the node.
        address: String,
        /// The token that identifies its data directory.
        token: u64,
    },
    /// From an operator: leave the current cluster and join the cluster of `member`.
    JoinOther {
        /// The address of a member of the other cluster.
        member: String,
    },
    /// From a member: tells the node at the address of a missing member, which may have lost its disk, where its cluster is.
    Recall {
        /// The name of the missing member.
        name: String,
        /// The token of its data directory.
        token: u64,
        /// The sender's address.
        member: String,
    },
    /// Asks a lone node how much it has to lose. Releases before 0.6.0 reject this request.
    Usage,
    /// Requests the cluster's status. See [`PeerResponse::into_status`].
    Status,
    /// Requests this node's part of the `Status` response.
    Report,
    /// A node's periodic check-in with the controller. See `leveret_control::presence`.
    CheckIn {
        /// The sender.
        node: NodeId,
    },
    /// Asks a set's leader to release a replica. The response is `Acknowledged` once it has.
    ReleaseReplica(ReleaseRequest),
    /// Requests the highest feature level that the node's release supports.
    Level,
    /// Asks whether the node holds the feature level. The response is `Acknowledged` if it does.
    HoldsLevel,
    /// Requests the last known state of a node that is starting. See `leveret_control::membership::startup`.
    LastSeen {
        /// The sender.
        node: NodeId,
    },
    /// Presents the sender's identity for verification. See `leveret_control::neighbours`.
    Identify(NodeIdentity),
    /// Drains a node by moving its replicas and leaderships to other nodes, or undrains it.
    Drain {
        /// The node's name.
        node: String,
        /// True to drain the node, false to undrain it.
        drain: bool,
    },
    /// Removes a node from the cluster permanently.
    Forget {
        /// The node's name.
        node: String,
    },
    /// See `leveret_control::set_recovery`.
    Recover(RecoveryRequest),
    /// Move a queue to another set, or spread it over several.
    Place {
        /// Vhost.
        vhost: String,
        /// Queue.
        queue: String,
        /// The target broker sets. If empty, the controller chooses `parts` of them.
        sets: Vec<SetId>,
        /// The number of partitions, if `sets` is empty.
        parts: u32,
        /// Whether the stored messages stay in their broker set.
        leaves_messages: bool,
        /// The broker set of the only partition to move.
        from: Option<SetId>,
    },
    /// See `leveret_control::moves::transfer`.
    Transfer(TransferRequest),
    /// Asks a member to read a set's token from the bucket. The response is `Text`, or `Acknowledged` if the set has no directory there.
    ReadBucket(SetId),
    /// From the coordinator of a queue move: catch up with the topology, then with this broker set. The response is `Acknowledged`.
    Flush {
        /// The set that the queue leaves.
        set: SetId,
    },
    /// Asks a set's leader for the counts of a queue. See `leveret_control::sets::counts`.
    Count(SetId, QueueId),
    /// Catch up with the topology, and wait until the queues of the sets that this node leads follow its policies.
    AwaitPolicies,
    /// See `leveret_control::sets::topology_lease`.
    Lease(LeaseRequest),
    /// Lets the controller schedule a queue again that an operator has placed.
    Release {
        /// Vhost.
        vhost: String,
        /// Queue.
        queue: String,
    },
    /// A node's periodic load report to the controller. See `leveret_control::load`.
    Load(Box<LoadReport>),
    /// A request to a service above this layer. See `leveret_control::ServiceRequest`.
    Service(PeerService, Bytes),
    /// The same, in the [form of release 0.5.0](super::legacy::services).
    BareService(Bytes),
}

/// The services of a node. Each has one type of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "each is described at its request")]
pub enum PeerService {
    Management,
    StreamRead,
    StreamAddress,
    ShardRead,
    ConsumerActivity,
    ReceiveAttempt,
    CloseClient,
}

/// The response to a [`PeerRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerResponse {
    /// The response to [`PeerRequest::Usage`].
    Usage(NodeUsage),
    /// The response to `Hello`.
    Hello {
        /// Node name.
        name: String,
        /// The token that identifies its data directory.
        token: u64,
        /// The peer addresses that it is configured to form a cluster with, sorted.
        peers: Vec<String>,
        /// Its cluster, if it has one.
        formed: Option<Formation>,
    },
    /// The response to `Join`: the new node's ID and the cluster's members.
    Joined(NodeId, Formation),
    /// The successful response to `CheckIn`, `Identify` and `Flush`.
    Acknowledged,
    /// The successful response to `Identify`.
    Condition(NodeCondition),
    /// The response to `AwaitPolicies`: the sets whose queues follow them.
    Sets(Vec<SetId>),
    /// The response to the renewal of a lease.
    Lease(LeaseGrant),
    /// The response to [`RecoveryStep::Survey`].
    Survey(ReplicaSurvey),
    /// The response of a transfer's source.
    Source(SourceReport),
    /// The response to `Count`.
    Counts(Box<Reply>),
    /// The response to `Level`.
    Level(ClusterLevel),
    /// The response to `LastSeen`.
    LastSeen {
        /// The starting node's latest incarnation, or 0 if it has none.
        incarnation: u64,
        /// The broker sets that the responder leads, each with the last log index that the starting node had.
        held: Vec<(SetId, u64)>,
    },
    /// Human-readable text. In response to `Identify`, it describes the problem with the sender's identity.
    Text(String),
    /// The request was rejected for this reason.
    Refused(String),
    /// The response to `Load`: the controller's summary, and the decisions that the sender does not know yet.
    Load(Box<ClusterLoad>, Vec<Decision>),
    /// The response of a service.
    Service(Bytes),
    /// The response to `Status` and `Report`.
    Status(Box<ClusterStatus>),
}

/// How much a lone node has to lose by joining another cluster, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeUsage {
    /// It holds no client's data.
    Unused,
    /// It has already yielded to another cluster.
    Apart,
    /// It has no queue, but may have other definitions.
    Definitions,
    /// It has this many queues, which are empty.
    Queues(u64),
    /// It has messages, and this many queues.
    Messages(u64),
}

variants!(NodeUsage { 0 => Unused, 1 => Apart, 2 => Definitions, 3 => Queues(count), 4 => Messages(count) });
variants!(PeerService {
    0 => Management, 1 => StreamRead, 2 => StreamAddress, 3 => ShardRead, 4 => ConsumerActivity, 5 => ReceiveAttempt, 6 => CloseClient,
});
// The tags 20 and 48 are reserved.
variants!(PeerRequest {
    1 => Hello,
    2 => Join { name, address, token as Fixed },
    3 => Status,
    4 => Drain { node, drain },
    5 => Forget { node },
    6 => Place { vhost, queue, sets as List<Fixed>, parts as Fixed, leaves_messages as Trailing, from as IfPresent },
    7 => Report,
    8 => CheckIn { node },
    9 => JoinOther { member },
    10 => Level,
    11 => Identify(identity),
    12 => LastSeen { node },
    13 => HoldsLevel,
    14 => Recall { name, token as Fixed, member },
    15 => Usage,
    32 => BareService(request),
    33 => Service(service, request),
    40 => Flush { set as Fixed },
    41 => AwaitPolicies,
    42 => Lease(request),
    43 => Recover(request),
    44 => Transfer(request),
    47 => ReadBucket(set as Fixed),
    49 => Count(set as Fixed, queue),
    70 => ReleaseReplica(request),
    80 => Load(report),
    81 => Release { vhost, queue },
});
variants!(PeerResponse {
    1 => Hello { name, token as Fixed, peers, formed as Maybe<Nested> },
    2 => Joined(node, formation as Nested),
    3 => Text(text),
    4 => Refused(reason),
    5 => Acknowledged,
    6 => Level(level),
    7 => LastSeen { incarnation, held as List<(Fixed, Plain)> },
    8 => Condition(condition),
    9 => Usage(usage),
    10 => Status(status as AsJson),
    32 => Service(response),
    41 => Sets(sets as List<Fixed>),
    42 => Lease(grant),
    43 => Survey(survey),
    44 => Source(report),
    49 => Counts(reply),
    80 => Load(summary, decisions),
});
fields!(NodeCondition {
    is_serving,
    is_stalled,
    last_write,
    bucket
});
variants!(BucketAccess { 0 => Unknown, 1 => Working, 2 => Lacking });
fields!(NodeIdentity { node, name, incarnation, announced, stopping, reached as IfPresent });

struct AsJson;

impl Format<Box<ClusterStatus>> for AsJson {
    fn put(status: &Box<ClusterStatus>, out: &mut Vec<u8>) {
        serde_json::to_string(status).unwrap_or_default().put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Box<ClusterStatus>, CodecError> {
        serde_json::from_str(&String::get(from)?).map_err(|_| CodecError::Inconsistent)
    }
}

/// A last field that is written only if it has news for the recipient.
struct IfPresent;

impl Format<Option<SetId>> for IfPresent {
    fn put(set: &Option<SetId>, out: &mut Vec<u8>) {
        set.iter().for_each(|set| Fixed::put(set, out));
    }

    fn get(from: &mut Reader<'_>) -> Result<Option<SetId>, CodecError> {
        Ok(Fixed::get(from).ok())
    }
}

/// A missing flag is true.
impl Format<bool> for IfPresent {
    fn put(flag: &bool, out: &mut Vec<u8>) {
        out.extend((!flag).then_some(0));
    }

    fn get(from: &mut Reader<'_>) -> Result<bool, CodecError> {
        Ok(from.is_empty() || from.flag()?)
    }
}

fn with_version(message: &impl Stored) -> Bytes {
    let mut out = vec![VERSION];
    message.put(&mut out);
    out.into()
}

fn after_version<T: Stored>(bytes: &[u8]) -> Result<T, CodecError> {
    let mut reader = Reader::new(bytes);
    match reader.u8()? {
        VERSION => T::get(&mut reader),
        other => Err(CodecError::UnknownVersion(other)),
    }
}

impl PeerRequest {
    /// Decodes a request only if it is a probe or a step of a recovery.
    pub(super) fn decode_for_recovery(frame: &Bytes) -> Option<Self> {
        // These are the tags of `Identify` and `Recover`. Other requests may be large.
        let is_wanted = matches!(frame[..], [VERSION, 11 | 43, ..]);
        is_wanted.then(|| Self::decode(frame).ok()).flatten()
    }

    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        with_version(self)
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid request of this version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        after_version(bytes)
    }
}

impl PeerResponse {
    /// Returns the status in a response to `Status` or `Report`.
    #[must_use]
    pub fn into_status(self) -> Option<ClusterStatus> {
        match self {
            Self::Status(status) => Some(*status),
            Self::Text(lines) => super::legacy::status::from_lines(&lines),
            _ => None,
        }
    }

    /// Encodes the response.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        with_version(self)
    }

    /// Decodes a response.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid response of this version.
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        after_version(bytes)
    }
}

/// Describes the change that a request makes, for the audit log. Returns `None` for requests that change nothing.
fn describe_change(request: &PeerRequest) -> Option<String> {
    Some(match request {
        PeerRequest::Join { name, address, .. } => {
            format!("add node {} at {}", Name(name), Name(address))
        }
        PeerRequest::JoinOther { member } => format!("join the cluster of {}", Name(member)),
        PeerRequest::Drain { node, drain: true } => format!("drain node {}", Name(node)),
        PeerRequest::Drain { node, drain: false } => format!("undrain node {}", Name(node)),
        PeerRequest::Forget { node } => format!("forget node {}", Name(node)),
        PeerRequest::Recover(RecoveryRequest {
            set,
            step: RecoveryStep::Confirm { .. },
        }) => format!("recover set {set}"),
        PeerRequest::Place { vhost, queue, .. } => {
            format!("move queue {} in vhost {}", Name(queue), Name(vhost))
        }
        PeerRequest::Release { vhost, queue } => {
            format!("release queue {} in vhost {}", Name(queue), Name(vhost))
        }
        _ => return None,
    })
}

/// Writes an audit event for a cluster change requested by a caller that holds the cluster secret.
pub fn audit(request: &[u8], response: &[u8], from: &dyn std::fmt::Display) {
    let Some(action) = PeerRequest::decode(request)
        .ok()
        .as_ref()
        .and_then(describe_change)
    else {
        return;
    };
    let refused = match PeerResponse::decode(response) {
        Ok(PeerResponse::Refused(reason)) => Some(reason),
        _ => None,
    };
    audit::record("leveret cluster", from, &action, refused.as_deref());
}
