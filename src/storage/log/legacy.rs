//! The repair that only the logs of earlier releases need.

use std::path::Path;

use super::LogError;
use super::disk::Disk;
use super::recovery::{SegmentFile, read_file, scan};
use super::segment::segment_path;
use super::segment_file::{RECORDS_START, SegmentHeader};

/// Removes a dead segment that was being reused as the next one when a power cut undid its renames. Releases up to 0.2.0 could
/// leave such a file. It holds no records, because records are written only after the new name is durable.
pub(super) fn remove_reused(
    disk: &dyn Disk,
    dir: &Path,
    heads: &mut Vec<SegmentFile>,
) -> Result<(), LogError> {
    let Some(((newest, ..), older)) = heads.split_last() else {
        return Ok(());
    };
    for (at, (number, head, file)) in older.iter().enumerate() {
        if head.is_none_or(|head| head.number != 0) {
            continue;
        }
        let path = segment_path(dir, *number);
        let failed = |error| LogError::io(&path, error);
        let bytes = read_file(&**file).map_err(failed)?;
        let reused = SegmentHeader::decode(&bytes).is_some_and(|head| {
            let scanned = scan(&bytes, &head, None);
            let unwritten = scanned.end == RECORDS_START && scanned.damages.is_empty();
            head.number == newest + 1 && !head.compacted && unwritten
        });
        if reused {
            tracing::info!(path = %path.display(), "removing a deleted segment that a power cut brought back");
            disk.remove(&path).map_err(failed)?;
            heads.remove(at);
            break;
        }
    }
    Ok(())
}
