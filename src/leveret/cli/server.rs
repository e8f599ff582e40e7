//! `rabbitmq-server`: its arguments, and the start in the background with `-detached`.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use clap::Parser;
use leveret::config::Loaded;
use leveret_api_types::control::Phase;

use super::Options;
use super::ctl::client::node_status;

/// The program's name.
pub const NAME: &str = "rabbitmq-server";
const DETACHED: &str = "-detached";
/// Time for which `-detached` waits for a node that has locked its data directory, but is not running yet. It may be waiting for peers
/// that the same script starts next.
const BOOT_WAIT: Duration = Duration::from_secs(3);
/// Time for which `-detached` waits for the first response of the new process.
const RESPONSE_WAIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a Leveret node, like the RabbitMQ script of the same name.
#[derive(Debug, Parser)]
#[command(
    name = NAME,
    after_help = "-detached starts the node in the background. Other arguments with one dash are read like those in \
                  RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS."
)]
pub struct ServerArgs {
    #[command(flatten)]
    pub options: Options,
    /// Print the RabbitMQ version that the node reports
    #[arg(long)]
    pub version: bool,
    /// Leave the session of the terminal. `-detached` passes this to the process that it starts.
    #[arg(long, hide = true)]
    pub new_session: bool,
    /// Whether `-detached` was given.
    #[arg(skip)]
    pub detached: bool,
}

impl ServerArgs {
    /// Parses the arguments that follow the program's name. Those with two dashes are Leveret's, and the others are meant for Erlang.
    ///
    /// # Errors
    /// An option of Leveret is invalid, or the user asked for help.
    pub fn from_words(words: &[String]) -> Result<Self, clap::Error> {
        let (mut own, mut erlang, mut detached) = (vec![NAME], Vec::new(), false);
        let mut words = words.iter().map(String::as_str).peekable();
        while let Some(word) = words.next() {
            if word == DETACHED {
                detached = true;
            } else if word.starts_with("--") || word == "-h" {
                own.push(word);
                own.extend(
                    words.next_if(|value| !word.contains('=') && !value.starts_with(['-', '+'])),
                );
            } else {
                erlang.push(word);
            }
        }
        let mut args = Self::try_parse_from(own)?;
        args.options.server_arguments = Some(erlang.join(" "));
        Ok(Self { detached, ..args })
    }
}

/// Starts the node in a new process with the same arguments, and waits briefly for startup errors. Returns the text to print.
///
/// # Errors
/// The log file cannot be opened, or the process has exited.
pub fn detach(words: &[String], loaded: &Loaded) -> Result<String, String> {
    let log =
        log_path(loaded).map_err(|error| format!("cannot determine the log file: {error}"))?;
    // Startup errors and panics go to standard error, which must outlive this process.
    let errors = log.with_file_name(format!("{}_startup_err", loaded.config.node_name));
    let error_file = open_for_append(&errors)
        .map_err(|error| format!("cannot open {}: {error}", errors.display()))?;
    let earlier_bytes = error_file.metadata().map_or(0, |file| file.len());
    let spawned = std::env::current_exe().and_then(|program| {
        Command::new(program)
            .arg0(NAME)
            .args(words.iter().filter(|word| *word != DETACHED))
            .arg("--new-session")
            .envs(
                loaded
                    .config
                    .log_file
                    .is_none()
                    .then_some(("RABBITMQ_LOGS", &log)),
            )
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(error_file)
            .spawn()
    });
    let mut child = spawned.map_err(|error| format!("cannot start the node's process: {error}"))?;
    let state = match watch_startup(&mut child, &loaded.config.data_dir) {
        Ok(Phase::Running) => "is running",
        Ok(_) => "is starting",
        Err(reason) => {
            let output = read_from(&errors, earlier_bytes).unwrap_or_default();
            return Err(format!(
                "{output}The node did not start ({reason}). Its log is {}",
                log.display()
            ));
        }
    };
    let (node, pid) = (&loaded.config.node_name, child.id());
    Ok(format!(
        "Node {node} {state} with PID {pid}. Its log is {}\n",
        log.display()
    ))
}

/// Returns the log file of a detached node. The default is `NODENAME.log` in the log directory or, if that is the default directory and
/// cannot be written, next to the data directory.
fn log_path(loaded: &Loaded) -> io::Result<PathBuf> {
    if let Some(file) = &loaded.config.log_file {
        return Ok(file.path.clone());
    }
    let (name, directory) = (
        format!("{}.log", loaded.config.node_name),
        &loaded.process.log_dir,
    );
    let is_writable = || directory.is_dir() && open_for_append(&directory.join(&name)).is_ok();
    match loaded.process.log_dir_is_specified || is_writable() {
        true => std::path::absolute(directory.join(name)),
        false => Ok(std::path::absolute(&loaded.config.data_dir)?.with_file_name(name)),
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    OpenOptions::new().create(true).append(true).open(path)
}

fn read_from(path: &Path, offset: u64) -> io::Result<String> {
    let mut file = File::open(path)?;
    io::Seek::seek(&mut file, io::SeekFrom::Start(offset))?;
    io::read_to_string(file)
}

/// Waits until the child is running or has exited, or until a time limit has passed. Returns its phase, or how it ended.
fn watch_startup(child: &mut Child, data_dir: &Path) -> Result<Phase, String> {
    let mut deadline = Instant::now() + RESPONSE_WAIT;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait().map_err(|error| error.to_string())? {
            return Err(status.to_string());
        }
        let status = node_status(data_dir, BOOT_WAIT);
        // Another node may be using the data directory.
        match status.filter(|status| status.pid == child.id()) {
            Some(status) if status.state == Phase::Running => return Ok(Phase::Running),
            Some(_) => deadline = deadline.min(Instant::now() + BOOT_WAIT),
            None => {}
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(Phase::Booting)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<ServerArgs, clap::Error> {
        ServerArgs::from_words(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn own_options_are_separated_from_erlang_arguments() {
        let args = parsed(
            "+S 2 --data-dir d -detached --log-level=debug -rabbit heartbeat 5 --new-session",
        )
        .unwrap();
        assert!(args.detached && args.new_session && args.options.log_level.is_some());
        assert_eq!(args.options.data_dir, Some("d".into()));
        assert_eq!(
            args.options.server_arguments.unwrap(),
            "+S 2 -rabbit heartbeat 5"
        );
        assert!(parsed("--data-directory d").is_err());
    }
}
