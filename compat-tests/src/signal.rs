//! Sends signals to processes.

use std::process::{Command, Stdio};

/// Sends the signal with this `name` to a process, or with a negative `pid` to a process group. Returns whether that has succeeded.
pub(crate) fn send_signal(name: &str, pid: i64) -> bool {
    // A minimal system has the shell's `kill`, but not the program.
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!("kill -s {name} -- {pid}"));
    let status = shell.stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}
