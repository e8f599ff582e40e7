//! The location of the data directory below `RABBITMQ_MNESIA_BASE`.

use std::path::{Path, PathBuf};

/// Returns the data directory below `base`. Unlike in RabbitMQ, it is not named after the host, so a new host name does not hide the data.
pub(super) fn below(base: &Path) -> PathBuf {
    base.join("leveret")
}
