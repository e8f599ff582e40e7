//! Runs the planner on the topology's leader, submits its changes, and reports each with its reason.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::leading::{LeaderRounds, NextRound};
use leveret_base::SetId;
use leveret_topology::{MembersCommand, SetRecord, TopologyCommand, TopologyReply};

use super::damping::PlanHistory;
use crate::controller::Controller;
use crate::options::BalanceMode;
use crate::planner::GroupStatus;
use crate::planner::{self, Change, ClusterState, Goal};

const PLAN_INTERVAL: Duration = Duration::from_millis(500);

/// Changes the records as the planner decides, until the node stops.
pub async fn change_records(controller: Arc<Controller>) {
    let cluster = &controller.cluster;
    let (mut rounds, mut damping) = (LeaderRounds::new(cluster, Duration::ZERO), None);
    loop {
        match (
            rounds.wait_for(NextRound::After(PLAN_INTERVAL)).await,
            &mut damping,
        ) {
            (false, Some(damping)) => controller.apply_plan(damping).await,
            // A new leader has heard from no node yet.
            _ => {
                damping = Some(PlanHistory::new(
                    cluster.options().balance.window,
                    Instant::now(),
                ))
            }
        }
    }
}

/// Returns the state that the groups have if they are healthy and match their records.
fn as_recorded(sets: &[SetRecord]) -> BTreeMap<SetId, GroupStatus> {
    let status = |set: &SetRecord| (set.id, GroupStatus::as_recorded(set));
    sets.iter().map(status).collect()
}

impl Controller {
    /// Returns the number of broker sets that the cluster should have for each active storage node.
    pub(crate) fn sets_per_node(&self) -> usize {
        self.cluster.topology().read(|topology| {
            let layout = topology.members().layout();
            // Until a node has announced its profile, this one knows only its own setting.
            let own = self.cluster.options().profile.sets_per_node;
            let own = own.filter(|_| layout.profiles.is_empty());
            own.unwrap_or_else(|| layout.sets_per_node())
        })
    }

    fn cluster_state(&self, damping: &mut PlanHistory) -> ClusterState {
        let mut state = self.cluster.topology().read(|topology| {
            let sets = topology.members().sets().map(|set| set.id);
            ClusterState {
                nodes: topology.members().nodes().cloned().collect(),
                sets: topology.members().sets().cloned().collect(),
                layout: topology.members().layout().clone(),
                sets_with_home_queues: topology
                    .queues_by_home_zone()
                    .filter(|queues| queues.is_at_home)
                    .map(|queues| queues.set)
                    .collect(),
                empty_sets: sets
                    .filter(|set| topology.queue_table().partitions_in(*set) == 0)
                    .collect(),
                ..ClusterState::default()
            }
        });
        state.health = self.cluster.monitor().node_health();
        state.load = self.cluster.load().planner_input();
        if self.cluster.options().balance.mode != BalanceMode::On {
            // Traffic does not hold a leader in its zone either.
            state.load.sent.clear();
        }
        state.sets_per_node = self.sets_per_node();
        damping.apply(&mut state, Instant::now());
        state
    }

    /// Reports the changes that load and disk space call for, without making them.
    fn advise(&self, damping: &mut PlanHistory) {
        let is_ready = self
            .cluster
            .load()
            .with_history(|history| self.cluster.load().summarise(history).waiting.is_empty());
        if is_ready != Some(true) {
            return;
        }
        let mut state = self.cluster_state(damping);
        state.load = self.cluster.load().planner_input();
        state.load.may_balance = true;
        for change in planner::plan(&state, &as_recorded(&state.sets)) {
            if let MembersCommand::PutSet(set) = &change.command
                && matches!(change.goal, Goal::Disk(_) | Goal::Cpu(_) | Goal::Traffic)
                && damping.may_advise(set.id, Instant::now())
            {
                let (set, step) = (set.id, self.describe(&change, &state.sets));
                let reason = &change.reason;
                self.cluster
                    .load()
                    .log_decision(format!("advises that set {set} {step}, because {reason}"));
            }
        }
    }

    async fn apply_plan(&self, damping: &mut PlanHistory) {
        if self.cluster.options().balance.mode == BalanceMode::Advise {
            self.advise(damping);
        }
        let state = self.cluster_state(damping);
        // The other nodes are asked for the state of their groups only if there may be something to do.
        if state.health.lost.is_empty()
            && !damping.has_moves()
            && planner::plan(&state, &as_recorded(&state.sets)).is_empty()
        {
            return;
        }
        let groups = self.cluster.reports().group_statuses().await;
        damping.observe_moves(&self.cluster.records().1, &groups, Instant::now());
        let state = self.cluster_state(damping);
        for change in planner::plan(&state, &groups) {
            if !self.cluster.topology_group().is_leader() {
                return;
            }
            // A node's name is unknown once the node is removed.
            let mut decision = self.describe(&change, &state.sets);
            let command = TopologyCommand::Members(change.command);
            match self.cluster.submit_topology_command(&command).await {
                Ok(TopologyReply::Failed(_)) | Err(_) => return,
                Ok(TopologyReply::Set(set)) => {
                    damping.note(set, change.goal, Instant::now());
                    decision = format!("set {set} {decision}");
                }
                Ok(_) => {}
            }
            let reason = change.reason;
            self.cluster.load().log_decision(format!(
                "is changing the cluster: {decision}, because {reason}"
            ));
        }
    }

    /// Describes a change. For a set, the subject is left out, because a new set has no id yet.
    fn describe(&self, change: &Change, sets: &[SetRecord]) -> String {
        let new = match &change.command {
            MembersCommand::PutSet(new) => new,
            MembersCommand::RemoveNode { node } => {
                return format!(
                    "{} holds no replicas and is removed",
                    self.cluster.reports().name_of(*node)
                );
            }
            _ => return "the cluster's records change".to_owned(),
        };
        let leader = self.cluster.reports().name_of(new.leader);
        let Some(old) = sets.iter().find(|set| set.id == new.id) else {
            let members = self.cluster.reports().names_of(&new.members);
            return format!("is created on {members} with leader {leader}");
        };
        let only_in = |one: &SetRecord, other: &SetRecord| {
            let nodes = one.members.iter();
            self.cluster
                .reports()
                .names_of(nodes.filter(|node| !other.members.contains(node)))
        };
        let replicas = match (only_in(old, new).as_str(), only_in(new, old).as_str()) {
            ("", "") => None,
            ("", to) => Some(format!("gets a replica on {to}")),
            (from, "") => Some(format!("loses its replica on {from}")),
            (from, to) => Some(format!("moves a replica from {from} to {to}")),
        };
        let leadership = (old.leader != new.leader).then(|| {
            let from = self.cluster.reports().name_of(old.leader);
            format!("transfers its leadership from {from} to {leader}")
        });
        let rank = (old.rank != new.rank).then(|| format!("gets rank {}", new.rank));
        let home = (old.home_zone != new.home_zone).then(|| match &new.home_zone {
            Some(zone) => format!("gets the home zone {zone}"),
            None => "loses its home zone".to_owned(),
        });
        let parts: Vec<String> = [replicas, leadership, rank, home]
            .into_iter()
            .flatten()
            .collect();
        parts.join(" and ")
    }
}
