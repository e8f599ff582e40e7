//! Raises the cluster to what all its members know, and its sets after it.
//!
//! Need: see [`ClusterLevel`]. Shape: whoever leads the topology asks every member what it knows; once all have answered for
//! [`SETTLED`], and none knows less, the topology is raised, and whoever leads a set raises that. Until then any member may go
//! back to the release it came from. A cluster of which no member ever started twice was never upgraded: it need not wait.
//! Invariant: no member is left out, be it away or about to leave: it might come back and find what it does not know.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::reconcile::LeadingSince;
use super::start::Cluster;
use crate::flow::outbox::Refusal;
use crate::flow::peer::control::{Ask, Told};
use crate::flow::set_handle::SetHandle;
use leveret_base::ClusterLevel;
use leveret_queue::set::Command;
use leveret_topology::{MembersCommand, NodeRecord, TopologyCommand};

const LOOK_EVERY: Duration = Duration::from_secs(1);
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// A node of a new cluster waits this long for the other members to report their levels.
const FORMATION_LIMIT: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// See [`Upgrades::settled`].
const SETTLED: Duration = Duration::from_secs(60);

/// What a node knows, and how careful it is when it leads.
#[derive(Clone, Copy, Debug)]
pub struct Upgrades {
    /// The highest level it can follow.
    pub knows: ClusterLevel,
    /// How long all members must have known more than the cluster does.
    pub settled: Duration,
}

impl Default for Upgrades {
    fn default() -> Self {
        Self {
            knows: ClusterLevel::NEWEST,
            settled: SETTLED,
        }
    }
}

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let mut since = None;
    let knows = cluster.options.upgrades.knows;
    loop {
        let level = cluster.topology.read(|topology| topology.level());
        if level >= knows || !cluster.topology_group().is_leader() {
            since = None;
        } else {
            cluster.agree(level, &mut since).await;
        }
        cluster.raise_sets();
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn told(level: ClusterLevel) {
    tracing::info!(%level, "the cluster's feature level was increased; older releases can no longer join");
}

impl Cluster {
    /// Raises a new cluster to the highest level that all its members support. A node calls this before it serves clients.
    pub(super) async fn raise_new_cluster(&self) -> Result<(), Refusal> {
        let deadline = Instant::now() + FORMATION_LIMIT;
        let is_first = || self.topology.read(|topology| topology.level()) == ClusterLevel::FIRST;
        while is_first() && self.is_new() && self.options.upgrades.knows > ClusterLevel::FIRST {
            match self.least_known(&self.members()).await {
                Ok((ClusterLevel::FIRST, _)) => break,
                Ok((known, _)) => return self.raise_to(known).await,
                Err(reason) if Instant::now() >= deadline => {
                    tracing::warn!(
                        "the new cluster starts at feature level 1, because {reason}; newer features are off until all nodes answer"
                    );
                    break;
                }
                Err(_) => {
                    // A founder that is not one of the topology's voters cannot start before the leader has added it as a learner.
                    self.align_topology(&self.members(), &mut LeadingSince::default())
                        .await;
                    tokio::time::sleep(RETRY_AFTER).await;
                }
            }
        }
        Ok(())
    }

    async fn agree(&self, level: ClusterLevel, since: &mut Option<Instant>) {
        let members = self.members();
        let next = match self.least_known(&members).await {
            Ok((known, _)) if known > level => known,
            _ => {
                *since = None;
                return;
            }
        };
        let begun = *since.get_or_insert_with(Instant::now);
        if self.is_new() {
            // It begins where others are raised to: nothing has happened.
            let _stopping = self.raise_to(next).await;
        } else if begun.elapsed() >= self.options.upgrades.settled
            && self.raise_to(next).await.is_ok()
        {
            told(next);
        }
    }

    /// Whether no member ever started twice: then it was never upgraded.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.topology
            .read(|topology| topology.nodes().all(|node| node.incarnation <= 1))
    }

    /// Raises the cluster now, for an operator who knows that no member goes back to its old release.
    ///
    /// # Errors
    /// Which member is in the way, or that this node stops.
    pub async fn raise_now(&self, level: ClusterLevel) -> Result<(), String> {
        if self.topology.read(|topology| topology.level()) >= level {
            return Ok(());
        }
        let (known, node) = self.least_known(&self.members()).await?;
        if known < level {
            return Err(format!(
                "node {node} runs an older release: upgrade it first"
            ));
        }
        let raised = self.raise_to(level).await;
        raised
            .map(|()| told(level))
            .map_err(|refusal| refusal.to_string())
    }

    async fn raise_to(&self, level: ClusterLevel) -> Result<(), Refusal> {
        let raise = TopologyCommand::Members(MembersCommand::Raise { level });
        self.ask_topology(&raise).await.map(drop)
    }

    fn members(&self) -> Vec<NodeRecord> {
        self.records().0
    }

    /// What every member knows, and the name of one that knows no more.
    async fn least_known(&self, members: &[NodeRecord]) -> Result<(ClusterLevel, String), String> {
        let known = members.iter().map(|node| async {
            let known = match node.id == self.pipe.node {
                true => Some(self.options.upgrades.knows),
                false => self.level_at(&node.address).await,
            };
            let silent = || format!("node {} is unreachable", node.name);
            known
                .map(|known| (known, node.name.clone()))
                .ok_or_else(silent)
        });
        let known = futures_util::future::try_join_all(known).await?;
        let least = known.into_iter().min();
        least.ok_or_else(|| "the cluster has no members yet".to_owned())
    }

    /// What the node there knows; `None` if it gives no answer. One of the first release does not know the question.
    pub(super) async fn level_at(&self, address: &str) -> Option<ClusterLevel> {
        let asked = self.options.links.control(address, Ask::Level.encode());
        let answer = tokio::time::timeout(ANSWER_LIMIT, asked).await.ok()?.ok()?;
        match Told::decode(&answer) {
            Ok(Told::Level(level)) => Some(level),
            _ => Some(ClusterLevel::FIRST),
        }
    }

    /// Whether a set that is led here does not follow the topology's rules yet: what ends there soon should end by them.
    pub(super) fn is_below(&self, handle: &SetHandle) -> bool {
        let level = self.topology.read(|topology| topology.level());
        handle.with(|replica| replica.machine().level() < level) == Some(true)
    }

    /// Raises the sets that are led here to the level of the topology.
    fn raise_sets(&self) {
        let level = self.topology.read(|topology| topology.level());
        for (_, handle) in self.sets() {
            // The local set has no group.
            let leads = handle.group().is_none_or(|group| group.is_leader());
            if leads && self.is_below(handle) {
                handle.push(&Command::Raise { level });
                handle.kick();
            }
        }
    }
}
