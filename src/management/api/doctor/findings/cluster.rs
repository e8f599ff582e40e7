//! Findings that need responses from all nodes: quorum, fault tolerance, unreachable nodes and releases.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Finding, FindingKind, OutageSummary, Severity, format_duration};
use leveret_base::{ClusterLevel, NodeId, SetId};

/// The result of querying one cluster member.
#[derive(Clone, Debug)]
pub enum MemberFacts {
    /// It did not respond. Contains the time for which it has been unreachable, if that is known.
    Unreachable(Option<Duration>),
    /// It responded.
    Reachable {
        /// Its release.
        release: String,
        /// The highest feature level that it supports.
        max_level: ClusterLevel,
        /// Its replicas, each with the leader that it knows of.
        leaders: BTreeMap<SetId, Option<NodeId>>,
        /// Those of its replicas that are catching up.
        lagging: BTreeSet<SetId>,
    },
}

/// A member of the cluster.
#[derive(Clone, Debug)]
pub struct ClusterMember {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Its zone, if it has one.
    pub zone: Option<String>,
    /// Its response.
    pub response: MemberFacts,
}

/// A broker set, or the topology.
#[derive(Clone, Debug)]
pub struct SetFacts {
    /// Its id.
    pub id: SetId,
    /// Its voters.
    pub members: Vec<NodeId>,
    /// The number of voters that the cluster's nodes and settings call for.
    pub voters_needed: usize,
    /// Whether its leader is changing its voters.
    pub is_changing: bool,
    /// The number of queues in it.
    pub queues: u64,
}

/// The facts about the whole cluster, gathered by the node that received the request.
#[derive(Clone, Debug)]
pub struct ClusterFacts {
    /// Every member.
    pub nodes: Vec<ClusterMember>,
    /// Every broker set.
    pub sets: Vec<SetFacts>,
    /// The cluster's feature level.
    pub level: ClusterLevel,
    /// The members that run, but have not finished their start.
    pub starting: BTreeSet<NodeId>,
    /// The members whose disk has stalled.
    pub stalled: BTreeSet<NodeId>,
    /// The nodes that a recovery has declared permanently lost.
    pub excluded: BTreeSet<NodeId>,
    /// The likely cause and its remedy, for the unreachable members whose probes show one.
    pub advice: BTreeMap<NodeId, &'static str>,
    /// The pairs of members that need another to relay their calls, with the lower ID first.
    pub cut_links: BTreeSet<(NodeId, NodeId)>,
    /// The names of the members that hold the feature level.
    pub level_holders: Vec<String>,
}

/// Returns the findings that concern the whole cluster.
pub fn cluster_findings(facts: &ClusterFacts) -> Vec<Finding> {
    let of_set = |set| quorum_finding(facts, set).or_else(|| too_few_voters(set));
    let sets = facts.sets.iter().filter_map(of_set);
    let nodes = facts
        .nodes
        .iter()
        .filter_map(|member| unreachable(facts, member));
    sets.chain(nodes).chain(release(facts)).collect()
}

fn unreachable(facts: &ClusterFacts, member: &ClusterMember) -> Option<Finding> {
    let MemberFacts::Unreachable(duration) = &member.response else {
        return None;
    };
    let finding = |problem: &str| {
        Finding::new(
            Severity::Warning,
            FindingKind::Node,
            &member.name,
            problem.to_owned(),
        )
    };
    if facts.is_replaced(member) {
        let action = "Do not stop another node yet. To follow the progress: leveret cluster status";
        return Some(
            finding("its disk was replaced, and its replicas are still being rebuilt")
                .with_action(action),
        );
    }
    if facts.stalled.contains(&member.id) {
        let action = "Check the volume of its data directory. The node returns by itself when the disk works. Do not stop another node";
        return Some(
            finding("its disk has stalled, so it takes part in no broker set").with_action(action),
        );
    }
    if facts.starting.contains(&member.id) {
        return Some(
            finding("it is starting")
                .with_action("Wait for it. If this persists, its log says what it is waiting for"),
        );
    }
    let problem = match duration {
        Some(duration) => format!("it has been unreachable for {}", format_duration(*duration)),
        None => "it is unreachable".to_owned(),
    };
    let mut findings = facts
        .sets
        .iter()
        .filter_map(|set| quorum_finding(facts, set));
    let check = "Check that the node is running and that its inter-node port is reachable, and read its log";
    let action = if facts.excluded.contains(&member.id) {
        "A recovery has declared it lost, so do not start it. The cluster removes it once all its sets have a leader".to_owned()
    } else if let Some(advice) = facts.advice.get(&member.id) {
        format!("The likely cause: {advice}")
    } else if findings.any(|finding| finding.severity == Severity::Critical) {
        check.to_owned()
    } else {
        format!(
            "{check}. Do not stop another node meanwhile. If it will not return: leveret cluster forget {}",
            member.name
        )
    };
    Some(finding(&problem).with_action(action))
}

impl ClusterFacts {
    /// Returns whether a node with an empty data directory has joined under this member's name.
    pub(super) fn is_replaced(&self, member: &ClusterMember) -> bool {
        self.nodes
            .iter()
            .any(|other| other.name == member.name && other.id > member.id)
    }

    fn is_reachable(&self, node: NodeId) -> bool {
        let mut members = self.nodes.iter();
        members.any(|one| one.id == node && !matches!(one.response, MemberFacts::Unreachable(_)))
    }

    /// Returns whether a reachable node reports a reachable leader. If none reports the set yet, a reachable majority is assumed
    /// to have one.
    pub(super) fn has_leader(&self, set: &SetFacts) -> bool {
        let mut reported = false;
        for member in &self.nodes {
            if let MemberFacts::Reachable { leaders, .. } = &member.response
                && let Some(leader) = leaders.get(&set.id)
            {
                reported = true;
                if leader.is_some_and(|leader| self.is_reachable(leader)) {
                    return true;
                }
            }
        }
        !reported && self.reachable_members(set) > set.members.len() / 2
    }

    /// Returns each broker set's leader, as reported by most reachable nodes. A node that was cut off may still report the previous leader.
    pub fn leaders(&self) -> BTreeMap<SetId, Option<NodeId>> {
        let leader = |set: &SetFacts| {
            let mut votes: BTreeMap<NodeId, usize> = BTreeMap::new();
            for member in &self.nodes {
                if let MemberFacts::Reachable { leaders, .. } = &member.response
                    && let Some(Some(leader)) = leaders.get(&set.id)
                    && self.is_reachable(*leader)
                {
                    *votes.entry(*leader).or_default() += 1;
                }
            }
            let most = votes.into_iter().max_by_key(|(_, count)| *count);
            most.map(|(leader, _)| leader)
        };
        self.sets.iter().map(|set| (set.id, leader(set))).collect()
    }

    /// Returns the names of the selected unreachable nodes, separated by commas.
    fn unreachable_names(&self, is_selected: impl Fn(NodeId) -> bool) -> String {
        let nodes = self
            .nodes
            .iter()
            .filter(|node| !self.is_reachable(node.id) && is_selected(node.id));
        let names: Vec<&str> = nodes.map(|node| node.name.as_str()).collect();
        names.join(", ")
    }

    /// Returns the zone whose nodes are exactly the unreachable ones, if there is one.
    fn lost_zone(&self) -> Option<&str> {
        let zone = self
            .nodes
            .iter()
            .find(|node| !self.is_reachable(node.id))?
            .zone
            .as_deref()?;
        let agrees = |node: &ClusterMember| {
            (node.zone.as_deref() == Some(zone)) != self.is_reachable(node.id)
        };
        self.nodes.iter().all(agrees).then_some(zone)
    }

    /// Returns the command that recovers a set which has lost its quorum.
    fn recovery_command(&self, set: SetId) -> String {
        match self.lost_zone() {
            Some(zone) => format!("leveret cluster recover --zone {zone}"),
            None => format!("leveret cluster recover {set}"),
        }
    }

    fn reachable_members(&self, set: &SetFacts) -> usize {
        let members = set.members.iter();
        members.filter(|node| self.is_reachable(**node)).count()
    }

    /// Returns the broker sets that are unavailable because they have no leader.
    pub fn leaderless(&self) -> Vec<SetId> {
        let leaderless = self.sets.iter().filter(|set| !self.has_leader(set));
        leaderless.map(|set| set.id).collect()
    }
}

fn quorum_finding(facts: &ClusterFacts, set: &SetFacts) -> Option<Finding> {
    if facts.has_leader(set) {
        return None;
    }
    let (reachable_members, all) = (facts.reachable_members(set), set.members.len());
    let subject = set.id.title();
    let impact = match set.id {
        SetId::TOPOLOGY => "nothing can be declared or changed".to_owned(),
        _ if set.queues == 1 => "the messages of its queue are unavailable".to_owned(),
        _ => format!("the messages of its {} queues are unavailable", set.queues),
    };
    if reachable_members > all / 2 {
        let problem = format!(
            "no leader, although {reachable_members} of {all} members are reachable: {impact}"
        );
        let action = "An election takes a few seconds. If this persists, read the logs of the members that `leveret cluster status` lists";
        let finding = Finding::new(Severity::Warning, FindingKind::Majority, subject, problem);
        return Some(finding.with_action(action));
    }
    let unreachable = facts.nodes.iter().filter(|node| {
        set.members.contains(&node.id)
            && matches!(node.response, MemberFacts::Unreachable(_))
            && !facts.excluded.contains(&node.id)
    });
    let unreachable: Vec<&str> = unreachable.map(|node| node.name.as_str()).collect();
    let problem =
        format!("no quorum, only {reachable_members} of {all} members are reachable: {impact}");
    let is_lost_topology = |other: &SetFacts| {
        other.id == SetId::TOPOLOGY && other.id != set.id && !facts.has_leader(other)
    };
    let order = if facts.lost_zone().is_none() && facts.sets.iter().any(is_lost_topology) {
        " (after the topology's recovery)"
    } else {
        ""
    };
    let (missing, recover) = (
        all / 2 + 1 - reachable_members,
        facts.recovery_command(set.id) + order,
    );
    let has_lost_members = set.members.iter().any(|node| facts.excluded.contains(node));
    let action = match has_lost_members && unreachable.len() < missing {
        true => format!("An earlier recovery has removed too many of its members. Run: {recover}"),
        false => format!(
            "Start or reconnect at least {missing} of these nodes: {}. Restarting a reachable node does not help. \
             If they are permanently lost: {recover}",
            unreachable.join(", ")
        ),
    };
    Some(
        Finding::new(Severity::Critical, FindingKind::Majority, subject, problem)
            .with_action(action),
    )
}

/// Summarises the lost quorums, if there are any. The findings about `scheduling` tell which queues have failed over.
pub fn outage_summary(facts: &ClusterFacts, scheduling: &[Finding]) -> Option<OutageSummary> {
    let lost: Vec<&SetFacts> = facts
        .sets
        .iter()
        .filter(|set| {
            !facts.has_leader(set) && facts.reachable_members(set) <= set.members.len() / 2
        })
        .collect();
    // The topology is set 0. No broker set can be recovered before it.
    let first = lost.iter().map(|set| set.id).min()?;
    let titles: Vec<String> = lost.iter().map(|set| set.id.title()).collect();
    let nodes = facts.unreachable_names(|_| true);
    let cause = format!(
        "There is no quorum for {}. Unreachable nodes: {nodes}.",
        titles.join(", ")
    );

    let mut effects = Vec::new();
    if first == SetId::TOPOLOGY {
        effects.push("Queues, exchanges, users and policies cannot be changed.".to_owned());
    }
    if lost.iter().any(|set| set.id != SetId::TOPOLOGY) {
        // A queue can have partitions in several broker sets, so the sum is an upper limit.
        effects.push(match lost.iter().map(|set| set.queues).sum::<u64>() {
            0 => "The affected broker sets hold no queues.".to_owned(),
            1 => "Messages are unavailable in 1 queue.".to_owned(),
            count => format!("Messages are unavailable in up to {count} queues."),
        });
    }
    let failovers = scheduling.iter().filter(|one| OutageSummary::covers(one));
    effects.extend(failovers.map(|one| format!("Broker {}: {}.", one.subject, one.problem)));
    Some(OutageSummary {
        cause,
        effect: effects.join(" "),
        action: outage_action(facts, &lost, first),
    })
}

fn outage_action(facts: &ClusterFacts, lost: &[&SetFacts], first: SetId) -> String {
    let startable = facts.unreachable_names(|node| {
        !facts.excluded.contains(&node) && lost.iter().any(|set| set.members.contains(&node))
    });
    let recover = format!(
        "run `{}`. Without --confirm, it only shows what a recovery would lose.",
        facts.recovery_command(first)
    );
    let action = if startable.is_empty() {
        format!("To continue without the lost nodes, {recover}")
    } else {
        format!(
            "Start or reconnect {startable}. Restarting a reachable node does not help. If the data is permanently lost, {recover}"
        )
    };
    let excluded = facts.unreachable_names(|node| facts.excluded.contains(&node));
    if excluded.is_empty() {
        return action;
    }
    format!("Do not start {excluded}, which a recovery has declared lost. {action}")
}

fn too_few_voters(set: &SetFacts) -> Option<Finding> {
    let (voters, needed) = (set.members.len(), set.voters_needed);
    if voters >= needed {
        return None;
    }
    let subject = set.id.title();
    let problem = format!(
        "it has {voters} of {needed} voters, so it tolerates fewer node failures than it should"
    );
    let action = "The cluster adds voters as soon as another node answers and has caught up. Do not stop a node until then. \
                To follow the progress: leveret cluster status";
    Some(Finding::new(Severity::Warning, FindingKind::Voters, subject, problem).with_action(action))
}

fn release(facts: &ClusterFacts) -> Option<Finding> {
    let (mut releases, mut max_levels) = (BTreeMap::<&str, Vec<&str>>::new(), Vec::new());
    for member in &facts.nodes {
        let release: &str = match &member.response {
            MemberFacts::Unreachable(_) => continue,
            MemberFacts::Reachable {
                release, max_level, ..
            } => {
                max_levels.push(*max_level);
                release
            }
        };
        releases.entry(release).or_default().push(&member.name);
    }
    let finding = |problem| {
        Finding::new(
            Severity::Warning,
            FindingKind::Release,
            "the cluster",
            problem,
        )
    };
    if releases.len() > 1 {
        let releases = releases.iter();
        let releases =
            releases.map(|(release, nodes)| format!("{release} on {}", nodes.join(", ")));
        let releases = releases.collect::<Vec<_>>().join("; ");
        let action = "Finish the upgrade: run the newest of these releases on every node";
        return Some(
            finding(format!("its nodes run different releases: {releases}")).with_action(action),
        );
    }
    let level = facts.level;
    let lowest = max_levels.iter().min().filter(|lowest| **lowest > level)?;
    // An unreachable node might return without support for that level.
    // Unless a member holds it, the level rises by itself.
    if max_levels.len() < facts.nodes.len() || facts.level_holders.is_empty() {
        return None;
    }
    let holders = facts.level_holders.join(", ");
    let problem = format!(
        "it is at feature level {level}, although all its nodes support level {lowest}: leveret.cluster.feature_level holds it on {holders}"
    );
    let action = "The upgrade can still be undone. To finish it, which is irreversible: leveret ctl enable_feature_flag all";
    Some(finding(problem).with_action(action))
}
