//! Helpers that several suites share.

pub mod cmq;
pub mod faults;
pub mod load;
pub mod rabbitmq;
pub mod raw;
pub mod site;
pub mod sqs;
pub mod web;

pub use compat_tests::amqp::{
    RESPONSE_TIMEOUT, channel_with_queue, connect, persistent, publish_confirmed,
};
