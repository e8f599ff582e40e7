//! Raises the cluster's feature level ([`ClusterLevel`]) to the highest that all members support, and then raises each set.
//!
//! The topology's leader asks every member for its supported level. Once all have supported a higher level for
//! [`UpgradeOptions::delay`](crate::UpgradeOptions::delay), it raises the topology, and each broker set's leader then raises its set. Until
//! then, any member can be rolled back to its previous release. A cluster in which no member has restarted was never upgraded, and does not
//! wait. If any member [holds the level](crate::UpgradeOptions::holds_level), only an operator raises it.
//!
//! Every member must respond, even one that is unreachable or leaving, because it could come back and find entries that it cannot apply.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::run::sets::Cluster;
use crate::run::voter_changes::{LeadingSince, VoterChanges};
use leveret_base::ClusterLevel;
use leveret_queue::set::Command;
use leveret_replication::outbox::SetUnavailable;
use leveret_topology::{MembersCommand, NodeRecord, TopologyCommand};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A node of a new cluster waits this long for the other members to report their levels.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Runs until the node stops.
pub async fn run(levels: Arc<FeatureLevels>) {
    let cluster = &levels.cluster;
    let mut since = None;
    let supported = cluster.options().upgrades.supported;
    loop {
        let level = cluster.topology().read(|topology| topology.level());
        if level >= supported || !cluster.topology_group().is_leader() {
            since = None;
        } else {
            levels.raise_if_supported(level, &mut since).await;
        }
        levels.raise_sets();
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn log_level_raised(level: ClusterLevel) {
    tracing::info!(%level, "the cluster's feature level was increased; older releases can no longer join");
}

/// The reason why the feature level cannot be raised.
#[derive(Debug, thiserror::Error)]
pub enum LevelError {
    /// The node with this name did not report its level.
    #[error("node {0} is unreachable")]
    Unreachable(String),
    /// The node with this name does not support the level.
    #[error("node {0} runs an older release: upgrade it first")]
    OlderRelease(String),
    /// The cluster is still forming.
    #[error("the cluster has no members yet")]
    NoMembers,
    /// The topology did not accept the command.
    #[error(transparent)]
    Unavailable(#[from] SetUnavailable),
}

/// Raises the feature levels of the topology and of the broker sets.
pub struct FeatureLevels {
    cluster: Arc<Cluster>,
    voters: VoterChanges,
}

impl FeatureLevels {
    /// Creates it for a node.
    #[must_use]
    pub fn new(cluster: &Arc<Cluster>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            voters: VoterChanges::new(cluster),
        }
    }

    /// Raises a new cluster to the highest level that all its members support. A node calls this before it serves clients.
    pub(super) async fn raise_new_cluster(&self) -> Result<(), SetUnavailable> {
        let deadline = Instant::now() + FORMATION_TIMEOUT;
        let is_first =
            || self.cluster.topology().read(|topology| topology.level()) == ClusterLevel::FIRST;
        while is_first()
            && self.cluster.is_new()
            && self.cluster.options().upgrades.supported > ClusterLevel::FIRST
        {
            match self.lowest_supported_level(&self.members()).await {
                Ok((ClusterLevel::FIRST, _)) => break,
                Ok((supported, _)) => return self.raise_to(supported).await,
                Err(reason) if Instant::now() >= deadline => {
                    tracing::warn!(
                        "the new cluster starts at feature level 1, because {reason}; newer features are off until all nodes answer"
                    );
                    break;
                }
                Err(_) => {
                    // A founder that is not one of the topology's voters cannot start before the leader has added it as a learner.
                    self.voters
                        .align_topology(&self.members(), &mut LeadingSince::default())
                        .await;
                    tokio::time::sleep(RETRY_AFTER).await;
                }
            }
        }
        Ok(())
    }

    async fn raise_if_supported(&self, level: ClusterLevel, since: &mut Option<Instant>) {
        let members = self.members();
        let next = match self.lowest_supported_level(&members).await {
            Ok((supported, _)) if supported > level => supported,
            _ => {
                *since = None;
                return;
            }
        };
        let supported_since = *since.get_or_insert_with(Instant::now);
        let is_forming = self.cluster.is_new() && level == ClusterLevel::FIRST;
        if !is_forming && self.cluster.is_level_held().await {
            *since = None;
        } else if self.cluster.is_new() {
            // A new cluster starts at this level, so there is no upgrade to log.
            let _stopping = self.raise_to(next).await;
        } else if supported_since.elapsed() >= self.cluster.options().upgrades.delay
            && self.raise_to(next).await.is_ok()
        {
            log_level_raised(next);
        }
    }

    /// Raises the feature level at once, for an operator who knows that no member will be rolled back.
    ///
    /// # Errors
    /// Fails if a member is unreachable or runs an older release, or if this node is stopping.
    pub async fn raise_now(&self, level: ClusterLevel) -> Result<(), LevelError> {
        if self.cluster.topology().read(|topology| topology.level()) >= level {
            return Ok(());
        }
        let (supported, node) = self.lowest_supported_level(&self.members()).await?;
        if supported < level {
            return Err(LevelError::OlderRelease(node));
        }
        self.raise_to(level).await?;
        log_level_raised(level);
        Ok(())
    }

    async fn raise_to(&self, level: ClusterLevel) -> Result<(), SetUnavailable> {
        let raise = TopologyCommand::Members(MembersCommand::EnableLevel { level });
        self.cluster.submit_topology_command(&raise).await.map(drop)
    }

    fn members(&self) -> Vec<NodeRecord> {
        self.cluster.records().0
    }

    /// Returns the highest level that all members support, and the name of a member that supports no higher one.
    async fn lowest_supported_level(
        &self,
        members: &[NodeRecord],
    ) -> Result<(ClusterLevel, String), LevelError> {
        let supported = members.iter().map(|node| async {
            let supported = match node.id == self.cluster.pipe().node {
                true => Some(self.cluster.options().upgrades.supported),
                false => self.cluster.level_at(node.id.into()).await,
            };
            let unreachable = || LevelError::Unreachable(node.name.clone());
            supported
                .map(|supported| (supported, node.name.clone()))
                .ok_or_else(unreachable)
        });
        let supported = futures_util::future::try_join_all(supported).await?;
        let least = supported.into_iter().min();
        least.ok_or(LevelError::NoMembers)
    }

    /// Raises the sets that this node leads to the topology's feature level.
    fn raise_sets(&self) {
        let level = self.cluster.topology().read(|topology| topology.level());
        for (_, handle) in self.cluster.sets() {
            // The local set has no group.
            let leads = handle.group().is_none_or(|group| group.is_leader());
            if leads && self.cluster.set_level_lags(handle) {
                handle.push(&Command::EnableLevel { level });
                handle.kick();
            }
        }
    }
}
