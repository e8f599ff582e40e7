//! The consumers of a broker set, and their leases.

mod annotations;
mod consumer;
mod lease_map;
mod leases;
mod unfinished;

pub use self::annotations::AnnotatedMessages;
pub(crate) use self::consumer::{Consumer, queue_of};
pub use self::consumer::{HeldMessages, receiver_of};
pub(crate) use self::leases::{InFlightRuns, LeasedRun, Leases, TakenLeases};
pub(crate) use self::unfinished::{
    PurgedMessages, RemainingLeases, UnfinishedSettlements, keys_of,
};
use leveret_base::fields;

/// A channel with a limit (basic.qos global=true).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChannelLimit {
    pub limit: u32,
    pub unsettled: u64,
}

fields!(ChannelLimit { limit, unsettled });
