//! The broker's binary: read the command line, start the node, wait for a signal.

mod cli;

use std::io::Write;
use std::process::ExitCode;
use std::sync::Arc;

use clap::Parser;
use leveret::config::{Config, Loaded, document};
use leveret::http::Tail;
use leveret::node::telemetry;

use cli::{Cli, Command, ConfigCommand, Options, ctl, doctor, probe, process};

/// Freed memory goes back to the system within seconds: the memory alarm measures what the process has.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if let Some(code) = as_tool() {
        return code;
    }
    let cli = Cli::parse();
    if let Some((tool, args)) = cli.command.as_ref().and_then(Command::tool) {
        return run_tool(tool, args, &cli.options);
    }
    match cli.command {
        Some(Command::Config { command }) => match command {
            ConfigCommand::Check { file } => match cli::check(&cli.options, file) {
                (text, true) => shown(&text),
                (text, false) => {
                    drop(std::io::stdout().write_all(text.as_bytes()));
                    ExitCode::FAILURE
                }
            },
            ConfigCommand::Docs => shown(&document::markdown()),
            ConfigCommand::Show(wanted) => {
                told(&cli.options, |loaded| cli::show(&loaded.config, &wanted))
            }
        },
        Some(Command::Cluster { node, command }) => told(&cli.options, |loaded| {
            cli::ask_cluster(&loaded.config, node, command)
        }),
        Some(Command::Rescue {
            others_are_lost,
            damage_is_lost,
        }) => told(&cli.options, |loaded| {
            cli::rescue(&loaded.config, others_are_lost, damage_is_lost)
        }),
        Some(Command::Publish { queue, text, vhost }) => told(&cli.options, |loaded| {
            cli::publish(&loaded.config, &vhost, &queue, text)
        }),
        Some(Command::Get {
            queue,
            count,
            keep,
            vhost,
        }) => told(&cli.options, |loaded| {
            cli::get(&loaded.config, &vhost, &queue, count, keep)
        }),
        Some(Command::Peek(wanted)) => {
            told(&cli.options, |loaded| cli::peek(&loaded.config, &wanted))
        }
        Some(Command::Rewind(back)) => {
            told(&cli.options, |loaded| cli::rewind(&loaded.config, &back))
        }
        Some(Command::Settle(wanted)) => {
            told(&cli.options, |loaded| cli::settle(&loaded.config, &wanted))
        }
        Some(Command::Trace(wanted)) => {
            told(&cli.options, |loaded| cli::trace(&loaded.config, wanted))
        }
        Some(Command::Redrive(wanted)) => {
            told(&cli.options, |loaded| cli::redrive(&loaded.config, &wanted))
        }
        Some(Command::Keys { command }) => {
            told(&cli.options, |loaded| cli::keys(&loaded.config, command))
        }
        Some(Command::Backup { file, force }) => told(&cli.options, |loaded| {
            cli::backup(&loaded.config, &file, force)
        }),
        Some(Command::Restore { file }) => told(&cli.options, |loaded| cli::restore(loaded, &file)),
        Some(Command::Check { ready }) => match cli.options.load() {
            Ok(loaded) => match check(&loaded.config, ready) {
                Ok(()) => ExitCode::SUCCESS,
                Err(why) => fail(&why),
            },
            Err(problems) => fail(&problems),
        },
        Some(Command::Doctor(args)) => match cli.options.load() {
            Ok(loaded) => match doctor::doctor(&loaded.config.data_dir, &args) {
                Ok((text, true)) => shown(&text),
                Ok((text, false)) => match std::io::stdout().write_all(text.as_bytes()) {
                    Ok(()) => ExitCode::from(doctor::WRONG),
                    Err(_) => ExitCode::FAILURE,
                },
                Err(why) => fail(&why),
            },
            Err(problems) => fail(&problems),
        },
        Some(Command::Completions { shell, tool }) => shown(&cli::completions(shell, &tool)),
        Some(Command::Man { folder }) => match cli::manuals(&folder) {
            Ok(()) => ExitCode::SUCCESS,
            Err(why) => fail(&why),
        },
        _ => match cli.options.load() {
            Ok(loaded) => start(&cli.options, loaded),
            Err(problems) => fail(&problems),
        },
    }
}

/// The program under one of RabbitMQ's names.
fn as_tool() -> Option<ExitCode> {
    let args: Vec<String> = std::env::args_os()
        .map(|arg| arg.to_string_lossy().into_owned())
        .collect();
    let name = args.first()?.rsplit('/').next()?;
    let options = Options::default();
    if name == "rabbitmq-server" {
        // Its one option, -detached, is for those who start it by hand.
        return Some(match options.load() {
            Ok(loaded) => start(&options, loaded),
            Err(problems) => fail(&problems),
        });
    }
    let tool = ctl::Tool::named(name)?;
    Some(run_tool(tool, args, &options))
}

fn run_tool(tool: ctl::Tool, args: Vec<String>, options: &Options) -> ExitCode {
    ctl::run(tool, args, || {
        let loaded = options.load().map_err(|problems| problems.to_string())?;
        Ok(loaded.config)
    })
}

fn shown(text: &str) -> ExitCode {
    match std::io::stdout().write_all(text.as_bytes()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Does something with the configuration: what there is to say of it, or why it was not done.
fn told(options: &Options, work: impl FnOnce(&Loaded) -> Result<String, String>) -> ExitCode {
    match options.load() {
        Ok(loaded) => match work(&loaded) {
            Ok(text) => shown(&text),
            Err(why) => fail(&why),
        },
        Err(problems) => fail(&problems),
    }
}

/// Whether the node of this configuration takes clients, and if that is asked, whether it can serve them.
fn check(config: &Config, ready: bool) -> Result<(), String> {
    probe::probe(&doors(config)).map_err(|error| error.to_string())?;
    match ready {
        true => doctor::ready(&config.data_dir),
        false => Ok(()),
    }
}

/// Where the node of this configuration takes clients.
fn doors(config: &Config) -> probe::Doors<'_> {
    probe::Doors {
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
    let tail = Arc::new(Tail::default());
    if let Err(error) = telemetry::start(&loaded.config, Arc::clone(&tail)) {
        return fail(&error);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build();
    match runtime {
        Ok(runtime) => {
            let code = runtime.block_on(process::serve(options, loaded, tail));
            // What had to end has ended; the rest, such as a start that was refused half-way, need not be waited for.
            runtime.shutdown_background();
            code
        }
        Err(error) => fail(&error),
    }
}
