//! The processes that can prove that a broker set is the original, and not a copy.
//!
//! The record changes in two steps, like a configuration in Raft's joint consensus. One report makes the change, and the next confirms it.
//! The set keeps its owner ID only if a majority of the old record, and one of the new record, have applied the change and kept running.
//! Any two majorities share a process, so at most one cluster can prove its ownership, even if a member and its copy run at once.

use std::collections::BTreeMap;

use crate::set::stored::{In, Out, Stored, fields};
use leveret_base::NodeId;
use leveret_base::coding::Truncated;

/// The fingerprint of each member, or `None` if the member has not responded.
pub type Fingerprints = BTreeMap<NodeId, Option<u64>>;

/// The responses that a leader has received from the members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FingerprintReport {
    /// A random number. It also becomes the owner ID, if the set needs a new one.
    pub id: u64,
    /// The last report that the leader had applied when it asked.
    pub follows: u64,
    /// The responses.
    pub members: Fingerprints,
}

/// The fingerprints after the last report, and before it.
#[derive(Clone, Debug, Default)]
pub struct FingerprintRecord {
    last_report: u64,
    current: Fingerprints,
    previous: Fingerprints,
}

fields!(FingerprintReport {
    id,
    follows,
    members
});
fields!(FingerprintRecord {
    last_report,
    current,
    previous
});

impl FingerprintRecord {
    /// Returns the ID of the last report.
    #[must_use]
    pub fn last_report(&self) -> u64 {
        self.last_report
    }

    /// Returns whether a member's fingerprint has been recorded and confirmed.
    #[must_use]
    pub fn has(&self, node: NodeId, fingerprint: u64) -> bool {
        [&self.previous, &self.current]
            .iter()
            .all(|known| known.get(&node) == Some(&Some(fingerprint)))
    }

    /// Returns whether these members include an unchanged majority, both of the current record and of the previous one.
    #[must_use]
    pub fn has_majority_in(&self, members: &Fingerprints) -> bool {
        [&self.previous, &self.current].iter().all(|known| {
            let unchanged = members
                .iter()
                .filter(|(node, found)| found.is_some() && known.get(node) == Some(found));
            2 * unchanged.count() > known.len()
        })
    }

    /// Returns whether a report of these members would make or confirm a change.
    #[must_use]
    pub fn needs_report(&self, members: &Fingerprints) -> bool {
        self.previous != self.current || self.updated(members) != self.current
    }

    /// A member that has not responded keeps its fingerprint.
    fn updated(&self, members: &Fingerprints) -> Fingerprints {
        members
            .iter()
            .map(|(node, found)| (*node, found.or_else(|| *self.current.get(node)?)))
            .collect()
    }

    /// Returns whether the set keeps its owner ID.
    pub(super) fn apply(&mut self, report: &FingerprintReport) -> bool {
        if report.follows != self.last_report {
            return true;
        }
        let is_original = self.has_majority_in(&report.members);
        (self.previous, self.current) = match is_original {
            true => (self.current.clone(), self.updated(&report.members)),
            false => (report.members.clone(), report.members.clone()),
        };
        self.last_report = report.id;
        is_original
    }
}
