//! The command line. Its options override the environment and the configuration files.

mod backup;
mod cluster;
mod config_show;
pub mod ctl;
pub mod doctor;
mod first_start;
mod keys;
mod message;
mod message_keys;
mod migrate;
mod operator;
mod pause;
mod peek_rewind;
mod pid_file;
pub mod probe;
pub mod process;
mod progress;
mod redrive;
mod rescue;
pub mod server;
mod settle;
mod test_login;
mod tier;
mod trace;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

pub use backup::{backup, restore};
use clap::{Args, Parser, Subcommand};
pub use cluster::{ClusterCommand, run_cluster_command};
pub use config_show::{ConfigShowArgs, show};
pub use keys::{KeysCommand, keys};
use leveret::broker::tls;
use leveret::config::environment::{SERVER_ARGUMENTS, unread_variable_note};
use leveret::config::{
    Config, ConfigErrors, ConfigLocation, ListenerOverride, Loaded, LogLevel, Note, Sources, load,
    value,
};
use leveret::http::api::definition_files;
pub use message::{get, publish};
pub use message_keys::{KeyArgs, change_by_key};
pub use migrate::{MigrateArgs, migrate};
pub use pause::{PauseArgs, set_paused};
pub use peek_rewind::{PeekArgs, RewindArgs, peek, rewind};
pub use redrive::{RedriveArgs, redrive};
pub use rescue::rescue;
pub use settle::{SettleArgs, settle};
pub use test_login::{TestLoginArgs, test_login};
pub use tier::{TierCommand, tier};
pub use trace::{TraceArgs, trace};

/// A replicated message broker that RabbitMQ clients use unchanged.
#[derive(Debug, Parser)]
#[command(name = "leveret", version)]
pub struct Cli {
    #[command(flatten)]
    pub options: Options,
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// Options of every subcommand.
#[derive(Clone, Debug, Default, Args)]
pub struct Options {
    /// Data directory [default: ./data]
    #[arg(long, global = true, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Configuration file in RabbitMQ's `key = value` format
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Address of the AMQP listener; overrides the configuration and may be repeated. With port 0, here and in the options
    /// below, a free port is chosen and logged
    #[arg(long, global = true, value_name = "ADDR:PORT")]
    pub listen: Vec<SocketAddr>,
    /// Address of the HTTP API and web UI, or `off` [default: 0.0.0.0:15672]
    #[arg(long, global = true, value_name = "ADDR:PORT", value_parser = value::listener_override)]
    pub management: Option<ListenerOverride>,
    /// Address of the metrics listener, or `off` [default: 0.0.0.0:15692]
    #[arg(long, global = true, value_name = "ADDR:PORT", value_parser = value::listener_override)]
    pub prometheus: Option<ListenerOverride>,
    /// Address of the SQS, SNS and CMQ endpoint, or `off` [default: 0.0.0.0:9324]
    #[arg(long, global = true, value_name = "ADDR:PORT", value_parser = value::listener_override)]
    pub http: Option<ListenerOverride>,
    /// Log level: debug, info, warning, error or none [default: info]
    #[arg(long, global = true, value_name = "LEVEL", value_parser = value::level)]
    pub log_level: Option<LogLevel>,
    /// The Erlang arguments, if the program runs as `rabbitmq-server`.
    #[arg(skip)]
    pub server_arguments: Option<String>,
    /// The enabled plugins file, if a tool's command line specifies it.
    #[arg(skip)]
    pub enabled_plugins_file: Option<String>,
}

/// The subcommands. The default is `serve`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the broker (the default)
    Serve,
    /// Inspect or change a running cluster
    Cluster {
        /// Inter-node address of the node to contact. Requires the cluster secret, from the configuration or
        /// RABBITMQ_ERLANG_COOKIE [default: the node of the data directory, or the configured node]
        #[arg(long, global = true, value_name = "HOST:PORT")]
        node: Option<String>,
        #[command(subcommand)]
        command: ClusterCommand,
    },
    /// Recover a stopped node after permanent loss of quorum or disk corruption. May lose messages
    Rescue {
        /// Make this node a cluster of its own, because the other nodes will never run again
        #[arg(long)]
        force_new_cluster: bool,
        /// Discard the contents of corrupt files on a node that has no peers to repair them from
        #[arg(long, conflicts_with = "force_new_cluster")]
        discard_corrupt_data: bool,
    },
    /// Publish a message to a queue, declaring the queue if it does not exist
    Publish {
        /// Queue name
        queue: String,
        /// Message body [default: standard input]
        text: Option<String>,
        /// Virtual host
        #[arg(short = 'p', long, default_value = "/")]
        vhost: String,
    },
    /// Remove messages from a queue and print their bodies
    Get {
        /// Queue name
        queue: String,
        /// Maximum number of messages
        #[arg(long, default_value_t = 1)]
        count: u32,
        /// Requeue the messages instead of removing them
        #[arg(long = "requeue")]
        keep: bool,
        /// Virtual host
        #[arg(short = 'p', long, default_value = "/")]
        vhost: String,
    },
    /// Show a queue's messages without consuming them or changing their delivery counts
    Peek(PeekArgs),
    /// Deliver again the retained messages that were published since a given time (requires x-rewind)
    Rewind(RewindArgs),
    /// Try a login, and show each authentication backend's verdict and the resulting permissions
    TestLogin(TestLoginArgs),
    /// Stop a queue's deliveries. It still accepts messages, and its consumers stay connected
    Pause(PauseArgs),
    /// Restart the deliveries of a paused queue
    Resume(PauseArgs),
    /// Inspect and manage the messages in an S3 bucket
    #[command(subcommand)]
    Tier(TierCommand),
    /// Remove a waiting or delayed message by its key (requires x-message-keys)
    Cancel(KeyArgs),
    /// Give a waiting or delayed message a new delay, by its key (requires x-message-keys)
    Reschedule {
        #[command(flatten)]
        message: KeyArgs,
        /// The new delay from now, such as 0s, 90s or 2h
        #[arg(long, value_name = "DURATION", value_parser = message_keys::parse_delay)]
        delay: u64,
    },
    /// Acknowledge, requeue or reject a message by its receipt handle, even if its consumer has disconnected
    Settle(SettleArgs),
    /// Show the history of traced messages: who published, received and acknowledged them, and when
    #[command(after_help = trace::EXAMPLES)]
    Trace(TraceArgs),
    /// Move dead-lettered messages back to their source queues, or to another queue
    Redrive(RedriveArgs),
    /// Move definitions and messages from a running RabbitMQ to this cluster, while clients move over in any order
    Migrate(MigrateArgs),
    /// Manage the access keys with which SQS, SNS and CMQ clients sign their requests
    Keys {
        #[command(subcommand)]
        command: Option<KeysCommand>,
    },
    /// Back up the definitions, queues and messages of a running cluster
    Backup {
        /// Backup file to write, or `-` for standard output
        file: PathBuf,
        /// Replace the file if it exists
        #[arg(long)]
        force: bool,
    },
    /// Restore a backup into an empty data directory. The node starts a new cluster, which other nodes can join
    Restore {
        /// Backup file to read, or `-` for standard input
        file: PathBuf,
    },
    /// Check that the local node is starting or accepts client connections. Needs no credentials and returns within 5 seconds
    Check {
        /// Require that it serves clients, has a quorum and has caught up. Use this for readiness probes, not liveness probes
        #[arg(long)]
        ready: bool,
    },
    /// Diagnose the cluster and suggest fixes, most severe problem first. Exits with 3 if there are problems
    Doctor(doctor::DoctorArgs),
    /// Run a command of rabbitmqctl; `leveret ctl help` lists them
    #[command(disable_help_flag = true)]
    Ctl(ToolArguments),
    /// Run a command of rabbitmq-diagnostics
    #[command(disable_help_flag = true)]
    Diagnostics(ToolArguments),
    /// Run a command of rabbitmq-queues
    #[command(disable_help_flag = true)]
    Queues(ToolArguments),
    /// Run a command of rabbitmq-streams
    #[command(disable_help_flag = true)]
    Streams(ToolArguments),
    /// Run a command of rabbitmq-plugins
    #[command(disable_help_flag = true)]
    Plugins(ToolArguments),
    /// Run a command of rabbitmq-upgrade
    #[command(disable_help_flag = true)]
    Upgrade(ToolArguments),
    /// Print a shell completion script
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
        /// Program to complete: leveret, or a RabbitMQ tool such as rabbitmqctl
        #[arg(long, default_value = "leveret")]
        tool: String,
    },
    /// Write man pages for leveret and for the RabbitMQ tools that it replaces
    Man {
        /// Output directory
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Check, show or document the configuration
    Config {
        #[command(subcommand)]
        command: ConfigCommand,
    },
}

/// The arguments that follow the name of a tool.
#[derive(Debug, Args)]
pub struct ToolArguments {
    /// The command, its arguments and options
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
}

impl Command {
    /// Returns the RabbitMQ tool that this subcommand runs, and its command line.
    pub fn tool(&self) -> Option<(ctl::Tool, Vec<String>)> {
        let (tool, words) = match self {
            Self::Ctl(words) => (ctl::Tool::Ctl, words),
            Self::Diagnostics(words) => (ctl::Tool::Diagnostics, words),
            Self::Queues(words) => (ctl::Tool::Queues, words),
            Self::Streams(words) => (ctl::Tool::Streams, words),
            Self::Plugins(words) => (ctl::Tool::Plugins, words),
            Self::Upgrade(words) => (ctl::Tool::Upgrade, words),
            _ => return None,
        };
        let name = std::iter::once(tool.name().to_owned());
        Some((tool, name.chain(words.words.iter().cloned()).collect()))
    }
}

/// Returns the clap definition of the named tool, or of `leveret` if there is no such tool.
fn definition(name: &str) -> clap::Command {
    ctl::Tool::from_name(name).map_or_else(<Cli as clap::CommandFactory>::command, ctl::command)
}

/// Generates the shell completion script for a program.
pub fn completions(shell: clap_complete::Shell, name: &str) -> String {
    let mut command = definition(name);
    let name = command.get_name().to_owned();
    let mut out = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut out);
    String::from_utf8_lossy(&out).into_owned()
}

/// Writes the man pages of every program.
///
/// # Errors
/// The directory cannot be written.
pub fn write_man_pages(directory: &std::path::Path) -> std::io::Result<()> {
    std::fs::create_dir_all(directory)?;
    let tools = ctl::Tool::ALL.into_iter().map(ctl::Tool::name);
    for name in std::iter::once("leveret").chain(tools) {
        clap_mangen::generate_to(definition(name), directory)?;
    }
    Ok(())
}

/// Subcommands of `config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Check a configuration file for errors, likely typos and keys that have no effect. Also tests its bucket with an object
    Check {
        /// Configuration file to check
        file: PathBuf,
    },
    /// Show the local node's effective configuration, the source of each value, and changes that need a restart
    Show(ConfigShowArgs),
    /// Print the reference of all configuration keys and environment variables, as Markdown
    Docs,
}

impl Options {
    /// Loads the configuration from the files, the process environment and these options.
    ///
    /// # Errors
    /// All errors in the configuration.
    pub fn load(&self) -> Result<Loaded, ConfigErrors> {
        self.load_file(self.config.clone())
    }

    /// Loads the configuration with this main file, and notes the variables and arguments that it does not use.
    fn load_file(&self, file: Option<PathBuf>) -> Result<Loaded, ConfigErrors> {
        let read = RefCell::new(BTreeSet::new());
        let mut loaded = self.load_in(file, &|name| {
            read.borrow_mut().insert(name.to_owned());
            let option = match name {
                SERVER_ARGUMENTS => self.server_arguments.clone(),
                "RABBITMQ_ENABLED_PLUGINS_FILE" => self.enabled_plugins_file.clone(),
                _ => None,
            };
            option.or_else(|| std::env::var(name).ok())
        })?;
        for (name, value) in std::env::vars_os() {
            let name = name.to_string_lossy();
            if !read.borrow().contains(&*name) {
                loaded
                    .notes
                    .extend(unread_variable_note(&name, &value.to_string_lossy()));
            }
        }
        // Scripts sometimes pass a word such as `start`, which RabbitMQ ignores too.
        let words = self
            .server_arguments
            .iter()
            .flat_map(|all| all.split_whitespace());
        loaded.notes.extend(
            words
                .take_while(|word| !word.starts_with(['-', '+']))
                .map(|word| Note {
                    place: ConfigLocation {
                        source: SERVER_ARGUMENTS.into(),
                        line: 0,
                    },
                    key: word.to_owned(),
                    why: "rabbitmq-server has no commands, and always starts the node",
                }),
        );
        Ok(loaded)
    }

    fn load_in(
        &self,
        file: Option<PathBuf>,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Loaded, ConfigErrors> {
        load(&Sources {
            file,
            data_dir: self.data_dir.clone(),
            listen: self.listen.clone(),
            management: self.management,
            prometheus: self.prometheus,
            http: self.http,
            log_level: self.log_level,
            env,
        })
    }
}

/// Runs `config check`. Returns the report, and whether the file is usable.
#[must_use]
pub fn check(options: &Options, file: PathBuf) -> (String, bool) {
    let loaded = match options.load_file(Some(file)) {
        Ok(loaded) => loaded,
        Err(problems) => return (format!("{problems}\n"), false),
    };
    let mut out = String::new();
    for note in &loaded.notes {
        out.push_str(&format!(
            "{}: `{}` has no effect: {}\n",
            note.place, note.key, note.why
        ));
    }
    for warning in &loaded.warnings {
        out.push_str(&format!("{warning}\n"));
    }
    let file_errors = file_errors(&loaded.config, &mut out);
    for error in &file_errors {
        out.push_str(&format!("{error}\n"));
    }
    if file_errors.is_empty() {
        out.push_str("the configuration is valid\n");
    }
    (out, file_errors.is_empty())
}

fn revocation_warning(
    prefix: &str,
    verifies: bool,
    options: &tls::RevocationOptions,
) -> Option<String> {
    (options.check.is_some() && (!verifies || options.sources.is_empty())).then(|| {
        format!(
            "{prefix}: warning: `crl_check` has no effect without `verify_peer` and `crl_sources`\n"
        )
    })
}

/// Checks the certificates, keys and definitions that the configuration refers to, and returns the errors.
fn file_errors(config: &Config, warnings: &mut String) -> Vec<String> {
    warnings.extend(config.served().filter_map(|(prefix, options)| {
        revocation_warning(prefix, options.verify, &options.revocation)
    }));
    let failures = config.served();
    let failures =
        failures.filter_map(|(prefix, options)| Some((prefix, tls::build(options).err()?)));
    let mut all: Vec<String> = failures
        .map(|(prefix, error)| format!("{prefix}: {error}"))
        .collect();
    all.extend(
        leveret::node::peer_security(config)
            .err()
            .map(|error| error.to_string()),
    );
    if let Some(Err(error)) = config.otlp.as_ref().map(|to| to.check_files()) {
        all.push(format!("leveret.otlp.ssl: {error}"));
    }
    all.extend(
        config
            .bucket
            .as_ref()
            .and_then(|bucket| tier::check_bucket(bucket).err()),
    );
    let auth = &config.auth;
    let clients = [
        ("amqp_client.ssl_options", &config.link_tls),
        ("auth_ldap.ssl_options", &auth.ldap.tls.files),
        ("auth_http.ssl_options", &auth.http.tls.files),
        ("auth_oauth2.https", &auth.oauth.provider.tls.files),
    ];
    let providers = auth.oauth.providers.iter().map(|(name, provider)| {
        (
            format!("auth_oauth2.oauth_providers.{name}.https"),
            &provider.tls.files,
        )
    });
    let amqp10 = config
        .amqp10_link_tls
        .iter()
        .map(|options| ("amqp10_client.ssl_options", options));
    let clients = clients
        .into_iter()
        .chain(amqp10)
        .map(|(prefix, options)| (prefix.to_owned(), options))
        .chain(providers);
    for (prefix, options) in clients.filter(|(_, options)| options.revocation.check.is_some()) {
        warnings.extend(revocation_warning(
            &prefix,
            options.verify,
            &options.revocation,
        ));
        all.extend(
            tls::build_client(options)
                .err()
                .map(|error| format!("{prefix}: {error}")),
        );
    }
    if let Some(path) = &config.definitions {
        for file in definition_files::files(path)
            .inspect_err(|error| all.push(format!("definitions in {}: {error}", path.display())))
            .unwrap_or_default()
        {
            match definition_files::read_file(&file) {
                Ok((_, warning)) => warnings
                    .extend(warning.map(|text| format!("{}: warning: {text}\n", file.display()))),
                Err(error) => all.push(format!("definitions in {}: {error}", file.display())),
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn options_override_the_environment() {
        let line = "leveret --data-dir d --listen [::1]:1 --management off --prometheus 127.0.0.1:2 serve --log-level debug";
        let cli = Cli::try_parse_from(line.split(' ')).unwrap();
        assert!(matches!(cli.command, Some(Command::Serve)));
        let env = |name: &str| (name == "RABBITMQ_NODE_PORT").then(|| "9".to_owned());
        let config = cli.options.load_in(None, &env).unwrap().config;
        assert_eq!(config.data_dir, PathBuf::from("d"));
        assert_eq!(config.listeners, ["[::1]:1".parse().unwrap()]);
        assert_eq!(config.management, [None, None]);
        assert_eq!(config.prometheus[0], Some("127.0.0.1:2".parse().unwrap()));
        assert_eq!(config.log_level, LogLevel::Debug);
    }

    #[test]
    fn conventional_names_and_values_that_start_with_a_dash_are_accepted() {
        for line in [
            "keys create guest -p v",
            "keys delete id",
            "get q --requeue -p v",
            "publish q -p v",
            "peek q -p v --message-id -1",
            "rewind q 1h -p v",
            "redrive q -p v",
            "trace --uid -mP5kSj8 -p v",
            "trace --receipt -abc",
            "settle -abc --requeue",
        ] {
            let parsed = Cli::try_parse_from(std::iter::once("leveret").chain(line.split(' ')));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }
    }

    #[test]
    fn a_level_that_does_not_exist_is_refused() {
        assert!(Cli::try_parse_from(["leveret", "--log-level", "loud"]).is_err());
    }

    #[test]
    fn check_prints_problems_and_keys_without_effect() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("x.conf");
        for (text, usable, want) in [
            (
                "queue_master_locator = min-masters",
                true,
                "x.conf:1: `queue_master_locator` has no effect",
            ),
            (
                "listeners.ssl.1 = 1\nssl_options.certfile = /nowhere/c\nssl_options.keyfile = /nowhere/k",
                false,
                "ssl_options: /nowhere/c",
            ),
            (
                "load_definitions = /nowhere/d.json",
                false,
                "definitions in /nowhere/d.json",
            ),
            (
                "listeners.tcp.defualt = 5673",
                true,
                "did you mean `listeners.tcp.default`?",
            ),
            (
                "loopback_users.guset = false",
                true,
                "did you mean `loopback_users.guest`?",
            ),
            (
                "listeners.tcp.default2 = 5673",
                true,
                "the configuration is valid",
            ),
            (
                "default_pass = \"secret\"",
                true,
                "x.conf:1: warning: `default_pass`: double quotes are part of the value",
            ),
            (
                "heartbeat = \"10\"",
                false,
                "double quotes are part of the value",
            ),
            ("hartbeat = 1", false, "did you mean `heartbeat`?"),
        ] {
            std::fs::write(&file, text).unwrap();
            let (out, valid) = check(&Options::default(), file.clone());
            assert_eq!(valid, usable, "{out}");
            assert!(out.contains(want), "{out}");
        }
    }
}
