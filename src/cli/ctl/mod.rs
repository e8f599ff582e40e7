//! RabbitMQ's command-line tools, so that existing scripts, probes and configuration management work unchanged.
//!
//! [`Tool`] is the name under which the program was invoked: through a link, or as `leveret ctl`, `leveret diagnostics`, …. [`table`] lists
//! the commands. Each is a [`spec::CommandSpec`] with a function from an [`Invocation`] to an [`output::CommandOutput`]. Commands use the
//! management API's resources over the control socket.
//!
//! With a machine-readable format, standard output contains only results. Errors go to standard error, and exit codes are RabbitMQ's.
//!
//! Commands talk to the local node. They need no password, because only the node's OS user can open the socket. `rabbitmqadmin` uses HTTP
//! and needs no replacement.

mod call;
pub mod client;
mod erlang;
mod output;
mod spec;
mod table;

mod accounts;
mod checks;
mod definitions;
mod encryption;
mod inspect;
mod lifecycle;
mod limits;
mod listing;
mod observe;
mod parameters;
mod plugins;
mod queues;
mod shovels;
mod status;
mod tls;
mod vhosts;

#[cfg(test)]
mod output_test;
#[cfg(test)]
mod test;

use std::cell::OnceCell;
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches};
use leveret::config::Config;

use call::{GlobalOptions, Invocation};
use client::ControlClient;
use output::{CommandFailure, OutputFormat, OutputOptions, exit};

pub use spec::Tool;

/// Builds a tool's clap definition: the global options and all of its commands.
pub fn command(tool: Tool) -> clap::Command {
    let value = |name: &'static str| {
        Arg::new(name)
            .long(name)
            .global(true)
            .action(ArgAction::Set)
    };
    let flag = |name: &'static str| {
        Arg::new(name)
            .long(name)
            .global(true)
            .action(ArgAction::SetTrue)
    };
    let options = [
        value("node")
            .short('n')
            .help("Node to contact [default: the local node]"),
        value("vhost").short('p').help("Virtual host [default: /]"),
        value("timeout").short('t').help("Timeout in seconds"),
        value("formatter")
            .help("Output format: table, csv, json, json_stream, pretty_table or erlang"),
        value("printer").hide(true),
        value("file").hide(true),
        value("erlang-cookie").hide(true),
        flag("quiet")
            .short('q')
            .help("Suppress informational messages"),
        flag("silent")
            .short('s')
            .help("Suppress informational messages and table headers"),
        flag("no-table-headers").help("Do not print table headers"),
        flag("longnames")
            .short('l')
            .help("Has no effect: node names are used as given"),
        flag("dry-run").help("Validate the arguments without running the command"),
    ];
    let mut command = clap::Command::new(tool.name())
        .version(env!("CARGO_PKG_VERSION"))
        .about("Manages a Leveret node, like the RabbitMQ tool of the same name")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .disable_version_flag(true)
        .next_help_heading("Global options")
        .args(options);
    for spec in table::all().filter(|spec| spec.belongs_to(tool)) {
        command = command.subcommand(spec.command());
    }
    command
}

/// Runs a tool. The first element of `args` is the tool's name.
pub fn run(
    tool: Tool,
    args: Vec<String>,
    config: impl FnOnce() -> Result<Config, String>,
) -> ExitCode {
    let outcome = match command(tool).try_get_matches_from(args) {
        Ok(matches) => execute(tool, &matches, config),
        Err(error) => return report_usage_error(&error),
    };
    match outcome {
        Ok(text) => match std::io::stdout().write_all(text.as_bytes()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(_) => ExitCode::from(exit::SOFTWARE),
        },
        Err(failure) => {
            eprintln!("{}", failure.text);
            ExitCode::from(failure.code)
        }
    }
}

/// Reports a clap error. Help goes to standard output and exits with success; anything else is a usage error.
fn report_usage_error(error: &clap::Error) -> ExitCode {
    use clap::error::ErrorKind::{DisplayHelp, DisplayVersion, InvalidSubcommand};
    use clap::error::{ContextKind, ContextValue};
    if error.kind() == InvalidSubcommand {
        if let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand) {
            eprintln!("\nCommand '{name}' not found. ");
        }
        let nearest = match error.get(ContextKind::SuggestedSubcommand) {
            Some(ContextValue::String(name)) => Some(name),
            // clap lists the best match last.
            Some(ContextValue::Strings(names)) => names.last(),
            _ => None,
        };
        match nearest {
            Some(name) => eprintln!("Did you mean '{name}'? "),
            None => eprintln!("`help` lists the commands."),
        }
        return ExitCode::from(exit::USAGE);
    }
    // If printing fails, there is nowhere to report that.
    drop(error.print());
    match error.kind() {
        DisplayHelp | DisplayVersion => ExitCode::SUCCESS,
        _ => ExitCode::from(exit::USAGE),
    }
}

fn execute(
    tool: Tool,
    matches: &ArgMatches,
    config: impl FnOnce() -> Result<Config, String>,
) -> Result<String, CommandFailure> {
    let Some((name, command_matches)) = matches.subcommand() else {
        return Err(CommandFailure::usage("a command is missing"));
    };
    let spec = table::find(tool, name);
    let spec = spec.ok_or_else(|| CommandFailure::usage(format!("Command '{name}' not found.")))?;
    let global = global(command_matches)?;
    let output_options = global.output_options;
    let config = config().map_err(|reason| CommandFailure::new(exit::CONFIG, reason))?;
    let limit = timeout_seconds(spec.name, &global).map(Duration::from_secs);
    let call = Invocation {
        tool,
        name: spec.name,
        client: ControlClient::new(&config.data_dir, limit),
        config,
        global,
        matches: command_matches.clone(),
        about: OnceCell::new(),
        member: OnceCell::new(),
    };
    if call.global.dry_run {
        return Ok(String::new());
    }
    match (spec.run)(&call) {
        Ok(output) => Ok(output::render(&output, output_options)),
        Err(mut failure) => {
            if let Some(json) = failure.json.take().filter(|_| call.is_json()) {
                failure.text = json.to_string();
            }
            Err(failure)
        }
    }
}

/// Returns a command's timeout in seconds. As in RabbitMQ, queries default to one minute, and other commands have no default.
fn timeout_seconds(name: &str, global: &GlobalOptions) -> Option<u64> {
    const QUERY_COMMANDS: [&str; 9] = [
        "ping",
        "status",
        "cluster_status",
        "environment",
        "alarms",
        "listeners",
        "memory_breakdown",
        "node_health_check",
        "server_version",
    ];
    let is_query = ["list_", "check_", "is_"]
        .iter()
        .any(|start| name.starts_with(start));
    match global.timeout {
        None if (is_query || QUERY_COMMANDS.contains(&name)) && !global.no_timeout => {
            Some(call::TIMEOUT_S)
        }
        explicit => explicit,
    }
}

fn global(matches: &ArgMatches) -> Result<GlobalOptions, CommandFailure> {
    let text = |name: &str| matches.get_one::<String>(name).cloned();
    let timeout = match text("timeout").as_deref() {
        None | Some("infinity") => None,
        Some(seconds) => {
            let number = seconds.parse::<f64>().ok();
            let number = number.filter(|number| number.is_finite() && *number >= 0.0);
            let invalid = || {
                CommandFailure::usage(format!(
                    "Invalid options for this command:\n--timeout : {seconds}"
                ))
            };
            // Round up to whole seconds, and to at least one.
            #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
            Some(number.ok_or_else(invalid)?.ceil().max(1.0) as u64)
        }
    };
    let silent = matches.get_flag("silent");
    Ok(GlobalOptions {
        node: text("node"),
        vhost: text("vhost").unwrap_or_else(|| "/".to_owned()),
        timeout,
        no_timeout: text("timeout").as_deref() == Some("infinity"),
        quiet: matches.get_flag("quiet"),
        output_options: OutputOptions {
            format: OutputFormat::from_name(&text("formatter").unwrap_or_default()),
            headers: !silent && !matches.get_flag("no-table-headers"),
            silent: silent || matches.get_flag("quiet"),
        },
        dry_run: matches.get_flag("dry-run"),
    })
}
