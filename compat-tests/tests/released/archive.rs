//! The files of each release in `COMPAT_RELEASED`, which are too large for the repository.
//!
//! | File | Contents |
//! | --- | --- |
//! | `leveret*.zst` | The binary |
//! | `data.tar.zst`, `backup.zst` | A data directory, taken after a kill -9, and a backup of the same data |
//! | `check_data.py` | Asks a running broker for every item of that data |
//! | `check_tiered.py` | Starts a broker on the release's tiered data with a local S3 server, or on its backup, and reads every item |

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use compat_tests::suite::skip;
use compat_tests::{Broker, binary, eventually, free_port};

use crate::common::site::Site;

const LEASES_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the directory of a release, or reports that the test is skipped.
fn directory(commit: &str) -> Option<PathBuf> {
    let all = std::env::var_os("COMPAT_RELEASED");
    if all.is_none() {
        skip("released", "COMPAT_RELEASED names no directory of releases");
    }
    Some(Path::new(&all?).join(commit))
}

/// Like [`directory`], if that has more than a binary.
fn archive(commit: &str) -> Option<PathBuf> {
    let release = directory(commit)?;
    let has_data = release.join("data.tar.zst").exists();
    if !has_data {
        skip(
            "released",
            &format!("COMPAT_RELEASED has no data of {commit}"),
        );
    }
    has_data.then_some(release)
}

fn succeed(command: &mut Command) {
    let output = command.output();
    let output = output.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(output.status.success(), "{command:?}:\n{stdout}{stderr}");
    print!("{stdout}");
}

fn decompress(packed: &Path, target: &Path) {
    succeed(
        Command::new("zstd")
            .arg("-qd")
            .arg(packed)
            .arg("-o")
            .arg(target),
    );
}

/// Unpacks the binary of a release into `dir`, and returns its path.
pub fn unpack_binary(commit: &str, dir: &Path) -> Option<PathBuf> {
    let release = directory(commit)?;
    let packed = std::fs::read_dir(&release)
        .unwrap_or_else(|error| panic!("{}: {error}", release.display()))
        .map(|file| file.unwrap())
        .find(|file| file.file_name().to_string_lossy().starts_with("leveret"));
    let binary = dir.join("leveret");
    decompress(&packed.expect("a binary").path(), &binary);
    std::fs::set_permissions(&binary, Permissions::from_mode(0o755)).unwrap();
    Some(binary)
}

/// Returns the command that runs one of a release's scripts.
fn script(release: &Path, name: &str) -> Command {
    let mut command = Command::new("python3");
    command
        .arg("-B")
        .arg(release.join(name))
        .env_remove("RESTORED");
    command
}

/// Runs one script at a time. Each reads hundreds of queues concurrently, and waits only a few seconds for a response.
fn run_script(script: &mut Command) {
    static RUNNING: Mutex<()> = Mutex::new(());
    let _guard = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    succeed(script);
}

/// Starts a broker on the directory `data` in `dir`. Returns it, and the command that checks it over every protocol.
fn start(release: &Path, dir: tempfile::TempDir) -> (Broker, Command) {
    let mut check = script(release, "check_data.py");
    let listeners = ["mqtt", "stream", "stomp"].map(|protocol| {
        let port = free_port();
        check.env(
            format!("{}_PORT", protocol.to_uppercase()),
            port.to_string(),
        );
        (
            format!("{protocol}.listeners.tcp.1"),
            format!("127.0.0.1:{port}"),
        )
    });
    let mut settings = vec![("consumer_disconnected_timeout", "20000")];
    settings.extend(listeners.iter().map(|(key, value)| (&**key, &**value)));
    let broker = Broker::try_start_in_dir(dir, &settings)
        .unwrap_or_else(|refused| panic!("{}", refused.stderr));
    check.arg(broker.amqp_port().to_string());
    for url in [broker.management_url(), broker.http_url()] {
        check.arg(url.rsplit(':').next().unwrap());
    }
    (broker, check)
}

pub fn archived_data_opens(commit: &str) {
    let Some(release) = archive(commit) else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    std::fs::create_dir(&data).unwrap();
    let packed = release.join("data.tar.zst");
    succeed(
        Command::new("tar")
            .args(["--zstd", "-xf"])
            .arg(packed)
            .current_dir(data),
    );
    let (_broker, mut check) = start(&release, dir);
    run_script(&mut check);
}

pub fn archived_backup_is_restored(commit: &str) {
    let Some(release) = archive(commit) else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let (backup, data) = (dir.path().join("backup"), dir.path().join("data"));
    decompress(&release.join("backup.zst"), &backup);
    succeed(
        Command::new(binary())
            .arg("restore")
            .arg(backup)
            .arg("--data-dir")
            .arg(data),
    );
    let (broker, mut check) = start(&release, dir);
    // The consumers in the backup keep their leases until they time out. Only those of the shovel and of federation come back.
    eventually(LEASES_TIMEOUT, || {
        let queues = Site::of(&broker).list("queues?columns=name,consumers");
        let is_released = |queue: &serde_json::Value| {
            let name = queue["name"].as_str().unwrap();
            queue["consumers"] == 0 || name == "shovel-from" || name.starts_with("federation:")
        };
        (!queues.is_empty() && queues.iter().all(is_released)).then_some(())
    });
    run_script(check.env("RESTORED", "all"));
}

pub fn tiered_data_opens(commit: &str) {
    if let Some(release) = archive(commit) {
        run_script(
            script(&release, "check_tiered.py")
                .arg(binary())
                .env_remove("S3_ENDPOINT"),
        );
    }
}

pub fn tiered_backup_is_restored(commit: &str) {
    if let Some(release) = archive(commit) {
        run_script(
            script(&release, "check_tiered.py")
                .arg(binary())
                .env("RESTORED", "1"),
        );
    }
}
