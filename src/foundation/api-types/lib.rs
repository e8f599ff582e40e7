//! The fixed JSON shapes that the server and the command line share.
//!
//! Field names, types and nulls are a released interface. The command line and the node may be of different releases, so unknown fields
//! are ignored, and a field that an older node omits gets its default.

pub mod balance;
pub mod configuration;
pub mod control;
pub mod doctor;
pub mod keys;
pub mod login_test;
pub mod messages;
pub mod migration;
pub mod overview;
pub mod rabbitmq;
pub mod rows;
pub mod sets;
pub mod shovels;
pub mod status;
#[cfg(test)]
mod test;
pub mod tier;
pub mod trace;
#[cfg(test)]
mod typescript_test;
