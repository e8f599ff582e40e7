//! Findings that need the answers of all nodes: quorum, fault tolerance, silent nodes and releases.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Finding, FindingKind, Severity, span};
use leveret_base::{ClusterLevel, NodeId, SetId};
use leveret_cluster::voters_needed;

/// What is known of a member.
#[derive(Clone, Debug)]
pub enum MemberFacts {
    /// It gives no answer; for how long, if that is known.
    Away(Option<Duration>),
    /// It answers, and its release does not know the question.
    Older,
    /// It answers.
    Here {
        /// Its release.
        release: String,
        /// The highest level it knows.
        knows: ClusterLevel,
        /// Its replicas, and who leads each as far as it knows.
        leaders: BTreeMap<SetId, Option<NodeId>>,
    },
}

/// A member of the cluster.
#[derive(Clone, Debug)]
pub struct Member {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// True if it was forgotten and is about to be removed.
    pub leaving: bool,
    /// What it says.
    pub seen: MemberFacts,
}

/// A broker set, or the topology.
#[derive(Clone, Debug)]
pub struct SetFacts {
    /// Its id.
    pub id: SetId,
    /// Who votes.
    pub members: Vec<NodeId>,
    /// Queues in it.
    pub queues: u64,
}

/// What the node that was asked knows of all.
#[derive(Clone, Debug)]
pub struct ClusterFacts {
    /// Every member.
    pub nodes: Vec<Member>,
    /// Every set.
    pub sets: Vec<SetFacts>,
    /// The level the cluster is at.
    pub level: ClusterLevel,
}

/// What is wrong with the cluster as a whole.
pub fn of_cluster(facts: &ClusterFacts) -> Vec<Finding> {
    let of_set = |set| majority(facts, set).or_else(|| too_few_voters(facts, set));
    let sets = facts.sets.iter().filter_map(of_set);
    let nodes = facts.nodes.iter().filter_map(away);
    sets.chain(nodes).chain(release(facts)).collect()
}

fn away(member: &Member) -> Option<Finding> {
    let MemberFacts::Away(long) = &member.seen else {
        return None;
    };
    let long = long.map_or_else(String::new, |long| format!(" for {}", span(long)));
    let next = format!(
        "Check that the node is running and that its cluster port is reachable, and read its log. If it will not return: \
         rabbitmqctl forget_cluster_node {}",
        member.name
    );
    let what = format!("it has been unreachable{long}");
    Some(Finding::new(Severity::Warning, FindingKind::Node, &member.name, what).next(next))
}

impl ClusterFacts {
    fn is_here(&self, node: NodeId) -> bool {
        let mut here = self.nodes.iter();
        here.any(|one| one.id == node && !matches!(one.seen, MemberFacts::Away(_)))
    }

    /// Whether somebody who is here knows a leader who is here. Nodes of an older release do not say whom they follow: where
    /// only they have the set, a majority of its members is taken for one that has a leader.
    fn is_led(&self, set: &SetFacts) -> bool {
        let mut told = false;
        for member in &self.nodes {
            if let MemberFacts::Here { leaders, .. } = &member.seen
                && let Some(leader) = leaders.get(&set.id)
            {
                told = true;
                if leader.is_some_and(|leader| self.is_here(leader)) {
                    return true;
                }
            }
        }
        !told && self.present(set) > set.members.len() / 2
    }

    /// Who leads each set, as most who are here say: one that was cut off may still follow the last leader.
    pub fn leaders(&self) -> BTreeMap<SetId, Option<NodeId>> {
        let leader = |set: &SetFacts| {
            let mut said: BTreeMap<NodeId, usize> = BTreeMap::new();
            for member in &self.nodes {
                if let MemberFacts::Here { leaders, .. } = &member.seen
                    && let Some(Some(leader)) = leaders.get(&set.id)
                    && self.is_here(*leader)
                {
                    *said.entry(*leader).or_default() += 1;
                }
            }
            let most = said.into_iter().max_by_key(|(_, count)| *count);
            most.map(|(leader, _)| leader)
        };
        self.sets.iter().map(|set| (set.id, leader(set))).collect()
    }

    fn present(&self, set: &SetFacts) -> usize {
        let members = set.members.iter();
        members.filter(|node| self.is_here(**node)).count()
    }

    /// Sets that do nothing for want of a leader.
    pub fn unled(&self) -> Vec<SetId> {
        let unled = self.sets.iter().filter(|set| !self.is_led(set));
        unled.map(|set| set.id).collect()
    }
}

fn majority(facts: &ClusterFacts, set: &SetFacts) -> Option<Finding> {
    if facts.is_led(set) {
        return None;
    }
    let (present, all) = (facts.present(set), set.members.len());
    let (about, stops) = match set.id {
        SetId::TOPOLOGY => (
            "the topology".to_owned(),
            "nothing can be declared or changed".to_owned(),
        ),
        id => (
            format!("set {id}"),
            format!("its {} queues are unavailable", set.queues),
        ),
    };
    if present > all / 2 {
        let what = format!("no leader, although {present} of {all} members are reachable: {stops}");
        let next = "An election takes a few seconds. If this persists, read the logs of the members that `leveret cluster status` lists";
        let finding = Finding::new(Severity::Warning, FindingKind::Majority, about, what);
        return Some(finding.next(next));
    }
    let away = facts
        .nodes
        .iter()
        .filter(|node| set.members.contains(&node.id) && matches!(node.seen, MemberFacts::Away(_)));
    let away: Vec<&str> = away.map(|node| node.name.as_str()).collect();
    let what = format!("no quorum, only {present} of {all} members are reachable: {stops}");
    let next = format!(
        "Start or reconnect at least {} of these nodes: {}. Restarting a reachable node does not help. \
         If they are permanently lost: leveret rescue --others-are-lost",
        all / 2 + 1 - present,
        away.join(", ")
    );
    Some(Finding::new(Severity::Critical, FindingKind::Majority, about, what).next(next))
}

fn too_few_voters(facts: &ClusterFacts, set: &SetFacts) -> Option<Finding> {
    let nodes = facts.nodes.iter().filter(|node| !node.leaving).count();
    let (voters, needed) = (set.members.len(), voters_needed(set.id, nodes));
    if voters >= needed {
        return None;
    }
    let about = match set.id {
        SetId::TOPOLOGY => "the topology".to_owned(),
        id => format!("set {id}"),
    };
    let what = format!(
        "it has {voters} of {needed} voters, so it tolerates fewer node failures than it should"
    );
    let next = "The cluster adds voters as soon as another node answers and has caught up. Do not stop a node until then. \
                To follow the progress: leveret cluster status";
    Some(Finding::new(Severity::Warning, FindingKind::Voters, about, what).next(next))
}

fn release(facts: &ClusterFacts) -> Option<Finding> {
    let (mut releases, mut known) = (BTreeMap::<&str, Vec<&str>>::new(), Vec::new());
    for member in &facts.nodes {
        let release: &str = match &member.seen {
            MemberFacts::Away(_) => continue,
            MemberFacts::Older => "an older release",
            MemberFacts::Here { release, knows, .. } => {
                known.push(*knows);
                release
            }
        };
        releases.entry(release).or_default().push(&member.name);
    }
    let finding = |what| Finding::new(Severity::Warning, FindingKind::Release, "the cluster", what);
    if releases.len() > 1 {
        let releases = releases.iter();
        let releases =
            releases.map(|(release, nodes)| format!("{release} on {}", nodes.join(", ")));
        let releases = releases.collect::<Vec<_>>().join("; ");
        let next = "Finish the upgrade: run the newest of these releases on every node";
        return Some(finding(format!("its nodes run different releases: {releases}")).next(next));
    }
    let level = facts.level;
    let least = known.iter().min().filter(|least| **least > level)?;
    // Who is away might come back and not know it.
    if known.len() < facts.nodes.len() {
        return None;
    }
    let what =
        format!("it is at feature level {level}, although all its nodes support level {least}");
    let next = "The level increases automatically within minutes. To increase it now: rabbitmqctl enable_feature_flag all";
    Some(finding(what).next(next))
}
