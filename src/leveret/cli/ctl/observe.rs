//! Commands for the node's log and its message size statistics.

use std::io::Write;

use leveret_api_types::control::MessageSizeBucket;
use serde_json::json;

use super::call::Invocation;
use super::inspect::format_decimal;
use super::lifecycle::command_process;
use super::output::{CommandFailure, CommandOutput};
use super::spec::{CTL, CommandSpec, DIAG, spec};

pub static COMMANDS: &[CommandSpec] = &[
    spec(
        DIAG,
        "log_location",
        "Shows where the node logs",
        log_location,
    )
    .options("all"),
    spec(
        DIAG,
        "log_tail",
        "Shows the last lines of the node's log",
        log_tail,
    )
    .options("number="),
    spec(
        DIAG,
        "log_tail_stream",
        "Streams the node's log for the given number of seconds",
        log_tail_stream,
    )
    .options("duration="),
    spec(CTL, "rotate_logs", "Rotates the log file", rotate_logs),
    spec(
        DIAG,
        "message_size_stats",
        "Shows the distribution of published message sizes",
        message_size_stats,
    ),
];

/// The default number of lines of `log_tail`, as in RabbitMQ.
const DEFAULT_TAIL_LINES: u32 = 50;

fn log_location(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.begin_on_node(format!("Log file location(s) on node {} ...", call.node()))?;
    Ok(CommandOutput::Text(call.about()?.log_files.join("\n")))
}

/// Copies lines of the log to standard output.
fn print_log(call: &Invocation, path: &str) -> Result<CommandOutput, CommandFailure> {
    call.check_node()?;
    let mut out = std::io::stdout().lock();
    let copied = call.client.copy(path, &mut out);
    copied.map_err(|error| call.socket_error(&error))?;
    // The reader may have closed the pipe, which is not an error.
    drop(out.flush());
    Ok(CommandOutput::Nothing)
}

fn log_tail(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let count = call.number("number")?.unwrap_or(DEFAULT_TAIL_LINES);
    call.banner(format!(
        "Last {count} log lines on node {} ...",
        call.node()
    ));
    print_log(call, &format!("/control/log?lines={count}"))
}

fn log_tail_stream(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    let seconds = call.number("duration")?;
    call.banner(match seconds {
        Some(seconds) => format!(
            "Streaming logs from node {} for {seconds} seconds ...",
            call.node()
        ),
        None => format!("Streaming logs from node {} ...", call.node()),
    });
    let limit = seconds.map_or_else(String::new, |seconds| format!("?seconds={seconds}"));
    print_log(call, &format!("/control/log{limit}"))
}

fn rotate_logs(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.banner(format!("Rotating logs for node {} ...", call.node()));
    command_process(call, "rotate_logs", "")
}

#[allow(clippy::cast_precision_loss)]
fn message_size_stats(call: &Invocation) -> Result<CommandOutput, CommandFailure> {
    call.begin_on_node(format!(
        "Gathering message size statistics of node {} ...",
        call.node()
    ))?;
    let classes: Vec<MessageSizeBucket> = call.get_as("/control/message_sizes")?;
    let total = classes.iter().map(|class| class.count).sum::<u64>().max(1);
    let mut lower_bound = "0B".to_owned();
    let rows = classes.iter().map(|class| {
        let range = match class.up_to.map(format_size) {
            Some(bound) => {
                let range = format!("{lower_bound} to {bound}");
                lower_bound = bound;
                range
            }
            None => format!("above {lower_bound}"),
        };
        let share = format_decimal(100.0 * class.count as f64 / total as f64, 2);
        json!({"Message Size": range, "Count": class.count, "Percentage": format!("{share}%")})
    });
    let columns = ["Message Size", "Count", "Percentage"];
    Ok(CommandOutput::rows(&columns, rows))
}

/// Formats a bucket bound with decimal units.
fn format_size(bytes: u64) -> String {
    match bytes {
        1_000_000.. => format!("{}MB", bytes / 1_000_000),
        1_000.. => format!("{}KB", bytes / 1_000),
        _ => format!("{bytes}B"),
    }
}
