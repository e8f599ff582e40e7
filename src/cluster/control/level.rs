//! Raises the cluster's feature level ([`ClusterLevel`]) to the highest that all members support, and then raises each set.
//!
//! The topology's leader asks every member for its supported level. Once all have supported a higher level for
//! [`UpgradeOptions::delay`](crate::UpgradeOptions::delay), it raises the topology, and each broker set's leader then raises its set. Until
//! then, any member can be rolled back to its previous release. A cluster in which no member has restarted was never upgraded, and does not
//! wait. If any member [holds the level](crate::UpgradeOptions::holds_level), only an operator raises it.
//!
//! Each member measures the delay itself. The note `upgraded` beside the topology's log has its supported level, its incarnation and the
//! end of the delay. If the topology has recorded a later incarnation, the node was rolled back, so the delay begins again.
//!
//! A node serves only at [`ClusterLevel::OLDEST_SERVED`] or above. A new cluster, and one with older data, is raised while its nodes start.
//!
//! Every member must respond, even one that is unreachable or leaving, because it could come back and find entries that it cannot apply.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::leading::{LeaderRounds, NextRound};
use crate::membership::formation::is_initial_formation;
use crate::options::UpgradeOptions;
use crate::sets::Cluster;
use crate::voter_changes::{LeadingSince, VoterChanges};
use leveret_base::{Clock, ClusterLevel, Millis, SetId, Timestamp, WallClock};
use leveret_log::{read_note, write_note};
use leveret_queue::set::Command;
use leveret_replication::outbox::SetUnavailable;
use leveret_topology::{MembersCommand, NodeRecord, TopologyCommand};

const UPGRADED_NOTE: &str = "upgraded";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A founder waits this long for the others to report their levels. Its cluster then starts at the oldest served level.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Runs until the node stops.
pub async fn run(levels: Arc<FeatureLevels>) {
    let cluster = &levels.cluster;
    let supported = cluster.options().upgrades.supported;
    let raise_topology = async {
        let mut rounds = LeaderRounds::new(cluster, Duration::ZERO);
        loop {
            rounds.wait_for(NextRound::After(CHECK_INTERVAL)).await;
            match cluster.topology().read(|topology| topology.level()) {
                level if level < supported => levels.raise_if_supported(level).await,
                _ => return,
            }
        }
    };
    // A pipe that reopens drops its commands without a signal, so this task polls.
    let raise_sets = async {
        loop {
            levels.raise_sets();
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };
    tokio::join!(raise_topology, raise_sets);
}

/// Returns the time in a note for this level, unless the node has `registered` a start that did not write it.
fn end_of_delay(note: &[u8], supported: ClusterLevel, registered: u64) -> Option<Timestamp> {
    let (incarnation, time) = str::from_utf8(note)
        .ok()?
        .strip_prefix(&format!("{supported} "))?
        .split_once(' ')?;
    time.parse().ok().map(Timestamp).filter(|_| {
        incarnation
            .parse()
            .is_ok_and(|noted: u64| noted >= registered)
    })
}

fn log_level_raised(level: ClusterLevel) {
    tracing::info!(%level, "the cluster's feature level was increased; older releases can no longer join");
}

/// The reason why the feature level cannot be raised.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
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

    /// Raises a new cluster, or one with the data of an early release, to a level at which its nodes serve. A starting node calls this
    /// before it announces itself or opens a broker set. Its pipes then pass the level on to the sets, ahead of all other commands.
    pub(super) async fn raise_to_served_level(&self) -> Result<(), SetUnavailable> {
        let (options, began) = (self.cluster.options(), Instant::now());
        let is_founder = self.is_founder();
        let needed = match is_founder {
            true => ClusterLevel::OLDEST_SERVED,
            false => options.upgrades.supported,
        };
        let mut logged = None;
        while !self
            .cluster
            .topology()
            .read(|topology| topology.level().is_served())
        {
            // The controller does not run yet, so a member that was replaced or forgotten would be awaited for ever.
            let mut members = self.members();
            members.retain(|node| !node.is_leaving());
            let reason = match self.lowest_supported_level(&members).await {
                Ok((supported, _)) if supported >= needed => {
                    self.raise_to(supported).await?;
                    if !is_founder {
                        log_level_raised(supported);
                    }
                    break;
                }
                Ok((_, node)) => LevelError::OlderRelease(node),
                Err(_) if is_founder && began.elapsed() >= FORMATION_TIMEOUT => {
                    return self.raise_to(needed).await;
                }
                Err(reason) => reason,
            };
            if (!is_founder || began.elapsed() >= FORMATION_TIMEOUT)
                && logged.replace(reason.clone()).as_ref() != Some(&reason)
            {
                tracing::warn!(
                    "the start continues when all members run this release, or after `leveret ctl enable_feature_flag all` on a \
                     member of 0.5.0: {reason}"
                );
            }
            // A member that is not one of the topology's voters cannot start before the leader has added it as a learner.
            self.voters
                .align_topology(&self.members(), &mut LeadingSince::default())
                .await;
            tokio::time::sleep(RETRY_AFTER).await;
        }
        Ok(())
    }

    async fn raise_if_supported(&self, level: ClusterLevel) {
        let is_new = self.cluster.membership().is_new();
        if !self.cluster.membership().is_level_held().await
            && let Ok((next, _)) = self.lowest_supported_level(&self.members()).await
            && next > level
            && self.raise_to(next).await.is_ok()
            // A new cluster starts at this level, so there is no upgrade to log.
            && !is_new
        {
            log_level_raised(next);
        }
    }

    /// Finds out when this node's delay ends, and notes that for the next start. Call it before the node registers.
    pub(super) fn begin_delay(&self) {
        let (options, now) = (self.cluster.options(), WallClock.now());
        let UpgradeOptions {
            supported, delay, ..
        } = options.upgrades;
        if self.cluster.topology().read(|topology| topology.level()) >= supported {
            return;
        }
        let files = options.group_options(SetId::TOPOLOGY);
        let note = read_note(&*files.disk, &files.dir, UPGRADED_NOTE)
            .ok()
            .flatten();
        let incarnation = options.pipe.incarnation;
        let registered = self.registered_incarnation();
        // A founder has no earlier release to return to.
        let new_end = match self.is_founder() {
            true => now,
            false => now.plus(Millis(delay.as_millis() as u64)),
        };
        // The clock may have been set back.
        let end = end_of_delay(&note.unwrap_or_default(), supported, registered)
            .map_or(new_end, |end| end.min(new_end));
        let text = format!("{supported} {incarnation} {}", end.0);
        // Without the note, the next start only waits longer.
        drop(write_note(
            &*files.disk,
            &files.dir,
            UPGRADED_NOTE,
            text.as_bytes(),
        ));
        let left = Duration::from_millis(end.since(now).0);
        if !left.is_zero() {
            tracing::info!(
                hours = left.as_secs().div_ceil(3600),
                "this node keeps the feature level for a while, so that it can be rolled back"
            );
        }
        *self.cluster.lifecycle().may_raise_level_at.lock() = Some(Instant::now() + left);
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

    /// Returns the latest start that this node has announced, or 0.
    fn registered_incarnation(&self) -> u64 {
        let node = self.cluster.node();
        self.cluster.topology().read(|topology| {
            topology
                .members()
                .node(node)
                .map_or(0, |own| own.incarnation)
        })
    }

    /// Returns whether this node has formed the cluster, and has never completed a start.
    fn is_founder(&self) -> bool {
        self.registered_incarnation() == 0
            && is_initial_formation(&self.cluster.options().membership.formation)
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
                false => self.cluster.options().links.level_at(node.id).await,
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
            if leads && self.cluster.membership().set_level_lags(handle) {
                handle.push(&Command::EnableLevel { level });
                handle.kick();
            }
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_delay_continues_after_a_restart_but_not_after_a_rollback_or_another_upgrade() {
        let at = |level, registered| end_of_delay(b"9 4 1000", ClusterLevel(level), registered);
        assert_eq!(
            [at(9, 4), at(9, 5), at(10, 4)],
            [Some(Timestamp(1000)), None, None]
        );
    }
}
