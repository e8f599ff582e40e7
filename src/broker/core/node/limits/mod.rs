//! The limits on memory, disk space and file descriptors.

pub mod alarm;
pub(crate) mod alarm_scope;
pub(crate) mod back_pressure;
pub(crate) mod descriptors;
pub(crate) mod half_read;
pub mod memory;
pub(crate) mod output_files;
pub(crate) mod resources;
