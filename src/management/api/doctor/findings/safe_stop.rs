//! The one rule for whether a node may stop: each Raft group in which it votes must keep a quorum of voters that could serve at once.
//!
//! The quorum checks and `await_online_quorum_plus_one` apply it to one node. The doctor reports every voter that could not serve.

use super::cluster::{ClusterFacts, ClusterMember, MemberFacts, SetFacts};
use super::{Finding, FindingKind, Severity};
use leveret_base::{NodeId, SetId};

/// A group that would be unavailable without a node.
#[derive(Debug, PartialEq, Eq)]
pub struct StopObstacle {
    /// The broker set, or the topology.
    pub set: SetId,
    /// The reasons, each as a sentence without a full stop.
    pub reasons: Vec<String>,
}

/// Returns why a voter cannot be part of a group's quorum now, as the rest of a sentence about it.
fn voter_problem(facts: &ClusterFacts, voter: &ClusterMember, set: SetId) -> Option<&'static str> {
    Some(match &voter.response {
        MemberFacts::Unreachable(_) if facts.is_replaced(voter) => "is being rebuilt on a new disk",
        MemberFacts::Unreachable(_) if facts.stalled.contains(&voter.id) => "has a stalled disk",
        MemberFacts::Unreachable(_) if facts.starting.contains(&voter.id) => "is starting",
        MemberFacts::Unreachable(_) => "is unreachable",
        MemberFacts::Reachable {
            leaders, lagging, ..
        } => match leaders.get(&set) {
            None => "has not started its replica",
            Some(None) => "has no contact with the leader",
            Some(Some(_)) if lagging.contains(&set) => "is catching up",
            Some(Some(_)) => return None,
        },
    })
}

fn voters<'a>(
    facts: &'a ClusterFacts,
    set: &'a SetFacts,
) -> impl Iterator<Item = &'a ClusterMember> {
    facts
        .nodes
        .iter()
        .filter(|member| set.members.contains(&member.id))
}

fn obstacle(facts: &ClusterFacts, set: &SetFacts, node: NodeId) -> Option<StopObstacle> {
    let (mut usable, mut reasons) = (0, Vec::new());
    let others = || voters(facts, set).filter(|voter| voter.id != node);
    for voter in others() {
        // The node may be the relay. Only one end of a cut link is left out, because the other can still form a quorum.
        let is_cut = others().any(|other| facts.cut_links.contains(&(other.id, voter.id)));
        match voter_problem(facts, voter, set.id)
            .or(is_cut.then_some("has no direct link to another voter"))
        {
            Some(problem) => reasons.push(format!("{} {problem}", voter.name)),
            None => usable += 1,
        }
    }
    if set.is_changing {
        reasons.push("the voters are being changed".to_owned());
    } else if usable > set.members.len() / 2 {
        return None;
    } else if reasons.is_empty() {
        reasons.push("there are fewer than three voters".to_owned());
    }
    Some(StopObstacle {
        set: set.id,
        reasons,
    })
}

/// Returns the groups that need this node. It may stop if there are none.
pub fn stop_obstacles(facts: &ClusterFacts, node: NodeId) -> Vec<StopObstacle> {
    let sets = facts.sets.iter().filter(|set| set.members.contains(&node));
    sets.filter_map(|set| obstacle(facts, set, node)).collect()
}

/// Returns a finding for each node that responds, but cannot be part of a quorum. Other findings cover unreachable nodes and elections.
pub fn unusable_voters(facts: &ClusterFacts) -> Vec<Finding> {
    let finding = |voter: &ClusterMember| {
        let mut sets = facts
            .sets
            .iter()
            .filter(|set| set.members.contains(&voter.id) && facts.has_leader(set));
        let problem = sets.find_map(|set| {
            Some(format!(
                "it {} in {}",
                voter_problem(facts, voter, set.id)?,
                set.id.title()
            ))
        })?;
        let action = "Do not stop another member of that set yet. If this persists, check the node's disk and network";
        Some(
            Finding::new(Severity::Warning, FindingKind::Voters, &voter.name, problem)
                .with_action(action),
        )
    };
    let reachable = facts
        .nodes
        .iter()
        .filter(|node| !matches!(node.response, MemberFacts::Unreachable(_)));
    reachable.filter_map(finding).collect()
}
