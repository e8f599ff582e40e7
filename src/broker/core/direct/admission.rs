//! Makes a publisher without a connection wait for room, or refuses it during an alarm.

use tokio::time::{Instant, timeout_at};

use leveret_base::{BrokerError, ErrorCode, SetId};

use crate::direct::DirectClient;
use crate::publish::admission::{MessageOrigin, alarm_error};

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
    /// `STALLED_BYTES_MAX`, so that a node without a quorum does not grow with what its clients send.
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
