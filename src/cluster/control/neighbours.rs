//! Monitors the other members from the beginning of startup, and logs by name which become unreachable or come back. The log also shows an
//! operator why a start is waiting.
//!
//! Once a second, each node sends its identity to the members that [`schedule`] selects (`PeerRequest::Identify`). The recipient compares
//! it with the topology. If the sender was removed from the cluster or has a stale data directory, both nodes log that. A node announces
//! its shutdown, so that it is not reported as lost.
//!
//! A problem is logged only after two consecutive probes have found it, because a single probe may catch a node in transition. Each change
//! is logged once.
//!
//! [`crate::health`] decides what the results mean, and [`crate::elections`] logs leader changes.

mod probe;
mod rounds;
mod schedule;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::health::NodeView;
use crate::options::ClusterOptions;
use leveret_base::{NodeId, PipeId};
use leveret_raft::TransportCause;
use leveret_replication::peer::control::PeerResponse;
use leveret_replication::peer::{BucketAccess, NodeCondition, NodeIdentity};
use leveret_replication::peer::{PeerHub, PeerLinks};
use leveret_replication::topology_replica::SharedTopology;
use leveret_runtime::Supervisor;
use leveret_topology::{NodeRecord, Topology};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest time that a stopping node spends announcing its shutdown.
const SHUTDOWN_NOTICE_TIMEOUT: Duration = Duration::from_millis(300);

/// The problem of a running process that another has replaced. It ends that process.
const REPLACED: &str = "a copy of its data directory has started at its address, and has taken its place; do not start both again";

/// Returns advice for an error that will not resolve by itself.
pub(super) fn advice(cause: TransportCause) -> Option<&'static str> {
    Some(match cause {
        TransportCause::WrongSecret => {
            "the two nodes have different secrets. Give both the same leveret.cluster.secret (or RABBITMQ_ERLANG_COOKIE), \
             or let each accept the other's with leveret.cluster.accepted_secret, and restart the one that was wrong"
        }
        TransportCause::OtherKindOfTls => {
            "only one of the two nodes has the keys leveret.cluster.tls.*. While some nodes lack them, the others need \
         leveret.cluster.tls.mode = accept"
        }
        TransportCause::WithoutTls => {
            "it runs a release before 0.6.0, or is another program. A new node of this release can join only through an upgraded member"
        }
        TransportCause::Certificate => {
            "one of the two nodes refuses the other's certificate. Check the files of leveret.cluster.tls.* on both; the log has the cause"
        }
        TransportCause::OtherCluster => {
            "one of the two nodes uses another cluster's data directory; restart it with its own. If it has lost that, it joins again by \
         itself, or its log says why it cannot"
        }
        TransportCause::UnknownHost => {
            "its host name does not resolve here. That is normal while its pod or container is down"
        }
        TransportCause::DiskStalled => "check the volume of its data directory",
        _ => return None,
    })
}

const CUT_LINK: &str = "the network between the two nodes is at fault";

/// The result of one probe of a member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum ProbeResult {
    #[default]
    Unknown,
    Reachable,
    /// The member did not respond. Includes advice for the operator, if there is any.
    Unreachable(Option<&'static str>),
    /// The member reports that this node cannot be a member, for this reason.
    Rejected(String),
}

/// A change in a member's status that is logged.
#[derive(Clone, Debug, PartialEq, Eq)]
enum StatusChange {
    /// The member has not responded since this node started.
    Missing,
    Lost,
    Recovered,
    Rejected(String),
}

#[derive(Debug, Default)]
struct Neighbour {
    name: String,
    last_result: ProbeResult,
    reported: ProbeResult,
    /// The incarnation that announced its shutdown.
    stopped_incarnation: Option<u64>,
    /// The time at which the first of the probes that it has missed was sent.
    silent_since: Option<Instant>,
    /// The time of its last probe of this node.
    probed_us_at: Option<Instant>,
    /// Its incarnation before the last probe, if its host has refused that connection.
    refused_incarnation: Option<u64>,
    /// Its response to the last probe, and the time at which that probe was sent.
    condition: Option<(NodeCondition, Instant)>,
    /// While its calls take a relay, and that has been logged: the advice for the direct link.
    relay_advice: Option<&'static str>,
}

impl Neighbour {
    fn record_probe(&mut self, result: ProbeResult) -> Option<StatusChange> {
        let confirmed = std::mem::replace(&mut self.last_result, result.clone()) == result;
        let change = match (&result, &self.reported) {
            (ProbeResult::Reachable, ProbeResult::Unreachable(_)) => Some(StatusChange::Recovered),
            (ProbeResult::Reachable, _) => None,
            _ if !confirmed || result == self.reported => return None,
            // Still unreachable, and the new reason needs no action.
            (ProbeResult::Unreachable(None), ProbeResult::Unreachable(_)) => return None,
            (ProbeResult::Unreachable(None), _) if self.stopped_incarnation.is_some() => None,
            (ProbeResult::Unreachable(_), ProbeResult::Unknown | ProbeResult::Unreachable(_)) => {
                Some(StatusChange::Missing)
            }
            (ProbeResult::Unreachable(_), _) => Some(StatusChange::Lost),
            (ProbeResult::Rejected(problem), _) => Some(StatusChange::Rejected(problem.clone())),
            (ProbeResult::Unknown, _) => None,
        };
        if change == Some(StatusChange::Recovered) {
            self.stopped_incarnation = None;
        }
        self.reported = result;
        change
    }

    /// Returns whether the member responded to its last probe and has not announced a shutdown.
    fn is_healthy(&self) -> bool {
        self.last_result == ProbeResult::Reachable && self.stopped_incarnation.is_none()
    }

    fn record_silence(&mut self, result: &ProbeResult, sent_at: Instant) {
        let is_silent = matches!(result, ProbeResult::Unreachable(_));
        self.silent_since = is_silent.then(|| self.silent_since.unwrap_or(sent_at));
    }

    fn view(&self, incarnation: u64, now: Instant) -> NodeView {
        NodeView {
            incarnation,
            is_unreachable: matches!(self.reported, ProbeResult::Unreachable(_)),
            advice: match self.reported {
                ProbeResult::Unreachable(advice) => advice,
                _ => None,
            },
            relay_advice: self.relay_advice,
            probes_missed_for: self.silent_since.map(|since| now - since),
            probe_age: self.probed_us_at.map(|at| now - at),
            is_refused: self.refused_incarnation == Some(incarnation),
            condition: self.condition.map(|(condition, _)| condition),
            ..NodeView::default()
        }
    }

    /// Returns whether a second probe is needed to confirm that the member is lost.
    const fn needs_reprobe(&self) -> bool {
        matches!(self.last_result, ProbeResult::Unreachable(_))
            && !matches!(self.reported, ProbeResult::Unreachable(_))
    }

    /// Records an identity that the member sent. Returns a change if it is shutting down or has restarted.
    fn record_identity(&mut self, identity: &NodeIdentity) -> Option<StatusChange> {
        self.probed_us_at = Some(Instant::now());
        match self.stopped_incarnation {
            None if identity.stopping => {
                self.stopped_incarnation = Some(identity.incarnation);
                Some(StatusChange::Lost)
            }
            Some(stopped_incarnation) if identity.incarnation > stopped_incarnation => {
                self.stopped_incarnation = None;
                // The restart may have been too fast for the probes to notice.
                self.reported = ProbeResult::Reachable;
                Some(StatusChange::Recovered)
            }
            _ => None,
        }
    }
}

/// Checks an identity against the topology. If the node cannot be a member, returns the reason and the remedy.
fn membership_problem(topology: &Topology, identity: &NodeIdentity) -> Option<String> {
    let remedy =
        "stop it, empty its data directory and start it again, so that it joins as a new member";
    if topology.members().has_left(identity.node) {
        return Some(format!("it was removed from the cluster; {remedy}"));
    }
    let (known, own) = (
        topology.members().node(identity.node)?.incarnation,
        identity.incarnation,
    );
    if identity.announced {
        return (known > own).then(|| REPLACED.to_owned());
    }
    (known >= own && identity.reached)
        .then(|| format!("its data directory is an outdated copy; {remedy}"))
}

/// The reachability of the other members, as seen by this node.
pub struct Neighbours {
    own: PipeId,
    name: String,
    /// The address that this node advertises.
    address: String,
    links: PeerLinks,
    hub: Arc<PeerHub>,
    topology: Arc<SharedTopology>,
    /// The members at the time this node joined.
    first: Vec<NodeRecord>,
    /// Cancelled when a member reports that another process has taken this one's place.
    replaced: CancellationToken,
    known: Mutex<BTreeMap<NodeId, Neighbour>>,
    /// The last problem found with each sender, and whether it was logged. Bounded by the number of nodes that were ever members.
    problems: Mutex<BTreeMap<NodeId, (String, bool)>>,
}

impl Neighbours {
    pub(super) fn new(options: &ClusterOptions, topology: Arc<SharedTopology>) -> Arc<Self> {
        Arc::new(Self {
            own: options.pipe,
            name: options.name.clone(),
            address: options.address.clone(),
            links: options.links.clone(),
            hub: Arc::clone(&options.hub),
            topology,
            first: options.membership.formation.nodes.clone(),
            replaced: CancellationToken::new(),
            known: Mutex::default(),
            problems: Mutex::default(),
        })
    }

    /// Completes when another process has taken this one's place in the cluster.
    pub(super) async fn replaced(&self) {
        self.replaced.cancelled().await;
        tracing::error!("this node must stop: {REPLACED}");
    }

    pub(super) fn others(&self) -> Vec<NodeRecord> {
        let others = |node: &&NodeRecord| node.id != self.own.node;
        let known: Vec<NodeRecord> = self
            .topology
            .read(|topology| topology.members().nodes().filter(others).cloned().collect());
        match known.is_empty() {
            true => self.first.iter().filter(others).cloned().collect(),
            false => known,
        }
    }

    /// Returns the names of the unreachable members.
    #[must_use]
    pub fn unreachable_names(&self) -> Vec<String> {
        let views = self.views();
        let others = self.others().into_iter();
        let others =
            others.filter(|node| views.get(&node.id).is_some_and(|view| view.is_unreachable));
        others.map(|node| node.name).collect()
    }

    /// Returns what the probes have shown of each other member.
    pub(super) fn views(&self) -> BTreeMap<NodeId, NodeView> {
        let (others, now) = (self.others(), Instant::now());
        let (known, unknown) = (self.known.lock(), Neighbour::default());
        let view = |node: &NodeRecord| {
            known
                .get(&node.id)
                .unwrap_or(&unknown)
                .view(node.incarnation, now)
        };
        others.iter().map(|node| (node.id, view(node))).collect()
    }

    /// Returns the greatest possible age of a member's last test write, and its duration.
    pub(super) fn last_write_of(&self, node: NodeId) -> Option<(Duration, Duration)> {
        let (condition, sent_at) = self.known.lock().get(&node)?.condition?;
        let [age, took] =
            <[_; 2]>::from(condition.last_write?).map(|span| Duration::from_millis(span.0));
        Some((sent_at.elapsed() + age, took))
    }

    /// Returns a member's access to the bucket, as of its last response.
    pub(super) fn bucket_access_of(&self, node: NodeId) -> Option<BucketAccess> {
        Some(self.known.lock().get(&node)?.condition?.0.bucket)
    }

    /// Formats the unreachable members as a suffix for a log line. Empty if there are none.
    pub(super) fn unreachable_suffix(&self) -> String {
        match self.unreachable_names() {
            unreachable if unreachable.is_empty() => String::new(),
            unreachable => format!("; unreachable nodes: {}", unreachable.join(", ")),
        }
    }

    /// Explains a wait that is due to this node's address, as a suffix for a log line. Empty if there is no sign of that.
    pub(super) fn unreached_suffix(&self) -> String {
        let recorded = self.links.address(self.own.node).unwrap_or_default();
        let is_suspicious = recorded != self.address || !self.healthy_ids().is_empty();
        if self.links.is_reached() || !is_suspicious {
            return String::new();
        }
        format!(
            "; no member has reached this node at its recorded address, {recorded}. The members accept its new address once \
             nothing responds for it at the old one. A copy of a data directory cannot join its original's cluster"
        )
    }

    /// Probes the other members until the node stops, and then announces the shutdown to them.
    pub(super) async fn run(self: Arc<Self>, supervisor: Supervisor) {
        tokio::select! {
            () = self.probe_periodically() => {}
            () = supervisor.stopping() => {}
        }
        let others = self.others();
        let notices = others.iter().map(|node| self.probe(node, true));
        let notices = futures_util::future::join_all(notices);
        // A member that misses the announcement will report this node as lost.
        drop(tokio::time::timeout(SHUTDOWN_NOTICE_TIMEOUT, notices).await);
    }

    /// Handles `PeerRequest::Identify`. `condition` is that of this node.
    pub(super) fn handle_identify(
        &self,
        identity: &NodeIdentity,
        condition: NodeCondition,
    ) -> PeerResponse {
        let name = &identity.name;
        if identity.node == self.own.node {
            return PeerResponse::Condition(condition);
        }
        let Some(problem) = self
            .topology
            .read(|topology| membership_problem(topology, identity))
        else {
            if !identity.reached {
                return PeerResponse::Condition(condition);
            }
            self.problems.lock().remove(&identity.node);
            let change = self
                .known
                .lock()
                .entry(identity.node)
                .or_default()
                .record_identity(identity);
            // The cluster keeps the name with which the node has joined.
            let member_name = self
                .topology
                .read(|topology| topology.members().name_of(identity.node));
            let name = member_name.as_ref().unwrap_or(name);
            match change {
                Some(StatusChange::Recovered) => {
                    tracing::info!(node = name, "a node is reachable again")
                }
                Some(_) => tracing::info!(node = name, "a node is shutting down"),
                None => {}
            }
            return PeerResponse::Condition(condition);
        };
        let mut problems = self.problems.lock();
        let last = problems.entry(identity.node).or_default();
        if last.0 != problem {
            *last = (problem.clone(), false);
        } else if !last.1 {
            last.1 = true;
            tracing::error!(node = name, "a node cannot rejoin the cluster: {problem}");
        }
        PeerResponse::Text(problem)
    }
}

#[cfg(test)]
mod test {
    use super::rounds::PROBE_INTERVAL;
    use super::*;

    const UNREACHABLE: ProbeResult = ProbeResult::Unreachable(None);

    fn test_identity(incarnation: u64, stopping: bool) -> NodeIdentity {
        NodeIdentity {
            node: NodeId(2),
            name: "rabbit@b".to_owned(),
            incarnation,
            announced: true,
            stopping,
            reached: true,
        }
    }

    #[test]
    fn node_is_silent_from_its_first_missed_probe_until_it_responds() {
        let (mut node, begin) = (Neighbour::default(), Instant::now());
        node.record_silence(&UNREACHABLE, begin);
        node.record_silence(&UNREACHABLE, begin + PROBE_INTERVAL);
        assert_eq!(node.silent_since, Some(begin));
        node.record_silence(&ProbeResult::Reachable, begin + PROBE_INTERVAL * 2);
        assert_eq!(node.silent_since, None);
    }

    #[test]
    fn node_is_lost_after_two_probes_and_recovers_after_one() {
        let mut node = Neighbour::default();
        let probes = [
            (ProbeResult::Reachable, None),
            (UNREACHABLE, None),
            (ProbeResult::Reachable, None),
            (UNREACHABLE, None),
            (UNREACHABLE, Some(StatusChange::Lost)),
            (UNREACHABLE, None),
            (ProbeResult::Reachable, Some(StatusChange::Recovered)),
            (ProbeResult::Reachable, None),
        ];
        for (at, (last_result, want)) in probes.into_iter().enumerate() {
            assert_eq!(node.record_probe(last_result), want, "probe {at}");
        }
    }

    #[test]
    fn announced_shutdown_is_not_a_loss_and_the_restart_is_reported_once() {
        let mut node = Neighbour::default();
        assert_eq!(node.record_probe(ProbeResult::Reachable), None);
        assert_eq!(
            node.record_identity(&test_identity(3, true)),
            Some(StatusChange::Lost)
        );
        // The node keeps responding until it has exited.
        assert_eq!(node.record_probe(ProbeResult::Reachable), None);
        assert_eq!(
            [
                node.record_probe(UNREACHABLE),
                node.record_probe(UNREACHABLE)
            ],
            [None, None]
        );
        assert_eq!(
            node.record_identity(&test_identity(4, false)),
            Some(StatusChange::Recovered)
        );
        assert_eq!(node.record_probe(ProbeResult::Reachable), None);
        assert_eq!(
            [
                node.record_probe(UNREACHABLE),
                node.record_probe(UNREACHABLE)
            ],
            [None, Some(StatusChange::Lost)]
        );
    }

    #[test]
    fn unreachable_node_is_reported_again_when_the_error_has_advice() {
        let mut node = Neighbour::default();
        assert_eq!(
            [
                node.record_probe(UNREACHABLE),
                node.record_probe(UNREACHABLE)
            ],
            [None, Some(StatusChange::Missing)]
        );
        let secret = ProbeResult::Unreachable(advice(TransportCause::WrongSecret));
        assert_ne!(secret, UNREACHABLE);
        let probes = [secret.clone(), secret].map(|last_result| node.record_probe(last_result));
        assert_eq!(probes, [None, Some(StatusChange::Missing)]);
        assert_eq!(
            [
                node.record_probe(UNREACHABLE),
                node.record_probe(UNREACHABLE)
            ],
            [None, None]
        );
        assert_eq!(
            node.record_probe(ProbeResult::Reachable),
            Some(StatusChange::Recovered)
        );
    }
}
