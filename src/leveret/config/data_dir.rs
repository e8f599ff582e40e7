//! The location of the data directory in the Debian package, and below `RABBITMQ_MNESIA_BASE`.
//!
//! The image sets that variable to `/var/lib/rabbitmq/mnesia`, the only directory that RabbitMQ's cluster operator makes persistent.
//! Volumes from images before 0.3.0 have their data in `/var/lib/rabbitmq/leveret`, where it stays.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::value::Expected;

const NAME: &str = "leveret";
/// The end of the base directory's path in the image.
const IMAGE_BASE: &str = "rabbitmq/mnesia";

/// The data directory of the Debian package.
const PACKAGE: &str = "/var/lib/leveret";

/// Returns the default for the package's program. No file in `/etc/rabbitmq` has it, because it would override the operator's, and because
/// purging RabbitMQ's package deletes that directory.
#[must_use]
pub fn of_package() -> Option<PathBuf> {
    let is_packaged =
        std::env::current_exe().is_ok_and(|program| program == Path::new("/usr/bin/leveret"));
    (is_packaged && Path::new(PACKAGE).is_dir()).then(|| PACKAGE.into())
}

/// Returns the data directory below `base`. Unlike in RabbitMQ, it is not named after the host, so a new host name does not hide the data.
///
/// The former location is used if it exists and the current one has no data. It may be empty, because a volume may be mounted there.
pub(super) fn below(base: &Path) -> PathBuf {
    let current = base.join(NAME);
    let former = former_location(base).filter(|former| former.is_dir() && !has_data(&current));
    former.unwrap_or(current)
}

/// Checks that only one of the possible locations has data.
pub(super) fn check_unambiguous(base: &Path) -> Result<(), Expected> {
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

#[cfg(test)]
mod tests {
    use super::*;

    const FORMER: &str = "rabbitmq/leveret";
    const CURRENT: &str = "rabbitmq/mnesia/leveret";

    /// Creates the directories in a new root, and returns the data directory relative to it.
    fn choose(base: &str, directories: &[&str]) -> Result<String, Expected> {
        let root = tempfile::tempdir().unwrap();
        for directory in directories {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        let base = root.path().join(base);
        check_unambiguous(&base)?;
        Ok(below(&base)
            .strip_prefix(&root)
            .unwrap()
            .display()
            .to_string())
    }

    #[test]
    fn data_is_found_in_either_location() {
        let cases: [(&[&str], &str); 6] = [
            (&[], CURRENT),
            (&["rabbitmq/mnesia/rabbit@host"], CURRENT),
            (&["rabbitmq/leveret/sets"], FORMER),
            (&["rabbitmq/leveret/sets", CURRENT], FORMER),
            (&["rabbitmq/leveret/lost+found"], FORMER),
            (
                &[
                    "rabbitmq/leveret/lost+found",
                    "rabbitmq/mnesia/leveret/sets",
                ],
                CURRENT,
            ),
        ];
        for (directories, expected) in cases {
            for base in ["rabbitmq/mnesia", "rabbitmq/mnesia/"] {
                assert_eq!(
                    choose(base, directories).unwrap(),
                    expected,
                    "{directories:?}"
                );
            }
        }
    }

    #[test]
    fn other_base_directories_have_one_location() {
        assert_eq!(choose("rabbitmq", &[]).unwrap(), FORMER);
        assert_eq!(
            choose("srv/mnesia", &["srv/leveret/sets"]).unwrap(),
            "srv/mnesia/leveret"
        );
    }

    #[test]
    fn data_in_both_locations_is_an_error() {
        let both = ["rabbitmq/leveret/sets", "rabbitmq/mnesia/leveret/sets"];
        let error = choose("rabbitmq/mnesia", &both).unwrap_err();
        assert!(error.contains(FORMER) && error.contains(CURRENT), "{error}");
    }
}
