//! Tells a broker set's members from their copies.
//!
//! A fingerprint is a random number in a node's memory, so no copy of the files has it. A node that starts cannot tell its data
//! directory from a snapshot of it. It therefore takes a new fingerprint, and a majority of the members must vouch for the set.
//! A member vouches only if it has applied the leader's last report, so it cannot vouch for two histories of the [`FingerprintRecord`].

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::CHECK_INTERVAL;
use super::leader::TierLeader;
use super::ownership::NEW_DIRECTORY;
use crate::run::sets::Cluster;
use leveret_base::SetId;
use leveret_queue::set::tier::{
    FingerprintRecord, FingerprintReport, Fingerprints, OwnerId, TierAction, TierState,
};
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::tier::TierError;

const MAY_BE_COPY: &str = "the broker set may be a copy: it has been recovered, or too many members have restarted or do not respond";
const NOT_RECORDED: &str = "a broker set has not recorded this restart yet, and leaves its directory if another member restarts now";
const NO_MAJORITY: &str =
    "the broker set deletes no objects until a majority of its members respond and have caught up";
const RECORD_WAIT_MAX: Duration = Duration::from_secs(10);
const RECORD_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// After this time, a member that has not applied the last report counts as one that does not respond.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// The members' responses, and the record that the leader had when it asked.
struct FingerprintSurvey {
    record: FingerprintRecord,
    report: FingerprintReport,
    /// The responses, without the fingerprints of those that have not applied this record.
    up_to_date: Fingerprints,
}

impl Cluster {
    /// Handles [`PeerRequest::Fingerprint`].
    pub(in crate::run) fn tell_fingerprint(&self, set: SetId) -> PeerResponse {
        let last_report = self.read_tier(set, |tier| tier.fingerprints().last_report());
        PeerResponse::Fingerprint(self.tier().fingerprint, last_report.unwrap_or(0))
    }

    /// Returns whether a set may still need this node's replica to keep its directory.
    pub(in crate::run) fn must_vouch_for(&self, set: SetId) -> bool {
        let is_needed = |tier: &TierState| {
            tier.occupies_bucket() && tier.fingerprints().nodes().contains(&self.node())
        };
        self.tier().bucket().is_some() && self.read_tier(set, is_needed) == Some(true)
    }

    fn is_fingerprint_in(&self, tier: &TierState) -> bool {
        tier.fingerprints()
            .has(self.node(), self.tier().fingerprint)
    }

    /// Waits until the broker sets have recorded this node's fingerprint, so that it can vouch for the next node of a rolling restart.
    pub(in crate::run) async fn await_fingerprint_records(&self) {
        let is_missing = |set| {
            self.must_vouch_for(set)
                && self.read_tier(set, |tier| self.is_fingerprint_in(tier)) == Some(false)
        };
        let deadline = Instant::now() + RECORD_WAIT_MAX;
        // A set without a leader can record nothing.
        while self
            .broker_groups()
            .any(|(set, group)| is_missing(set) && group.leadership().borrow().leader.is_some())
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
            let voters = self.group.members().voters;
            // Only a set that cannot commit fails here, and the health checks report that.
            let is_changing = self.report_fingerprints().await == Ok(true);
            let next = Instant::now() + CHECK_INTERVAL;
            sleep(RECORD_CHECK_INTERVAL).await;
            // New voters are reported at once, because a restart before that could cost the set its directory.
            while !is_changing && Instant::now() < next && self.group.members().voters == voters {
                sleep(RECORD_CHECK_INTERVAL).await;
            }
        }
    }

    /// Waits until the set has decided whether this leader continues under its owner ID. The end of the term cancels the wait.
    pub(super) async fn await_own_fingerprint(&self) {
        while self.read(|machine| self.cluster.is_fingerprint_in(machine.tier())) != Ok(true) {
            sleep(RECORD_CHECK_INTERVAL).await;
        }
    }

    /// Fails unless a majority vouches for the set now.
    pub(super) async fn check_majority(&self) -> Result<(), TierError> {
        let survey = self.survey_fingerprints().await?;
        match survey.record.has_majority_in(&survey.up_to_date) {
            true => Ok(()),
            false => Err(TierError::failed(NO_MAJORITY)),
        }
    }

    async fn survey_fingerprints(&self) -> Result<FingerprintSurvey, TierError> {
        let record = self.read(|machine| machine.tier().fingerprints().clone())?;
        let (request, respond) = (PeerRequest::Fingerprint(self.set), || async {
            self.cluster.tell_fingerprint(self.set)
        });
        // A new member counts once it votes, because it cannot vouch before it has caught up.
        let (voters, mut nodes) = (self.group.members().voters, record.nodes());
        nodes.extend(voters.keys());
        let (mut responses, mut up_to_date) = (Fingerprints::new(), Fingerprints::new());
        for (node, response) in self.cluster.ask_each_node(nodes, &request, respond).await {
            let (fingerprint, is_up_to_date) = match response {
                Some(PeerResponse::Fingerprint(found, last_report)) => {
                    (Some(found), last_report == record.last_report())
                }
                _ => (None, false),
            };
            responses.insert(node, fingerprint);
            up_to_date.insert(node, fingerprint.filter(|_| is_up_to_date));
        }
        let report = FingerprintReport {
            id: rand::random(),
            follows: record.last_report(),
            epoch: leveret_raft::epoch_of(self.term),
            members: voters.into_keys().collect(),
            responses,
        };
        Ok(FingerprintSurvey {
            record,
            report,
            up_to_date,
        })
    }

    /// Commits a report if a fingerprint or the membership has changed, and another to confirm it. Returns whether one was due.
    async fn report_fingerprints(&self) -> Result<bool, TierError> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let report = loop {
            let FingerprintSurvey {
                record,
                report,
                up_to_date,
            } = self.survey_fingerprints().await?;
            if !record.needs(&report) {
                return Ok(false);
            }
            // A member that is behind may be reported, unless the majority depends on it.
            if record.has_majority_in(&report.responses) == record.has_majority_in(&up_to_date) {
                break report;
            }
            if Instant::now() > deadline {
                break FingerprintReport {
                    responses: up_to_date,
                    ..report
                };
            }
            sleep(RECORD_CHECK_INTERVAL).await;
        };
        let new_owner = OwnerId(report.id);
        self.commit(TierAction::SetFingerprints(report)).await?;
        self.is_token_due.store(true, Relaxed);
        if self.read(|machine| {
            machine.tier().owner() == new_owner && machine.tier().occupies_bucket()
        })? {
            tracing::warn!(
                set = self.set.0,
                "tiered storage: {MAY_BE_COPY}; {NEW_DIRECTORY}"
            );
        }
        Ok(true)
    }
}
