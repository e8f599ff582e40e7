//! The location of the data directory in the Debian package, and below `RABBITMQ_MNESIA_BASE`.
//!
//! The image sets that variable to `/var/lib/rabbitmq/mnesia`, the only directory that RabbitMQ's cluster operator makes persistent.

use std::path::{Path, PathBuf};

pub(crate) const NAME: &str = "leveret";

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
pub(super) fn below(base: &Path) -> PathBuf {
    crate::legacy::data_dir::in_use(base).unwrap_or_else(|| base.join(NAME))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::config::value::Expected;
    use crate::legacy::data_dir::check_unambiguous;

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
