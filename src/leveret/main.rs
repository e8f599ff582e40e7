//! The `leveret` binary: parses the command line, starts the node and waits for a signal.

mod cli;

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Parser;
use clap::error::{ContextKind, ContextValue};
use leveret::config::{Config, Loaded, document};
use leveret::http::LogTail;
use leveret::node::telemetry;
use rustix::process::{Resource, Rlimit, geteuid, setrlimit};

use cli::server::{self, ServerArgs};
use cli::{Cli, Command, ConfigCommand, Options, ctl, doctor, probe, process};

fn main() -> ExitCode {
    if let Some(code) = run_as_rabbitmq_tool() {
        return code;
    }
    let cli = Cli::try_parse().unwrap_or_else(|mut error| {
        if error.get(ContextKind::InvalidSubcommand)
            == Some(&ContextValue::String("status".to_owned()))
        {
            let commands = ["leveret cluster status", "leveret doctor"].map(str::to_owned);
            error.insert(
                ContextKind::SuggestedSubcommand,
                ContextValue::Strings(commands.into()),
            );
        }
        error.exit()
    });
    if let Some((tool, args)) = cli.command.as_ref().and_then(Command::tool) {
        return ctl::run(tool, args, &cli.options);
    }
    let options = &cli.options;
    match cli.command.unwrap_or(Command::Serve) {
        Command::Config {
            command: ConfigCommand::Check { file },
        } => print_verdict(cli::check(options, file), ExitCode::FAILURE),
        Command::Config {
            command: ConfigCommand::Docs,
        } => print_output(&document::markdown()),
        Command::Completions { shell, tool } => print_output(&cli::completions(shell, &tool)),
        Command::Man { folder } => match cli::write_man_pages(&folder) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&error),
        },
        command => run_with_config(options, |loaded| run(command, options, loaded)),
    }
}

/// Runs a command that needs the configuration, and prints its output.
fn run(command: Command, options: &Options, loaded: Loaded) -> Result<ExitCode, String> {
    let config = &loaded.config;
    let text = match command {
        Command::Config {
            command: ConfigCommand::Show(args),
        } => cli::show(config, &args)?,
        Command::Cluster { node, command } => cli::run_cluster_command(config, node, command)?,
        Command::Rescue {
            force_new_cluster,
            discard_corrupt_data,
        } => cli::rescue(config, force_new_cluster, discard_corrupt_data)?,
        Command::Publish { queue, text, vhost } => cli::publish(config, &vhost, &queue, text)?,
        Command::Get {
            queue,
            count,
            keep,
            vhost,
        } => cli::get(config, &vhost, &queue, count, keep)?,
        Command::Peek(args) => cli::peek(config, &args)?,
        Command::Rewind(args) => cli::rewind(config, &args)?,
        Command::Tier(command) => cli::tier(config, &command)?,
        Command::Pause(args) => cli::set_paused(config, &args, true)?,
        Command::Resume(args) => cli::set_paused(config, &args, false)?,
        Command::Cancel(message) => cli::change_by_key(config, &message, None)?,
        Command::Reschedule { message, delay } => {
            cli::change_by_key(config, &message, Some(delay))?
        }
        Command::Settle(args) => cli::settle(config, &args)?,
        Command::Trace(args) => cli::trace(config, args)?,
        Command::Redrive(args) => cli::redrive(config, &args)?,
        Command::Migrate(args) => cli::migrate(config, &args)?,
        Command::Keys { command } => cli::keys(config, command)?,
        Command::Backup { file, force } => cli::backup(config, &file, force)?,
        Command::Restore { file } => cli::restore(&loaded, &file)?,
        Command::Check { ready } => return check(config, ready).map(|()| ExitCode::SUCCESS),
        Command::TestLogin(args) => {
            let verdict = cli::test_login(config, args)?;
            return Ok(print_verdict(verdict, ExitCode::FAILURE));
        }
        Command::Doctor(args) => {
            let verdict = doctor::doctor(&config.data_dir, &args)?;
            return Ok(print_verdict(verdict, doctor::EXIT_PROBLEMS_FOUND.into()));
        }
        Command::Serve => return Ok(start(options, loaded)),
        // `main` runs these. They are listed, so that a new command without an arm does not compile.
        Command::Config { .. }
        | Command::Completions { .. }
        | Command::Man { .. }
        | Command::Ctl(_)
        | Command::Diagnostics(_)
        | Command::Queues(_)
        | Command::Streams(_)
        | Command::Plugins(_)
        | Command::Upgrade(_) => return Err("this command takes no configuration".to_owned()),
    };
    Ok(print_output(&text))
}

/// Runs as a RabbitMQ program if the binary was invoked under one of their names.
fn run_as_rabbitmq_tool() -> Option<ExitCode> {
    let args: Vec<String> = std::env::args_os()
        .map(|arg| arg.to_string_lossy().into_owned())
        .collect();
    let name = args.first()?.rsplit('/').next()?;
    if name == server::NAME {
        return Some(run_server(&args[1..]));
    }
    let tool = ctl::Tool::from_name(name)?;
    Some(ctl::run(tool, args, &Options::default()))
}

/// Runs as `rabbitmq-server`. `words` are the arguments after the program's name.
fn run_server(words: &[String]) -> ExitCode {
    let args = ServerArgs::from_words(words).unwrap_or_else(|error| error.exit());
    if args.version {
        let line = [ctl::Tool::Ctl.name(), "version"].map(str::to_owned);
        return ctl::run(ctl::Tool::Ctl, line.to_vec(), &args.options);
    }
    if args.detached {
        return run_with_config(&args.options, |loaded| {
            Ok(print_output(&server::detach(words, &loaded)?))
        });
    }
    if args.new_session
        && let Err(error) = rustix::process::setsid()
    {
        return fail(&format!("cannot detach from the terminal: {error}"));
    }
    run_with_config(&args.options, |loaded| Ok(start(&args.options, loaded)))
}

fn print_output(text: &str) -> ExitCode {
    print_with_code(text, ExitCode::SUCCESS)
}

/// Prints a report. The exit code is `failure` unless its subject has passed.
fn print_verdict((text, passed): (String, bool), failure: ExitCode) -> ExitCode {
    print_with_code(&text, if passed { ExitCode::SUCCESS } else { failure })
}

fn print_with_code(text: &str, code: ExitCode) -> ExitCode {
    let written = std::io::stdout().write_all(text.as_bytes());
    written.map_or(ExitCode::FAILURE, |()| code)
}

/// Loads the configuration, runs `work`, and prints any error.
fn run_with_config(
    options: &Options,
    work: impl FnOnce(Loaded) -> Result<ExitCode, String>,
) -> ExitCode {
    match options.load() {
        Ok(loaded) => work(loaded).unwrap_or_else(|error| fail(&error)),
        Err(problems) => fail(&problems),
    }
}

/// Checks that the local node is starting or accepts connections and, with `ready`, that it can serve them.
fn check(config: &Config, ready: bool) -> Result<(), String> {
    // A starting node may have to wait for its peers, which a restart would not help.
    if doctor::is_starting(&config.data_dir) {
        return (!ready)
            .then_some(())
            .ok_or_else(|| "the node is starting".to_owned());
    }
    let targets = probe::ProbeTargets {
        plain: &config.listeners,
        tls: &config.tls_listeners,
        proxy: config.proxy_protocol,
    };
    probe::probe(&targets).map_err(|error| error.to_string())?;
    match ready {
        true => doctor::ready(&config.data_dir),
        false => Ok(()),
    }
}

fn fail(error: &dyn std::fmt::Display) -> ExitCode {
    eprintln!("{error}");
    ExitCode::FAILURE
}

fn start(options: &Options, loaded: Loaded) -> ExitCode {
    // In the image, the entry point changes the user. A container's own entry point may have bypassed it.
    if let Some(entry_point) =
        std::env::var_os("LEVERET_ENTRY_POINT").filter(|_| geteuid().is_root())
    {
        return fail(
            &std::process::Command::new(entry_point)
                .args(std::env::args_os())
                .env("LEVERET_IS_BROKER", "1")
                .exec(),
        );
    }
    if let Some(limit) = loaded.process.max_open_files {
        let (current, maximum) = (Some(limit), Some(limit));
        if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current, maximum }) {
            return fail(&format!(
                "RABBITMQ_MAX_OPEN_FILES: cannot set the limit on open files to {limit}: {error}"
            ));
        }
    }
    let tail = Arc::new(LogTail::default());
    if let Err(error) = telemetry::start(&loaded.config, Arc::clone(&tail)) {
        return fail(&error);
    }
    leveret_allocator::return_freed_memory();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build();
    match runtime {
        Ok(runtime) => {
            let code = runtime.block_on(process::serve(options, loaded, tail));
            // The node has already shut down. Do not wait for leftover tasks, such as those of an aborted startup.
            runtime.shutdown_background();
            code
        }
        Err(error) => fail(&error),
    }
}
