//! The processes that can prove that a broker set is the original, and not a copy.
//!
//! The record changes in two steps, like a configuration in Raft's joint consensus. One report makes the change, and the next confirms it.
//! The set keeps its owner ID only if a majority of the old record, and one of the new record, have applied the change and kept running.
//! Any two majorities share a process, so at most one cluster can prove its ownership, even if a member and its copy run at once.

use std::collections::{BTreeMap, BTreeSet};

use leveret_base::{NodeId, fields};

/// The fingerprint of each member, or `None` if the member has not responded.
pub type Fingerprints = BTreeMap<NodeId, Option<u64>>;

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
    pub responses: Fingerprints,
}

/// The fingerprints after the last report, and before it.
#[derive(Clone, Debug, Default)]
pub struct FingerprintRecord {
    last_report: u64,
    epoch: u64,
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
    /// Returns the ID of the last report.
    #[must_use]
    pub fn last_report(&self) -> u64 {
        self.last_report
    }

    /// Returns the nodes that may have to vouch for the set.
    #[must_use]
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.previous
            .keys()
            .chain(self.current.keys())
            .copied()
            .collect()
    }

    /// Returns whether a member's fingerprint has been recorded and confirmed.
    #[must_use]
    pub fn has(&self, node: NodeId, fingerprint: u64) -> bool {
        [&self.previous, &self.current]
            .iter()
            .all(|known| known.get(&node) == Some(&Some(fingerprint)))
    }

    /// Returns whether these responses include an unchanged majority, both of the current record and of the previous one.
    #[must_use]
    pub fn has_majority_in(&self, responses: &Fingerprints) -> bool {
        [&self.previous, &self.current].iter().all(|known| {
            let unchanged = responses
                .iter()
                .filter(|(node, found)| found.is_some() && known.get(node) == Some(found));
            2 * unchanged.count() > known.len()
        })
    }

    /// Returns whether a report would make or confirm a change.
    #[must_use]
    pub fn needs(&self, report: &FingerprintReport) -> bool {
        report.epoch != self.epoch
            || self.previous != self.current
            || self.updated(report) != self.current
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
    pub(crate) fn apply(&mut self, report: &FingerprintReport) -> bool {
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
