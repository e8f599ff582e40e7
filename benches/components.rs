//! Criterion benchmarks of individual layers. Run all with `cargo bench`, or one with `cargo bench -- decode`.

mod amqp;
mod route;
mod set;

use criterion::{criterion_group, criterion_main};

criterion_group!(layers, amqp::bench, route::bench, set::bench);
criterion_main!(layers);
