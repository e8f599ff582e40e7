//! One consumer, or one holder of leases that has no subscription.

use super::ChannelKey;
use super::leases::{InFlightRuns, Leases};
use crate::set::index::NEVER;
use crate::set::model::{Credit, Delivery, TimeoutAction};
use leveret_base::coding::{CodecError, DefaultIsNone, Reader, Stored};
use leveret_base::{ConsumerId, Millis, PipeId, QueueId, SessionId, Timestamp, fields, limits};

/// Whether a consumer gets deliveries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubscriptionStage {
    /// It is attached to its queue, which delivers to it.
    Subscribed,
    /// It gets no more deliveries, and remains until its last lease ends.
    Cancelled,
    /// It has no subscription. It holds the leases of a channel's basic.get, or of a queue's HTTP receives.
    HoldsGets,
}

impl Stored for SubscriptionStage {
    fn put(&self, out: &mut Vec<u8>) {
        (*self == Self::Subscribed, *self == Self::HoldsGets).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        match Stored::get(from)? {
            (true, false) => Ok(Self::Subscribed),
            (false, false) => Ok(Self::Cancelled),
            (false, true) => Ok(Self::HoldsGets),
            (true, true) => Err(CodecError::Inconsistent),
        }
    }
}

/// A consumer, or the holder of a channel's basic.get leases.
pub(crate) struct Consumer {
    pub queue: QueueId,
    /// `None` once its session has ended, and for the holder of HTTP receives.
    pub session: Option<SessionId>,
    pub channel: u16,
    pub pipe: PipeId,
    pub stage: SubscriptionStage,
    pub no_ack: bool,
    pub until_sent: bool,
    pub priority: i32,
    pub credit: Credit,
    pub visibility: Option<Millis>,
    pub timeout_action: Option<TimeoutAction>,
    /// Removed from its queue's rotation, because it had no capacity when it was next.
    pub parked: bool,
    /// Its channel has a limit.
    pub limited: bool,
    pub next_no: u64,
    pub unsettled: u64,
    pub leases: Leases,
    /// Messages delivered without a lease, kept in order until they have been sent.
    pub in_flight: InFlightRuns,
    pub armed: Option<Timestamp>,
    /// Offset of the next message it gets, in a stream.
    pub cursor: Option<u64>,
    /// It only reads its queue's retained messages (`queue::readers`).
    pub read_only: bool,
    /// Its leases outlive it.
    pub keep_leases: bool,
    /// Number of leases allowed beyond its prefetch ([`crate::set::legacy::machine::read_ahead`]).
    pub read_ahead: u32,
    /// Number of messages at the front of `in_flight` that were purged. They may still be sent, but never return to the queue.
    pub purged_unsent: u64,
    /// The highest delivery number that its node may have sent without reporting it ([`crate::set::machine::no_ack`]).
    pub announced: u64,
}

/// The messages held by one consumer, or by a holder of basic.get leases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldMessages {
    /// Whether it is still attached, or is a basic.get holder.
    pub attached: bool,
    /// The number its next delivery will have.
    pub next_no: u64,
    /// Its unsettled deliveries (or, without acknowledgements, its unsent ones), by number. Empty for streams and read-only consumers.
    pub deliveries: Vec<Delivery>,
}

/// A consumer is stuck if it has held a message for this long, and has settled none that it received since.
const STUCK_AFTER: Millis = Millis(60_000);

impl Consumer {
    /// Returns whether its channel has closed, and it remains only for an [unfinished](crate::set::machine::unfinished) requeue.
    pub fn is_closed(&self) -> bool {
        self.session.is_none() && self.stage == SubscriptionStage::Cancelled && !self.keep_leases
    }

    /// Returns a holder of leases that has no subscription and no credit.
    pub fn holder(queue: QueueId, pipe: PipeId, channel: Option<ChannelKey>) -> Self {
        Self {
            queue,
            session: channel.map(|(session, _)| session),
            channel: channel.map_or(0, |(_, number)| number),
            pipe,
            stage: SubscriptionStage::HoldsGets,
            no_ack: false,
            until_sent: false,
            priority: 0,
            credit: Credit::Prefetch(0),
            visibility: None,
            timeout_action: None,
            parked: false,
            limited: false,
            next_no: 1,
            unsettled: 0,
            leases: Leases::default(),
            in_flight: InFlightRuns::default(),
            armed: None,
            cursor: None,
            read_only: false,
            keep_leases: false,
            read_ahead: 0,
            purged_unsent: 0,
            announced: 0,
        }
    }

    pub fn is_subscribed(&self) -> bool {
        self.stage == SubscriptionStage::Subscribed
    }

    pub fn is_get_holder(&self) -> bool {
        self.stage == SubscriptionStage::HoldsGets
    }

    pub fn channel_key(&self) -> Option<ChannelKey> {
        Some((self.session?, self.channel))
    }

    /// Returns its channel, if that has a limit which applies to it.
    pub fn limited_channel(&self) -> Option<ChannelKey> {
        self.channel_key().filter(|_| self.limited)
    }

    /// Number of messages that it can get, ignoring its channel's limit.
    pub fn available_credit(&self) -> u64 {
        let credit = match self.credit {
            Credit::Prefetch(limit) if !self.no_ack => {
                u64::from(limit).saturating_sub(self.unsettled)
            }
            Credit::Prefetch(limit) | Credit::Window(limit) => u64::from(limit),
        };
        if self.no_ack {
            credit
        } else {
            credit.min(limits::LEASES_PER_CONSUMER_MAX.saturating_sub(self.unsettled))
        }
    }

    pub fn held(&self, id: ConsumerId) -> HeldMessages {
        HeldMessages {
            attached: self.stage != SubscriptionStage::Cancelled,
            next_no: self.next_no,
            deliveries: match self.cursor.is_none() && !self.read_only {
                true => self.deliveries(id),
                false => Vec::new(),
            },
        }
    }

    /// Returns its leased and unsent messages by number, without their offsets.
    pub fn deliveries(&self, id: ConsumerId) -> Vec<Delivery> {
        let leases = self.leases.all();
        let mut deliveries: Vec<_> = leases
            .map(|(no, lease)| lease.piece.delivery(id, no))
            .collect();
        let mut no = self.next_no - self.in_flight.messages();
        // The message of a get comes only with its reply.
        for piece in self.in_flight.iter().filter(|_| !self.is_get_holder()) {
            deliveries.push(piece.delivery(id, no));
            no += u64::from(piece.run.count);
        }
        deliveries.sort_unstable_by_key(|delivery| delivery.first_no);
        // The state does not record which leases are read-ahead. The node enforces its client's prefetch.
        for delivery in &mut deliveries {
            delivery.read_ahead = self.read_ahead > 0 || self.leased_ahead() > 0;
        }
        deliveries
    }

    /// See [`STUCK_AFTER`]. Leases that were extended are not counted as old, because their consumer is still working on them.
    pub fn is_stuck(&self, queue_visibility: Millis, now: Timestamp) -> bool {
        let Some((first_no, oldest)) = self.leases.plain.first() else {
            return false;
        };
        let delivered_at = oldest
            .deadline
            .minus(self.visibility.unwrap_or(queue_visibility));
        oldest.deadline != NEVER
            && now.since(delivered_at) >= STUCK_AFTER
            && self.unsettled >= self.next_no - first_no
    }

    /// The number of its leases that exceed its prefetch.
    pub fn leased_ahead(&self) -> u64 {
        match self.credit {
            Credit::Prefetch(limit) if !self.is_get_holder() => {
                self.unsettled.saturating_sub(limit.into())
            }
            _ => 0,
        }
    }

    /// The number of further messages that it may be leased, including read-ahead.
    pub fn read_ahead_capacity(&self) -> u64 {
        match self.credit {
            Credit::Prefetch(limit) if !self.no_ack && !self.limited => {
                let maximum = u64::from(limit) + u64::from(self.read_ahead);
                maximum
                    .min(limits::LEASES_PER_CONSUMER_MAX)
                    .saturating_sub(self.unsettled)
            }
            _ => 0,
        }
    }

    /// Whether only its own prefetch limits it, which its node can enforce.
    pub fn can_use_pool(&self) -> bool {
        !self.no_ack && !self.limited && matches!(self.credit, Credit::Prefetch(_))
    }
}

/// Marks the ID of a queue's own holder, whose lower bits are the queue ID. Nodes never generate such IDs.
const RECEIVER_BIT: u64 = 1 << 53;

/// The ID of the holder of a queue's HTTP receives.
#[must_use]
pub fn receiver_of(queue: QueueId) -> ConsumerId {
    ConsumerId(RECEIVER_BIT | queue.0)
}

/// The inverse of [`receiver_of`].
pub(crate) fn queue_of(receiver: ConsumerId) -> Option<QueueId> {
    let queue = receiver.0 ^ RECEIVER_BIT;
    (queue < RECEIVER_BIT).then_some(QueueId(queue))
}

fields!(Consumer {
    queue,
    session as DefaultIsNone,
    channel,
    pipe,
    stage,
    no_ack,
    until_sent,
    priority,
    credit,
    visibility,
    timeout_action,
    parked,
    limited,
    next_no,
    unsettled,
    leases,
    in_flight,
    armed,
    cursor
} + { read_only, keep_leases, read_ahead, purged_unsent, announced });
