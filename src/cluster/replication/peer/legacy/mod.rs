//! The forms in which a node of release 0.5.0 exchanges errors, requests to services and its status.

pub(super) mod errors;
pub mod services;
pub mod status;
