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
mod streams;
mod table;

mod accounts;
mod checks;
mod definitions;
mod encryption;
mod eval;
mod federation;
mod inspect;
mod lifecycle;
mod limits;
mod listener_checks;
mod listing;
mod no_effect;
mod observe;
mod parameters;
mod plugins;
mod queues;
mod shovels;
mod startup;
mod status;
mod tls;
mod vhosts;

#[cfg(test)]
mod output_test;
#[cfg(test)]
mod rabbitmq_test;
#[cfg(test)]
mod test;

use std::cell::OnceCell;
use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches};
use leveret::config::Config;
use leveret::config::environment::plugins::EnabledPlugins;

use super::Options;
use call::{GlobalOptions, Invocation};
use client::ControlClient;
use output::{CommandFailure, OutputFormat, OutputOptions, exit};

pub use output::align_columns;
pub use spec::Tool;

/// Builds a tool's clap definition: the global options and all of its commands.
pub fn command(tool: Tool) -> clap::Command {
    let value = |name: &str| {
        spec::option(&format!("{name}="))
            .allow_hyphen_values(false)
            .global(true)
    };
    let flag = |name: &str| spec::option(name).global(true);
    let options = [
        value("node")
            .short('n')
            .help("Node to contact [default: the local node]"),
        value("vhost").short('p').help("Virtual host [default: /]"),
        value("timeout").short('t').help("Timeout in seconds"),
        value("formatter")
            .help("Output format: table, csv, json, json_stream, pretty_table or erlang"),
        value("printer").help("Where to print the result: stdio or file"),
        value("file").help("Output file of `--printer file`"),
        value("data-dir")
            .aliases(["mnesia-dir", "mnesia_dir"])
            .help("Data directory of the node"),
        value("enabled-plugins-file").help("File that lists the enabled plugins"),
        flag("quiet")
            .short('q')
            .help("Suppress informational messages"),
        flag("silent")
            .short('s')
            .help("Suppress informational messages and table headers"),
        flag("no-table-headers").help("Do not print table headers"),
        flag("table-headers")
            .overrides_with("no-table-headers")
            .help("Print table headers (the default)"),
        flag("dry-run").help("Validate the arguments without running the command"),
        Arg::new("help")
            .short('h')
            .short_alias('?')
            .long("help")
            .global(true)
            .action(ArgAction::Help)
            .help("Print help"),
    ];
    let without_effect = no_effect::GLOBAL_OPTIONS.map(|(name, takes_value, reason)| {
        let arg = if takes_value { value(name) } else { flag(name) };
        arg.help(no_effect::help(reason))
    });
    let mut command = clap::Command::new(tool.name())
        .version(env!("CARGO_PKG_VERSION"))
        .about("Manages a Leveret node, like the RabbitMQ tool of the same name")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .disable_version_flag(true)
        .disable_help_flag(true)
        .args_override_self(true)
        .next_help_heading("Global options")
        .args(options)
        .args(without_effect);
    for spec in table::all().filter(|spec| spec.belongs_to(tool)) {
        command = command.subcommand(spec.command());
    }
    command
}

/// Runs a tool. The first element of `args` is the tool's name.
pub fn run(tool: Tool, args: Vec<String>, options: &Options) -> ExitCode {
    let outcome = match command(tool).try_get_matches_from(with_command_for_option(args)) {
        Ok(matches) => execute(tool, &matches, options),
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

/// Replaces the options that stand for a command: `--version`, `--auto-complete` and `help --list-commands`.
fn with_command_for_option(mut args: Vec<String>) -> Vec<String> {
    if args.get(1).is_some_and(|first| first == "help") {
        args.retain(|arg| arg != "--list-commands" && arg != "--list_commands");
    }
    let is_output_flag =
        |arg: &&mut String| matches!(arg.as_str(), "-q" | "--quiet" | "-s" | "--silent");
    match args.iter_mut().skip(1).find(|arg| !is_output_flag(arg)) {
        Some(first) if first == "--version" => "version".clone_into(first),
        Some(first) if first == "--auto-complete" => "autocomplete".clone_into(first),
        _ => {}
    }
    args
}

/// Loads the configuration, with the tool's own options taking precedence.
fn load_config(
    name: &str,
    matches: &ArgMatches,
    options: &Options,
) -> Result<(Config, EnabledPlugins), CommandFailure> {
    let text = |name: &str| matches.get_one::<String>(name).cloned();
    let options = Options {
        data_dir: text("data-dir")
            .map(Into::into)
            .or_else(|| options.data_dir.clone()),
        enabled_plugins_file: text("enabled-plugins-file"),
        ..options.clone()
    };
    match options.load() {
        Ok(loaded) => Ok((loaded.config, loaded.process.plugins)),
        // Tools check the version before they write the configuration, or as a user who cannot read it.
        Err(_) if matches!(name, "version" | "autocomplete") => Ok(Default::default()),
        Err(problems) => Err(CommandFailure::new(exit::CONFIG, problems.to_string())),
    }
}

/// Returns the text for standard output. With `--printer file`, it writes the text to `--file` instead.
fn print(call: &Invocation, text: String) -> Result<String, CommandFailure> {
    let Some(path) = call
        .optional_arg("file")
        .filter(|_| call.optional_arg("printer") == Some("file"))
    else {
        return Ok(text);
    };
    let written = std::fs::write(path, text).map(|()| String::new());
    written.map_err(|error| CommandFailure::error(exit::SOFTWARE, format!("{path}: {error}")))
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

fn execute(tool: Tool, matches: &ArgMatches, options: &Options) -> Result<String, CommandFailure> {
    let Some((name, command_matches)) = matches.subcommand() else {
        return Err(CommandFailure::usage("a command is missing"));
    };
    let spec = table::find(tool, name);
    let spec = spec.ok_or_else(|| CommandFailure::usage(format!("Command '{name}' not found.")))?;
    let global = global(command_matches)?;
    let output_options = global.output_options;
    let (config, plugins) = load_config(name, command_matches, options)?;
    let limit = timeout_seconds(spec.name, &global).map(Duration::from_secs);
    let call = Invocation {
        tool,
        name: spec.name,
        client: ControlClient::new(&config.data_dir, limit),
        config,
        plugins,
        global,
        matches: command_matches.clone(),
        about: OnceCell::new(),
        peeked: OnceCell::new(),
        member: OnceCell::new(),
    };
    no_effect::warn(&call, spec);
    if call.global.dry_run {
        return Ok(String::new());
    }
    match (spec.run)(&call) {
        Ok(output) => print(&call, output::render(&output, output_options)),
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
    const QUERY_COMMANDS: [&str; 11] = [
        "list",
        "has_reached_target_cluster_size",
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
            Some((number.ok_or_else(invalid)?.ceil() as u64).clamp(1, call::LONGEST_WAIT_S))
        }
    };
    if text("printer").as_deref() == Some("file") && text("file").is_none() {
        return Err(CommandFailure::usage("--printer file needs --file"));
    }
    let silent = matches.get_flag("silent");
    Ok(GlobalOptions {
        node: text("node"),
        vhost: text("vhost").unwrap_or_else(|| "/".to_owned()),
        timeout,
        no_timeout: text("timeout").as_deref() == Some("infinity"),
        output_options: OutputOptions {
            format: OutputFormat::from_name(&text("formatter").unwrap_or_default()),
            headers: !silent && !matches.get_flag("no-table-headers"),
            silent: silent || matches.get_flag("quiet"),
        },
        dry_run: matches.get_flag("dry-run"),
    })
}
