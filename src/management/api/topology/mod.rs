//! Exchanges, bindings, policies and topics, and the export and import of definitions.

pub mod bindings;
pub mod defaults;
pub mod definition_files;
pub mod definitions;
pub mod exchanges;
pub mod import;
pub mod no_effect;
pub mod policies;
pub mod topics;
