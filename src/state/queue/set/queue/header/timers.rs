//! The timers that a queue has in its broker set's list of deadlines.
//!
//! Invariant: that list has an entry for a queue's timer exactly while the timer is armed here.

use crate::set::index::{Deadlines, Timer};
use leveret_base::{Millis, QueueId, Timestamp, fields};

/// How long a message may outlive its maximum age, so that retention on a busy queue does not run for every message.
pub(crate) fn retention_slack(age: Millis) -> Millis {
    Millis((age.0 / 64).clamp(50, 10_000))
}

/// One of a queue's timers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum QueueTimer {
    /// The first ready message expires, or a stream's oldest one.
    MessageExpiry,
    /// A delayed message is due.
    Delayed,
    /// The queue has been unused for too long.
    QueueExpiry,
    /// The oldest retained message is removed.
    Retention,
    /// A rate allows another delivery, or more messages may be skipped.
    Limits,
}

impl QueueTimer {
    const ALL: [Self; 5] = [
        Self::Limits,
        Self::MessageExpiry,
        Self::Delayed,
        Self::QueueExpiry,
        Self::Retention,
    ];

    fn of(self, queue: QueueId) -> Timer {
        match self {
            Self::MessageExpiry => Timer::MessageExpiry(queue),
            Self::Limits => Timer::Limits(queue),
            Self::Delayed => Timer::Delayed(queue),
            Self::QueueExpiry => Timer::QueueExpiry(queue),
            Self::Retention => Timer::Retention(queue),
        }
    }
}

/// The time of each armed timer. A snapshot stores the last two in later sections.
#[derive(Clone, Copy, Default)]
pub(crate) struct QueueTimers {
    message_expiry: Option<Timestamp>,
    delayed: Option<Timestamp>,
    queue_expiry: Option<Timestamp>,
    retention: Option<Timestamp>,
    limits: Option<Timestamp>,
}

fields!(
    QueueTimers {
        message_expiry,
        delayed,
        queue_expiry
    } + { retention, limits }
);

impl QueueTimers {
    fn slot(&mut self, timer: QueueTimer) -> &mut Option<Timestamp> {
        match timer {
            QueueTimer::MessageExpiry => &mut self.message_expiry,
            QueueTimer::Limits => &mut self.limits,
            QueueTimer::Delayed => &mut self.delayed,
            QueueTimer::QueueExpiry => &mut self.queue_expiry,
            QueueTimer::Retention => &mut self.retention,
        }
    }

    pub fn due(mut self, timer: QueueTimer) -> Option<Timestamp> {
        *self.slot(timer)
    }

    /// Makes sure that the timer fires at `at` or before.
    pub fn arm(
        &mut self,
        deadlines: &mut Deadlines,
        queue: QueueId,
        timer: QueueTimer,
        at: Timestamp,
    ) {
        deadlines.arm(self.slot(timer), at, timer.of(queue));
    }

    pub fn disarm(&mut self, deadlines: &mut Deadlines, queue: QueueId, timer: QueueTimer) {
        if let Some(at) = self.slot(timer).take() {
            deadlines.remove(at, timer.of(queue));
        }
    }

    /// Notes that the broker set has taken the timer from its list.
    pub fn fired(&mut self, timer: QueueTimer) {
        *self.slot(timer) = None;
    }

    pub fn restore(&mut self, timer: QueueTimer, at: Option<Timestamp>) {
        *self.slot(timer) = at;
    }

    /// Returns the queue's entries in the list of deadlines.
    pub fn deadlines(self, queue: QueueId) -> impl Iterator<Item = (Timestamp, Timer)> {
        QueueTimer::ALL
            .into_iter()
            .filter_map(move |timer| Some((self.due(timer)?, timer.of(queue))))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn list_of_deadlines_has_the_earliest_time_of_each_armed_timer() {
        let (mut timers, mut deadlines, queue) =
            (QueueTimers::default(), Deadlines::default(), QueueId(1));
        for at in [20, 10, 30] {
            timers.arm(&mut deadlines, queue, QueueTimer::Delayed, Timestamp(at));
        }
        timers.arm(&mut deadlines, queue, QueueTimer::Retention, Timestamp(5));
        let mut restored = Deadlines::default();
        restored.extend(timers.deadlines(queue));
        assert_eq!(restored, deadlines);
        timers.disarm(&mut deadlines, queue, QueueTimer::Retention);
        assert_eq!(
            deadlines.take_due(Timestamp(30)),
            Some((Timestamp(10), Timer::Delayed(queue)))
        );
        assert_eq!(deadlines.earliest(), None);
    }
}
