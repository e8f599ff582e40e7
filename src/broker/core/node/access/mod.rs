//! Logins, permission checks and the registry of open connections.

pub(crate) mod authorization;
pub(crate) mod clients;
pub(crate) mod login;
pub(crate) mod login_failures;
