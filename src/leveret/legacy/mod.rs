//! The code that only the data directories of releases before 0.5.0 need.

pub(crate) mod conversion;
pub(crate) mod data_dir;
