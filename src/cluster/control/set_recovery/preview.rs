//! Describes the consequences of a recovery to the operator who has yet to confirm it.

use std::collections::BTreeSet;

use super::RecoveryPlan;
use crate::sets::Cluster;
use crate::sets::placement::has_quorum;
use leveret_base::{NodeId, SetId};

const QUEUES_SHOWN: usize = 20;
pub(super) const MOVED_QUEUES: &str = "A queue that has moved shortly before the loss may get old messages back, or lose its order.\n";

pub(super) async fn describe(cluster: &Cluster, plan: &RecoveryPlan) -> String {
    let (set, title) = (plan.set, plan.set.title());
    let startable = &plan.lost - &cluster.excluded_nodes();
    let alternative = match startable.is_empty() {
        true => String::new(),
        false => format!(
            " If the nodes {} still have their disks, start them instead.",
            cluster.reports().names_of(&startable)
        ),
    };
    let (contents, restart) = match set {
        SetId::TOPOLOGY => (
            "Changes of definitions, and new queues with their messages,",
            ", which would restart",
        ),
        _ => ("Confirmed messages and acknowledgements", ""),
    };
    let result = match plan.survivor {
        Some((node, index)) => format!(
            "It would continue from entry {index} on {}{restart}. {contents} that had not reached that node would be lost.",
            cluster.reports().name_of(node),
        ),
        None => "No replica is left. All its messages would be lost, and its queues would continue in other sets.".to_owned(),
    };
    let moves = plan.survivor.map_or("", |_| MOVED_QUEUES);
    let other_sets = list_other_sets(cluster, plan).await;
    let ids: Vec<String> = plan.lost.iter().map(ToString::to_string).collect();
    let give_up = plan.survivor.map_or(" --give-up", |_| "");
    format!(
        "There is no quorum for {title}.{alternative}\n\
         These nodes respond: {}. If any other member is running, run the command there.\n{result}\n{moves}\
         The nodes {} would be removed from the cluster, and could return only with an empty data directory.\n{other_sets}{}\
         Nothing was changed. To go ahead, add these options: --confirm --lost {}{give_up}",
        cluster.reports().names_of(&plan.responding),
        cluster.reports().names_of(&plan.lost),
        list_queues(cluster, "Its queues", &[set]),
        ids.join(","),
    )
}

/// Returns the broker sets that have no quorum without these nodes.
pub(super) async fn sets_without_quorum(cluster: &Cluster, lost: &BTreeSet<NodeId>) -> Vec<SetId> {
    let (_, sets) = cluster.records();
    // A record can be ahead of its group, or still name the lost nodes after a recovery. A leader proves nothing by itself, because it may
    // not have noticed their loss yet.
    let groups = cluster.reports().group_statuses().await;
    let without_quorum = sets.iter().filter(|set| {
        let reported = groups.get(&set.id).filter(|group| !group.voters.is_empty());
        let voters = reported.map_or_else(
            || set.members.clone(),
            |group| group.voters.iter().copied().collect(),
        );
        !has_quorum(&voters, lost)
    });
    without_quorum.map(|set| set.id).collect()
}

/// Lists the other broker sets that have no quorum without the lost nodes.
async fn list_other_sets(cluster: &Cluster, plan: &RecoveryPlan) -> String {
    let others = sets_without_quorum(cluster, &plan.lost)
        .await
        .into_iter()
        .filter(|other| *other != plan.set);
    let others: Vec<String> = others.map(|other| other.to_string()).collect();
    match others.is_empty() {
        true => String::new(),
        false => format!(
            "Without those nodes, these broker sets need a recovery too: {}\n",
            others.join(", ")
        ),
    }
}

pub(super) fn list_queues(cluster: &Cluster, heading: &str, sets: &[SetId]) -> String {
    cluster.topology().read(|topology| {
        let queues = || {
            topology
                .queues()
                .filter(|record| record.sets().any(|set| sets.contains(&set)))
        };
        let lines = queues()
            .take(QUEUES_SHOWN)
            .map(|record| format!("  {}\n", record.title().to_string().escape_debug()));
        let lines = lines.collect::<String>().replace("\\'", "'");
        match queues().count() {
            0 => String::new(),
            1..=QUEUES_SHOWN => format!("{heading}:\n{lines}"),
            count => format!("{heading}:\n{lines}  and {} more\n", count - QUEUES_SHOWN),
        }
    })
}
