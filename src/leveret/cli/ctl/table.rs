//! All commands.

use super::spec::{CommandSpec, Tool};
use super::{
    accounts, checks, definitions, encryption, eval, federation, inspect, lifecycle, limits,
    listing, no_effect, observe, parameters, plugins, queues, shovels, startup, status, tls,
    vhosts,
};

/// Every command of every tool.
pub fn all() -> impl Iterator<Item = &'static CommandSpec> {
    let tables = [
        lifecycle::COMMANDS,
        startup::COMMANDS,
        accounts::COMMANDS,
        vhosts::COMMANDS,
        limits::COMMANDS,
        parameters::COMMANDS,
        listing::COMMANDS,
        queues::COMMANDS,
        shovels::COMMANDS,
        federation::COMMANDS,
        super::streams::COMMANDS,
        definitions::COMMANDS,
        status::COMMANDS,
        inspect::COMMANDS,
        eval::COMMANDS,
        observe::COMMANDS,
        tls::COMMANDS,
        checks::COMMANDS,
        encryption::COMMANDS,
        plugins::COMMANDS,
        no_effect::COMMANDS,
    ];
    tables.into_iter().flatten()
}

/// A tool's command of this name.
pub fn find(tool: Tool, name: &str) -> Option<&'static CommandSpec> {
    all().find(|spec| spec.belongs_to(tool) && spec.name == name)
}
