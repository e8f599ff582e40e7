//! The messages that pass through an endpoint, and their outcomes.

use std::ops::RangeInclusive;

use leveret_client::LinkOptions;
use leveret_core::Publication;

/// A message from the source.
#[derive(Debug)]
pub struct Delivery {
    /// Its number on the channel, which increases with each delivery.
    pub tag: u64,
    /// Whether the source has delivered it before.
    pub redelivered: bool,
    /// Whether its protocol leaves open if a requeue counts towards a delivery limit.
    pub may_count_requeues: bool,
    /// The message.
    pub message: Publication,
}

/// A message for the destination.
#[derive(Clone, Debug)]
pub struct Outgoing {
    /// The message.
    pub message: Publication,
    /// Whether it is returned if no queue takes it.
    pub mandatory: bool,
    /// Options that only a local endpoint applies.
    pub link: Option<Box<LinkOptions>>,
}

/// A settlement of deliveries, which are identified by their tags.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Settle {
    /// Acknowledges one delivery.
    Ack(u64),
    /// Acknowledges all unsettled deliveries up to and including this one.
    AckThrough(u64),
    /// Requeues a delivery, without counting it as failed.
    Requeue(u64),
    /// Requeues all unsettled deliveries.
    RequeueAll,
}

/// The destination's answer to a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PublishOutcome {
    /// The destination has stored or dropped it.
    Confirmed,
    /// The message was mandatory, and no queue took it.
    Returned,
    /// The destination sent a nack.
    Refused,
}

impl Settle {
    pub fn tags(self) -> RangeInclusive<u64> {
        match self {
            Self::Ack(tag) | Self::Requeue(tag) => tag..=tag,
            Self::AckThrough(tag) => 0..=tag,
            Self::RequeueAll => 0..=u64::MAX,
        }
    }

    pub fn is_ack(self) -> bool {
        matches!(self, Self::Ack(_) | Self::AckThrough(_))
    }
}
