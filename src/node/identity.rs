//! The ownership of a data directory: `node.meta`, the lock that keeps a second process out, and the directory's permissions.
//!
//! | offset | size | field |
//! | --- | --- | --- |
//! | 0 | 8 | magic `LVRTNODE` |
//! | 8 | 4 | version: 2, or 3 once the cluster was raised above its first level |
//! | 12 | 8 | node id; 0 until the node is a member of a cluster |
//! | 20 | 8 | incarnation: counts the node's starts |
//! | 28 | 8 | token: drawn when the folder is made |
//! | 36 | 4 | length of what follows |
//! | 40 | n | the cluster as it was when the node became a member |
//! | 40 + n | 1 | in version 3: the cluster's level |
//! | then | 4 | crc32 of all before |
//!
//! Little-endian. Written aside, synced and renamed at every start, before anything uses the incarnation.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;

use leveret_base::coding::{Reader, Truncated};
use leveret_base::{ClusterLevel, NodeId, PipeId};
use leveret_cluster::Membership;
use leveret_log::{Disk, OsDisk, directory};
use leveret_management::control::SOCKET;
use leveret_topology::Formation;

const MAGIC: &[u8; 8] = b"LVRTNODE";
const VERSION: u32 = 3;
/// Without a level: releases that know only the first one read no other.
const VERSION_FIRST: u32 = 2;
const LOCK_RETRY: Duration = Duration::from_millis(20);
/// The subdirectories that hold messages, password hashes and keys.
const PRIVATE: [&str; 2] = ["sets", "trace"];
/// The other entries of a data directory, without their extensions.
const OTHER_ENTRIES: [&str; 4] = ["lock", "node", "join", "lost+found"];

/// Why a data folder cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The file system says no.
    #[error("{path}: {error}")]
    Io {
        /// Which file or folder.
        path: PathBuf,
        /// Why.
        error: io::Error,
    },
    /// Another process has it.
    #[error(
        "the data directory {0} is in use by another process: stop that process, or choose another directory"
    )]
    InUse(PathBuf),
    /// It was not written by this program, by a newer one, or it is damaged.
    #[error("{0} is damaged or has an unknown version; the file was not changed")]
    Unknown(PathBuf),
    /// There are sets, and nobody they belong to.
    #[error(
        "the data directory {0} has broker sets but no node.meta: a restore was interrupted, or the file was deleted. \
         Put the file back, or empty the directory and restore again"
    )]
    Halfway(PathBuf),
    /// A newer release had it.
    #[error(
        "{path} belongs to a cluster at feature level {level}, but this release knows levels up to {newest} only. \
         Start the release that last used this data directory, or a newer one. No file was changed",
        newest = ClusterLevel::NEWEST
    )]
    Newer {
        /// Which file.
        path: PathBuf,
        /// What it takes.
        level: ClusterLevel,
    },
}

/// A data folder that no other process has while this lives, whether the node serves or not.
#[derive(Debug)]
pub struct Folder {
    dir: PathBuf,
    _lock: File,
}

impl Folder {
    /// Makes a folder if there is none, and takes it. A process that was just killed may hold it for a moment: that is
    /// waited for, at most `patience`.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn take(dir: &Path, patience: Duration) -> Result<Arc<Self>, IdentityError> {
        create_private(dir).map_err(at(dir))?;
        let path = dir.join("lock");
        let mut options = OpenOptions::new();
        options.create(true).truncate(false).write(true);
        let lock = options.open(&path).map_err(at(&path))?;
        take(&lock, &path, patience)?;
        protect(dir);
        let sets = dir.join("sets");
        directory::finish_removals(&sets).map_err(at(&sets))?;
        Ok(Arc::new(Self {
            dir: dir.to_owned(),
            _lock: lock,
        }))
    }

    /// Where it is.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// Whether a node left something here that clients count on.
    #[must_use]
    pub fn has_sets(&self) -> bool {
        fs::read_dir(self.dir.join("sets")).is_ok_and(|mut sets| sets.next().is_some())
    }

    /// Deletes all that a node has, so that its next start is its first. The caller knows that no other node counts on
    /// it, and that it does not serve.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn forget(&self) -> Result<(), IdentityError> {
        let remove_file = |name: &str| {
            let path = self.dir.join(name);
            let removed = directory::ignore_missing(fs::remove_file(&path));
            removed
                .and_then(|()| directory::sync_parent(&path))
                .map_err(at(&path))
        };
        remove_file("join")?;
        let sets = self.dir.join("sets");
        directory::remove(&sets).map_err(at(&sets))?;
        // The identity goes last, because a node refuses to start with sets but no identity.
        remove_file("node.meta")?;
        protect(&self.dir);
        Ok(())
    }
}

/// A node's data folder, and who the node is.
#[derive(Debug)]
pub struct Identity {
    folder: Arc<Folder>,
    /// Counts the starts of the node.
    pub incarnation: u64,
    /// Names this folder: one that is made anew has another.
    pub token: u64,
    /// What the node is in its cluster, once it is a member.
    pub membership: Option<Membership>,
    /// What a release must know to have this folder.
    pub level: ClusterLevel,
}

impl Identity {
    /// Begins a new incarnation in a folder.
    ///
    /// # Errors
    /// [`IdentityError`].
    pub fn open(folder: &Arc<Folder>) -> Result<Self, IdentityError> {
        let path = folder.dir.join("node.meta");
        let last = match fs::read(&path) {
            Ok(bytes) => decode(&bytes).ok_or_else(|| IdentityError::Unknown(path.clone()))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound && folder.has_sets() => {
                return Err(IdentityError::Halfway(folder.dir.clone()));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Meta {
                incarnation: 0,
                token: rand::random(),
                membership: None,
                level: ClusterLevel::FIRST,
            },
            Err(error) => return Err(at(&path)(error)),
        };
        if last.level > ClusterLevel::NEWEST {
            let level = last.level;
            return Err(IdentityError::Newer { path, level });
        }
        let identity = Self {
            folder: Arc::clone(folder),
            incarnation: last.incarnation + 1,
            token: last.token,
            membership: last.membership,
            level: last.level,
        };
        identity.write()?;
        Ok(identity)
    }

    /// Gives a folder, in which all else is there, to a node that has not started yet.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn found(
        folder: &Arc<Folder>,
        token: u64,
        membership: Membership,
        level: ClusterLevel,
    ) -> Result<(), IdentityError> {
        let founded = Self {
            folder: Arc::clone(folder),
            incarnation: 0,
            token,
            membership: Some(membership),
            level,
        };
        founded.write()
    }

    /// The node is a member from now on.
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

    /// Others have known the node in a later incarnation: this one comes after it. Whether the folder is an older copy.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn overtake(&mut self, known: u64) -> Result<bool, IdentityError> {
        let older = known >= self.incarnation;
        if older {
            self.incarnation = known + 1;
            self.write()?;
        }
        Ok(older)
    }

    /// The cluster was raised: releases that know less must not have this folder any more.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn raise(&mut self, level: ClusterLevel) -> Result<(), IdentityError> {
        self.level = self.level.max(level);
        self.write()
    }

    /// The folder belongs to no cluster any more, and is another one to whoever knew it.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn forget(&mut self) -> Result<(), IdentityError> {
        self.membership = None;
        self.token = rand::random();
        self.level = ClusterLevel::FIRST;
        self.write()
    }

    fn write(&self) -> Result<(), IdentityError> {
        let dir = &self.folder.dir;
        let (path, aside) = (dir.join("node.meta"), dir.join("node.meta.new"));
        let bytes = encode(
            self.incarnation,
            self.token,
            self.membership.as_ref(),
            self.level,
        );
        let write = || -> io::Result<()> {
            let mut options = OpenOptions::new();
            options.write(true).create(true).truncate(true).mode(0o660);
            let mut file = options.open(&aside)?;
            file.write_all(&bytes)?;
            file.sync_all()?;
            fs::rename(&aside, &path)?;
            File::open(dir)?.sync_all()
        };
        write().map_err(|error| IdentityError::Io { path, error })
    }
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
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
        tracing::info!(directory = %dir.display(), %mode, "removed other users' access to the node's data");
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
        name == SOCKET || PRIVATE.contains(&stem) || OTHER_ENTRIES.contains(&stem)
    };
    let dedicated = fs::read_dir(dir).is_ok_and(|mut entries| entries.all(is_ours));
    if dedicated && restrict(dir).is_ok() {
        return;
    }
    for path in PRIVATE.map(|name| dir.join(name)) {
        if let Err(error) = OsDisk.create_dir(&path).and_then(|()| restrict(&path)) {
            let directory = path.display();
            tracing::warn!(%directory, %error, "other users may be able to read the node's data: run `chmod o-rwx` on the directory");
        }
    }
}

fn take(lock: &File, path: &Path, patience: Duration) -> Result<(), IdentityError> {
    let mut waited = Duration::ZERO;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::WouldBlock) if waited < patience => {
                std::thread::sleep(LOCK_RETRY);
                waited += LOCK_RETRY;
            }
            Err(TryLockError::WouldBlock) => {
                let dir = path.parent().unwrap_or(path);
                return Err(IdentityError::InUse(dir.to_owned()));
            }
            Err(TryLockError::Error(error)) => {
                return Err(IdentityError::Io {
                    path: path.to_owned(),
                    error,
                });
            }
        }
    }
}

/// What the file says.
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
    out.put_u32_le(if first { VERSION_FIRST } else { VERSION });
    out.put_u64_le(membership.map_or(0, |one| one.node.0));
    out.put_u64_le(incarnation);
    out.put_u64_le(token);
    let mut formation = Vec::new();
    if let Some(membership) = membership {
        membership.formation.encode(&mut formation);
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
        let known = ours && (VERSION_FIRST..=VERSION).contains(&version);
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
        let whole = known && reader.is_empty() && formation.is_empty();
        Ok(whole.then_some(Meta {
            incarnation,
            token,
            membership,
            level,
        }))
    };
    read().ok().flatten()
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_topology::{NodeRecord, NodeState};

    fn membership() -> Membership {
        let node = NodeRecord {
            id: NodeId(2),
            name: "n".into(),
            address: "a".into(),
            token: 3,
            incarnation: 0,
            state: NodeState::Active,
        };
        Membership {
            node: NodeId(2),
            formation: Formation {
                cluster: 5,
                nodes: vec![node],
            },
        }
    }

    #[test]
    fn the_bytes_of_node_meta_stay() {
        let first = ClusterLevel::FIRST;
        let bytes = encode(4, 3, Some(&membership()), first);
        assert_eq!(
            &bytes[..bytes.len() - 4],
            b"LVRTNODE\x02\0\0\0\x02\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x18\0\0\0\
              \x05\0\0\0\0\0\0\0\x01\x02\x01n\x01a\x03\0\0\0\0\0\0\0\0\0"
        );
        let meta = Meta {
            incarnation: 4,
            token: 3,
            membership: Some(membership()),
            level: first,
        };
        assert_eq!(decode(&bytes), Some(meta));
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(decode(&changed), None, "byte {at}");
            assert_eq!(decode(&bytes[..at]), None);
        }
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn other_users_cannot_enter_a_new_or_an_existing_data_directory() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        Identity::open(&Folder::take(&dir, Duration::ZERO).unwrap()).unwrap();
        assert_eq!(mode(&dir), 0o700);
        for (before, after) in [(0o755, 0o700), (0o750, 0o750), (0o777, 0o770)] {
            fs::set_permissions(&dir, fs::Permissions::from_mode(before)).unwrap();
            Folder::take(&dir, Duration::from_secs(30)).unwrap();
            assert_eq!(mode(&dir), after, "{before:o}");
        }
    }

    #[test]
    fn a_directory_with_other_files_stays_open_and_only_the_nodes_data_is_closed() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path();
        fs::write(dir.join("notes.txt"), "").unwrap();
        fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).unwrap();
        assert!(!Folder::take(dir, Duration::ZERO).unwrap().has_sets());
        assert_eq!(mode(dir), 0o755);
        for name in PRIVATE {
            assert_eq!(mode(&dir.join(name)) & 0o007, 0, "{name}");
        }
    }

    #[test]
    fn a_folder_of_a_newer_release_is_named_and_not_touched() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::take(dir.path(), Duration::ZERO).unwrap();
        let mut identity = Identity::open(&folder).unwrap();
        identity.raise(ClusterLevel::NEWEST).unwrap();
        assert_eq!(Identity::open(&folder).unwrap().level, ClusterLevel::NEWEST);
        let next = ClusterLevel(ClusterLevel::NEWEST.0 + 1);
        identity.raise(next).unwrap();
        let path = dir.path().join("node.meta");
        let before = fs::read(&path).unwrap();
        let refused = Identity::open(&folder).unwrap_err();
        assert!(matches!(refused, IdentityError::Newer { level, .. } if level == next));
        assert_eq!(fs::read(&path).unwrap(), before);
    }

    #[test]
    fn every_start_is_a_new_incarnation_and_one_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder::take(dir.path(), Duration::ZERO).unwrap();
        let mut first = Identity::open(&folder).unwrap();
        assert_eq!((first.incarnation, &first.membership), (1, &None));
        let pipe = first.join(membership()).unwrap();
        assert_eq!((pipe.node, pipe.incarnation), (NodeId(2), 1));
        assert!(matches!(
            Folder::take(dir.path(), Duration::ZERO),
            Err(IdentityError::InUse(_))
        ));
        let token = first.token;
        drop(first);
        // Whoever has the folder has it also while nothing of the node is open.
        assert!(matches!(
            Folder::take(dir.path(), Duration::ZERO),
            Err(IdentityError::InUse(_))
        ));
        let second = Identity::open(&folder).unwrap();
        assert_eq!((second.incarnation, second.token), (2, token));
        assert_eq!(second.membership, Some(membership()));
        drop((second, folder));
        let folder = Folder::take(dir.path(), Duration::ZERO).unwrap();
        fs::write(dir.path().join("node.meta"), b"something else").unwrap();
        assert!(matches!(
            Identity::open(&folder),
            Err(IdentityError::Unknown(_))
        ));
        // What cannot be read can be forgotten.
        fs::create_dir_all(dir.path().join("sets/1")).unwrap();
        fs::write(dir.path().join("join"), "a:1\n1\n").unwrap();
        folder.forget().unwrap();
        folder.forget().unwrap();
        let left: Vec<_> = fs::read_dir(dir.path()).unwrap().collect();
        assert_eq!(left.len(), 1, "the lock");
        let third = Identity::open(&folder).unwrap();
        assert_eq!((third.incarnation, third.token == token), (1, false));
    }
}
