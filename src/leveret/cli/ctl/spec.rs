//! The definition of a command: its name, its tools, its arguments and its function.

use clap::{Arg, ArgAction};

use super::call::Invocation;
use super::no_effect;
use super::output::{CommandFailure, CommandOutput};

/// The RabbitMQ tools that this program can act as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tool {
    /// `rabbitmqctl`
    Ctl,
    /// `rabbitmq-diagnostics`
    Diagnostics,
    /// `rabbitmq-queues`
    Queues,
    /// `rabbitmq-streams`
    Streams,
    /// `rabbitmq-plugins`
    Plugins,
    /// `rabbitmq-upgrade`
    Upgrade,
}

impl Tool {
    /// All of them.
    pub const ALL: [Self; 6] = [
        Self::Ctl,
        Self::Diagnostics,
        Self::Queues,
        Self::Streams,
        Self::Plugins,
        Self::Upgrade,
    ];

    /// Returns the tool's program name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ctl => "rabbitmqctl",
            Self::Diagnostics => "rabbitmq-diagnostics",
            Self::Queues => "rabbitmq-queues",
            Self::Streams => "rabbitmq-streams",
            Self::Plugins => "rabbitmq-plugins",
            Self::Upgrade => "rabbitmq-upgrade",
        }
    }

    /// Returns the tool with this program name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|tool| tool.name() == name)
    }

    pub(super) const fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// `rabbitmqctl` alone.
pub const CTL: u8 = Tool::Ctl.bit();
/// `rabbitmq-diagnostics` alone.
pub const DIAG: u8 = Tool::Diagnostics.bit();
/// `rabbitmqctl` and `rabbitmq-diagnostics`.
pub const BOTH: u8 = CTL | DIAG;
/// `rabbitmq-queues`.
pub const QUEUES: u8 = Tool::Queues.bit();
/// `rabbitmq-streams`.
pub const STREAMS: u8 = Tool::Streams.bit();
/// `rabbitmq-plugins`.
pub const PLUGINS: u8 = Tool::Plugins.bit();
/// `rabbitmq-upgrade`.
pub const UPGRADE: u8 = Tool::Upgrade.bit();
/// Every tool.
pub const EVERY: u8 = CTL | DIAG | QUEUES | STREAMS | PLUGINS | UPGRADE;

/// The function that runs a command.
pub type CommandFn = fn(&Invocation) -> Result<CommandOutput, CommandFailure>;

/// A command.
pub struct CommandSpec {
    /// Its name.
    pub name: &'static str,
    /// A bit mask of the tools that have this command.
    pub tools: u8,
    /// Positional arguments, whose names must differ from the global options. `a` is required, `a?` optional, `a*` zero or more, and `a+`
    /// one or more.
    pub args: &'static str,
    /// Space-separated options: `name` is a flag, and `name=` takes a value.
    pub options: &'static str,
    /// A one-line description.
    pub about: &'static str,
    /// The function that runs the command.
    pub run: CommandFn,
}

/// Builds a row of a command table, without arguments or options.
pub const fn spec(
    tools: u8,
    name: &'static str,
    about: &'static str,
    run: CommandFn,
) -> CommandSpec {
    CommandSpec {
        tools,
        name,
        args: "",
        options: "",
        about,
        run,
    }
}

impl CommandSpec {
    /// Sets the positional arguments.
    pub const fn args(self, args: &'static str) -> Self {
        Self { args, ..self }
    }

    /// Sets the options.
    pub const fn options(self, options: &'static str) -> Self {
        Self { options, ..self }
    }

    /// Whether `tool` has this command.
    pub const fn belongs_to(&self, tool: Tool) -> bool {
        self.tools & tool.bit() != 0
    }

    /// Builds the command's clap definition.
    pub fn command(&self) -> clap::Command {
        let mut command = clap::Command::new(self.name).about(self.about);
        for (at, word) in self.args.split_whitespace().enumerate() {
            command = command.arg(positional(word, at + 1));
        }
        for word in self.options.split_whitespace() {
            let arg = option(word);
            let mut without_effect = no_effect::COMMAND_OPTIONS.iter();
            let row = without_effect
                .find(|(name, option, _)| *name == self.name && arg.get_id() == option);
            command = command.arg(match row {
                Some((.., reason)) => arg.help(no_effect::help(reason)),
                None => arg,
            });
        }
        command
    }
}

fn positional(word: &'static str, index: usize) -> Arg {
    let name = word.trim_end_matches(['?', '*', '+']);
    let arg = Arg::new(name).index(index).allow_hyphen_values(false);
    match &word[name.len()..] {
        "?" => arg,
        "*" => arg.num_args(0..).action(ArgAction::Append),
        "+" => arg.required(true).num_args(1..).action(ArgAction::Append),
        _ => arg.required(true),
    }
}

/// Builds an option from its name, which ends with `=` if the option takes a value.
pub fn option(word: &str) -> Arg {
    let (name, takes_value) = match word.strip_suffix('=') {
        Some(name) => (name, true),
        None => (word, false),
    };
    let arg = Arg::new(name.to_owned()).long(name.to_owned());
    let arg = match name {
        "minimal" => arg.short('m'),
        "enabled" => arg.short('E'),
        "implicitly-enabled" | "if-empty" | "experimental" => arg.short('e'),
        "verbose" => arg.short('v'),
        "number" => arg.short('N'),
        "duration" | "description" => arg.short('d'),
        "address" | "address-family" | "all" => arg.short('a'),
        "interval" | "sample-interval" => arg.short('i'),
        "if-unused" => arg.short('u'),
        "opt-in" => arg.short('o'),
        "pid" => arg.short('P'),
        "longnames" => arg.short('l'),
        _ => arg,
    };
    // RabbitMQ's tools take `--apply-to` and `--apply_to` alike.
    let arg = match name.contains('-') {
        true => arg.alias(name.replace('-', "_")),
        false => arg,
    };
    match takes_value {
        // RabbitMQ's option is a flag, which scripts write both with and without `true`.
        true if name == "protected-from-deletion" => {
            arg.num_args(0..=1).default_missing_value("true")
        }
        true => arg.action(ArgAction::Set).allow_hyphen_values(true),
        false => arg.action(ArgAction::SetTrue),
    }
}
