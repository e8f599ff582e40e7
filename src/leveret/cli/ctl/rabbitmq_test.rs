//! Compares the tools' commands and options with RabbitMQ's.

use super::{Tool, command, no_effect, table};

const COMMANDS: &str = include_str!("rabbitmq-4.2.5.txt");
const GLOBAL_OPTIONS: &str = "--node= -n --quiet -q --silent -s --dry-run --vhost= -p --timeout= -t --longnames -l --formatter= \
    --printer= --file= --script-name= --rabbitmq-home= --data-dir= --plugins-dir= --enabled-plugins-file= --aliases-file= \
    --erlang-cookie= --help --print-stacktrace --table-headers --no-table-headers";

fn has_option(command: &clap::Command, word: &str) -> bool {
    command
        .get_arguments()
        .any(|arg| match word.strip_prefix("--") {
            Some(name) => {
                let accepts_value = arg.get_action().takes_values();
                arg.get_long() == Some(name.trim_end_matches('='))
                    && (accepts_value || !name.ends_with('='))
            }
            None => arg.get_short() == word.chars().last(),
        })
}

#[test]
fn every_command_and_option_of_rabbitmq_is_known() {
    let mut missing = Vec::new();
    for line in COMMANDS.lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<&str> = line.split(' ').collect();
        for tool in words[0].split(',') {
            let tool = Tool::ALL
                .into_iter()
                .find(|one| one.name().ends_with(tool))
                .unwrap();
            let own = table::find(tool, words[1]).map(|spec| spec.command());
            if !own.is_some_and(|own| words[2..].iter().all(|option| has_option(&own, option))) {
                missing.push(format!("{}: {line}", tool.name()));
            }
        }
    }
    let tool = command(Tool::Ctl);
    missing.extend(
        GLOBAL_OPTIONS
            .split(' ')
            .filter(|option| !has_option(&tool, option))
            .map(str::to_owned),
    );
    assert!(missing.is_empty(), "{missing:#?}");
}

#[test]
fn options_without_effect_belong_to_their_commands() {
    for (name, option, _) in no_effect::COMMAND_OPTIONS {
        let spec = table::all().find(|spec| spec.name == name).unwrap();
        assert!(
            has_option(&spec.command(), &format!("--{option}")),
            "{name} --{option}"
        );
    }
}
