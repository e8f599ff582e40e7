//! Tells a broker set's members from their copies.
//!
//! A fingerprint is a random number in a node's memory, so no copy of the files has it. A node that starts cannot tell its data
//! directory from a snapshot of it. It therefore takes a new fingerprint, and a majority of the members must vouch for the set.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::CHECK_INTERVAL;
use super::leader::TierLeader;
use super::ownership::NEW_DIRECTORY;
use crate::run::sets::Cluster;
use leveret_queue::set::tier::{OwnerId, TierAction, TierState};
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::tier::TierError;

const MAY_BE_COPY: &str = "the broker set may be a copy: it has been recovered, or too many members have restarted or do not respond";
const NOT_RECORDED: &str = "a broker set has not recorded this restart yet, and leaves its directory if another member restarts now";
const RECORD_WAIT_MAX: Duration = Duration::from_secs(10);
const RECORD_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A recovery changes every fingerprint, because the lost members may return as another cluster.
fn in_epoch(fingerprint: u64, term: u64) -> u64 {
    fingerprint ^ leveret_raft::epoch_of(term)
}

impl Cluster {
    fn is_fingerprint_in(&self, tier: &TierState, term: u64) -> bool {
        tier.fingerprints().get(&self.node())
            == Some(&Some(in_epoch(self.tier().fingerprint, term)))
    }

    /// Waits until the broker sets have recorded this node's fingerprint, so that it can vouch for the next node of a rolling restart.
    pub(in crate::run) async fn await_fingerprint_records(&self) {
        let is_missing = |set| {
            let hosted = self.options().hub.hosted(set)?;
            let leadership = *hosted.group?.leadership().borrow();
            // A set without a leader can record nothing.
            let term = leadership.leader.and(Some(leadership.term))?;
            hosted.handle?.with(|replica| {
                let tier = replica.machine().tier();
                tier.occupies_bucket() && !self.is_fingerprint_in(tier, term)
            })
        };
        let deadline = Instant::now() + RECORD_WAIT_MAX;
        while self.tier().bucket().is_some()
            && self
                .broker_groups()
                .any(|(set, _)| is_missing(set) == Some(true))
        {
            if Instant::now() > deadline {
                return tracing::warn!("tiered storage: {NOT_RECORDED}");
            }
            sleep(RECORD_CHECK_INTERVAL).await;
        }
    }
}

impl TierLeader {
    /// Sends no request to the bucket, because a starting member waits for it.
    pub(super) async fn watch_fingerprints(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Err(error) = self.record_fingerprints().await {
                tracing::debug!(set = self.set.0, %error, "tiered storage: the fingerprints were not recorded");
            }
        }
    }

    /// Commits the fingerprints if one of them or the membership has changed. Returns whether the applied state has that of this node.
    pub(super) async fn record_fingerprints(&self) -> Result<bool, TierError> {
        let (cluster, own) = (&self.cluster, self.cluster.tier().fingerprint);
        let own_response = || async move { PeerResponse::Text(own.to_string()) };
        let responses = cluster
            .ask_set_members(self.set, &PeerRequest::Fingerprint, own_response)
            .await;
        let members = Vec::from_iter(responses.into_iter().map(
            |(node, response)| match response {
                Some(PeerResponse::Text(text)) => (
                    node,
                    text.parse().ok().map(|found| in_epoch(found, self.term)),
                ),
                _ => (node, None),
            },
        ));
        let known = self.read(|machine| machine.tier().fingerprints().clone())?;
        let is_known = |(node, found): &(_, Option<u64>)| {
            known
                .get(node)
                .is_some_and(|known| found.is_none() || found == known)
        };
        if members.len() != known.len() || !members.iter().all(is_known) {
            let owner = OwnerId(rand::random());
            self.commit(TierAction::SetFingerprints(members, owner))
                .await?;
            self.is_token_due.store(true, Relaxed);
            if self.read(|machine| {
                machine.tier().owner() == owner && machine.tier().occupies_bucket()
            })? {
                tracing::warn!(
                    set = self.set.0,
                    "tiered storage: {MAY_BE_COPY}; {NEW_DIRECTORY}"
                );
            }
        }
        self.read(|machine| cluster.is_fingerprint_in(machine.tier(), self.term))
    }
}
