//! The fingerprints that the leaders of release 0.4.0 commit. No later release proposes them.
//!
//! They decide the owner ID, so a replica must apply them as 0.4.0 did: in its data directories, and during an upgrade from it.
//! The set keeps its owner ID only if a majority of the last two reports has kept running.

use std::collections::BTreeMap;

use leveret_base::{NodeId, fields};

/// The fingerprint of each member, or `None` if the member has not responded.
type Fingerprints = BTreeMap<NodeId, Option<u64>>;

/// The responses that a leader has received from the members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FingerprintReport {
    /// A random number. It also becomes the owner ID, if the set needs a new one.
    pub id: u64,
    /// The last report that the leader had applied when it asked.
    pub follows: u64,
    /// The epoch of the leader's term. A recovery changes it, and ends the ownership, because the lost members may still be running.
    pub epoch: u64,
    /// The set's voters.
    pub members: Vec<NodeId>,
    /// Their responses, and those of the former members that are still in the record.
    pub responses: BTreeMap<NodeId, Option<u64>>,
}

/// The fingerprints after the last report, and before it.
#[derive(Clone, Debug, Default)]
pub(in crate::set) struct FingerprintRecord {
    last_report: u64,
    pub(in crate::set) epoch: u64,
    current: Fingerprints,
    previous: Fingerprints,
}

fields!(FingerprintReport {
    id,
    follows,
    epoch,
    members,
    responses
});
fields!(FingerprintRecord {
    last_report,
    epoch,
    current,
    previous
});

impl FingerprintRecord {
    /// Returns whether these responses include an unchanged majority, both of the current record and of the previous one.
    fn has_majority_in(&self, responses: &Fingerprints) -> bool {
        [&self.previous, &self.current].iter().all(|known| {
            let unchanged = responses
                .iter()
                .filter(|(node, found)| found.is_some() && known.get(node) == Some(found));
            2 * unchanged.count() > known.len()
        })
    }

    /// A member that has not responded keeps its fingerprint.
    fn updated(&self, report: &FingerprintReport) -> Fingerprints {
        let newest = |node| {
            [&report.responses, &self.current]
                .iter()
                .find_map(|known| *known.get(node)?)
        };
        report
            .members
            .iter()
            .map(|node| (*node, newest(node)))
            .collect()
    }

    /// Returns whether the set keeps its owner ID.
    pub(in crate::set) fn apply(&mut self, report: &FingerprintReport) -> bool {
        if report.follows != self.last_report {
            return true;
        }
        let is_original = report.epoch == self.epoch && self.has_majority_in(&report.responses);
        if !is_original {
            self.current = Self::default().updated(report);
        }
        *self = Self {
            last_report: report.id,
            epoch: report.epoch,
            current: self.updated(report),
            previous: self.current.clone(),
        };
        is_original
    }
}
