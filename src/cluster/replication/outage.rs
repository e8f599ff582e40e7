//! Decides whether a new leader takes over after an outage of its Raft group, or after an ordinary failover. A leader whose
//! process was suspended has had an outage too.

use std::time::Duration;

use tokio::time::Instant;

/// A group that has no leader for this long has an outage. An election takes less.
pub(crate) const LEADERLESS_MIN: Duration = Duration::from_secs(5);
/// An idle leader wakes this often, so that a gap of [`LEADERLESS_MIN`] shows that it was suspended.
pub(crate) const SUSPENSION_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// A node that becomes the leader this soon after an outage reports it, because a leader in between may have failed to.
const REPORT_WITHIN: Duration = Duration::from_secs(30);

/// One node's knowledge of the outages of one Raft group.
pub(crate) struct OutageTracker {
    leaderless_since: Option<Instant>,
    last_outage_ended: Instant,
}

impl OutageTracker {
    /// A replica that starts does not know whether its group was serving, and assumes that it was not.
    pub fn new(now: Instant) -> Self {
        Self {
            leaderless_since: None,
            last_outage_ended: now,
        }
    }

    /// Records whether the group has a leader from `now` on.
    pub fn observe(&mut self, has_leader: bool, now: Instant) {
        if !has_leader {
            self.leaderless_since.get_or_insert(now);
        } else if let Some(since) = self.leaderless_since.take()
            && now - since >= LEADERLESS_MIN
        {
            self.last_outage_ended = now;
        }
    }

    pub fn is_after_outage(&self, now: Instant) -> bool {
        now - self.last_outage_ended < REPORT_WITHIN
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_start_and_a_lost_quorum_are_outages_and_a_failover_is_not() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut tracker = OutageTracker::new(start);
        tracker.observe(true, at(1));
        assert!(tracker.is_after_outage(at(1)));

        tracker.observe(false, at(100));
        tracker.observe(true, at(102));
        assert!(!tracker.is_after_outage(at(102)));

        tracker.observe(false, at(200));
        tracker.observe(false, at(299));
        tracker.observe(true, at(300));
        assert!(tracker.is_after_outage(at(300)));
    }
}
