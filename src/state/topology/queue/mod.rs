//! Queue records, their table, and the rules for their arguments and settings. Messages are in the broker sets.

pub(crate) mod arguments;
pub(crate) mod consumer_arguments;
pub(crate) mod declare;
pub(crate) mod deleted;
pub(crate) mod delivery_limits;
pub(crate) mod groups;
pub(crate) mod home_zones;
pub(crate) mod lease_timeout;
pub(crate) mod partition_keys;
pub(crate) mod parts;
pub(crate) mod pause;
pub(crate) mod record;
pub(crate) mod settings;
pub(crate) mod table;
pub(crate) mod traces;
pub(crate) mod transfers;
