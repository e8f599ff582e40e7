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

use leveret_allocator as _;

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
    match cli.command {
        Some(Command::Config { command }) => match command {
            ConfigCommand::Check { file } => match cli::check(&cli.options, file) {
                (text, true) => print_output(&text),
                (text, false) => {
                    drop(std::io::stdout().write_all(text.as_bytes()));
                    ExitCode::FAILURE
                }
            },
            ConfigCommand::Docs => print_output(&document::markdown()),
            ConfigCommand::Show(args) => {
                run_with_config(&cli.options, |loaded| cli::show(&loaded.config, &args))
            }
        },
        Some(Command::Cluster { node, command }) => run_with_config(&cli.options, |loaded| {
            cli::run_cluster_command(&loaded.config, node, command)
        }),
        Some(Command::Rescue {
            force_new_cluster,
            discard_corrupt_data,
        }) => run_with_config(&cli.options, |loaded| {
            cli::rescue(&loaded.config, force_new_cluster, discard_corrupt_data)
        }),
        Some(Command::Publish { queue, text, vhost }) => run_with_config(&cli.options, |loaded| {
            cli::publish(&loaded.config, &vhost, &queue, text)
        }),
        Some(Command::Get {
            queue,
            count,
            keep,
            vhost,
        }) => run_with_config(&cli.options, |loaded| {
            cli::get(&loaded.config, &vhost, &queue, count, keep)
        }),
        Some(Command::Peek(args)) => {
            run_with_config(&cli.options, |loaded| cli::peek(&loaded.config, &args))
        }
        Some(Command::Rewind(args)) => {
            run_with_config(&cli.options, |loaded| cli::rewind(&loaded.config, &args))
        }
        Some(Command::TestLogin(args)) => match cli.options.load() {
            Ok(loaded) => match cli::test_login(&loaded.config, args) {
                Ok((text, true)) => print_output(&text),
                Ok((text, false)) => {
                    // The command fails even if the output was written.
                    let _written = print_output(&text);
                    ExitCode::FAILURE
                }
                Err(error) => fail(&error),
            },
            Err(error) => fail(&error),
        },
        Some(Command::Tier(command)) => {
            run_with_config(&cli.options, |loaded| cli::tier(&loaded.config, &command))
        }
        Some(Command::Pause(args)) => run_with_config(&cli.options, |loaded| {
            cli::set_paused(&loaded.config, &args, true)
        }),
        Some(Command::Resume(args)) => run_with_config(&cli.options, |loaded| {
            cli::set_paused(&loaded.config, &args, false)
        }),
        Some(Command::Cancel(message)) => run_with_config(&cli.options, |loaded| {
            cli::change_by_key(&loaded.config, &message, None)
        }),
        Some(Command::Reschedule { message, delay }) => run_with_config(&cli.options, |loaded| {
            cli::change_by_key(&loaded.config, &message, Some(delay))
        }),
        Some(Command::Settle(args)) => {
            run_with_config(&cli.options, |loaded| cli::settle(&loaded.config, &args))
        }
        Some(Command::Trace(args)) => {
            run_with_config(&cli.options, |loaded| cli::trace(&loaded.config, args))
        }
        Some(Command::Redrive(args)) => {
            run_with_config(&cli.options, |loaded| cli::redrive(&loaded.config, &args))
        }
        Some(Command::Migrate(args)) => {
            run_with_config(&cli.options, |loaded| cli::migrate(&loaded.config, &args))
        }
        Some(Command::Keys { command }) => {
            run_with_config(&cli.options, |loaded| cli::keys(&loaded.config, command))
        }
        Some(Command::Backup { file, force }) => run_with_config(&cli.options, |loaded| {
            cli::backup(&loaded.config, &file, force)
        }),
        Some(Command::Restore { file }) => {
            run_with_config(&cli.options, |loaded| cli::restore(loaded, &file))
        }
        Some(Command::Check { ready }) => match cli.options.load() {
            Ok(loaded) => match check(&loaded.config, ready) {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => fail(&error),
            },
            Err(problems) => fail(&problems),
        },
        Some(Command::Doctor(args)) => match cli.options.load() {
            Ok(loaded) => match doctor::doctor(&loaded.config.data_dir, &args) {
                Ok((text, true)) => print_output(&text),
                Ok((text, false)) => match std::io::stdout().write_all(text.as_bytes()) {
                    Ok(()) => ExitCode::from(doctor::EXIT_PROBLEMS_FOUND),
                    Err(_) => ExitCode::FAILURE,
                },
                Err(error) => fail(&error),
            },
            Err(problems) => fail(&problems),
        },
        Some(Command::Completions { shell, tool }) => print_output(&cli::completions(shell, &tool)),
        Some(Command::Man { folder }) => match cli::write_man_pages(&folder) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&error),
        },
        _ => match cli.options.load() {
            Ok(loaded) => start(&cli.options, loaded),
            Err(problems) => fail(&problems),
        },
    }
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
        return run_with_config(&args.options, |loaded| server::detach(words, loaded));
    }
    if args.new_session
        && let Err(error) = rustix::process::setsid()
    {
        return fail(&format!("cannot detach from the terminal: {error}"));
    }
    match args.options.load() {
        Ok(loaded) => start(&args.options, loaded),
        Err(problems) => fail(&problems),
    }
}

fn print_output(text: &str) -> ExitCode {
    match std::io::stdout().write_all(text.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Loads the configuration, runs `work`, and prints its output or error.
fn run_with_config(
    options: &Options,
    work: impl FnOnce(&Loaded) -> Result<String, String>,
) -> ExitCode {
    match options.load() {
        Ok(loaded) => match work(&loaded) {
            Ok(text) => print_output(&text),
            Err(error) => fail(&error),
        },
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
    probe::probe(&probe_targets(config)).map_err(|error| error.to_string())?;
    match ready {
        true => doctor::ready(&config.data_dir),
        false => Ok(()),
    }
}

/// Returns the AMQP listeners to probe.
fn probe_targets(config: &Config) -> probe::ProbeTargets<'_> {
    probe::ProbeTargets {
        plain: &config.listeners,
        tls: &config.tls_listeners,
        proxy: config.proxy_protocol,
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
