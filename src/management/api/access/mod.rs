//! Users and virtual hosts, with their credentials, permissions and limits.

pub mod certificates;
pub mod keys;
pub mod limits;
pub mod logins;
pub mod passwords;
pub mod permissions;
pub mod users;
pub mod vhosts;
