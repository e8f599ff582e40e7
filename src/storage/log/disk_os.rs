//! The real disk.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::disk::{Disk, DiskFile, DiskSpace, OpenMode};

/// The open flags for direct I/O without and with a sync on every write.
#[cfg(target_os = "linux")]
const DIRECT_FLAGS: [i32; 2] = [libc::O_DIRECT, libc::O_DIRECT | libc::O_DSYNC];
/// Other systems use buffered writes and an explicit sync. On macOS, `O_DSYNC` would not flush the drive's cache.
#[cfg(not(target_os = "linux"))]
const DIRECT_FLAGS: [i32; 2] = [0, 0];

/// The operating system's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsDisk;

struct OsFile {
    /// The handle for buffered I/O.
    file: File,
    /// The `O_DIRECT` handle, which bypasses the page cache.
    direct: Option<File>,
    /// Whether a direct write is durable when it returns.
    durable: bool,
    /// Some file systems accept `O_DIRECT` on open but reject the first write.
    direct_unsupported: AtomicBool,
}

impl DiskFile for OsFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if let Some(direct) = self.direct.as_ref()
            && !self.direct_unsupported.load(Relaxed)
        {
            match direct.write_all_at(bytes, offset) {
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
                    self.direct_unsupported.store(true, Relaxed);
                }
                result => return result,
            }
        }
        self.file.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        // This is `fdatasync` on Linux, and `F_FULLFSYNC` on macOS.
        self.file.sync_data()
    }

    fn durable_writes(&self) -> bool {
        self.durable && self.direct.is_some() && !self.direct_unsupported.load(Relaxed)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }
}

impl Disk for OsDisk {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let missing = path.ancestors().take_while(|one| !one.exists()).count();
        fs::create_dir_all(path)?;
        // Sync even if the directory exists, because it may have been created just before a crash.
        for created in path.ancestors().take(missing.max(1)) {
            let parent = match created.parent() {
                Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
                Some(parent) => parent,
                None => continue,
            };
            match self.sync_dir(parent) {
                // The parent may belong to another user and be unreadable.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                synced => synced?,
            }
        }
        Ok(())
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true);
        if mode != OpenMode::Read {
            options.write(true).create(true).truncate(false);
        }
        let file = options.open(path)?;
        let mut direct = None;
        let flags = match mode {
            OpenMode::Read | OpenMode::Write => 0,
            OpenMode::DirectUnsynced => DIRECT_FLAGS[0],
            OpenMode::Direct => DIRECT_FLAGS[1],
        };
        if flags != 0 {
            match options.custom_flags(flags).open(path) {
                Ok(opened) => direct = Some(opened),
                Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Arc::new(OsFile {
            file,
            direct,
            durable: mode == OpenMode::Direct,
            direct_unsupported: AtomicBool::new(false),
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn shorten(&self, path: &Path, bytes: u64) -> io::Result<u64> {
        let file = OpenOptions::new().write(true).open(path)?;
        let left = file.metadata()?.len().saturating_sub(bytes);
        file.set_len(left).map(|()| left)
    }

    fn space(&self, dir: &Path) -> DiskSpace {
        DiskSpace {
            free: fs4::available_space(dir).unwrap_or(u64::MAX),
            reserved: 0,
            releasable: 0,
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file()
                && let Ok(name) = entry.file_name().into_string()
            {
                names.push(name);
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }
}
