//! Volumes from images before 0.3.0 have their data in `/var/lib/rabbitmq/leveret`, where it stays.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::config::data_dir::NAME;
use crate::config::value::Expected;

/// The end of the base directory's path in the image.
const IMAGE_BASE: &str = "rabbitmq/mnesia";

/// Returns the former location if it exists and the current one has no data. It may be empty, because a volume may be mounted there.
pub(crate) fn in_use(base: &Path) -> Option<PathBuf> {
    former_location(base).filter(|former| former.is_dir() && !has_data(&base.join(NAME)))
}

/// Checks that only one of the possible locations has data.
pub(crate) fn check_unambiguous(base: &Path) -> Result<(), Expected> {
    let current = base.join(NAME);
    match former_location(base) {
        Some(former) if has_data(&former) && has_data(&current) && !is_same(&former, &current) => {
            Err(format!(
                "one data directory, but both {} and {} have data; set RABBITMQ_MNESIA_DIR to the right one, or move the other away",
                former.display(),
                current.display()
            ))
        }
        _ => Ok(()),
    }
}

fn former_location(base: &Path) -> Option<PathBuf> {
    base.ends_with(IMAGE_BASE)
        .then(|| base.with_file_name(NAME))
}

/// A directory that cannot be read counts as having data, so that wrong permissions cause an error instead of an empty broker.
fn has_data(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(entries) => entries
            .flatten()
            .any(|entry| entry.file_name() != "lost+found"),
        Err(error) => !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
    }
}

/// Whether one path is a link to the other.
fn is_same(a: &Path, b: &Path) -> bool {
    matches!((a.canonicalize(), b.canonicalize()), (Ok(a), Ok(b)) if a == b)
}
