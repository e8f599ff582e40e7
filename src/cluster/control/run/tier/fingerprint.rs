//! Tells a data directory from its copies.
//!
//! The snapshot of a volume has the same bytes as its original, and the clone of a virtual machine also has the same device. A
//! fingerprint therefore includes the kernel's boot ID. It outlasts a restart of the node, but not a reboot of its host.

use std::path::Path;

use ring::digest::{SHA256, digest};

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

#[cfg(target_os = "linux")]
fn describe(directory: &Path) -> Option<String> {
    use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
    use std::fs::read_to_string;

    /// `STATX_MNT_ID_UNIQUE`, from Linux 6.8 on.
    const UNIQUE_MOUNT: StatxFlags = StatxFlags::from_bits_retain(0x4000);

    let boot = read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let status = statx(
        CWD,
        directory,
        AtFlags::empty(),
        StatxFlags::INO | StatxFlags::BTIME | UNIQUE_MOUNT,
    )
    .ok()?;
    let device = format!("{}:{}", status.stx_dev_major, status.stx_dev_minor);
    // Another volume can take over a device number, but the kernel reuses neither a disk's sequence number nor this mount ID.
    // Only the sequence number outlasts a container's restart. Btrfs, ZFS and network file systems have none.
    let mount = (status.stx_mask & UNIQUE_MOUNT.bits() != 0)
        .then(|| format!("mount {}", status.stx_mnt_id));
    let volume = ["diskseq", "../diskseq"]
        .iter()
        .find_map(|file| read_to_string(format!("/sys/dev/block/{device}/{file}")).ok())
        .or(mount)?;
    let (inode, created) = (status.stx_ino, status.stx_btime);
    Some(format!(
        "{boot} {device} {volume} {inode} {} {}",
        created.tv_sec, created.tv_nsec
    ))
}

#[cfg(not(target_os = "linux"))]
fn describe(_: &Path) -> Option<String> {
    None
}
