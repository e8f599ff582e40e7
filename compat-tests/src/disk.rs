//! A disk of a few megabytes that tests can fill without filling the host's disk.
//!
//! It is a tmpfs, which is unmounted on drop. [`SmallDisk::fill`] uses up space, and [`SmallDisk::free_space`] releases it. Mounting needs
//! root; without it, the test is skipped with a message.

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

use crate::suite::skip;

/// A small tmpfs, mounted on a temporary directory.
pub struct SmallDisk {
    mount_point: TempDir,
}

impl SmallDisk {
    /// Mounts a disk of `mebibytes`; `None`, with the reason printed, where that is not allowed.
    #[must_use]
    pub fn mount(mebibytes: u64) -> Option<Self> {
        let mount_point = tempfile::tempdir().expect("a temporary directory");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={mebibytes}m"), "tmpfs"])
            .arg(mount_point.path())
            .output();
        let reason = match mounted {
            Ok(output) if output.status.success() => return Some(Self { mount_point }),
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) => error.to_string(),
        };
        skip(
            "mounts",
            &format!("cannot mount a disk of {mebibytes} MiB: {reason}"),
        );
        None
    }

    /// Creates a temporary directory on the disk.
    #[must_use]
    pub fn create_dir(&self) -> TempDir {
        TempDir::new_in(self.mount_point.path()).expect("a directory on the disk")
    }

    /// Writes a file of `mebibytes`.
    pub fn fill(&self, mebibytes: usize) {
        let mut file = File::create(self.ballast()).expect("a file on the disk");
        let block = vec![1; 1 << 20];
        for _ in 0..mebibytes {
            file.write_all(&block).expect("there is room");
        }
    }

    /// Writes a file until not a byte is left.
    pub fn fill_completely(&self) {
        let mut file = File::create(self.ballast()).expect("a file on the disk");
        for block in [1 << 20, 4096, 1] {
            while file.write_all(&vec![1; block]).is_ok() {}
        }
    }

    /// Removes the file that fills the disk.
    pub fn free_space(&self) {
        std::fs::remove_file(self.ballast()).expect("the file is removed");
    }

    fn ballast(&self) -> PathBuf {
        self.mount_point.path().join("ballast")
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because an exiting process may still have a file open.
        drop(
            Command::new("umount")
                .arg("-l")
                .arg(self.mount_point.path())
                .status(),
        );
    }
}
