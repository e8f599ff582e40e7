//! Tells a data directory from its copies.
//!
//! The snapshot of a volume has the same bytes as its original, and the clone of a virtual machine also has the same device. A
//! fingerprint therefore includes the kernel's boot ID. It outlasts a restart of the node, but not a reboot of its host.

use std::fs::read_to_string;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use ring::digest::{SHA256, digest};
use rustix::fs::{major, minor, statvfs};

/// Returns a random number if the system does not provide the facts.
pub(super) fn fingerprint_of(directory: &Path) -> u64 {
    if leveret_base::is_simulated() {
        return 0;
    }
    describe(directory)
        .and_then(|facts| {
            digest(&SHA256, facts.as_bytes())
                .as_ref()
                .first_chunk()
                .copied()
        })
        .map_or_else(rand::random, u64::from_le_bytes)
}

fn describe(directory: &Path) -> Option<String> {
    let boot = read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let metadata = directory.metadata().ok()?;
    let device = format!(
        "{}:{}",
        major(metadata.dev() as _),
        minor(metadata.dev() as _)
    );
    // Another volume can take over a device number. A block device then has another sequence number.
    // File systems with the major number 0, such as ZFS and Btrfs, give each snapshot its own ID instead.
    let sequence = ["diskseq", "../diskseq"]
        .iter()
        .find_map(|file| read_to_string(format!("/sys/dev/block/{device}/{file}")).ok())
        .or_else(|| device.starts_with("0:").then(String::new))?;
    let file_system = statvfs(directory).ok()?.f_fsid;
    let created = metadata
        .created()
        .unwrap_or(UNIX_EPOCH)
        .duration_since(UNIX_EPOCH)
        .ok()?
        .as_nanos();
    let inode = metadata.ino();
    Some(format!(
        "{boot} {device} {sequence} {file_system} {inode} {created}"
    ))
}
