//! The revocation lists in directories. All listeners and links share them, so they outlast a connection and a reload.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::file::read_lists;
use super::list::FileLists;
use crate::tls::watched::{FileStamp, SharedValues, Watched, files_in};
use crate::tls::{TlsError, files};

type ListFiles = BTreeMap<PathBuf, ListFile>;

static DIRECTORIES: SharedValues<PathBuf, ListFiles> = SharedValues::new();

#[derive(Clone, Default)]
struct ListFile {
    /// The stamp of the content that was parsed last.
    stamp: Option<FileStamp>,
    /// The lists of the last content that was wholly readable. They stay in use while the file is not.
    lists: FileLists,
    /// The readable lists of the present content, and the reason why the rest is not.
    damaged: Option<(FileLists, &'static str)>,
}

impl ListFile {
    /// Parses the file if it has changed.
    fn update(&mut self, path: &Path) -> Result<(), TlsError> {
        let stamp = FileStamp::of(path);
        if stamp.is_none() || stamp != self.stamp {
            let (lists, problem) = read_lists(&files::read(path)?);
            (self.stamp, self.damaged) = (stamp, None);
            match problem {
                Some(why) => self.damaged = Some((lists.into(), why)),
                // A directory may also hold certificates.
                None if lists.is_empty() => {}
                None => self.lists = lists.into(),
            }
        }
        self.damaged
            .as_ref()
            .map_or(Ok(()), |(_, why)| Err(files::content_error(path, why)))
    }
}

#[derive(Debug)]
pub(super) struct ListDirectory(Watched<ListFiles>);

impl ListDirectory {
    pub fn open(path: &Path) -> Result<Self, TlsError> {
        // The shared lists would hide that the directory has become unreadable.
        files_in(path)?;
        let directory = path.to_owned();
        let load = move |previous: Option<&ListFiles>, skipped: &mut Vec<TlsError>| {
            let update = |path: PathBuf| {
                let mut file = previous
                    .and_then(|files| files.get(&path))
                    .cloned()
                    .unwrap_or_default();
                skipped.extend(file.update(&path).err());
                (path, file)
            };
            Ok(files_in(&directory)?.into_iter().map(update).collect())
        };
        let open = || Watched::open(vec![path.to_owned()], Duration::ZERO, Box::new(load));
        DIRECTORIES.get(&path.to_owned(), open).map(Self)
    }

    pub fn lists(&self) -> Vec<FileLists> {
        let files = self.0.current();
        let damaged = files
            .values()
            .filter_map(|file| Some(&file.damaged.as_ref()?.0));
        files
            .values()
            .map(|file| &file.lists)
            .chain(damaged)
            .cloned()
            .collect()
    }
}
