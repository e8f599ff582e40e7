//! The file that names the bucket. A node reads it before it has any replicated state.

use crate::options::ClusterOptions;
use crate::sets::StartError;
use leveret_base::SetId;
use leveret_log::{LogError, read_note, remove_note, write_note};

/// Names the bucket while a replica here has objects in it. The file is beside the topology's log, so it goes when the node leaves its
/// cluster.
const LOCATION: &str = "bucket";

pub(super) fn needed_location(options: &ClusterOptions) -> Option<String> {
    let files = options.group_options(SetId::TOPOLOGY);
    let note = read_note(&*files.disk, &files.dir, LOCATION).ok()??;
    String::from_utf8(note.into()).ok()
}

/// `files` are the options of the topology's replica.
pub(crate) fn record_location(
    files: &leveret_raft::GroupOptions,
    location: Option<&str>,
) -> Result<(), LogError> {
    match location {
        Some(location) => write_note(&*files.disk, &files.dir, LOCATION, location.as_bytes()),
        None => remove_note(&*files.disk, &files.dir, LOCATION),
    }
}

/// Refuses a start without the bucket that has this node's messages.
pub(crate) fn check_location(options: &ClusterOptions) -> Result<(), StartError> {
    let configured = options.bucket.as_ref().map(|bucket| bucket.location());
    needed_location(options)
        .filter(|needed| configured.as_ref() != Some(needed))
        .map_or(Ok(()), |needed| Err(StartError::WrongBucket(needed)))
}
