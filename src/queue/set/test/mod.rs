//! Tests of the queue machine: behaviours one by one, random lists against itself, and against a naive twin.

mod ahead;
mod groups;
mod held;
mod late;
mod moves;
mod past;
mod picked;
mod random;
mod readers;
mod received;
mod script;
mod streams;
mod twin;

use proptest::test_runner::{Config as ProptestConfig, RngSeed};

/// Random lists that are tried: `SET_CASES` new ones if that is set, else always the same, so that a change is judged by itself.
fn lists() -> ProptestConfig {
    let asked = std::env::var("SET_CASES").ok();
    let asked = asked.and_then(|cases| cases.parse().ok());
    ProptestConfig {
        cases: asked.unwrap_or(400),
        rng_seed: asked.map_or(RngSeed::Fixed(1), |_| RngSeed::Random),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}
