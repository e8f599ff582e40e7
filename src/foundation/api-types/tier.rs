//! The report of `GET /api/leveret/tier`.

use std::collections::BTreeSet;

/// While this global parameter exists, the broker sets fetch their objects back and upload none.
pub const RECALL_PARAMETER: &str = "leveret_tier_recall";

/// The advice for [`SetTierStatus::unclaimed_objects`].
pub const UNUSED_ADVICE: &str = "They are from before a recovery, a change of a node's name, or a restart of release 0.4.0. \
    The original or a copy of this cluster may still have messages in them, even if it is stopped. \
    If there is no such cluster, run: leveret tier claim";

shapes! {
    /// The state of tiered storage in a cluster.
    TierReport {
        /// Whether an operator has recalled the objects.
        recalling: bool,
        /// The nodes that have responded.
        nodes: Vec<NodeTierStatus>,
        /// The broker sets for which no leader has reported.
        unknown_sets: Vec<u32>
    }
    /// One node, and the broker sets that it leads.
    NodeTierStatus {
        /// Its name.
        name: String,
        /// Its bucket and prefix, as a URL.
        location: Option<String>,
        /// Whether it would refuse to start without the bucket.
        needs_bucket: bool,
        /// The reason why it cannot use the bucket.
        problem: Option<String>,
        /// The broker sets that it leads.
        sets: Vec<SetTierStatus>
    }
    /// One broker set.
    SetTierStatus {
        /// Its ID.
        set: u32,
        /// The size of its leader's log and block files.
        local_bytes: u64,
        /// The part of that which is due for upload.
        pending_bytes: u64,
        /// The size of the objects that it uses in the bucket.
        tiered_bytes: u64,
        /// Their number.
        objects: u64,
        /// The number of unused objects that are still in the bucket.
        released_objects: u64,
        /// The number of those that it deletes only after a claim, because another cluster may need them.
        unclaimed_objects: u64,
        /// The URLs of the directories that have only such objects.
        unused_directories: Vec<String>,
        /// Whether a requested check, or the first check of a new leader, is still running.
        checking: bool,
        /// The URLs of the objects that are missing or corrupt.
        corrupt_objects: Vec<String>,
        /// The reasons why its leader's work is failing.
        problems: BTreeSet<String>
    }
    /// The response to `DELETE /api/leveret/tier/objects/KEY`.
    #[allow(missing_docs)]
    DiscardedObject { messages: u64 }
}
