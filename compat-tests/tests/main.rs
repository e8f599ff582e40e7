//! Every suite of this folder in one binary: it is linked once, and a suite that waits leaves the machine to another.
//!
//! `cargo test --profile quick --workspace --test suites doors::` runs one of them.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod common;

mod alarms;
mod amqprs;
mod backup;
mod cli;
mod clocks;
mod cluster;
mod cluster_members;
mod crash;
mod damage;
mod deadlines;
mod differential;
mod disk_full;
mod doctor;
mod doors;
mod endings;
mod faults;
mod http_client;
mod http_limits;
mod lapin_basics;
mod lapin_headers;
mod manual;
mod membership;
mod operations;
mod outages;
mod page;
mod past;
mod prometheus;
mod purges;
mod python_clients;
mod released;
mod replies;
mod rescue;
mod safe_commands;
mod sets;
mod simulation;
mod stale_commands;
mod stamps;
mod stock_clients;
mod story;
mod streams;
