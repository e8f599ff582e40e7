//! `leveret cluster recover --zone`: recovers the topology and every broker set that has lost its quorum with one zone.
//!
//! Each recovery is the ordinary one, with its checks. The zone's name takes the place of the list of lost nodes, so a node of another zone
//! that is only restarting is never excluded.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::preview::{MOVED_QUEUES, list_queues, sets_without_quorum};
use super::{CHECK_INTERVAL, SetRecovery};
use crate::elections::format_sets;
use crate::rules::UNREACHABLE_AFTER;
use crate::sets::placement::has_quorum;
use leveret_base::{NodeId, SetId};
use leveret_replication::peer::control::ZoneStage;

impl SetRecovery {
    pub(super) async fn recover_zone(
        &self,
        zone: &str,
        stage: ZoneStage,
    ) -> Result<String, String> {
        let (cluster, lost) = (&self.cluster, self.nodes_in(zone));
        let voters = Vec::from_iter(cluster.topology_group().members().voters.into_keys());
        let topology = (!has_quorum(&voters, &lost)).then_some(SetId::TOPOLOGY);
        match stage {
            ZoneStage::Describe => self.describe_zone(zone, &lost, topology).await,
            ZoneStage::Topology => {
                self.check_zone_is_lost(zone, &lost).await?;
                self.await_unreachable(&lost).await;
                self.recover_sets(zone, &lost, topology.as_slice()).await
            }
            ZoneStage::BrokerSets if !cluster.lifecycle().is_serving() || topology.is_some() => {
                Err("the topology has no quorum yet".to_owned())
            }
            ZoneStage::BrokerSets => {
                let recovered = self
                    .recover_sets(zone, &lost, &sets_without_quorum(cluster, &lost).await)
                    .await?;
                match self.other_outages(&lost, &[]).await {
                    None => Ok(recovered),
                    Some(outages) => Err(format!("{recovered}\n{outages}").trim().to_owned()),
                }
            }
        }
    }

    /// Describes the groups that have no leader, apart from the `known` ones.
    async fn other_outages(&self, lost: &BTreeSet<NodeId>, known: &[SetId]) -> Option<String> {
        let (cluster, groups) = (&self.cluster, self.cluster.reports().group_statuses().await);
        let mut sets = Vec::from_iter(
            std::iter::once(SetId::TOPOLOGY).chain(cluster.records().1.iter().map(|set| set.id)),
        );
        sets.retain(|set| {
            !known.contains(set) && groups.get(set).is_none_or(|group| !group.has_leader)
        });
        let unreachable = match cluster
            .reports()
            .names_of(cluster.monitor().health().unreachable().difference(lost))
        {
            names if names.is_empty() => names,
            names => format!(" Start these nodes of other zones: {names}"),
        };
        (!sets.is_empty()).then(|| {
            format!(
                "There is no leader for {}.{unreachable}",
                format_sets(&sets)
            )
        })
    }

    fn nodes_in(&self, zone: &str) -> BTreeSet<NodeId> {
        self.cluster.topology().read(|topology| {
            let nodes = topology.members().nodes().map(|node| node.id);
            nodes
                .filter(|node| topology.members().layout().zone(*node) == Some(zone))
                .collect()
        })
    }

    async fn check_zone_is_lost(&self, zone: &str, nodes: &BTreeSet<NodeId>) -> Result<(), String> {
        if nodes.is_empty() {
            return Err(match self.cluster.lifecycle().is_serving() {
                true => format!("the cluster has no node in zone {zone}; `leveret cluster status` shows the zones"),
                false => "this node is still starting and does not know the zones; run `leveret cluster recover 0` first".to_owned(),
            });
        }
        let surveys = self
            .survey(
                SetId::TOPOLOGY,
                &(nodes - &self.cluster.excluded_nodes()),
                &BTreeSet::new(),
            )
            .await;
        match surveys.is_empty() {
            true => Ok(()),
            false => Err(format!(
                "zone {zone} is not lost, because these of its nodes respond: {}",
                self.cluster
                    .reports()
                    .names_of(surveys.iter().map(|survey| &survey.node))
            )),
        }
    }

    /// Waits until the probes have noticed a very recent loss. A recovery refuses to exclude nodes before that.
    async fn await_unreachable(&self, lost: &BTreeSet<NodeId>) {
        let noticed = async {
            while !(lost - &self.cluster.excluded_nodes())
                .is_subset(&self.cluster.monitor().health().unreachable())
            {
                sleep(CHECK_INTERVAL).await;
            }
        };
        drop(timeout(2 * UNREACHABLE_AFTER, noticed).await);
    }

    async fn describe_zone(
        &self,
        zone: &str,
        lost: &BTreeSet<NodeId>,
        topology: Option<SetId>,
    ) -> Result<String, String> {
        let cluster = &self.cluster;
        self.check_zone_is_lost(zone, lost).await?;
        let sets: Vec<SetId> = topology
            .into_iter()
            .chain(sets_without_quorum(cluster, lost).await)
            .collect();
        let outages = self
            .other_outages(lost, &sets)
            .await
            .map(|outages| outages + "\n")
            .unwrap_or_default();
        if sets.is_empty() {
            return Ok(format!(
                "{outages}Zone {zone} holds no quorum, so its loss needs no recovery."
            ));
        }
        let (_, records) = cluster.records();
        let without_replica = records
            .iter()
            .filter(|set| set.members.iter().all(|node| lost.contains(node)));
        let without_replica: String = without_replica
            .map(|set| {
                format!(
                    "Set {0} has no member in another zone. It would continue from an earlier member's old copy. \
                     If there is none, you would have to give it up with `leveret cluster recover {0}`.\n",
                    set.id
                )
            })
            .collect();
        let definitions = topology.map_or(
            "",
            |_| " So would changes of definitions. One node would restart.",
        );
        Ok(format!(
            "Without zone {zone}, there is no quorum for {}. If its nodes still have their disks, start them or reconnect them instead.\n\
             Confirmed messages and acknowledgements that had not reached another zone would be lost.{definitions}\n\
             {without_replica}{outages}{MOVED_QUEUES}\
             The nodes {} would be removed from the cluster, and could return only with an empty data directory.\n{}\
             Nothing was changed. To go ahead, add the option --confirm",
            format_sets(&sets),
            cluster.reports().names_of(lost),
            list_queues(cluster, "The queues of these sets", &sets),
        ))
    }

    /// Returns a line for each set. If any has failed, these lines are the error.
    async fn recover_sets(
        &self,
        zone: &str,
        lost: &BTreeSet<NodeId>,
        sets: &[SetId],
    ) -> Result<String, String> {
        let results = join_all(sets.iter().map(|set| async move {
            let mut plan = self.plan(*set).await?;
            if !plan.lost.is_subset(lost) {
                let others = self.cluster.reports().names_of(plan.lost.difference(lost));
                return Err(format!("these members of {} do not respond, but are not in zone {zone}: {others}", set.title()));
            }
            if !plan.responding.is_disjoint(lost) {
                return Err(format!("a node of zone {zone} responds again"));
            }
            if plan.survivor.is_none() {
                return Err(format!("no replica of {} is left; `leveret cluster recover {set}` shows how to give it up", set.title()));
            }
            plan.lost.clone_from(lost);
            self.carry_out(plan, false).await
        }))
        .await;
        let has_failed = results.iter().any(Result::is_err);
        let mut lines: Vec<String> = results
            .into_iter()
            .map(|(Ok(line) | Err(line))| line)
            .collect();
        lines.dedup();
        if has_failed {
            Err(lines.join("\n"))
        } else {
            Ok(lines.join("\n"))
        }
    }
}
