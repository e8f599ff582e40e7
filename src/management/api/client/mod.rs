//! Connections, channels and consumers of every protocol.

pub mod channels;
pub mod connections;
pub mod mqtt;
pub mod streams;
