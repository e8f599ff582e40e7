//! The AMQP 1.0 codec, message format and filters. The front end, the stream protocol, shovels and `x-jms-topic` exchanges share them.

pub mod address;
pub mod fields;
pub mod filter;
pub mod frame;
pub mod message;
pub mod transfer;
pub mod types;
