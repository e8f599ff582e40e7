//! The cluster and its nodes, and the requests between them.

pub mod balance;
pub mod configuration;
pub mod events;
pub mod health;
pub mod log;
pub mod node_query;
pub mod nodes;
pub mod operator;
pub mod overview;
pub mod peers;
pub mod sets;
pub mod tier;
