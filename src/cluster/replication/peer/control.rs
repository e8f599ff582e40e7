//! Control requests and responses between nodes. Each is encoded as a version, a tag and the fields in order.

mod call;
mod lease;
mod recovery;
mod release;
#[cfg(test)]
mod test;
mod transfer;

use bytes::{BufMut, Bytes};

pub use self::call::ControlError;
pub use self::lease::{LeaseGrant, LeaseRequest};
pub use self::recovery::{RecoveryRequest, RecoveryStep, ReplicaSurvey};
pub use self::release::ReleaseRequest;
pub use self::transfer::{SourceReport, TransferCall, TransferRequest};
use super::NodeIdentity;
use crate::load_report::{ClusterLoad, Decision, LoadCodec, LoadReport};
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{ClusterLevel, NodeId, SetId};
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
    /// Requests the cluster's status, as lines of tab-separated fields. See `run::control`.
    Status,
    /// Requests this node's part of the `Status` response.
    Report,
    /// A node's periodic check-in with the controller. See `run::presence`.
    CheckIn {
        /// The sender.
        node: NodeId,
    },
    /// Asks a set's leader to add a node as a learner. Releases up to 0.2.0 refuse it.
    Follow {
        /// The set of which the node runs a replica that was reassigned.
        set: SetId,
        /// The sender.
        node: NodeId,
    },
    /// Asks a set's leader to release a replica (from feature level 6 on). The response is `Acknowledged` once it has.
    ReleaseReplica(ReleaseRequest),
    /// Requests the highest feature level that the node's release supports. The first release rejects this request.
    Level,
    /// Requests the last known state of a node that is starting. See `run::stale_data`.
    LastSeen {
        /// The sender.
        node: NodeId,
    },
    /// Presents the sender's identity for verification. See `run::neighbours`. Older releases reject this request.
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
    /// See `run::set_recovery`.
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
        /// Whether the stored messages stay in their broker set. Releases up to 0.3.0 ignore this, and always leave them.
        leaves_messages: bool,
        /// The broker set of the only partition to move (feature level 7).
        from: Option<SetId>,
    },
    /// See `run::moves::transfer`.
    Transfer(TransferRequest),
    /// Asks a member to read a set's token from the bucket. The response is `Text`, or `Acknowledged` if the set has no directory there.
    ReadBucket(SetId),
    /// Asks a member for the fingerprint of its process.
    Fingerprint(SetId),
    /// From the coordinator of a queue move: catch up with the topology, then with this broker set. The response is `Acknowledged`.
    Flush {
        /// The set that the queue leaves.
        set: SetId,
    },
    /// Catch up with the topology, and wait until the queues of the sets that this node leads follow its policies.
    /// Releases up to 0.3.0 refuse it.
    AwaitPolicies,
    /// See `run::sets::topology_lease`.
    Lease(LeaseRequest),
    /// Lets the controller schedule a queue again that an operator has placed.
    Release {
        /// Vhost.
        vhost: String,
        /// Queue.
        queue: String,
    },
    /// A node's periodic load report to the controller. See `run::load`.
    Load(Box<LoadReport>),
    /// Requests this node's statistics. The payload is opaque to this layer.
    Stats(Bytes),
}

/// The response to a [`PeerRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerResponse {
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
    /// The response to `AwaitPolicies`: the sets whose queues follow them.
    Sets(Vec<SetId>),
    /// The response to the renewal of a lease.
    Lease(LeaseGrant),
    /// The response to [`RecoveryStep::Survey`].
    Survey(ReplicaSurvey),
    /// The response of a transfer's source.
    Source(SourceReport),
    /// The response to `Fingerprint`, with the ID of the set's last report of fingerprints that the member has applied.
    Fingerprint(u64, u64),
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
    /// The response to `Stats`.
    Stats(Bytes),
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    out.put_blob(text.as_bytes());
}

fn put_sets(out: &mut Vec<u8>, sets: &[SetId]) {
    out.put_varint(sets.len() as u64);
    sets.iter().for_each(|set| out.put_u32_le(set.0));
}

fn get_sets(reader: &mut Reader<'_>) -> Result<Vec<SetId>, Truncated> {
    (0..reader.varint()?)
        .map(|_| reader.u32().map(SetId))
        .collect()
}

fn put_formation(out: &mut Vec<u8>, formation: &Formation) {
    let mut bytes = Vec::new();
    formation.encode(&mut bytes);
    out.put_blob(&bytes);
}

fn get_formation(reader: &mut Reader<'_>) -> Result<Formation, Truncated> {
    Formation::decode(&mut Reader::new(reader.blob()?)).map_err(|_| Truncated)
}

impl PeerRequest {
    const IDENTIFY_TAG: u8 = 11;

    /// Decodes a request only if it is a probe or a step of a recovery.
    pub(super) fn decode_for_recovery(frame: &Bytes) -> Option<Self> {
        let is_wanted = matches!(
            frame[..],
            [VERSION, Self::IDENTIFY_TAG | RecoveryRequest::TAG, ..]
        );
        is_wanted.then(|| Self::decode(frame).ok()).flatten()
    }

    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        match self {
            Self::Hello => out.put_u8(1),
            Self::Join {
                name,
                address,
                token,
            } => {
                out.put_u8(2);
                put_text(&mut out, name);
                put_text(&mut out, address);
                out.put_u64_le(*token);
            }
            Self::JoinOther { member } => {
                out.put_u8(9);
                put_text(&mut out, member);
            }
            Self::Status => out.put_u8(3),
            Self::Report => out.put_u8(7),
            Self::CheckIn { node } => {
                out.put_u8(8);
                out.put_varint(node.0);
            }
            Self::Follow { set, node } => {
                out.put_u8(20);
                out.put_u32_le(set.0);
                out.put_varint(node.0);
            }
            Self::ReleaseReplica(request) => {
                out.put_u8(70);
                request.encode(&mut out);
            }
            Self::Level => out.put_u8(10),
            Self::LastSeen { node } => {
                out.put_u8(12);
                out.put_varint(node.0);
            }
            Self::Identify(identity) => {
                out.put_u8(Self::IDENTIFY_TAG);
                out.put_varint(identity.node.0);
                put_text(&mut out, &identity.name);
                out.put_varint(identity.incarnation);
                out.put_flag(identity.announced);
                out.put_flag(identity.stopping);
                // Releases before 0.4.0 neither send nor read this byte.
                if !identity.reached {
                    out.put_flag(false);
                }
            }
            Self::Drain { node, drain } => {
                out.put_u8(4);
                put_text(&mut out, node);
                out.put_flag(*drain);
            }
            Self::Forget { node } => {
                out.put_u8(5);
                put_text(&mut out, node);
            }
            Self::Place {
                vhost,
                queue,
                sets,
                parts,
                leaves_messages,
                from,
            } => {
                out.put_u8(6);
                put_text(&mut out, vhost);
                put_text(&mut out, queue);
                put_sets(&mut out, sets);
                out.put_u32_le(*parts);
                out.extend(
                    (*leaves_messages || from.is_some()).then_some(u8::from(*leaves_messages)),
                );
                from.iter().for_each(|set| out.put_u32_le(set.0));
            }
            Self::Transfer(request) => {
                out.put_u8(44);
                request.encode(&mut out);
            }
            Self::ReadBucket(set) => {
                out.put_u8(47);
                out.put_u32_le(set.0);
            }
            Self::Flush { set } => {
                out.put_u8(40);
                out.put_u32_le(set.0);
            }
            Self::Lease(request) => {
                out.put_u8(42);
                request.encode(&mut out);
            }
            Self::Recover(request) => {
                out.put_u8(RecoveryRequest::TAG);
                request.encode(&mut out);
            }
            Self::AwaitPolicies => out.put_u8(41),
            Self::Fingerprint(set) => {
                out.put_u8(48);
                out.put_u32_le(set.0);
            }
            Self::Load(report) => {
                out.put_u8(80);
                report.put(&mut out);
            }
            Self::Release { vhost, queue } => {
                out.put_u8(81);
                put_text(&mut out, vhost);
                put_text(&mut out, queue);
            }
            Self::Stats(request) => {
                out.put_u8(32);
                out.put_blob(request);
            }
        }
        out.into()
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid request of this version.
    pub fn decode(bytes: &[u8]) -> Result<Self, Truncated> {
        let mut reader = Reader::new(bytes);
        if reader.u8()? != VERSION {
            return Err(Truncated);
        }
        Ok(match reader.u8()? {
            1 => Self::Hello,
            2 => Self::Join {
                name: reader.text()?,
                address: reader.text()?,
                token: reader.u64()?,
            },
            9 => Self::JoinOther {
                member: reader.text()?,
            },
            3 => Self::Status,
            7 => Self::Report,
            8 => Self::CheckIn {
                node: NodeId(reader.varint()?),
            },
            20 => Self::Follow {
                set: SetId(reader.u32()?),
                node: NodeId(reader.varint()?),
            },
            70 => Self::ReleaseReplica(ReleaseRequest::decode(&mut reader)?),
            10 => Self::Level,
            12 => Self::LastSeen {
                node: NodeId(reader.varint()?),
            },
            Self::IDENTIFY_TAG => Self::Identify(NodeIdentity {
                node: NodeId(reader.varint()?),
                name: reader.text()?,
                incarnation: reader.varint()?,
                announced: reader.flag()?,
                stopping: reader.flag()?,
                reached: reader.is_empty() || reader.flag()?,
            }),
            4 => Self::Drain {
                node: reader.text()?,
                drain: reader.flag()?,
            },
            5 => Self::Forget {
                node: reader.text()?,
            },
            6 => {
                let (vhost, queue) = (reader.text()?, reader.text()?);
                let sets = get_sets(&mut reader)?;
                Self::Place {
                    vhost,
                    queue,
                    sets,
                    parts: reader.u32()?,
                    leaves_messages: reader.u8() == Ok(1),
                    from: reader.u32().ok().map(SetId),
                }
            }
            32 => Self::Stats(Bytes::copy_from_slice(reader.blob()?)),
            80 => Self::Load(Box::new(LoadCodec::get(&mut reader)?)),
            81 => Self::Release {
                vhost: reader.text()?,
                queue: reader.text()?,
            },
            41 => Self::AwaitPolicies,
            47 => Self::ReadBucket(SetId(reader.u32()?)),
            48 => Self::Fingerprint(SetId(reader.u32()?)),
            44 => Self::Transfer(TransferRequest::decode(&mut reader)?),
            RecoveryRequest::TAG => Self::Recover(RecoveryRequest::decode(&mut reader)?),
            42 => Self::Lease(LeaseRequest::decode(&mut reader)?),
            40 => Self::Flush {
                set: SetId(reader.u32()?),
            },
            _ => return Err(Truncated),
        })
    }
}

impl PeerResponse {
    /// Encodes the response.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        match self {
            Self::Hello {
                name,
                token,
                peers,
                formed,
            } => {
                out.put_u8(1);
                put_text(&mut out, name);
                out.put_u64_le(*token);
                out.put_varint(peers.len() as u64);
                for peer in peers {
                    put_text(&mut out, peer);
                }
                out.put_flag(formed.is_some());
                if let Some(formation) = formed {
                    put_formation(&mut out, formation);
                }
            }
            Self::Joined(node, formation) => {
                out.put_u8(2);
                out.put_varint(node.0);
                put_formation(&mut out, formation);
            }
            Self::Acknowledged => out.put_u8(5),
            Self::Fingerprint(fingerprint, last_report) => {
                out.put_u8(48);
                out.put_u64_le(*fingerprint);
                out.put_u64_le(*last_report);
            }
            Self::Source(report) => {
                out.put_u8(44);
                report.encode(&mut out);
            }
            Self::Survey(survey) => {
                out.put_u8(43);
                survey.encode(&mut out);
            }
            Self::Lease(grant) => {
                out.put_u8(42);
                grant.encode(&mut out);
            }
            Self::Sets(sets) => {
                out.put_u8(41);
                put_sets(&mut out, sets);
            }
            Self::Level(level) => {
                out.put_u8(6);
                out.put_u8(level.0);
            }
            Self::LastSeen { incarnation, held } => {
                out.put_u8(7);
                out.put_varint(*incarnation);
                out.put_varint(held.len() as u64);
                for (set, index) in held {
                    out.put_u32_le(set.0);
                    out.put_varint(*index);
                }
            }
            Self::Text(text) => {
                out.put_u8(3);
                put_text(&mut out, text);
            }
            Self::Refused(reason) => {
                out.put_u8(4);
                put_text(&mut out, reason);
            }
            Self::Load(summary, decisions) => {
                out.put_u8(80);
                summary.put(&mut out);
                decisions.put(&mut out);
            }
            Self::Stats(stats) => {
                out.put_u8(32);
                out.put_blob(stats);
            }
        }
        out.into()
    }

    /// Decodes a response.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid response of this version.
    pub fn decode(bytes: &[u8]) -> Result<Self, Truncated> {
        let mut reader = Reader::new(bytes);
        if reader.u8()? != VERSION {
            return Err(Truncated);
        }
        Ok(match reader.u8()? {
            1 => {
                let (name, token) = (reader.text()?, reader.u64()?);
                let mut peers = Vec::new();
                for _ in 0..reader.varint()? {
                    peers.push(reader.text()?);
                }
                let formed = match reader.flag()? {
                    true => Some(get_formation(&mut reader)?),
                    false => None,
                };
                Self::Hello {
                    name,
                    token,
                    peers,
                    formed,
                }
            }
            2 => Self::Joined(NodeId(reader.varint()?), get_formation(&mut reader)?),
            3 => Self::Text(reader.text()?),
            4 => Self::Refused(reader.text()?),
            32 => Self::Stats(Bytes::copy_from_slice(reader.blob()?)),
            80 => Self::Load(
                Box::new(LoadCodec::get(&mut reader)?),
                LoadCodec::get(&mut reader)?,
            ),
            5 => Self::Acknowledged,
            48 => Self::Fingerprint(reader.u64()?, reader.u64()?),
            44 => Self::Source(SourceReport::decode(&mut reader)?),
            43 => Self::Survey(ReplicaSurvey::decode(&mut reader)?),
            42 => Self::Lease(LeaseGrant::decode(&mut reader)?),
            41 => Self::Sets(get_sets(&mut reader)?),
            6 => Self::Level(ClusterLevel(reader.u8()?)),
            7 => {
                let incarnation = reader.varint()?;
                let mut held = Vec::new();
                for _ in 0..reader.varint()? {
                    held.push((SetId(reader.u32()?), reader.varint()?));
                }
                Self::LastSeen { incarnation, held }
            }
            _ => return Err(Truncated),
        })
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
