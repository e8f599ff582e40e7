//! The samples behind rates and charts.

pub mod rates;
pub mod sample_state;
pub mod samples;
