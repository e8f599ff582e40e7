//! Decides when to resend the batches of a pipe that makes no progress.
//!
//! Resending a batch that is only slow would add to the load that delays it. Bytes in transit therefore count as progress.

use std::time::Duration;

use tokio::time::Instant;

use crate::outbox::Outbox;
use leveret_raft::TransitProgress;
use leveret_runtime::Backoff;

/// After this long without progress, all batches in flight are resent. The timeout doubles while that does not help, because the broker set
/// may have no quorum or be overloaded.
const RESEND_TIMEOUT: Duration = Duration::from_secs(3);
const RESEND_TIMEOUT_MAX: Duration = Duration::from_secs(48);
/// Checksums and disk writes report no progress, so the timeout is a second longer for each such amount in flight.
const STORED_BYTES_PER_SECOND: usize = 16 << 20;
/// The bytes in transit can be those of other pipes, so they postpone a resend at most this long, plus the time that the pipe's own bytes
/// need at [`SLOWEST_BYTES_PER_SECOND`].
const POSTPONEMENT_MAX: Duration = Duration::from_secs(30);
/// The rate over two links of 2 Mbit/s, to the leader and on to the voters.
const SLOWEST_BYTES_PER_SECOND: usize = 128 << 10;

/// The resend timer of one pipe.
pub struct ResendTimer {
    applied: u64,
    timeout: Backoff,
    started: Instant,
    /// The next time to check for progress.
    pub(super) deadline: Instant,
    replica: Option<TransitProgress>,
}

impl ResendTimer {
    /// Creates a timer that starts at `now`. `replica` is the progress of this node's replica, if it has one.
    #[must_use]
    pub fn new(now: Instant, replica: Option<TransitProgress>) -> Self {
        Self {
            applied: 0,
            timeout: Backoff::new(RESEND_TIMEOUT, RESEND_TIMEOUT_MAX),
            started: now,
            deadline: now + RESEND_TIMEOUT,
            replica,
        }
    }

    /// Restarts the timer if the pipe has advanced or is idle, and returns the resend deadline. Called before each send.
    pub(super) fn refresh<R>(&mut self, outbox: &Outbox<R>, now: Instant) -> Instant {
        let applied = outbox.applied_seq();
        if applied != self.applied || outbox.in_flight() == 0 {
            self.timeout.reset();
            (self.applied, self.started, self.deadline) = (applied, now, now + RESEND_TIMEOUT);
        }
        self.deadline
    }

    /// If the deadline has passed, requests a resend of everything in flight and doubles the timeout. Returns whether it did.
    pub(super) fn resend_if_overdue<R>(&mut self, outbox: &Outbox<R>, now: Instant) -> bool {
        if self.refresh(outbox, now) > now {
            return false;
        }
        let last = outbox.transit.last_since(self.started);
        let last = self
            .replica
            .as_ref()
            .map_or(last, |replica| replica.last_since(last));
        let bytes = outbox.bytes_in_flight();
        let time_at = |bytes_per_second| Duration::from_secs((bytes / bytes_per_second) as u64);
        let last = last.min(self.started + POSTPONEMENT_MAX + time_at(SLOWEST_BYTES_PER_SECOND));
        self.deadline = last + self.timeout.next + time_at(STORED_BYTES_PER_SECOND);
        if self.deadline > now {
            return false;
        }
        let (set, batches, waited) = (outbox.set(), outbox.in_flight(), self.timeout.next_pause());
        tracing::info!(%set, batches, ?waited, "batches were not applied in time; resending them");
        (self.started, self.deadline) = (now, now + self.timeout.next);
        outbox.resend();
        true
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::{NodeId, PipeId, SetId, Timestamp};
    use leveret_queue::set::Command;

    const PIPE: PipeId = PipeId {
        node: NodeId(1),
        incarnation: 1,
    };

    #[tokio::test(start_paused = true)]
    async fn bytes_in_transit_postpone_a_resend_up_to_a_limit() {
        let (outbox, replica) = (
            Outbox::<()>::new(SetId(1), PIPE),
            TransitProgress::default(),
        );
        let mut resend_timer = ResendTimer::new(Instant::now(), Some(replica.clone()));
        outbox.push(&Command::Tick);
        outbox.seal(Timestamp(1)).unwrap();
        for progress in [&outbox.transit, &replica] {
            for _ in 0..10 {
                tokio::time::advance(RESEND_TIMEOUT / 2).await;
                assert!(!resend_timer.resend_if_overdue(&outbox, Instant::now()));
                progress.record();
            }
        }
        tokio::time::advance(RESEND_TIMEOUT).await;
        replica.record();
        assert!(resend_timer.resend_if_overdue(&outbox, Instant::now()));
    }

    #[test]
    fn resend_timeout_doubles_until_a_batch_is_applied() {
        let outbox = Outbox::<()>::new(SetId(1), PIPE);
        let begin = Instant::now();
        let mut resend_timer = ResendTimer::new(begin, None);
        let mut now = begin + RESEND_TIMEOUT * 9;
        let deadline = resend_timer.refresh(&outbox, now);
        assert_eq!(deadline, now + RESEND_TIMEOUT, "nothing is in flight");
        for _ in 0..2 {
            outbox.push(&Command::Tick);
            outbox.seal(Timestamp(1)).unwrap();
        }
        let mut timeout = RESEND_TIMEOUT;
        for _ in 0..6 {
            assert_eq!(resend_timer.refresh(&outbox, now), now + timeout);
            assert!(!resend_timer.resend_if_overdue(&outbox, now + timeout / 2));
            now += timeout;
            assert!(!outbox.take_resend());
            assert!(resend_timer.resend_if_overdue(&outbox, now));
            assert!(outbox.take_resend());
            timeout = (timeout * 2).min(RESEND_TIMEOUT_MAX);
        }
        assert_eq!(timeout, RESEND_TIMEOUT_MAX);
        outbox.applied(1);
        assert_eq!(resend_timer.refresh(&outbox, now), now + RESEND_TIMEOUT);
    }
}
