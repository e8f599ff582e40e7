//! Keeps values that come from files up to date: certificates, keys, revocation lists and the trust store. A handshake only takes the
//! current value.
//!
//! One thread of the process compares the files' metadata at intervals. It follows symbolic links, so it notices when Kubernetes swaps
//! them. It reads the files once they have stopped changing. If they are unusable, the previous value stays, and [`file_problems`] has the
//! cause.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once, Weak};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use super::TlsError;

/// The pause between two rounds of the watcher. A file that has not changed for one round counts as completely written.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// The rounds for which the watcher postpones a read, while the files keep changing.
const POSTPONED_ROUNDS_MAX: u32 = 4;
/// The most problems that are reported for one value.
const PROBLEMS_MAX: usize = 20;
/// The most values that a [`SharedValues`] keeps.
const SHARED_VALUES_MAX: usize = 256;

static WATCHED: Mutex<Vec<Weak<Registration>>> = Mutex::new(Vec::new());

/// The metadata that changes when a file is written or replaced: its device, inode, size and time of the last change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileStamp(u64, u64, u64, (i64, i64));

impl FileStamp {
    /// Returns `None` if the file does not exist.
    pub fn of(path: &Path) -> Option<Self> {
        let file = path.metadata().ok()?;
        let changed_at = (file.ctime(), file.ctime_nsec());
        Some(Self(file.dev(), file.ino(), file.size(), changed_at))
    }
}

type Stamps = Vec<Option<FileStamp>>;

/// Returns the stamps of these files and directories, and of the files in the directories.
fn stamps_of(paths: &[PathBuf]) -> Stamps {
    let inner = paths
        .iter()
        .flat_map(|path| files_in(path).unwrap_or_default());
    let all = paths.iter().cloned().chain(inner);
    all.map(|path| FileStamp::of(&path)).collect()
}

/// Returns the files in a directory, sorted. It follows symbolic links, and leaves out hidden files.
pub(super) fn files_in(directory: &Path) -> Result<Vec<PathBuf>, TlsError> {
    let list = || -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            // A link without a target counts as a file that cannot be read.
            let target = entry.path().metadata().ok();
            let is_file = target.is_none_or(|target| target.is_file());
            if !entry.file_name().as_encoded_bytes().starts_with(b".") && is_file {
                paths.push(entry.path());
            }
        }
        paths.sort();
        Ok(paths)
    };
    list().map_err(|error| TlsError::Read {
        path: directory.to_owned(),
        error,
    })
}

/// Reads a value, given the previous one. It adds an error to the list for each file that it has to leave out.
type Load<T> = Box<dyn Fn(Option<&T>, &mut Vec<TlsError>) -> Result<T, TlsError> + Send + Sync>;

struct WatchState {
    /// The stamps before the last read.
    read: Stamps,
    /// Whether the last read has met an I/O error, which can pass without a change to the files.
    must_retry: bool,
    /// Newer stamps, and the number of rounds that have seen a change.
    changing: Option<(Stamps, u32)>,
    checked_at: Instant,
}

/// A value and its files.
struct Source<T> {
    paths: Vec<PathBuf>,
    interval: Duration,
    load: Load<T>,
    value: ArcSwap<T>,
    /// Locked while the files are read.
    state: Mutex<WatchState>,
    problems: Mutex<Vec<String>>,
}

impl<T> Source<T> {
    /// Reads the files if they have changed, and if they have stopped changing or the caller `cannot_wait`. Blocks.
    fn check(&self, cannot_wait: bool) {
        let mut state = self.state.lock();
        // The change is noticed in one round, and read in the next.
        let is_due = state.checked_at.elapsed() >= self.interval.saturating_sub(2 * ROUND_INTERVAL);
        if !(is_due || cannot_wait || state.changing.is_some()) {
            return;
        }
        state.checked_at = Instant::now();
        let (stamps, changing) = (stamps_of(&self.paths), state.changing.take());
        let has_changed = stamps != state.read;
        if has_changed && !cannot_wait {
            let (seen, rounds) = changing.unwrap_or_default();
            if seen != stamps && rounds < POSTPONED_ROUNDS_MAX {
                state.changing = Some((stamps, rounds + 1));
                return;
            }
        }
        if !has_changed && !state.must_retry {
            return;
        }
        let mut skipped = Vec::new();
        let failure = match (self.load)(Some(&self.value.load_full()), &mut skipped) {
            Ok(value) => {
                self.value.store(Arc::new(value));
                if has_changed {
                    tracing::info!(files = ?self.paths, "TLS files have changed, and apply to new connections");
                }
                None
            }
            Err(error) => Some(error),
        };
        (state.read, state.must_retry) = (stamps, self.record_problems(failure, &skipped));
    }

    /// Logs the problems that are new. Returns whether another read may resolve one.
    fn record_problems(&self, failure: Option<TlsError>, skipped: &[TlsError]) -> bool {
        let of_value = failure
            .iter()
            .map(|error| format!("{error}; the previous content stays in use"));
        let of_files = skipped.iter().take(PROBLEMS_MAX).map(ToString::to_string);
        let problems: Vec<String> = of_value.chain(of_files).collect();
        let before = std::mem::replace(&mut *self.problems.lock(), problems.clone());
        for problem in problems.iter().filter(|problem| !before.contains(problem)) {
            tracing::warn!(problem, "a TLS file is unusable");
        }
        let mut errors = failure.iter().chain(skipped);
        errors.any(|error| matches!(error, TlsError::Read { .. }))
    }
}

/// A [`Source`] of any type.
trait AnySource: Send + Sync {
    fn run_round(&self);
    fn problems(&self) -> Vec<String>;
}

impl<T: Send + Sync> AnySource for Source<T> {
    fn run_round(&self) {
        self.check(false);
    }

    fn problems(&self) -> Vec<String> {
        self.problems.lock().clone()
    }
}

/// The watcher checks a source for as long as this exists.
struct Registration(Arc<dyn AnySource>);

fn registrations() -> Vec<Arc<Registration>> {
    let mut all = WATCHED.lock();
    all.retain(|one| one.strong_count() > 0);
    all.iter().filter_map(Weak::upgrade).collect()
}

/// Starts the watcher, unless it runs already. It has a thread of its own, because a hung volume must not block any other work.
fn start_watcher() {
    static START: Once = Once::new();
    let watch = || loop {
        std::thread::sleep(ROUND_INTERVAL);
        let mut all = registrations();
        // A shared source has one round, however many users it has.
        all.sort_by_key(|one| Arc::as_ptr(&one.0).addr());
        all.dedup_by_key(|one| Arc::as_ptr(&one.0).addr());
        all.iter().for_each(|one| one.0.run_round());
    };
    START.call_once(|| {
        if let Err(error) = std::thread::Builder::new().name("tls-files".into()).spawn(watch) {
            tracing::error!(%error, "could not start to watch the TLS files; renewed certificates need a restart");
        }
    });
}

/// Returns the reasons why files that this process uses for TLS are unusable. Each names its file.
#[must_use]
pub fn file_problems() -> BTreeSet<String> {
    registrations()
        .iter()
        .flat_map(|one| one.0.problems())
        .collect()
}

/// A value that follows its files.
pub struct Watched<T> {
    source: Arc<Source<T>>,
    registration: Arc<Registration>,
}

impl<T> Clone for Watched<T> {
    fn clone(&self) -> Self {
        Self {
            source: Arc::clone(&self.source),
            registration: Arc::clone(&self.registration),
        }
    }
}

impl<T> std::fmt::Debug for Watched<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Watched").field(&self.source.paths).finish()
    }
}

impl<T: Send + Sync + 'static> Watched<T> {
    /// Reads a value now, and again whenever one of its files changes. Blocks.
    pub(super) fn files<'a>(
        paths: impl IntoIterator<Item = &'a PathBuf>,
        load: impl Fn() -> Result<T, TlsError> + Send + Sync + 'static,
    ) -> Result<Self, TlsError> {
        Self::open(
            paths.into_iter().cloned().collect(),
            Duration::ZERO,
            Box::new(move |_, _| load()),
        )
    }

    /// Like [`Self::files`], for files or directories whose changes need only apply within `interval`.
    pub(super) fn open(
        paths: Vec<PathBuf>,
        interval: Duration,
        load: Load<T>,
    ) -> Result<Self, TlsError> {
        let (read, mut skipped) = (stamps_of(&paths), Vec::new());
        let source = Source {
            value: ArcSwap::from_pointee(load(None, &mut skipped)?),
            paths,
            interval,
            load,
            state: Mutex::new(WatchState {
                read,
                must_retry: false,
                changing: None,
                checked_at: Instant::now(),
            }),
            problems: Mutex::default(),
        };
        source.state.lock().must_retry = source.record_problems(None, &skipped);
        Ok(Self::register(Arc::new(source)))
    }

    fn register(source: Arc<Source<T>>) -> Self {
        let registration = Arc::new(Registration(Arc::clone(&source) as _));
        if !source.paths.is_empty() && !leveret_base::is_simulated() {
            WATCHED.lock().push(Arc::downgrade(&registration));
            start_watcher();
        }
        Self {
            source,
            registration,
        }
    }

    /// Returns the value from the last successful read.
    #[must_use]
    pub fn current(&self) -> Arc<T> {
        self.source.value.load_full()
    }
}

/// Values that outlast their users, such as the connections of a shovel. They are watched only while they are in use.
pub(super) struct SharedValues<K, T>(Mutex<VecDeque<(K, Arc<Source<T>>)>>);

impl<K: Clone + PartialEq, T: Send + Sync + 'static> SharedValues<K, T> {
    pub const fn new() -> Self {
        Self(Mutex::new(VecDeque::new()))
    }

    /// Returns the value for `key` after a check of its files, or else opens it. Blocks.
    pub fn get(
        &self,
        key: &K,
        open: impl FnOnce() -> Result<Watched<T>, TlsError>,
    ) -> Result<Watched<T>, TlsError> {
        let known = self
            .0
            .lock()
            .iter()
            .find(|(known, _)| known == key)
            .map(|(_, source)| Arc::clone(source));
        let watched = match known {
            Some(source) => {
                source.check(true);
                Watched::register(source)
            }
            None => open()?,
        };
        let mut all = self.0.lock();
        all.retain(|(known, _)| known != key);
        all.push_front((key.clone(), Arc::clone(&watched.source)));
        all.truncate(SHARED_VALUES_MAX);
        Ok(watched)
    }
}

#[cfg(test)]
mod test {
    use std::fs;

    use super::*;

    /// Returns a source that only the test checks. Its value is the text of two files, which must be equal.
    fn pair_in(directory: &Path) -> Arc<Source<String>> {
        let paths = [directory.join("certificate"), directory.join("key")];
        let load = {
            let paths = paths.clone();
            move || match paths
                .each_ref()
                .map(|path| fs::read_to_string(path).unwrap())
            {
                [first, second] if first == second => Ok(first),
                _ => Err(TlsError::Content {
                    path: paths[0].clone(),
                    why: "they differ",
                }),
            }
        };
        Watched::files(&paths, load).unwrap().source
    }

    fn write_pair(directory: &Path, text: &str) {
        fs::create_dir_all(directory).unwrap();
        for name in ["certificate", "key"] {
            fs::write(directory.join(name), text).unwrap();
        }
    }

    fn after_rounds(source: &Source<String>, rounds: usize) -> (String, usize) {
        (0..rounds).for_each(|_| source.run_round());
        (source.value.load().to_string(), source.problems().len())
    }

    #[test]
    fn mismatched_pair_keeps_the_previous_value_until_it_is_complete() {
        let directory = tempfile::tempdir().unwrap();
        write_pair(directory.path(), "old");
        let source = pair_in(directory.path());
        fs::write(directory.path().join("certificate"), "renewed").unwrap();
        assert_eq!(after_rounds(&source, 2), ("old".to_owned(), 1));
        assert!(
            source.problems()[0]
                .ends_with("certificate: they differ; the previous content stays in use")
        );
        fs::write(directory.path().join("key"), "renewed").unwrap();
        assert_eq!(after_rounds(&source, 2), ("renewed".to_owned(), 0));
    }

    #[test]
    fn files_that_keep_changing_are_read_after_a_few_rounds() {
        let directory = tempfile::tempdir().unwrap();
        write_pair(directory.path(), "");
        let source = pair_in(directory.path());
        let lengths = (1..=5).map(|length| {
            write_pair(directory.path(), &"x".repeat(length));
            after_rounds(&source, 1).0.len()
        });
        assert_eq!(Vec::from_iter(lengths), [0, 0, 0, 0, 5]);
    }

    #[test]
    fn swapped_link_of_a_kubernetes_secret_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        for version in ["old", "new"] {
            write_pair(&at(version), version);
        }
        for (target, link) in [
            ("old", "..data"),
            ("new", "..data_tmp"),
            ("..data/certificate", "certificate"),
            ("..data/key", "key"),
        ] {
            std::os::unix::fs::symlink(target, at(link)).unwrap();
        }
        let source = pair_in(directory.path());
        fs::rename(at("..data_tmp"), at("..data")).unwrap();
        assert_eq!(after_rounds(&source, 2), ("new".to_owned(), 0));
    }
}
