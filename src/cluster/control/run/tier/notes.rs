//! Two small files in the data directory, which a node reads before it has any replicated state.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use crate::run::sets::{ClusterOptions, StartError};
use leveret_base::SetId;
use leveret_log::{Disk, LogError, read_note, remove_note, write_note};

/// Names the bucket while a replica here has objects in it.
const LOCATION: &str = "bucket";
/// Holds the inode and the creation time of its directory, which a copy does not keep.
const IDENTITY: &str = "bucket-owner";

/// The files are beside the topology's log, so they go when the node leaves its cluster.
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

fn identity(options: &ClusterOptions) -> String {
    std::fs::metadata(directory(options)).map_or(String::new(), |sets| {
        let created = sets
            .created()
            .ok()
            .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        format!("{} {}", sets.ino(), created.unwrap_or_default().as_nanos())
    })
}

pub(super) fn record_identity(options: &ClusterOptions) -> Result<(), LogError> {
    write_note(
        &*disk(options),
        &directory(options),
        IDENTITY,
        identity(options).as_bytes(),
    )
}

/// Returns whether the data directory may be a copy of the one that first used the bucket.
pub(super) fn is_copy(options: &ClusterOptions) -> bool {
    match read_note(&*disk(options), &directory(options), IDENTITY) {
        Ok(Some(recorded)) => recorded != identity(options),
        Ok(None) => record_identity(options).is_err(),
        Err(_) => true,
    }
}
