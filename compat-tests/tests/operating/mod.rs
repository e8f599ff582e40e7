//! Commands, configuration and deployment.

mod cli;
mod connection_close;
mod interceptors;
mod operations;
mod safe_commands;
mod start_scripts;
mod startup_config;
