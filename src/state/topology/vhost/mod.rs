//! Vhosts, with their exchanges and bindings.

pub(crate) mod accounts;
pub(crate) mod bindings;
pub(crate) mod exchange_record;
pub(crate) mod exchanges;
