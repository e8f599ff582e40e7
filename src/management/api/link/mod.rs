//! Shovels, federation and migration.

pub mod federation;
pub mod link_uris;
pub mod migration;
pub mod shovels;
