//! Heartbeats between nodes, which replace the Raft heartbeats of all [quiet](super::quiet) sets.
//!
//! One task per node sends one request per interval to each node that is a member of a quiet set led here. The request lists a claim for
//! each such set, and the response says which claims were accepted. The recipient remembers nothing about earlier requests, so a restart or
//! a lost message needs no special handling. The same task checks the time limits of the node's quiet replicas.
//!
//! | Message | Fields |
//! | --- | --- |
//! | Request | version; the sender's node ID; for each claim: set, term and last index, all as varints |
//! | Response | version; for each claim: one byte, which is 1 if it was accepted |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::codec::{self, RaftCodecError};
use super::quiet::{Claim, HeartbeatDuty, Quiet};
use super::{Group, Peer, TransportError};
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{NodeId, SetId};

/// The heartbeats that one node sends for its quiet replicas. See [`super::Transport::node_heartbeats`].
#[derive(Default)]
pub struct NodeHeartbeats(Mutex<HeartbeatState>);

#[derive(Default)]
struct HeartbeatState {
    /// The quiet replicas. One that has woken is removed in the next round.
    replicas: BTreeMap<SetId, Arc<Quiet>>,
    task_running: bool,
    /// The nodes that were sent a heartbeat within the interval for learners, and when.
    recently_sent: BTreeMap<NodeId, Instant>,
}

/// One request to another node.
struct NodeHeartbeat {
    to: Peer,
    to_voter: bool,
    claims: Vec<(Claim, Arc<Quiet>)>,
}

impl NodeHeartbeats {
    /// Takes over the heartbeats and time limits of a replica until it wakes.
    pub(super) fn add(self: &Arc<Self>, set: SetId, replica: &Arc<Quiet>) {
        let mut state = self.0.lock();
        state.replicas.insert(set, Arc::clone(replica));
        if !std::mem::replace(&mut state.task_running, true) {
            tokio::spawn(Arc::clone(self).run(replica.timing.voter_interval));
        }
    }

    /// Runs until no replica is quiet. Each request has a time limit, which bounds the number in flight.
    async fn run(self: Arc<Self>, period: Duration) {
        let mut clock = interval(period);
        clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut in_flight = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = in_flight.next() => {}
                _ = clock.tick() => match self.next_round() {
                    Some(round) => in_flight.extend(round.into_iter().map(|heartbeat| self.send(heartbeat))),
                    None => return,
                },
            }
        }
    }

    /// Checks every quiet replica, and returns the heartbeats that are due. Returns `None` if no replica is quiet.
    fn next_round(&self) -> Option<Vec<NodeHeartbeat>> {
        let (mut state, now) = (self.0.lock(), Instant::now());
        let mut round = BTreeMap::new();
        state.replicas.retain(|_, replica| {
            let leader = match replica.check(now) {
                HeartbeatDuty::None => return false,
                HeartbeatDuty::Listen => return true,
                HeartbeatDuty::Send(leader) => leader,
            };
            for (peer, votes) in &leader.members {
                let heartbeat = round.entry(peer.node).or_insert_with(|| NodeHeartbeat {
                    to: peer.clone(),
                    to_voter: false,
                    claims: Vec::new(),
                });
                heartbeat.to_voter |= votes;
                heartbeat.claims.push((leader.claim, Arc::clone(replica)));
            }
            true
        });
        state.task_running = !state.replicas.is_empty();
        let learner_interval = state.replicas.values().next()?.timing.learner_interval;
        let sent = &mut state.recently_sent;
        sent.retain(|_, at| now - *at < learner_interval);
        round.retain(|node, heartbeat| heartbeat.to_voter || !sent.contains_key(node));
        sent.extend(round.keys().map(|node| (*node, now)));
        Some(round.into_values().collect())
    }

    async fn send(&self, NodeHeartbeat { to, claims, .. }: NodeHeartbeat) {
        let Some((_, first)) = claims.first() else {
            return;
        };
        let sent = Instant::now();
        let request = encode_request(first.node, claims.iter().map(|(claim, _)| *claim));
        let response = first.transport.node_heartbeat(&to, request);
        // Without a response, the time since the last contact grows, as it does when a Raft heartbeat is lost.
        let Ok(Ok(response)) = timeout(first.timing.lease, response).await else {
            return;
        };
        let answers = decode_response(&response);
        for (at, (claim, replica)) in claims.iter().enumerate() {
            if answers.and_then(|answers| answers.get(at)) == Some(&1) {
                replica.record_accepted(*claim, to.node, sent);
            } else if replica.is_quiet_leader() {
                replica.wake();
            }
        }
    }

    /// Handles another node's heartbeat: see [`super::Transport::node_heartbeat`]. `replica` finds this node's replica of a set.
    ///
    /// # Errors
    /// The request cannot be decoded.
    pub fn handle(
        request: &[u8],
        replica: impl Fn(SetId) -> Option<Group>,
    ) -> Result<Bytes, TransportError> {
        let (leader, claims) = decode_request(request).map_err(TransportError::other)?;
        let mut response = Vec::with_capacity(1 + claims.len());
        codec::put_version(&mut response);
        for claim in claims {
            let group = replica(claim.set);
            response.put_flag(group.is_some_and(|group| group.accept_claim(leader, claim)));
        }
        Ok(response.into())
    }
}

impl Group {
    /// Whether this replica is quiet: its set is idle, and it runs no timers and exchanges no Raft heartbeats.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.shared().quiet.is_quiet()
    }

    /// Accepts a claim if a Raft heartbeat from `leader` would change nothing here except the election timer.
    fn accept_claim(&self, leader: NodeId, claim: Claim) -> bool {
        let shared = self.shared();
        let last = Some(codec::log_id(claim.term, claim.last));
        let matches = {
            let metrics = self.raft().metrics();
            let current = metrics.borrow_watched();
            (current.current_term, current.current_leader) == (claim.term, Some(leader.0))
                && (current.last_log_index, current.local_committed) == (Some(claim.last), last)
        };
        let accepted = matches && leader != shared.node && shared.may_go_quiet();
        if accepted {
            shared.record_leader_contact();
            shared.quiet.follow();
        }
        accepted
    }
}

fn encode_request(from: NodeId, claims: impl Iterator<Item = Claim>) -> Bytes {
    let mut out = Vec::with_capacity(64);
    codec::put_version(&mut out);
    out.put_varint(from.0);
    for claim in claims {
        out.put_varint(claim.set.0.into());
        out.put_varint(claim.term);
        out.put_varint(claim.last);
    }
    out.into()
}

fn decode_request(request: &[u8]) -> Result<(NodeId, Vec<Claim>), RaftCodecError> {
    let mut reader = Reader::new(request);
    codec::read_version(&mut reader)?;
    let (from, mut claims) = (NodeId(reader.varint()?), Vec::new());
    while !reader.rest().is_empty() {
        claims.push(Claim {
            set: SetId(u32::try_from(reader.varint()?).map_err(|_| Truncated)?),
            term: reader.varint()?,
            last: reader.varint()?,
        });
    }
    Ok((from, claims))
}

fn decode_response(response: &[u8]) -> Option<&[u8]> {
    let mut reader = Reader::new(response);
    codec::read_version(&mut reader).ok()?;
    Some(reader.rest())
}
