//! The file that names the bucket. A node reads it before it has any replicated state.

use std::sync::Arc;

use crate::run::sets::{ClusterOptions, StartError};
use leveret_base::SetId;
use leveret_log::{Disk, LogError, read_note, remove_note, write_note};

/// Names the bucket while a replica here has objects in it.
const LOCATION: &str = "bucket";

/// The file is beside the topology's log, so it goes when the node leaves its cluster.
fn directory(options: &ClusterOptions) -> std::path::PathBuf {
    options.set_dir(SetId::TOPOLOGY)
}

fn disk(options: &ClusterOptions) -> Arc<dyn Disk> {
    (options.group)(SetId::TOPOLOGY, options.set_dir(SetId::TOPOLOGY)).disk
}

pub(super) fn needed_location(options: &ClusterOptions) -> Option<String> {
    String::from_utf8(
        read_note(&*disk(options), &directory(options), LOCATION)
            .ok()??
            .into(),
    )
    .ok()
}

pub(super) fn record_location(
    options: &ClusterOptions,
    location: Option<&str>,
) -> Result<(), LogError> {
    match location {
        Some(location) => write_note(
            &*disk(options),
            &directory(options),
            LOCATION,
            location.as_bytes(),
        ),
        None => remove_note(&*disk(options), &directory(options), LOCATION),
    }
}

/// Refuses a start without the bucket that has this node's messages.
pub(in crate::run) fn check_location(options: &ClusterOptions) -> Result<(), StartError> {
    let configured = options.bucket.as_ref().map(|bucket| bucket.location());
    needed_location(options)
        .filter(|needed| configured.as_ref() != Some(needed))
        .map_or(Ok(()), |needed| Err(StartError::WrongBucket(needed)))
}
