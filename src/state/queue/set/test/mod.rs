//! Tests of the broker set state machine: individual behaviours, random command sequences, and comparison with a naive reference model.

mod capacity;
mod fair;
mod forwarding;
mod groups;
mod held;
mod history;
mod jobs;
mod late;
mod moves;
mod mqtt;
mod outages;
pub(super) mod paged;
mod paused;
mod picked;
mod pool;
mod prepared;
mod purged;
mod random;
mod read_ahead;
mod readers;
mod received;
mod rescued;
pub(super) mod script;
mod sources;
mod streams;
mod tier;
mod tracking;
mod twin;
mod unfinished;
mod unreadable;

use proptest::test_runner::{Config as ProptestConfig, RngSeed};

/// Runs `SET_CASES` new random cases if that variable is set. Otherwise the seed is fixed, so that results depend only on the code.
fn proptest_config() -> ProptestConfig {
    let requested = std::env::var("SET_CASES").ok();
    let requested = requested.and_then(|cases| cases.parse().ok());
    ProptestConfig {
        cases: requested.unwrap_or(400),
        rng_seed: requested.map_or(RngSeed::Fixed(1), |_| RngSeed::Random),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}
