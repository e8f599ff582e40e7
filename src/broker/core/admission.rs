//! Decides whether the broker accepts a message.
//!
//! [`admit`] applies the rules of [`leveret_client::admission`], which an AMQP session calls itself while it assembles a message. A
//! connection stops reading during an alarm or while an outbox is full. An HTTP request cannot be paused like that, so it is refused
//! during an alarm and waits for outbox space until its deadline.

use std::borrow::Cow;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use leveret_amqp::RawProperties;
use leveret_base::limits::OUTBOX_BYTES_MAX;
use leveret_base::{BrokerError, Clock, ErrorCode, HashMap, SetId, WallClock};
use leveret_client::admission::{self, Admitted};

use super::direct::DirectClient;
use super::queues::Caller;

/// Bytes of messages that may wait for stalled broker sets on one node. Further publishers are refused.
const STALLED_BYTES_MAX: usize = OUTBOX_BYTES_MAX;
/// A set with a full outbox counts as stalled when it has applied none of this node's commands for this long.
const STALLED_AFTER: Duration = Duration::from_secs(2);

/// The source of a message, which decides the checks that apply. All sources wait for outbox space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageOrigin {
    /// A new message from a client. Every check applies.
    Client,
    /// A stored message that a user moves or copies. Its size and properties passed when it was first published, and its `user_id`
    /// names that publisher. Alarms apply, as they do to a shovel.
    Moved,
    /// A message that the broker forwards itself, such as a topic's delivery to a queue. Like dead-lettering it continues during an
    /// alarm: a refusal would use up its retries and lose a confirmed message.
    Broker,
}

/// Tracks the publishers that wait for outbox space.
#[derive(Debug, Default)]
pub(super) struct BackPressure {
    /// For each set whose outbox was full: the last command that it had applied, and when that was first seen.
    applied: Mutex<HashMap<SetId, (u64, Instant)>>,
    stalled_bytes: AtomicUsize,
}

/// A waiting publisher's share of [`STALLED_BYTES_MAX`].
pub(super) struct StalledBytes<'a>(&'a AtomicUsize, usize);

impl Drop for StalledBytes<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl BackPressure {
    /// Returns the time from which `set` counts as stalled, unless it applies a command after `applied`.
    fn stalls_at(&self, set: SetId, applied: u64, now: Instant) -> Instant {
        let mut sets = self.applied.lock();
        let seen = sets.entry(set).or_insert((applied, now));
        if seen.0 != applied {
            *seen = (applied, now);
        }
        seen.1 + STALLED_AFTER
    }

    fn reserve(&self, bytes: usize) -> Option<StalledBytes<'_>> {
        let before = self.stalled_bytes.fetch_add(bytes, Ordering::Relaxed);
        let share = StalledBytes(&self.stalled_bytes, bytes);
        (before + bytes <= STALLED_BYTES_MAX).then_some(share)
    }
}

/// Checks a message's size and properties. Returns the properties to store: without `BCC`, and with what the interceptors add.
pub(super) fn admit<'a>(
    caller: &Caller,
    origin: MessageOrigin,
    properties: &'a RawProperties,
    body_bytes: usize,
) -> Result<(Admitted, Cow<'a, RawProperties>), BrokerError> {
    let (access, user) = (caller.node.access.load(), &caller.user);
    let admitted = if origin == MessageOrigin::Client {
        admission::check_size(body_bytes as u64, access.max_message_size)?;
        admission::check_properties(properties, user.name(), || user.may_impersonate())?
    } else {
        admission::read_stored(properties)?
    };
    if !access.interceptors.rewrites_publishes() && properties.header(b"BCC").is_none() {
        return Ok((admitted, Cow::Borrowed(properties)));
    }
    let (visible, node) = (properties.without_header(b"BCC"), &caller.node.options.name);
    let stored = access
        .interceptors
        .on_publish(visible, node, WallClock.now());
    Ok((admitted, Cow::Owned(stored)))
}

pub(super) fn alarm_error(reason: &str) -> BrokerError {
    let text = format!(
        "The message was not published: a resource alarm blocks publishers ({reason}). Retry when the alarm has cleared."
    );
    BrokerError::new(ErrorCode::ResourceError, text)
}

impl DirectClient {
    /// Refuses publishers while an alarm blocks them all.
    pub(super) fn check_alarms(&self, origin: MessageOrigin) -> Result<(), BrokerError> {
        let alarm = self.0.node.alarm.borrow().reason();
        let alarm = alarm.filter(|_| origin != MessageOrigin::Broker);
        alarm.map_or(Ok(()), |reason| Err(alarm_error(reason)))
    }

    /// Waits until the outbox of `set` has space for a request that holds `bytes` in memory.
    ///
    /// Any number of publishers may wait for a set that is only busy. Those that wait for a stalled set share
    /// [`STALLED_BYTES_MAX`], so that a node without a quorum does not grow with what its clients send.
    pub(super) async fn wait_for_space(
        &self,
        origin: MessageOrigin,
        set: SetId,
        bytes: usize,
        deadline: Instant,
    ) -> Result<(), BrokerError> {
        let (node, outbox) = (&self.0.node, self.0.set(set)?.outbox());
        let pressure = &node.back_pressure;
        while Instant::now() < deadline {
            let now = Instant::now();
            let stalls_at = pressure.stalls_at(set, outbox.applied_seq(), now);
            // The broker's own workers are few, and hold their messages in memory anyway.
            let (until, _share) = match origin {
                MessageOrigin::Broker => (deadline, None),
                _ if now < stalls_at => (stalls_at.min(deadline), None),
                _ => match pressure.reserve(bytes) {
                    Some(share) => (deadline, Some(share)),
                    None => break,
                },
            };
            if timeout_at(until, outbox.wait_for_room()).await.is_ok() {
                return Ok(());
            }
        }
        let text = format!(
            "The message was not published: broker set {set} has too many unconfirmed messages because {}. Retry later.",
            node.stall_cause()
        );
        Err(BrokerError::new(ErrorCode::ResourceError, text))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_set_stalls_only_while_it_applies_nothing() {
        let (pressure, start) = (BackPressure::default(), Instant::now());
        let later = start + Duration::from_secs(60);
        let stalls_at = |applied, now| pressure.stalls_at(SetId(1), applied, now);
        assert_eq!(stalls_at(7, start), start + STALLED_AFTER);
        assert_eq!(stalls_at(7, later), start + STALLED_AFTER);
        assert_eq!(stalls_at(8, later), later + STALLED_AFTER);
    }

    #[test]
    fn publishers_that_wait_for_stalled_sets_share_a_bound() {
        let pressure = BackPressure::default();
        let first = pressure.reserve(STALLED_BYTES_MAX - 1).unwrap();
        assert!(pressure.reserve(2).is_none());
        assert!(pressure.reserve(1).is_some());
        drop(first);
        assert!(pressure.reserve(STALLED_BYTES_MAX).is_some());
    }
}
