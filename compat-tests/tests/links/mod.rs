//! Shovels, federation and migration.

mod federation;
mod migration;
mod shovel_limits;
mod shovel_nodes;
