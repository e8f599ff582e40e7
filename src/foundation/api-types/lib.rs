//! The fixed JSON shapes that the server and the command line share.
//!
//! Field names, types and nulls are a released interface. The command line and the node may be of different releases, so unknown fields
//! are ignored, and a field that an older node omits gets its default.

/// Declares structs whose fields are all public and have defaults.
macro_rules! shapes {
    ($($(#[$doc:meta])* $name:ident { $($(#[$meta:meta])* $field:ident: $type:ty),+ })+) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        #[cfg_attr(test, derive(ts_rs::TS))]
        #[serde(default)]
        pub struct $name { $($(#[$meta])* pub $field: $type),+ }
    )+};
}

pub mod balance;
pub mod configuration;
pub mod control;
pub mod doctor;
pub mod keys;
pub mod login_test;
pub mod messages;
pub mod migration;
pub mod node;
pub mod overview;
pub mod protocols;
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
