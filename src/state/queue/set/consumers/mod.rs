//! The consumers of a broker set, and their leases.

pub(super) mod annotations;
mod consumer;
mod lease_map;
mod leases;
mod table;
mod unfinished;

pub use self::annotations::AnnotatedMessages;
pub(crate) use self::consumer::{Consumer, SubscriptionStage, queue_of};
pub use self::consumer::{HeldMessages, receiver_of};
pub(crate) use self::leases::{InFlightRuns, LeasedRun, TakenLeases};
pub(crate) use self::table::{ChannelKey, ConsumerTable};
pub(crate) use self::unfinished::{PurgedMessages, RemainingLeases, UnfinishedSettlements};
