//! The ownership of a data directory: `node.meta`, the lock that keeps a second process out, and the directory's permissions.
//!
//! | offset | size | field |
//! | --- | --- | --- |
//! | 0 | 8 | magic `LVRTNODE` |
//! | 8 | 4 | version: 2, or 3 once the cluster is above the first feature level |
//! | 12 | 8 | node id; 0 until the node is a member of a cluster |
//! | 20 | 8 | incarnation: counts the node's starts |
//! | 28 | 8 | token: chosen at random when the directory is initialised |
//! | 36 | 4 | length of the next field |
//! | 40 | n | the cluster as it was when the node became a member |
//! | 40 + n | 1 | in version 3: the cluster's feature level |
//! | then | 4 | crc32 of all preceding bytes |
//!
//! Integers are little-endian. At every start, before the incarnation is used, the file is written under a temporary name, synced and
//! renamed.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;

use leveret_base::coding::Stored;
use leveret_base::coding::{Reader, Truncated};
use leveret_base::{ClusterLevel, HashMap, NodeId, PipeId, SetId};
use leveret_control::Membership;
use leveret_control::peer::PeerLinks;
use leveret_log::{Disk, DiskReserve, OsDisk, RESERVE_FILE, ReservedDisk, directory};
use leveret_management::control::SOCKET;
use leveret_topology::Formation;

const MAGIC: &[u8; 8] = b"LVRTNODE";
const VERSION: u32 = 3;
/// The version without a feature level. It is the only one that releases limited to the first level can read.
const VERSION_WITHOUT_LEVEL: u32 = 2;
const LOCK_RETRY: Duration = Duration::from_millis(20);
/// The subdirectories that hold messages, password hashes and keys.
const PRIVATE_DIRS: [&str; 3] = ["sets", "spill", "trace"];
/// The other entries of a data directory, without their extensions.
const OTHER_ENTRIES: [&str; 5] = ["lock", "node", "join", RESERVE_FILE, "lost+found"];

/// The reason why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file system operation failed.
    #[error("{path}: {error}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// Another process holds the lock.
    #[error(
        "the data directory {0} is in use by another process: stop that process, or choose another directory"
    )]
    InUse(PathBuf),
    /// `node.meta` is corrupt, or was written by another program or a newer release.
    #[error("{0} is damaged or has an unknown version; the file was not changed")]
    Unknown(PathBuf),
    /// The directory has broker sets but no `node.meta`.
    #[error(
        "the data directory {0} has broker sets but no node.meta: a restore was interrupted, or the file was deleted. \
         Put the file back, or empty the directory and restore again"
    )]
    Halfway(PathBuf),
    /// The directory is at a feature level that this release does not support.
    #[error(
        "{path} belongs to a cluster at feature level {level}, but this release knows levels up to {newest} only. \
         Start the release that last used this data directory, or a newer one. No file was changed",
        newest = ClusterLevel::NEWEST
    )]
    Newer {
        /// The path of `node.meta`.
        path: PathBuf,
        /// The required feature level.
        level: ClusterLevel,
    },
}

/// A locked data directory. The lock is held until this value is dropped, whether or not the node is serving.
#[derive(Debug)]
pub struct DataDirectory {
    dir: PathBuf,
    reserve: Arc<DiskReserve>,
    _lock: File,
}

impl DataDirectory {
    /// Creates the directory if necessary, and locks it. Waits up to `timeout`, because a process that was just killed may briefly still
    /// hold the lock.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn take(dir: &Path, timeout: Duration) -> Result<Arc<Self>, IdentityError> {
        create_private(dir).map_err(io_error(dir))?;
        let path = dir.join("lock");
        let mut options = OpenOptions::new();
        options.create(true).truncate(false).write(true);
        let lock = options.open(&path).map_err(io_error(&path))?;
        acquire_lock(&lock, &path, timeout)?;
        protect(dir);
        let sets = dir.join("sets");
        directory::finish_removals(&sets).map_err(io_error(&sets))?;
        Ok(Arc::new(Self {
            dir: dir.to_owned(),
            reserve: DiskReserve::open(dir),
            _lock: lock,
        }))
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// Returns the disk space that is set aside for when the disk is full.
    #[must_use]
    pub fn reserve(&self) -> &Arc<DiskReserve> {
        &self.reserve
    }

    /// Whether the directory contains any broker set's data.
    #[must_use]
    pub fn has_sets(&self) -> bool {
        fs::read_dir(self.dir.join("sets")).is_ok_and(|mut sets| sets.next().is_some())
    }

    /// Deletes the node's data, so that it next starts as a new node. The caller must ensure that the node is not serving and that no other
    /// node depends on it.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn forget(&self) -> Result<(), IdentityError> {
        let remove_file = |name: &str| {
            let path = self.dir.join(name);
            let removed = directory::ignore_missing(fs::remove_file(&path));
            removed
                .and_then(|()| directory::sync_parent(&path))
                .map_err(io_error(&path))
        };
        remove_file("join")?;
        let sets = self.dir.join("sets");
        directory::remove(&sets).map_err(io_error(&sets))?;
        // The identity goes last, because a node refuses to start with sets but no identity.
        remove_file("node.meta")?;
        protect(&self.dir);
        Ok(())
    }
}

/// The node's identity, as stored in `node.meta` in its data directory.
#[derive(Debug)]
pub struct StoredIdentity {
    data_dir: Arc<DataDirectory>,
    /// Counts the starts of the node.
    pub incarnation: u64,
    /// The latest incarnation that this directory has announced to the topology.
    announced: u64,
    /// A random ID of this data directory. A recreated directory gets a different one.
    pub token: u64,
    /// The node's cluster membership, once it has one.
    pub membership: Option<Membership>,
    /// The feature level that a release must support to open this directory.
    pub level: ClusterLevel,
}

impl StoredIdentity {
    /// Reads or creates the identity, and starts a new incarnation. A member stores that only in [`Self::join`], after it has asked its
    /// peers.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn open(data_dir: &Arc<DataDirectory>) -> Result<Self, IdentityError> {
        let path = data_dir.dir.join("node.meta");
        let last = match fs::read(&path) {
            Ok(bytes) => decode(&bytes).ok_or_else(|| IdentityError::Unknown(path.clone()))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound && data_dir.has_sets() => {
                return Err(IdentityError::Halfway(data_dir.dir.clone()));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Meta {
                incarnation: 0,
                token: rand::random(),
                membership: None,
                level: ClusterLevel::OLDEST_SERVED,
            },
            Err(error) => return Err(io_error(&path)(error)),
        };
        if last.level > ClusterLevel::NEWEST {
            let level = last.level;
            return Err(IdentityError::Newer { path, level });
        }
        let identity = Self {
            data_dir: Arc::clone(data_dir),
            incarnation: last.incarnation + 1,
            announced: leveret_control::last_announced(&OsDisk, &data_dir.dir, last.incarnation),
            token: last.token,
            membership: last.membership,
            level: last.level,
        };
        if identity.membership.is_none() {
            identity.write()?;
        }
        Ok(identity)
    }

    /// Writes the identity of a node that has never started, into a directory that already holds its restored data.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn found(
        data_dir: &Arc<DataDirectory>,
        token: u64,
        membership: Membership,
        level: ClusterLevel,
    ) -> Result<(), IdentityError> {
        let identity = Self {
            data_dir: Arc::clone(data_dir),
            incarnation: 0,
            announced: 0,
            token,
            membership: Some(membership),
            level,
        };
        identity.write()
    }

    /// Returns the data directory.
    #[must_use]
    pub fn data_dir(&self) -> &DataDirectory {
        &self.data_dir
    }

    /// Records the node's cluster membership, and returns the ID of its pipes.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn join(&mut self, membership: Membership) -> Result<PipeId, IdentityError> {
        let node = membership.node;
        self.membership = Some(membership);
        self.write()?;
        Ok(PipeId {
            node,
            incarnation: self.incarnation,
        })
    }

    /// Asks the peers of a member whether its directory is current, and adopts the incarnation that follows. Returns the last entry of each
    /// set that the node is known to have acknowledged.
    pub(super) async fn prepare_start(
        &mut self,
        links: &PeerLinks,
    ) -> Result<HashMap<SetId, u64>, IdentityError> {
        let (Some(membership), DataDirectory { dir, reserve, .. }) =
            (&self.membership, &*self.data_dir)
        else {
            return Ok(HashMap::default());
        };
        let disk = ReservedDisk(Arc::clone(reserve));
        let plan =
            leveret_control::prepare_start(&disk, dir, links, membership, self.incarnation - 1)
                .await
                .map_err(io_error(dir))?;
        (self.incarnation, self.announced) = (plan.incarnation, plan.announced);
        Ok(plan.acknowledged)
    }

    /// Marks the replicas for a rebuild, and continues after the incarnation that the directory has `missed`.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn mark_outdated(&mut self, missed: u64) -> Result<(), IdentityError> {
        let DataDirectory { dir, reserve, .. } = &*self.data_dir;
        leveret_control::mark_all_stale(&ReservedDisk(Arc::clone(reserve)), dir)
            .map_err(io_error(dir))?;
        (self.incarnation, self.announced) = (self.incarnation.max(missed + 1), missed);
        self.note_unannounced()?;
        self.write()
    }

    /// Returns the latest incarnation that this directory has announced to the topology.
    #[must_use]
    pub fn announced(&self) -> u64 {
        self.announced
    }

    /// Keeps [`Self::announced`] for the next start, in case this one does not finish. Call it before [`Self::join`].
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn note_unannounced(&self) -> Result<(), IdentityError> {
        let DataDirectory { dir, reserve, .. } = &*self.data_dir;
        let disk = ReservedDisk(Arc::clone(reserve));
        leveret_control::note_unannounced(&disk, dir, self.incarnation, self.announced)
            .map_err(|error| io_error(dir)(io::Error::other(error)))
    }

    /// Records a higher feature level, so that older releases refuse to open this directory.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn raise(&mut self, level: ClusterLevel) -> Result<(), IdentityError> {
        self.level = self.level.max(level);
        self.write()
    }

    /// Clears the membership and picks a new token, so that former peers see a different node.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn forget(&mut self) -> Result<(), IdentityError> {
        self.membership = None;
        self.token = rand::random();
        self.level = ClusterLevel::OLDEST_SERVED;
        self.write()
    }

    fn write(&self) -> Result<(), IdentityError> {
        let dir = &self.data_dir.dir;
        let (path, temporary) = (dir.join("node.meta"), dir.join("node.meta.new"));
        let bytes = encode(
            self.incarnation,
            self.token,
            self.membership.as_ref(),
            self.level,
        );
        let write = || -> io::Result<()> {
            let mut options = OpenOptions::new();
            options.write(true).create(true).truncate(true).mode(0o660);
            let mut file = options.open(&temporary)?;
            file.write_all(&bytes)?;
            file.sync_all()?;
            fs::rename(&temporary, &path)?;
            File::open(dir)?.sync_all()
        };
        let written = self.data_dir.reserve.write_with(write);
        written.map_err(|error| IdentityError::Io { path, error })
    }
}

/// Returns whether a directory has a node that may hold a client's data.
#[must_use]
pub fn is_in_use(dir: &Path) -> bool {
    let is_unused = |meta: Meta| {
        meta.membership.is_none() || leveret_control::was_unused(dir, meta.token, meta.incarnation)
    };
    fs::read(dir.join("node.meta")).is_ok_and(|bytes| !decode(&bytes).is_some_and(is_unused))
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.to_owned();
    move |error| IdentityError::Io { path, error }
}

/// Creates a directory that only its owner can enter, unless it exists.
fn create_private(dir: &Path) -> io::Result<()> {
    let existed = dir.exists();
    OsDisk.create_dir(dir)?;
    if !existed {
        // Some file systems have no permissions. If that leaves the directory open, `protect` reports it.
        drop(fs::set_permissions(dir, fs::Permissions::from_mode(0o700)));
    }
    Ok(())
}

/// Closes a directory that every user can access. The group keeps its access if it can write, because that is how containers with
/// an arbitrary user id share a volume. A directory that is closed to other users already stays as its operator has set it.
fn restrict(dir: &Path) -> io::Result<()> {
    let mode = fs::metadata(dir)?.permissions().mode() & 0o7777;
    if mode & 0o007 != 0 {
        let mode = mode & if mode & 0o020 == 0 { !0o077 } else { !0o007 };
        fs::set_permissions(dir, fs::Permissions::from_mode(mode))?;
        let mode = format_args!("{mode:o}");
        tracing::info!(directory = %dir.display(), %mode, "restricted the data directory to its owner");
    }
    Ok(())
}

/// Keeps other users from reading the node's data. If the data directory also holds other files, or belongs to another user, only
/// the node's own subdirectories are closed.
fn protect(dir: &Path) {
    let is_ours = |entry: io::Result<fs::DirEntry>| {
        let name = entry.map(|entry| entry.file_name()).unwrap_or_default();
        let name = name.to_string_lossy();
        let stem = name.split('.').next().unwrap_or_default();
        name == SOCKET || PRIVATE_DIRS.contains(&stem) || OTHER_ENTRIES.contains(&stem)
    };
    let dedicated = fs::read_dir(dir).is_ok_and(|mut entries| entries.all(is_ours));
    if dedicated && restrict(dir).is_ok() {
        return;
    }
    for path in PRIVATE_DIRS.map(|name| dir.join(name)) {
        if let Err(error) = OsDisk.create_dir(&path).and_then(|()| restrict(&path)) {
            let directory = path.display();
            tracing::warn!(%directory, %error, "other users may be able to read the node's data: run `chmod o-rwx` on the directory");
        }
    }
}

fn acquire_lock(lock: &File, path: &Path, timeout: Duration) -> Result<(), IdentityError> {
    let mut waited = Duration::ZERO;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::WouldBlock) if waited < timeout => {
                std::thread::sleep(LOCK_RETRY);
                waited += LOCK_RETRY;
            }
            Err(TryLockError::WouldBlock) => {
                let dir = path.parent().unwrap_or(path);
                return Err(IdentityError::InUse(dir.to_owned()));
            }
            Err(TryLockError::Error(error)) => return Err(io_error(path)(error)),
        }
    }
}

/// The contents of `node.meta`.
#[derive(Debug, PartialEq)]
struct Meta {
    incarnation: u64,
    token: u64,
    membership: Option<Membership>,
    level: ClusterLevel,
}

fn encode(
    incarnation: u64,
    token: u64,
    membership: Option<&Membership>,
    level: ClusterLevel,
) -> Vec<u8> {
    let first = level == ClusterLevel::FIRST;
    let mut out = Vec::with_capacity(64);
    out.put_slice(MAGIC);
    out.put_u32_le(if first {
        VERSION_WITHOUT_LEVEL
    } else {
        VERSION
    });
    out.put_u64_le(membership.map_or(0, |one| one.node.0));
    out.put_u64_le(incarnation);
    out.put_u64_le(token);
    let mut formation = Vec::new();
    if let Some(membership) = membership {
        membership.formation.put(&mut formation);
    }
    out.put_u32_le(formation.len() as u32);
    out.put_slice(&formation);
    if !first {
        out.put_u8(level.0);
    }
    let crc = crc32fast::hash(&out);
    out.put_u32_le(crc);
    out
}

fn decode(bytes: &[u8]) -> Option<Meta> {
    let (body, crc) = bytes.split_last_chunk::<4>()?;
    if crc32fast::hash(body) != u32::from_le_bytes(*crc) {
        return None;
    }
    let read = || -> Result<Option<Meta>, Truncated> {
        let mut reader = Reader::new(body);
        let ours = reader.bytes(8)? == MAGIC;
        let version = reader.u32()?;
        let known = ours && (VERSION_WITHOUT_LEVEL..=VERSION).contains(&version);
        let node = NodeId(reader.u64()?);
        let (incarnation, token) = (reader.u64()?, reader.u64()?);
        let length = reader.u32()? as usize;
        let mut formation = Reader::new(reader.bytes(length)?);
        let membership = match node.0 {
            0 => None,
            _ => Some(Membership {
                node,
                formation: Formation::decode(&mut formation).map_err(|_| Truncated)?,
            }),
        };
        let level = match version {
            VERSION => ClusterLevel(reader.u8()?),
            _ => ClusterLevel::FIRST,
        };
        let valid = known && reader.is_empty() && formation.is_empty();
        Ok(valid.then_some(Meta {
            incarnation,
            token,
            membership,
            level,
        }))
    };
    read().ok().flatten()
}

#[cfg(test)]
mod test;
