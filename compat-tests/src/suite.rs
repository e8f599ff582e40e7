//! Installs and runs the suites of clients in other languages, and parses their results.
//!
//! A suite installs its client from a lock file. If that is not possible, it calls [`skip`], which fails in CI. [`require_tool`] and
//! [`require_apt_packages`] check for tools, and [`install_once`] repeats an installation only when its lock file has changed.
//! [`run_suite`] runs the suite against a [`TestNode`] and parses its [`OutputFormat`].
//!
//! A suite that ran no test has failed. A suite that hangs is killed with all its processes after an hour, which allows for a busy host.
//! Reasons for skipping and one summary line per suite go to standard error, bypassing the test harness's capture.

use std::fmt;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::{TestNode, eventually, suite_dir};

const SUITE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Serialises installations, because package managers take locks or conflict with each other.
static INSTALLING: Mutex<()> = Mutex::new(());

/// The format in which a suite reports its results.
#[derive(Clone, Copy, Debug)]
pub enum OutputFormat {
    /// Lines `ok …`, `not ok …`, `ok … # SKIP reason`: the Test Anything Protocol, as `node --test` speaks it too.
    Tap,
    /// The closing line of pytest.
    Pytest,
    /// `go test -v`.
    Go,
    /// The closing line of Maven's Surefire.
    Surefire,
    /// `test result:` lines of cargo.
    Cargo,
}

/// The results of a suite.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TestCounts {
    /// Tests that passed.
    pub passed: u64,
    /// Tests that failed.
    pub failed: u64,
    /// Tests that were skipped.
    pub skipped: u64,
}

impl fmt::Display for TestCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            passed,
            failed,
            skipped,
        } = self;
        write!(f, "{passed} passed, {failed} failed, {skipped} skipped")
    }
}

/// Prints a line that is visible even if the test passes.
pub fn notice(line: &str) {
    // A failure to write to standard error cannot be reported anywhere.
    drop(writeln!(std::io::stderr(), "compat: {line}"));
}

/// Reports that the tests called `name` are skipped, because this host lacks a tool or a privilege.
///
/// # Panics
/// If `CI` is `true`, unless `name` is among the words of `COMPAT_OPTIONAL`.
pub fn skip(name: &str, reason: &str) {
    let variable = |name| std::env::var(name).unwrap_or_default();
    assert!(
        may_skip(name, &variable("CI"), &variable("COMPAT_OPTIONAL")),
        "{name} must run in CI, because COMPAT_OPTIONAL does not name it: {reason}"
    );
    notice(&format!("{name}: skipped, {reason}"));
}

fn may_skip(name: &str, ci: &str, optional: &str) -> bool {
    ci != "true" || optional.split_whitespace().any(|word| word == name)
}

/// Whether the command succeeds. If not, `client` is [skipped](skip).
#[must_use]
pub fn require_tool(client: &str, command: &[&str]) -> bool {
    let found = succeeds(Command::new(command[0]).args(&command[1..]));
    if !found {
        skip(
            client,
            &format!("`{}` does not run here", command.join(" ")),
        );
    }
    found
}

/// Whether `probe` succeeds. If not, `client` is [skipped](skip). Only if `CI` is `true` does this install the Debian packages.
#[must_use]
pub fn require_apt_packages(client: &str, packages: &[&str], probe: &[&str]) -> bool {
    let _guard = INSTALLING.lock().unwrap_or_else(PoisonError::into_inner);
    let probe_succeeds = || succeeds(Command::new(probe[0]).args(&probe[1..]));
    if probe_succeeds() {
        return true;
    }
    let packages_text = packages.join(" ");
    if !std::env::var("CI").is_ok_and(|ci| ci == "true") {
        skip(
            client,
            &format!("install {packages_text}, or set CI=true to let the test do that"),
        );
        return false;
    }
    let root = || {
        let id = Command::new("id").arg("-u").output();
        id.is_ok_and(|id| id.stdout.trim_ascii() == b"0")
    };
    let apt_get = |args: &[&str]| {
        let mut command = if root() {
            Command::new("apt-get")
        } else {
            let mut sudo = Command::new("sudo");
            sudo.args(["-n", "apt-get"]);
            sudo
        };
        command.env("DEBIAN_FRONTEND", "noninteractive");
        succeeds(
            command
                .args(["-o", "DPkg::Lock::Timeout=300", "-qq"])
                .args(args),
        )
    };
    let install = [&["install", "-y", "--no-install-recommends"], packages].concat();
    // Without package lists, or with old ones, the first try finds nothing.
    let installed_ok = apt_get(&install) || (apt_get(&["update"]) && apt_get(&install));
    let found = installed_ok && probe_succeeds();
    if !found {
        skip(
            client,
            &format!("{packages_text} cannot be installed with apt-get here"),
        );
    }
    found
}

fn succeeds(command: &mut Command) -> bool {
    let command = command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// The source directory of a suite: at the top level of this crate, or in `clients`.
#[must_use]
pub fn source_dir(suite: &str) -> PathBuf {
    let top_level = suite_dir().join(suite);
    match top_level.is_dir() {
        true => top_level,
        false => suite_dir().join("clients").join(suite),
    }
}

/// The directory for a suite's installed dependencies. Git ignores it.
#[must_use]
pub fn install_dir(suite: &str) -> PathBuf {
    let dir = suite_dir().join(".installed").join(suite);
    std::fs::create_dir_all(&dir).expect("a directory");
    dir
}

/// Runs the installation commands, unless they have succeeded with the same lock files and `output_path` still exists.
///
/// # Panics
/// If a command fails.
pub fn install_once(suite: &str, locks: &[&str], output_path: &Path, commands: &mut [Command]) {
    let _guard = INSTALLING.lock().unwrap_or_else(PoisonError::into_inner);
    let stamp = install_dir(suite).join("stamp.txt");
    let expected: String = locks
        .iter()
        .map(|lock| std::fs::read_to_string(source_dir(suite).join(lock)).expect("a lock file"))
        .collect();
    let done = std::fs::read_to_string(&stamp).is_ok_and(|stamp| stamp == expected);
    if done && output_path.exists() {
        return;
    }
    let begin = Instant::now();
    for command in commands {
        let command = command.current_dir(source_dir(suite)).stdin(Stdio::null());
        let output = command.output().expect("the command starts");
        let text = String::from_utf8_lossy(&output.stderr);
        let out = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{command:?} failed:\n{out}{text}");
    }
    std::fs::write(stamp, expected).expect("the stamp is written");
    notice(&format!(
        "{suite}: installed in {} s",
        begin.elapsed().as_secs()
    ));
}

/// The interpreter of a virtual environment with the suite's `requirements.txt` installed; `None` if there is no Python.
#[must_use]
pub fn python(suite: &str) -> Option<PathBuf> {
    if !require_tool(suite, &["python3", "-c", "import venv, ensurepip"]) {
        return None;
    }
    let venv = install_dir(suite).join("venv");
    let python = venv.join("bin/python");
    let mut make = Command::new("python3");
    make.args(["-m", "venv", "--clear"]).arg(&venv);
    let mut install = Command::new(&python);
    install
        .args("-m pip install --quiet --disable-pip-version-check -r requirements.txt".split(' '));
    install_once(suite, &["requirements.txt"], &python, &mut [make, install]);
    Some(python)
}

/// Runs pytest on the suite, with additional environment variables.
pub fn pytest(node: &TestNode, suite: &str, environment: &[(&str, &str)]) {
    let Some(python) = python(suite) else { return };
    let mut command = Command::new(python);
    command
        .args("-m pytest -q -rs --tb=short -p no:cacheprovider".split(' '))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .envs(environment.iter().copied());
    run_suite(node, suite, OutputFormat::Pytest, command);
}

/// Runs a suite in its directory, and asserts that it ran tests and that all passed.
///
/// # Panics
/// If a test failed, if none ran, or on timeout.
pub fn run_suite(node: &TestNode, suite: &str, format: OutputFormat, mut command: Command) {
    node.set_environment(&mut command);
    command.current_dir(source_dir(suite));
    let begin = Instant::now();
    let (succeeded, text) = run(&install_dir(suite), command);
    let counts = format.read(&text);
    if !succeeded {
        node.print_log();
    }
    println!("{text}");
    let nodes = match node.node_count() {
        1 => "one node",
        3 => "three nodes",
        _ => "an access node",
    };
    notice(&format!(
        "{suite}, {nodes}: {counts}, {:.1} s",
        begin.elapsed().as_secs_f64()
    ));
    for line in format.skips(&text) {
        notice(&format!("{suite}, {nodes}: {line}"));
    }
    assert!(
        succeeded && counts.failed == 0,
        "{suite} found failures, see above\n{}",
        format.failures(&text)
    );
    assert!(counts.passed > 0, "{suite} ran no test");
}

/// Runs the command to completion. Returns whether it succeeded, and all its output.
///
/// # Panics
/// On timeout.
#[must_use]
pub fn run(scratch: &Path, mut command: Command) -> (bool, String) {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let path = scratch.join(format!("output-{}-{number}.txt", std::process::id()));
    let output = File::create(&path).expect("a file for the output");
    command
        .stdin(Stdio::null())
        .stdout(output.try_clone().expect("a second handle"))
        .stderr(output)
        .process_group(0);
    let child = command.spawn().expect("the suite starts");
    let mut group = ProcessGroup(child);
    let status = eventually(SUITE_TIMEOUT, || group.0.try_wait().expect("wait"));
    let text = std::fs::read(&path).expect("the output");
    drop(std::fs::remove_file(path));
    let text = String::from_utf8_lossy(&text).into_owned();
    (status.success(), text)
}

/// Kills a suite's processes when the test ends, even if it fails.
struct ProcessGroup(std::process::Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // Usually no process is left, and this fails.
        crate::signal::send_signal("KILL", -i64::from(self.0.id()));
        drop(self.0.wait());
    }
}

impl OutputFormat {
    fn read(self, text: &str) -> TestCounts {
        let count = |begin: &str| {
            let lines = text.lines().filter(|line| line.starts_with(begin));
            lines.count() as u64
        };
        match self {
            Self::Tap => {
                let skipped = self.skips(text).len() as u64;
                TestCounts {
                    passed: count("ok ") - skipped,
                    failed: count("not ok "),
                    skipped,
                }
            }
            Self::Go => TestCounts {
                passed: count("--- PASS"),
                failed: count("--- FAIL"),
                skipped: count("--- SKIP"),
            },
            Self::Pytest => {
                let closing = |line: &&str| line.contains(" in ") && line.contains(" passed");
                let line = text.lines().rfind(closing).unwrap_or_default();
                TestCounts {
                    passed: number_before(line, "passed"),
                    failed: number_before(line, "failed")
                        + number_before(line, "error")
                        + number_before(line, "errors"),
                    skipped: number_before(line, "skipped") + number_before(line, "xfailed"),
                }
            }
            Self::Surefire => {
                let total = text.lines().rfind(|line| line.contains("Tests run:"));
                let line = total.unwrap_or_default();
                let (run, skipped) = (number_after(line, "run:"), number_after(line, "Skipped:"));
                let failed = number_after(line, "Failures:") + number_after(line, "Errors:");
                TestCounts {
                    passed: run - failed - skipped,
                    failed,
                    skipped,
                }
            }
            Self::Cargo => {
                let mut sum = TestCounts::default();
                for line in text.lines().filter(|line| line.starts_with("test result:")) {
                    sum.passed += number_before(line, "passed");
                    sum.failed += number_before(line, "failed");
                    sum.skipped += number_before(line, "ignored");
                }
                sum
            }
        }
    }

    /// Returns the reports of the failed tests, if the format scatters them over the output. The other formats print them at the end.
    fn failures(self, text: &str) -> String {
        let (mut reports, mut is_failure) = (String::new(), false);
        for line in text.lines().filter(|_| matches!(self, Self::Tap)) {
            is_failure |= line.trim_start().starts_with("not ok ");
            if is_failure {
                reports.extend([line, "\n"]);
            }
            is_failure &= line.trim() != "...";
        }
        reports
    }

    fn skips(self, text: &str) -> Vec<&str> {
        let is_skip = |line: &&str| match self {
            Self::Tap => line.starts_with("ok ") && line.contains("# SKIP"),
            Self::Go => line.starts_with("--- SKIP"),
            Self::Pytest => line.starts_with("SKIPPED"),
            Self::Surefire => line.contains("[WARNING]") && line.contains("Skipped:"),
            Self::Cargo => line.ends_with("... ignored"),
        };
        text.lines().filter(is_skip).collect()
    }
}

/// The number that precedes a word.
fn number_before(line: &str, word: &str) -> u64 {
    let words: Vec<&str> = line.split_whitespace().collect();
    let clean = |text: &str| text.trim_end_matches([',', ';', '.']).to_owned();
    let pair = words.windows(2).find(|pair| clean(pair[1]) == word);
    pair.and_then(|pair| pair[0].parse().ok()).unwrap_or(0)
}

/// The number that follows a word.
fn number_after(line: &str, word: &str) -> u64 {
    let words: Vec<&str> = line.split_whitespace().collect();
    let pair = words.windows(2).find(|pair| pair[0] == word);
    let number = pair.map(|pair| pair[1].trim_end_matches(','));
    number.and_then(|number| number.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ci_skips_only_optional_suites() {
        assert!(may_skip("page", "", ""));
        assert!(may_skip("page", "false", ""));
        assert!(!may_skip("page", "true", ""));
        assert!(may_skip("page", "true", "prometheus page"));
        assert!(!may_skip("python", "true", "python-extras page"));
    }

    #[test]
    fn only_the_reports_of_failed_tests_are_repeated() {
        let failed = "  not ok 2 - b\n    ---\n    error: lost\n    ...\n";
        let text = format!("ok 1 - a\n  ---\n  ...\n{failed}ok 3 - c\n");
        assert_eq!(OutputFormat::Tap.failures(&text), failed);
    }

    #[test]
    fn each_output_format_is_parsed() {
        let rows = [
            (
                OutputFormat::Tap,
                "TAP version 13\nok 1 - a\nnot ok 2 - b\nok 3 - c # SKIP no c\n",
                [1, 1, 1],
            ),
            (
                OutputFormat::Pytest,
                "1 passed nothing\n== 2 failed, 3 passed, 4 skipped, 1 error in 2.1s ==",
                [3, 3, 4],
            ),
            (OutputFormat::Pytest, "no tests ran in 0.01s", [0, 0, 0]),
            (
                OutputFormat::Go,
                "=== RUN TestA\n--- PASS: TestA (0.0s)\n--- SKIP: TestB\n--- FAIL: TestC",
                [1, 1, 1],
            ),
            (
                OutputFormat::Surefire,
                "[INFO] Tests run: 9, Failures: 1, Errors: 2, Skipped: 3\n[INFO] done",
                [3, 3, 3],
            ),
            (
                OutputFormat::Cargo,
                "test result: ok. 3 passed; 0 failed; 1 ignored; 0 measured\ntest result: FAILED. 1 passed; 1 failed;",
                [4, 1, 1],
            ),
        ];
        for (format, text, [passed, failed, skipped]) in rows {
            let expected = TestCounts {
                passed,
                failed,
                skipped,
            };
            assert_eq!(format.read(text), expected, "{text}");
        }
    }
}
