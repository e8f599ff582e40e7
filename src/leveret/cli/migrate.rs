//! `leveret migrate`: starts, follows or aborts a migration. The cluster runs it, so this command may be interrupted at any time.

use std::io::Write;
use std::time::{Duration, Instant};

use clap::{ArgGroup, Args};
use leveret::base::{Clock, WallClock};
use leveret::config::Config;
use leveret_api_types::migration::{
    MigratedQueue, MigrationCheck, MigrationPhase, MigrationRequest, MigrationStatus, QueueState,
};
use serde_json::{Value, json};

use super::ctl::align_columns;
use super::ctl::client::{ControlClient, decode};
use super::message::{api_request, api_send};

const PATH: &str = "/api/leveret/migration";
const CHECK_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The command gives up when its node has not responded for this long.
const NODE_TIMEOUT: Duration = Duration::from_secs(120);

/// Options of `leveret migrate`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("action").required(true).args(["from", "status", "abort", "finish"])))]
pub struct MigrateArgs {
    /// RabbitMQ's management API with an administrator's login, such as http://admin:secret@old:15672, or `-` to read it from standard
    /// input
    #[arg(long, value_name = "URL")]
    from: Option<String>,
    /// Only list what prevents the migration and what will differ
    #[arg(long, requires = "from", conflicts_with_all = ["status", "abort", "finish"])]
    dry_run: bool,
    /// RabbitMQ's AMQP URI [default: the host and login of --from, and the port that RabbitMQ reports]
    #[arg(long, value_name = "URI", conflicts_with_all = ["status", "abort", "finish"])]
    amqp: Option<String>,
    /// CA certificates that verify RabbitMQ. The file must exist on every node
    #[arg(long, value_name = "FILE", conflicts_with_all = ["status", "abort", "finish"])]
    cacertfile: Option<std::path::PathBuf>,
    /// Keep the order of the queues whose names match, by holding new publishes until RabbitMQ's queue is empty and idle
    #[arg(long, value_name = "REGEX", conflicts_with_all = ["status", "abort", "finish"])]
    ordered: Option<String>,
    /// Copy the messages of streams too
    #[arg(long, conflicts_with_all = ["status", "abort", "finish"])]
    streams: bool,
    /// End after this long without messages or clients at RabbitMQ
    #[arg(long, value_name = "SECONDS", default_value_t = 60, conflicts_with_all = ["status", "abort", "finish"])]
    quiet_period: u64,
    /// Confirm that no RabbitMQ node has delayed messages left. A migration from a cluster with a delayed exchange waits for this
    #[arg(long, conflicts_with_all = ["status", "abort", "finish"])]
    no_delayed_messages: bool,
    /// Show the progress, or the report of the last migration
    #[arg(long)]
    status: bool,
    /// Move the messages back to RabbitMQ
    #[arg(long)]
    abort: bool,
    /// End the abort now, and report the messages that stay here
    #[arg(long, conflicts_with_all = ["from", "status", "finish"])]
    force: bool,
    /// Finish now, even if RabbitMQ is gone: release the held messages, and report those that stay there
    #[arg(long)]
    finish: bool,
    /// Return at once instead of following the progress
    #[arg(long)]
    detach: bool,
    /// Print the check or the report as JSON, without progress
    #[arg(long)]
    json: bool,
}

/// Prints a line at once. The migration does not depend on the output.
fn print_now(text: &str) {
    drop(writeln!(std::io::stdout(), "{text}"));
}

/// Runs the command, and returns its last output.
///
/// # Errors
/// The node or the source is unreachable, or the check has found an error.
pub fn migrate(config: &Config, args: &MigrateArgs) -> Result<String, String> {
    if let Some(from) = &args.from {
        let check = start(config, args, from)?;
        if !args.json {
            print_now(&check.summary);
            check
                .warnings
                .iter()
                .for_each(|warning| print_now(&format!("warning: {warning}")));
        } else if args.dry_run {
            print_now(&json!(check).to_string());
        }
        if !check.errors.is_empty() {
            return Err(format!(
                "error: {}\nNothing was changed.",
                check.errors.join("\nerror: ")
            ));
        }
        if args.dry_run {
            return Ok(if args.json {
                ""
            } else {
                "Nothing was changed.\n"
            }
            .to_owned());
        }
    } else if args.abort {
        let path = format!("{PATH}?force={}", args.force);
        api_send(config, "DELETE", &path, &Value::Null)?;
    } else if args.finish {
        api_send(config, "PUT", &format!("{PATH}/finish"), &Value::Null)?;
    }
    let status = if args.status || args.detach {
        status(config)?
    } else {
        follow(config, args.json)?
    };
    Ok(if args.json {
        format!("{}\n", json!(status))
    } else {
        report(&status)
    })
}

fn start(config: &Config, args: &MigrateArgs, from: &str) -> Result<MigrationCheck, String> {
    let from = match from {
        "-" => std::io::stdin()
            .lines()
            .next()
            .unwrap_or(Ok(String::new()))
            .map_err(|error| format!("standard input: {error}"))?,
        url => url.to_owned(),
    };
    let cacertfile = args
        .cacertfile
        .as_ref()
        .map(std::path::absolute)
        .transpose()
        .map_err(|error| format!("--cacertfile: {error}"))?;
    let request = MigrationRequest {
        from: from.trim().to_owned(),
        amqp: args.amqp.clone(),
        cacertfile: cacertfile.map(|path| path.display().to_string()),
        ordered: args.ordered.clone(),
        streams: args.streams,
        quiet_period: args.quiet_period,
        dry_run: args.dry_run,
        no_delayed_messages: args.no_delayed_messages,
    };
    // This names the cause if no node is running.
    api_request(config, "GET", PATH, &Value::Null)?;
    let client = ControlClient::new(&config.data_dir, Some(CHECK_TIMEOUT));
    let reply = client.request("POST", PATH, json!(request).to_string().as_bytes());
    let reply = reply.map_err(|_| "the node did not finish checking the source")?;
    decode(&reply.into_body()?)
}

fn status(config: &Config) -> Result<MigrationStatus, String> {
    let body = api_request(config, "GET", PATH, &Value::Null)?.into_body_if_found()?;
    decode(&body.ok_or("no migration has been started")?)
}

fn follow(config: &Config, is_silent: bool) -> Result<MigrationStatus, String> {
    let (mut last_response, mut printed) = (Instant::now(), (Instant::now(), String::new()));
    loop {
        std::thread::sleep(POLL_INTERVAL);
        match status(config) {
            Ok(status) if status.phase.has_ended() => return Ok(status),
            Ok(status) => {
                last_response = Instant::now();
                let line = progress(&status);
                if !is_silent && line != printed.1 && printed.0.elapsed() >= PROGRESS_INTERVAL {
                    print_now(&line);
                    printed = (Instant::now(), line);
                }
            }
            Err(error) if last_response.elapsed() > NODE_TIMEOUT => {
                return Err(format!(
                    "{error}\nThe migration continues when the cluster runs."
                ));
            }
            Err(_) => {}
        }
    }
}

fn progress(status: &MigrationStatus) -> String {
    let sum = |count: fn(&MigratedQueue) -> u64| status.queues.iter().map(count).sum::<u64>();
    let (moved, returned, clients) = (
        sum(|queue| queue.moved),
        sum(|queue| queue.returned),
        status.clients.len(),
    );
    let counted = |queue: &&MigratedQueue| {
        !matches!(
            queue.state,
            QueueState::Skipped(_) | QueueState::UncopiedStream
        ) && queue.next_offset.is_none()
    };
    let left = |side: fn(&MigratedQueue) -> u64| {
        status.queues.iter().filter(counted).map(side).sum::<u64>()
    };
    let mut line = match status.phase {
        MigrationPhase::Running => {
            let left = left(|queue| queue.source.messages()) + status.delayed;
            format!(
                "Migrating from {}: {moved} messages moved; {left} messages and {clients} clients at the source",
                status.source
            )
        }
        MigrationPhase::Aborting => {
            let left = left(|queue| queue.here.messages()) + status.delayed;
            format!(
                "Returning to {}: {returned} messages returned; {left} messages and {clients} clients here",
                status.source
            )
        }
        MigrationPhase::Finished => {
            return format!(
                "The migration from {} has finished: {moved} messages moved",
                status.source
            );
        }
        MigrationPhase::Aborted => {
            return format!(
                "The migration from {} was aborted: {moved} messages moved, {returned} returned",
                status.source
            );
        }
    };
    if !status.uncounted_nodes.is_empty() {
        line += &format!(
            "; the delayed messages on {} cannot be counted, so repeat the command with --no-delayed-messages when none are left",
            status
                .uncounted_nodes
                .join(", ")
                .replace(char::is_control, "?")
        );
    }
    if let Some(at) = status.ends_at {
        line += &format!(
            "; it ends in {} s unless either appears",
            at.saturating_sub(WallClock.now().0).div_ceil(10_000) * 10
        );
    }
    let failed = status.queues.iter().find_map(|queue| {
        matches!(queue.state, QueueState::Failed(_) | QueueState::Unavailable)
            .then(|| format!("queue '{}' {}", queue.name, queue.state))
    });
    match status.error.clone().or(failed) {
        Some(error) => format!("{line}; retrying: {error}"),
        None => line,
    }
}

fn report(status: &MigrationStatus) -> String {
    let head = [
        "vhost",
        "queue",
        "source_ready",
        "source_unacked",
        "moved",
        "returned",
        "redelivered",
        "ready",
        "unacked",
        "state",
    ];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for queue in &status.queues {
        let counts = [
            queue.source.ready,
            queue.source.unacknowledged,
            queue.moved,
            queue.returned,
            queue.redelivered,
            queue.here.ready,
            queue.here.unacknowledged,
        ];
        let offsets = queue
            .offset_difference
            .map(|difference| format!("; offsets differ by {difference}"))
            .unwrap_or_default();
        let names = [&queue.vhost, &queue.name].map(|name| name.replace(char::is_control, "?"));
        rows.push(
            names
                .into_iter()
                .chain(counts.map(|count| count.to_string()))
                .chain([format!("{}{offsets}", queue.state)])
                .collect(),
        );
    }
    let mut lines = vec![progress(status)];
    if !status.queues.is_empty() {
        lines.extend(align_columns(&rows));
    }
    for (label, notes) in [
        ("has not moved", &status.clients),
        ("not copied", &status.problems),
    ] {
        lines.extend(notes.iter().map(|note| format!("{label}: {note}")));
    }
    for messages in &status.left_behind {
        let messages = messages.replace(char::is_control, "?");
        lines.push(format!("left behind: {messages}"));
    }
    let resumed = "The migration was interrupted in this cluster, so the counts of moved messages may be low.";
    lines.extend(status.resumed.then(|| resumed.to_owned()));
    lines.join("\n") + "\n"
}
