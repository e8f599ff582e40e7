//! The tests' codec for AMQP 0-9-1. It has no dependencies, so that the simulation can use it too.
#![allow(clippy::expect_used)]

pub mod method;
pub mod value;
