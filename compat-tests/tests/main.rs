//! All integration suites in one binary, so that it is linked once and other suites can run while one waits.
//!
//! Each directory is one subject. `.ci/parts.py` assigns each test to `.ci/run` or to a part of `.ci/full`.
//! To run one suite: `cargo test -p compat-tests --test suites crash::`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod common;

mod clients;
mod clustering;
mod delivery;
mod durability;
mod links;
mod manual;
mod monitoring;
mod operating;
mod released;
mod security;
