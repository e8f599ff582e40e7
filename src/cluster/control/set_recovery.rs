//! `leveret cluster recover`: continues a set that has permanently lost its quorum, from its best surviving replica.
//!
//! 1. The node that has the operator's request asks every member what it has of the set. The voters that do not respond are lost.
//! 2. Every reachable node [excludes](exclusion) the lost nodes, and reports its replica again. No surviving replica can change afterwards.
//! 3. The replica with the most up-to-date log, by Raft's rule, restarts as the only voter in a new epoch. The controller then replaces the
//!    lost nodes. If there is no replica, the set is [given up](give_up).
//!
//! Invariant: the old members and the recovered set never exchange entries, so neither can take over the other's history.
//!
//! After a failure in any step, the operator can repeat the command. The confirmation names the lost nodes, so a repetition cannot
//! exclude a survivor that is restarting. A node that is still waiting for the topology's quorum takes part too.

mod give_up;
mod preview;
mod probers;
mod zone;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use self::probers::Probers;
use crate::reconcile::Reconciler;
use crate::rules::MoveError;
use crate::sets::Cluster;
use crate::sets::exclusion;
use crate::sets::lifecycle::LeaveReason;
use crate::sets::placement::has_quorum;
use leveret_base::{NodeId, SetId};
use leveret_replication::peer::control::{
    PeerRequest, PeerResponse, RecoveryRequest, RecoveryStep, ReplicaSurvey,
};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The command waits this long for the recovered set's leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A node waits this long before it restarts, so that its response reaches the operator.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// The result of a survey of a set without a quorum.
struct RecoveryPlan {
    set: SetId,
    lost: BTreeSet<NodeId>,
    responding: BTreeSet<NodeId>,
    /// The node with the best replica, and the index of its last entry.
    survivor: Option<(NodeId, u64)>,
}

/// Handles the steps of a recovery on one node.
pub(crate) struct SetRecovery {
    cluster: Arc<Cluster>,
    reconciler: Arc<Reconciler>,
    probers: Probers,
}

impl SetRecovery {
    /// Installs the handler of recovery requests, which does not need the topology's quorum.
    pub fn install(cluster: &Arc<Cluster>, reconciler: &Arc<Reconciler>) {
        let recovery = Arc::new(Self {
            cluster: Arc::clone(cluster),
            reconciler: Arc::clone(reconciler),
            probers: Probers::new(),
        });
        cluster
            .options()
            .hub
            .set_recovery_handler(Arc::new(move |request| {
                match request {
                    PeerRequest::Recover(step) => {
                        let recovery = Arc::clone(&recovery);
                        return Some(Box::pin(
                            async move { recovery.handle(step).await.encode() },
                        ));
                    }
                    PeerRequest::Identify(sender) => recovery.probers.record(sender),
                    _ => {}
                }
                None
            }));
    }

    async fn handle(&self, RecoveryRequest { set, step }: RecoveryRequest) -> PeerResponse {
        let response = match step {
            RecoveryStep::Describe => match self.plan(set).await {
                Ok(plan) => Ok(PeerResponse::Text(
                    preview::describe(&self.cluster, &plan).await,
                )),
                Err(reason) => Err(reason),
            },
            RecoveryStep::Confirm { lost, may_give_up } => self
                .recover(set, lost.into_iter().collect(), may_give_up)
                .await
                .map(PeerResponse::Text),
            RecoveryStep::Zone(zone, stage) => self
                .recover_zone(&zone, stage)
                .await
                .map(PeerResponse::Text),
            step => self.take_step(set, step).await,
        };
        response.unwrap_or_else(PeerResponse::Refused)
    }

    /// Takes this node's part in a recovery that any node coordinates.
    async fn take_step(&self, set: SetId, step: RecoveryStep) -> Result<PeerResponse, String> {
        let group = self
            .cluster
            .all_groups()
            .find(|(id, _)| *id == set)
            .map(|(_, group)| group);
        let RecoveryStep::Survey(lost) = step else {
            group.ok_or("this node has no replica of the set")?;
            return self
                .continue_alone(set)
                .await
                .map(|()| PeerResponse::Acknowledged);
        };
        if !lost.is_empty() {
            exclusion::exclude(self.cluster.options(), lost).await?;
        }
        let voters = group
            .iter()
            .flat_map(|group| group.members().voters.into_keys());
        Ok(PeerResponse::Survey(ReplicaSurvey {
            node: self.cluster.node(),
            is_leader: group.as_ref().is_some_and(|group| group.is_leader()),
            is_stopped: group.is_none()
                && self
                    .cluster
                    .options()
                    .set_dir(set)
                    .try_exists()
                    .unwrap_or(true),
            last_entry: group.as_ref().and_then(|group| group.last_entry()),
            voters: voters.collect(),
        }))
    }

    async fn continue_alone(&self, set: SetId) -> Result<(), String> {
        let options = self.cluster.options();
        let files = options.group_options(set);
        leveret_raft::request_rescue(files, options.address.clone())
            .await
            .map_err(|error| error.to_string())?;
        tracing::warn!(
            "an operator has recovered {} from this node's replica",
            set.title()
        );
        if set == SetId::TOPOLOGY {
            let cluster = Arc::clone(&self.cluster);
            self.cluster
                .supervisor()
                .spawn_cancellable("restart", async move {
                    sleep(RESTART_DELAY).await;
                    cluster.lifecycle().leave(LeaveReason::JoiningOther);
                });
        } else {
            self.reconciler.restart_replica(set);
        }
        Ok(())
    }

    async fn send(
        &self,
        node: NodeId,
        set: SetId,
        step: RecoveryStep,
    ) -> Result<PeerResponse, String> {
        if node == self.cluster.node() {
            return self.take_step(set, step).await;
        }
        let links = &self.cluster.options().links;

        let request = PeerRequest::Recover(RecoveryRequest { set, step });
        match links.ask(node, request, RESPONSE_TIMEOUT).await {
            Ok(PeerResponse::Refused(reason)) => Err(reason),
            response => response.map_err(|error| error.to_string()),
        }
    }

    /// Returns the responses of `nodes`, after they have excluded `lost`.
    async fn survey(
        &self,
        set: SetId,
        nodes: &BTreeSet<NodeId>,
        lost: &BTreeSet<NodeId>,
    ) -> Vec<ReplicaSurvey> {
        let step = RecoveryStep::Survey(lost.iter().copied().collect());
        let responses =
            join_all(nodes.iter().map(|node| self.send(*node, set, step.clone()))).await;
        let surveys = nodes
            .iter()
            .zip(responses)
            .filter_map(|(node, response)| match response {
                Ok(PeerResponse::Survey(survey)) if survey.node == *node => Some(survey),
                _ => None,
            });
        surveys.collect()
    }

    /// Fails if the set needs no recovery, or if a replica is left whose contents are unknown.
    fn check_surveys(&self, set: SetId, surveys: &[ReplicaSurvey]) -> Result<(), String> {
        if surveys.iter().any(|survey| survey.is_leader) {
            return Err(format!(
                "{} has a leader, and needs no recovery",
                set.title()
            ));
        }
        surveys.iter().find(|survey| survey.is_stopped).map_or(Ok(()), |stopped| {
            let name = self.cluster.reports().name_of(stopped.node);
            Err(format!("{name} has a replica of {} that is not running yet; try again, and read that node's log", set.title()))
        })
    }

    async fn plan(&self, set: SetId) -> Result<RecoveryPlan, String> {
        let (cluster, title) = (&self.cluster, set.title());
        if set != SetId::TOPOLOGY && !cluster.try_sync_topology().await {
            return Err("the topology has no quorum; if its voters are lost too, run `leveret cluster recover 0` first".to_owned());
        }
        let (nodes, sets) = cluster.records();
        let staying = nodes.iter().filter(|node| !node.is_leaving());
        let staying: BTreeSet<NodeId> = staying.map(|node| node.id).collect();
        let in_log = cluster.topology_group().members();
        let nodes: BTreeSet<NodeId> = match cluster.lifecycle().is_serving() {
            true => nodes.iter().map(|node| node.id).collect(),
            false => in_log
                .voters
                .into_keys()
                .chain(in_log.learners.into_keys())
                .collect(),
        };
        let members = match sets.into_iter().find(|record| record.id == set) {
            Some(record) => record.members,
            // Every node has a replica of the topology.
            None if set == SetId::TOPOLOGY => nodes.iter().copied().collect(),
            None => return Err(MoveError::NoSuchSet(set).to_string()),
        };
        let included = &nodes - &cluster.excluded_nodes();
        let surveys = self.survey(set, &included, &BTreeSet::new()).await;
        self.check_surveys(set, &surveys)?;
        if set == SetId::TOPOLOGY {
            let has_left = |node| {
                cluster
                    .topology()
                    .read(|topology| topology.members().has_left(node))
            };
            self.probers
                .check_known(|node| Some(&node) <= nodes.last() || has_left(node))?;
        }
        let best = best_replica(&surveys);
        let voters = best.map_or(&members, |best| &best.voters);
        let responding: BTreeSet<NodeId> = surveys.iter().map(|survey| survey.node).collect();
        let lost = &members
            .iter()
            .chain(voters)
            .copied()
            .collect::<BTreeSet<_>>()
            - &responding;
        if has_quorum(voters, &lost) {
            return Err(format!(
                "a quorum of the voters of {title} responds, so it should elect a leader; read their logs"
            ));
        }
        let candidates =
            &(&lost & &(&included & &staying)) - &cluster.monitor().health().unreachable();
        if !candidates.is_empty() {
            return Err(format!(
                "{} did not respond, but may be running; try again, or first stop any node that has lost its data",
                cluster.reports().names_of(&candidates)
            ));
        }
        Ok(RecoveryPlan {
            set,
            lost,
            responding,
            survivor: best.and_then(position_of),
        })
    }

    async fn recover(
        &self,
        set: SetId,
        confirmed: BTreeSet<NodeId>,
        may_give_up: bool,
    ) -> Result<String, String> {
        let plan = self.plan(set).await?;
        if plan.lost != confirmed {
            return Err(format!(
                "the nodes that do not respond are {}, which is not the list in --lost; run the command without --confirm",
                self.cluster.reports().names_of(&plan.lost)
            ));
        }
        let removed = format!(
            "The cluster removes {}.",
            self.cluster.reports().names_of(&plan.lost)
        );
        let result = self.carry_out(plan, may_give_up).await?;
        let advice = match set {
            SetId::TOPOLOGY => {
                "\nIf that node had not finished starting, restart it yourself. Then run `leveret doctor`."
            }
            _ => "",
        };
        Ok(format!("{result} {removed}{advice}"))
    }

    /// Excludes the lost nodes, and continues the set. Returns one or two sentences for the operator.
    async fn carry_out(&self, plan: RecoveryPlan, may_give_up: bool) -> Result<String, String> {
        let RecoveryPlan {
            set,
            lost,
            responding,
            survivor,
        } = plan;
        if survivor.is_none() && !may_give_up {
            return Err(format!(
                "no replica of {} is left; add --give-up to accept the loss of all its messages",
                set.title()
            ));
        }
        let (title, surveys) = (set.title(), self.survey(set, &responding, &lost).await);
        self.check_surveys(set, &surveys)?;
        if surveys.len() < responding.len() {
            return Err(
                "the cluster has changed during the recovery; run the command again".to_owned(),
            );
        }
        let Some((node, index)) = best_replica(&surveys).and_then(position_of) else {
            let queues = give_up::give_up(&self.cluster, set).await?;
            return Ok(format!(
                "Gave up {title}. Its {queues} queues continue in other sets, without its messages."
            ));
        };
        let name = self.cluster.reports().name_of(node);
        self.send(node, set, RecoveryStep::Continue)
            .await
            .map_err(|reason| format!("{name}: {reason}"))?;
        if set == SetId::TOPOLOGY {
            return Ok(format!(
                "{name} restarts, and continues the topology from entry {index}."
            ));
        }
        let elected = async {
            let (survivor, none) = (BTreeSet::from([node]), BTreeSet::new());
            while !self
                .survey(set, &survivor, &none)
                .await
                .iter()
                .any(|survey| survey.is_leader)
            {
                sleep(CHECK_INTERVAL).await;
            }
        };
        let elected = timeout(ELECTION_TIMEOUT, elected).await;
        let state = if elected.is_ok() {
            "Recovered"
        } else {
            "Still reading the log of"
        };
        Ok(format!("{state} {title} on {name}, up to entry {index}."))
    }
}

fn best_replica(surveys: &[ReplicaSurvey]) -> Option<&ReplicaSurvey> {
    let replicas = surveys.iter().filter(|survey| survey.last_entry.is_some());
    replicas.max_by_key(|survey| (survey.last_entry, survey.voters.contains(&survey.node)))
}

fn position_of(survey: &ReplicaSurvey) -> Option<(NodeId, u64)> {
    Some((survey.node, survey.last_entry?.1))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn later_term_counts_for_more_than_a_longer_log() {
        let survey = |node, last_entry| ReplicaSurvey {
            node: NodeId(node),
            last_entry,
            ..ReplicaSurvey::default()
        };
        let surveys = [
            survey(1, None),
            survey(2, Some((4, 90))),
            survey(3, Some((3, 99))),
            survey(4, Some((4, 89))),
        ];
        assert_eq!(
            best_replica(&surveys).and_then(position_of),
            Some((NodeId(2), 90))
        );
        assert_eq!(best_replica(&surveys[..1]), None);
    }
}
