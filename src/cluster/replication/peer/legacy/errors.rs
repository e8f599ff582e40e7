//! Finds the cause of an error that a node of release 0.5.0 reports, which sends only a text.
//!
//! Such a node reads the texts of this release in the same way, so they must not change either.

use tonic::Status;

use leveret_raft::TransportCause::{self, *};

/// The beginnings of the texts. The first that matches applies.
const TEXTS: &[(&str, TransportCause)] = &[
    ("the shared secret is not this cluster's", WrongSecret),
    ("this node belongs to cluster", OtherCluster),
    ("this is node", OtherNode),
    ("the node starts", NodeStarting),
    ("the node's disk has stalled", DiskStalled),
    ("the tiered messages cannot be read", BucketUnreadable),
    ("cannot read the entry: the message is gone", MessageGone),
    (
        "cannot read the entry: the message has been discarded",
        MessageDiscarded,
    ),
    (
        "cannot read the entry: the message has not been fetched",
        MessageTiered,
    ),
    (
        "cannot read the entry: the replica is behind",
        ReplicaBehind,
    ),
    ("cannot read the entry: ", MessageUnreadable),
];

pub(crate) fn cause_of(status: &Status) -> TransportCause {
    let text = status.message();
    let reason = text
        .strip_prefix("cannot read the entry: ")
        .unwrap_or_default();
    if reason.starts_with("the log has no record")
        || (reason.starts_with("log record") && reason.ends_with("has been deleted"))
    {
        return EntryMissing;
    }
    let found = TEXTS.iter().find(|(start, _)| text.starts_with(start));
    found.map_or(Other, |(_, cause)| *cause)
}
