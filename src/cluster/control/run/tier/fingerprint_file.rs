//! Passes a node's [fingerprint](super::fingerprint) from a clean shutdown to the next start.
//!
//! The file exists only while the node is stopped. Its 8 bytes are the fingerprint XOR a hash of the kernel's boot ID, the identity of the
//! file and its volume, and the state of the broker sets' logs. A copy of the file, or a rollback of a log, thus gives another fingerprint.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use ring::digest::{SHA256, digest};

const FILE: &str = "fingerprint";

/// Reads and removes the file. `directory` is the topology's.
pub(super) fn take_fingerprint(directory: &Path) -> io::Result<u64> {
    let (path, mut bytes) = (directory.join(FILE), [0; 8]);
    let mut file = File::options().read(true).write(true).open(&path)?;
    let mask = file
        .read_exact(&mut bytes)
        .and_then(|()| mask_of(directory));
    // This also empties the hard links to the file.
    file.set_len(0)?;
    file.sync_all()?;
    fs::remove_file(path)?;
    Ok(u64::from_le_bytes(bytes) ^ mask?)
}

/// Writes the file after the logs have closed. It needs no fsync, because a reboot invalidates it.
pub(super) fn write_fingerprint(directory: &Path, fingerprint: u64) -> io::Result<()> {
    let mut file = File::create_new(directory.join(FILE))?;
    file.write_all(&(fingerprint ^ mask_of(directory)?).to_le_bytes())
}

fn sorted_entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = fs::read_dir(directory)?
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<Vec<_>>>()?;
    paths.sort_unstable();
    Ok(paths)
}

fn mask_of(directory: &Path) -> io::Result<u64> {
    let identity = describe(directory)
        .zip(describe(&directory.join(FILE)))
        .ok_or(io::ErrorKind::Unsupported)?;
    let (sets, mut segments) = (
        sorted_entries(directory.parent().unwrap_or(directory))?,
        Vec::new(),
    );
    // The topology's log is already open when the file is read.
    for set in sets.iter().filter(|set| *set != directory && set.is_dir()) {
        for path in sorted_entries(set)? {
            if path.extension().is_some_and(|extension| extension == "seg") {
                let metadata = path.metadata()?;
                let modified = metadata
                    .modified()?
                    .duration_since(std::time::UNIX_EPOCH)
                    .unwrap_or_default();
                segments.push(format!("{} {}", metadata.len(), modified.as_nanos()));
            }
        }
    }
    let hash = digest(
        &SHA256,
        [identity.0, identity.1, segments.join(" ")]
            .join(" ")
            .as_bytes(),
    );
    Ok(hash
        .as_ref()
        .first_chunk()
        .copied()
        .map_or_else(rand::random, u64::from_le_bytes))
}

/// Returns the facts that tell a file from its copies, also on the snapshot of a volume or the clone of a virtual machine.
#[cfg(target_os = "linux")]
fn describe(path: &Path) -> Option<String> {
    use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
    use std::fs::read_to_string;

    /// `STATX_MNT_ID_UNIQUE`, from Linux 6.8 on.
    const UNIQUE_MOUNT: StatxFlags = StatxFlags::from_bits_retain(0x4000);

    let boot = read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let status = statx(
        CWD,
        path,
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
