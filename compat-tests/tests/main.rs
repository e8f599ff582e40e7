//! All integration suites in one binary, so that it is linked once and other suites can run while one waits.
//!
//! `.ci/parts.py` assigns each test to `.ci/run` or to a part of `.ci/full`. To run one suite:
//! `cargo test -p compat-tests --test suites crash::`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod common;

mod alarms;
mod amqprs;
mod auth_backends;
mod backup;
mod blocks;
mod bursts;
mod certificates;
mod cli;
mod clocks;
mod cluster;
mod cluster_members;
mod connection_close;
mod crash;
mod damage;
mod dead_letters;
mod deadlines;
mod differential;
mod disk_full;
mod doctor;
mod downtime;
mod events;
mod fair_queues;
mod faults;
mod federation;
mod http_client;
mod http_limits;
mod interceptors;
mod kubernetes;
mod log_messages;
mod manual;
mod membership;
mod migration;
mod operations;
mod otlp;
mod outages;
mod page;
mod prometheus;
mod protocols;
mod purges;
mod python_clients;
mod redeclaration;
mod released;
mod repeated_work;
mod replica_moves;
mod rescue;
mod rewind;
mod safe_commands;
mod scheduling;
mod sets;
mod shovel_limits;
mod shovel_nodes;
mod sns;
mod sqs;
mod stale_commands;
mod stale_topology;
mod start_scripts;
mod startup_config;
mod stock_clients;
mod streams;
mod surplus_sets;
mod workers;
mod zones;
