//! Log sinks: standard output, a file, and the in-memory tail that CLI commands read.
//!
//! The file behaves like RabbitMQ's `log.file`. It is appended to, and rotated to `.0`, `.1`, … at the configured size or on the operator's
//! command. If an external tool such as logrotate has moved it, rotation and SIGHUP only reopen it.
//!
//! Logging never stops the broker: a line that cannot be written to the file is missing from it.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::Level;
use tracing_subscriber::fmt::MakeWriter;

use crate::config::LogFile;
use leveret_management::LogTail;

/// Group-readable, so that an account in the broker's group can read the logs.
const MODE: u32 = 0o640;

/// The destinations of log lines.
#[derive(Debug)]
pub struct LogSinks {
    console: bool,
    /// Whether standard output is systemd's journal, which reads a priority at the start of each line.
    is_journal: bool,
    file: Option<Mutex<RotatingFile>>,
    tail: Arc<LogTail>,
}

/// The open log file and its size.
#[derive(Debug)]
struct RotatingFile {
    options: LogFile,
    file: File,
    bytes: u64,
}

fn open_for_append(path: &Path) -> io::Result<File> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)?;
    }
    let mut options = OpenOptions::new();
    options.create(true).append(true).mode(MODE).open(path)
}

/// `name.0`, `name.1`, …
fn numbered(path: &Path, number: u32) -> PathBuf {
    path.with_added_extension(number.to_string())
}

impl RotatingFile {
    fn open(options: LogFile) -> io::Result<Self> {
        let file = open_for_append(&options.path)?;
        let bytes = file.metadata()?.len();
        Ok(Self {
            options,
            file,
            bytes,
        })
    }

    /// Whether the path still names the open file.
    fn is_at_path(&self) -> bool {
        let (open, named) = (self.file.metadata(), std::fs::metadata(&self.options.path));
        match (open, named) {
            (Ok(open), Ok(named)) => (open.dev(), open.ino()) == (named.dev(), named.ino()),
            _ => false,
        }
    }

    /// Starts a new file, and keeps the configured number of old ones.
    fn rotate(&mut self) -> io::Result<()> {
        let path = &self.options.path;
        if self.is_at_path() {
            let kept = self.options.kept;
            match kept.checked_sub(1) {
                None => std::fs::remove_file(path)?,
                Some(last) => {
                    for number in (0..last).rev() {
                        let from = numbered(path, number);
                        if from.exists() {
                            std::fs::rename(from, numbered(path, number + 1))?;
                        }
                    }
                    std::fs::rename(path, numbered(path, 0))?;
                }
            }
        }
        self.file = open_for_append(path)?;
        self.bytes = self.file.metadata()?.len();
        Ok(())
    }

    fn write(&mut self, text: &[u8]) -> io::Result<()> {
        let full = self.options.size_max.is_some_and(|max| self.bytes >= max);
        if full {
            self.rotate()?;
        }
        self.file.write_all(text)?;
        self.bytes += text.len() as u64;
        Ok(())
    }
}

impl LogSinks {
    /// Opens the configured sinks.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn open(console: bool, file: Option<LogFile>, tail: Arc<LogTail>) -> io::Result<Self> {
        let file = file.map(RotatingFile::open).transpose()?;
        Ok(Self {
            console,
            is_journal: is_journal(),
            file: file.map(Mutex::new),
            tail,
        })
    }

    /// Rotates the log file on the operator's command, if there is one.
    ///
    /// # Errors
    /// An I/O error. The old file then stays open.
    pub fn rotate(&self) -> io::Result<()> {
        match &self.file {
            Some(log) => log.lock().rotate(),
            None => Ok(()),
        }
    }

    /// Reopens the log file if it has been moved.
    ///
    /// # Errors
    /// An I/O error.
    pub fn reopen(&self) -> io::Result<()> {
        match self.file.as_ref().map(|log| log.lock()) {
            Some(mut log) if !log.is_at_path() => log.rotate(),
            _ => Ok(()),
        }
    }
}

fn is_journal() -> bool {
    let output = io::stdout()
        .as_fd()
        .try_clone_to_owned()
        .and_then(|output| File::from(output).metadata());
    output.is_ok_and(|output| {
        std::env::var("JOURNAL_STREAM") == Ok(format!("{}:{}", output.dev(), output.ino()))
    })
}

/// Returns the prefix with the priority of syslog.
const fn priority(level: Level) -> &'static [u8] {
    match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    }
}

/// Writes one event.
#[derive(Debug)]
pub struct EventWriter<'a>(&'a LogSinks, Level);

impl Write for EventWriter<'_> {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.0.tail.add(&String::from_utf8_lossy(text));
        if let Some(log) = &self.0.file {
            // A full disk must not keep the line from the other sinks.
            drop(log.lock().write(text));
        }
        match self.0.console {
            true if self.0.is_journal => {
                io::stdout().write_all(&[priority(self.1), text].concat())?
            }
            true => io::stdout().write_all(text)?,
            false => {}
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for &'static LogSinks {
    type Writer = EventWriter<'a>;

    fn make_writer(&'a self) -> EventWriter<'a> {
        EventWriter(self, Level::INFO)
    }

    fn make_writer_for(&'a self, event: &tracing::Metadata<'_>) -> EventWriter<'a> {
        EventWriter(self, *event.level())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn log(directory: &Path, size_max: Option<u64>, kept: u32) -> (PathBuf, LogSinks) {
        let path = directory.join("a/rabbit.log");
        let file = LogFile {
            path: path.clone(),
            size_max,
            kept,
        };
        let sinks = LogSinks::open(false, Some(file), Arc::default()).unwrap();
        (path, sinks)
    }

    fn write_text(sinks: &LogSinks, text: &str) {
        EventWriter(sinks, Level::INFO)
            .write_all(text.as_bytes())
            .unwrap();
    }

    fn read(path: PathBuf) -> Option<String> {
        std::fs::read_to_string(path).ok()
    }

    #[test]
    fn full_file_is_rotated_and_the_configured_count_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let (path, sinks) = log(directory.path(), Some(4), 2);
        for text in ["1111", "2222", "3333", "44", "44", "5"] {
            write_text(&sinks, text);
        }
        let found = [
            path.clone(),
            numbered(&path, 0),
            numbered(&path, 1),
            numbered(&path, 2),
        ];
        let found = found.map(read);
        let want = ["5", "4444", "3333"].map(|text| Some(text.to_owned()));
        assert_eq!(found[..3], want);
        assert_eq!(found[3], None);
        assert_eq!(sinks.tail.last(9), "11112222333344445");
    }

    #[test]
    fn moved_file_is_reopened_without_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let (path, sinks) = log(directory.path(), None, 5);
        write_text(&sinks, "old");
        let moved = directory.path().join("away");
        std::fs::rename(&path, &moved).unwrap();
        write_text(&sinks, "er");
        sinks.reopen().unwrap();
        write_text(&sinks, "new");
        sinks.reopen().unwrap();
        write_text(&sinks, "er");
        assert_eq!(read(moved).unwrap(), "older");
        assert_eq!(read(path.clone()).unwrap(), "newer");
        sinks.rotate().unwrap();
        write_text(&sinks, "last");
        assert_eq!(read(numbered(&path, 0)).unwrap(), "newer");
        assert_eq!(read(path).unwrap(), "last");
    }

    #[test]
    fn existing_file_is_appended_to() {
        let directory = tempfile::tempdir().unwrap();
        let (path, first) = log(directory.path(), None, 0);
        write_text(&first, "one ");
        let (_, second) = log(directory.path(), None, 0);
        write_text(&second, "two");
        assert_eq!(read(path.clone()).unwrap(), "one two");
        second.rotate().unwrap();
        assert_eq!(read(path.clone()).unwrap(), "");
        assert_eq!(read(numbered(&path, 0)), None);
    }
}
