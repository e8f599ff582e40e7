//! Support for the tests of other crates.
#![expect(clippy::unwrap_used, reason = "only tests call this")]

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use leveret_log::{Log, LogOptions, OsDisk};

use crate::codec;
use crate::types::EntryContent;

/// Returns the index, term and payload of every proposal in the log of a stopped replica.
///
/// # Panics
/// If the log cannot be read from its first entry.
pub fn recorded(dir: &Path) -> Vec<(u64, u64, Bytes)> {
    let (log, found) = Log::open(Arc::new(OsDisk), dir, LogOptions::default()).unwrap();
    let (first, last) = (found.first.unwrap(), found.last.unwrap());
    assert_eq!(log.purged(), None, "all of it is there");
    let entry = |index| {
        let record = log.get(index).unwrap();
        let entry = codec::record_entry(index, &record.meta, record.payload).unwrap();
        match entry.payload {
            EntryContent::Normal(payload) => Some((index, entry.log_id.leader_id.term, payload.0)),
            EntryContent::Blank | EntryContent::Members(_) => None,
        }
    };
    (first..=last).filter_map(entry).collect()
}
