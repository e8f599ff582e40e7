//! `leveret backup` and `leveret restore`: save a whole cluster to one file, and create a node from that file.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use leveret::base::SetId;
use leveret::cluster::{self, BACKUP_END, Candidate, RestoreUploads, Restored};
use leveret::config::{Config, Loaded};
use leveret::log::directory;
use leveret::node::identity::{DataDirectory, StoredIdentity};

use super::ctl::client::{ControlClient, ControlError};
use super::progress::{Progress, ProgressReader};
use leveret_bucket::Bucket;

/// A writer that remembers its last bytes and the error that stopped it.
struct TrackingWriter<W> {
    out: W,
    last: [u8; BACKUP_END.len()],
    progress: Progress,
    failure: Option<String>,
}

impl<W> TrackingWriter<W> {
    fn record_result<T>(&mut self, result: io::Result<T>) -> io::Result<T> {
        self.failure = result.as_ref().err().map(ToString::to_string);
        result
    }
}

impl<W: Write> Write for TrackingWriter<W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let written = self.out.write(buffer);
        let count = self.record_result(written)?;
        self.progress.add(count);
        for byte in buffer.iter().take(count).rev().take(self.last.len()).rev() {
            self.last.rotate_left(1);
            self.last[BACKUP_END.len() - 1] = *byte;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        let flushed = self.out.flush();
        self.record_result(flushed)
    }
}

/// Asks the node of this configuration for a backup of the whole cluster, and writes it to `file`, or to standard output for `-`.
/// Only the owner can read the file. An existing file is replaced only with `force`, and only by a complete backup.
///
/// # Errors
/// The file exists or cannot be written, the node is not running, or a set cannot be saved. `file` is then unchanged.
pub fn backup(config: &Config, file: &Path, force: bool) -> Result<String, String> {
    if file == Path::new("-") {
        save(config, io::stdout().lock())?;
        return Ok(String::new());
    }
    check_target(file, force)?;
    let mut partial = file.as_os_str().to_owned();
    partial.push(format!(".{:08x}.part", rand::random::<u32>()));
    let partial = PathBuf::from(partial);
    let failed = |error: io::Error| format!("cannot write {}: {error}", file.display());
    let mut options = OpenOptions::new();
    let options = options.write(true).create_new(true).mode(0o600);
    let out = options.open(&partial).map_err(failed)?;
    let saved = save(config, &out).and_then(|bytes| {
        out.sync_all().map_err(failed)?;
        // Unlike a rename, a link fails if the file has appeared meanwhile. Some file systems have no links.
        if force || fs::hard_link(&partial, file).is_err() {
            check_target(file, force)?;
            fs::rename(&partial, file).map_err(failed)?;
        }
        Ok(bytes)
    });
    let removed = directory::ignore_missing(fs::remove_file(&partial));
    let bytes = saved?;
    removed.map_err(failed)?;
    match directory::sync_parent(file) {
        // A directory that the user may write but not read cannot be synced.
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => Err(failed(error)),
        _ => Ok(format!("{}: {bytes} bytes\n", file.display())),
    }
}

fn check_target(file: &Path, force: bool) -> Result<(), String> {
    let name = file.display();
    match fs::symlink_metadata(file) {
        Ok(found) if !found.is_file() => Err(format!(
            "{name} is not a regular file: give the name of a file, or - for standard output"
        )),
        Ok(_) if !force => Err(format!(
            "{name} already exists: choose another name, or add --force to replace it"
        )),
        _ => Ok(()),
    }
}

fn save(config: &Config, out: impl Write) -> Result<u64, String> {
    let mut out = TrackingWriter {
        out,
        last: [0; BACKUP_END.len()],
        progress: Progress::new("saved", None),
        failure: None,
    };
    let client = ControlClient::new(&config.data_dir, None);
    let copied = client.copy("/api/leveret/backup", &mut out);
    let dir = config.data_dir.display();
    copied.map_err(|error| match error {
        ControlError::Forbidden => format!(
            "permission denied for {}: run the command as the user that runs the node",
            client.socket().display()
        ),
        ControlError::Unreachable(_) => format!("no node is running in {dir}: start it, or select another with --config or --data-dir"),
        _ => format!("the node in {dir} did not start a backup: check its log, and try again when it is ready"),
    })?;
    let bytes = out.progress.bytes;
    match out.failure {
        Some(error) => Err(format!(
            "cannot write the backup after {bytes} bytes: {error}"
        )),
        None if out.last == BACKUP_END => Ok(bytes),
        None => Err(format!(
            "the backup failed after {bytes} bytes: the node's log gives the reason. Every broker set needs a leader and a quorum, \
             and `leveret tier check` must succeed"
        )),
    }
}

fn restore_sets(
    config: &Config,
    input: impl Read,
    sets: &Path,
    founder: &Candidate,
) -> Result<Restored, String> {
    let Some(settings) = &config.bucket else {
        return cluster::restore(input, sets, founder, rand::random())
            .map_err(|error| error.to_string());
    };
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    let supervisor = leveret_runtime::Supervisor::default();
    let bucket = Bucket::open(settings, &supervisor).map_err(|error| error.to_string())?;
    let report = |note| drop(writeln!(io::stderr(), "{note}"));
    let uploads = RestoreUploads::new(&bucket, runtime.handle().clone(), &report);
    cluster::restore_to_bucket(input, sets, founder, rand::random(), uploads)
        .map_err(|error| error.to_string())
}

/// Restores a backup into the empty data directory of this configuration.
///
/// # Errors
/// The directory is in use, or the backup cannot be read. Nothing is restored then.
pub fn restore(loaded: &Loaded, file: &Path) -> Result<String, String> {
    let config = &loaded.config;
    let dir = &config.data_dir;
    let input: Box<dyn Read> = match file == Path::new("-") {
        true => Box::new(io::stdin().lock()),
        false => Box::new(
            File::open(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?,
        ),
    };
    let data_dir = DataDirectory::take(dir, Duration::ZERO).map_err(|error| error.to_string())?;
    if dir.join("node.meta").exists() || data_dir.has_sets() {
        return Err(format!(
            "{} already belongs to a node: restore into an empty directory with --data-dir",
            dir.display()
        ));
    }
    let founder = Candidate {
        name: config.node_name.clone(),
        address: config.cluster.address.clone().unwrap_or_default(),
        token: rand::random(),
        peers: Vec::new(),
        dns: None,
    };
    let size = fs::metadata(file).ok().filter(|_| file != Path::new("-"));
    let input = ProgressReader(
        input,
        Progress::new("restored", size.map(|found| found.len())),
    );
    let (input, sets) = (BufReader::with_capacity(1 << 20, input), dir.join("sets"));
    let restored = restore_sets(config, input, &sets, &founder).inspect_err(|_| {
        // A partial restore would keep the directory from being used.
        drop(directory::remove(&sets));
    })?;
    let mut out = String::new();
    for (set, last) in &restored.sets {
        let contents = match *set == SetId::TOPOLOGY {
            true => "the topology",
            false => "its queues",
        };
        out.push_str(&format!(
            "set {set}: restored {contents} up to log entry {last}\n"
        ));
    }
    StoredIdentity::found(
        &data_dir,
        founder.token,
        restored.membership,
        restored.level,
    )
    .map_err(|error| error.to_string())?;
    out.push_str(&format!(
        "Start {} with this configuration. Other nodes can then join it.\n",
        founder.name
    ));
    Ok(out)
}
