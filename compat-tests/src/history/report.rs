//! The result of a history check.

use std::collections::BTreeMap;
use std::fmt;

use super::Message;

/// A legitimate reason for delivering a message again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DuplicateCause {
    /// Its publish was repeated, so the queue may hold it twice.
    PublishRepeated,
    /// The consumer requeued it.
    Requeued,
    /// The consumer that held it is gone, its ack never sent.
    ConsumerLost,
    /// The consumer that held it is gone, and its ack may have been lost.
    AckLost,
    /// The node of the consumer that held it had a fault.
    NodeFault,
    /// Its lease expired.
    LeaseEnded,
    /// It was dead-lettered, which is at-least-once.
    DeadLettered,
}

/// The counts and violations of a history check.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Messages that publishers attempted to send.
    pub attempted: u64,
    /// Messages confirmed.
    pub confirmed: u64,
    /// Messages refused.
    pub refused: u64,
    /// Messages without an answer.
    pub unknown: u64,
    /// Messages without a confirm that were delivered nevertheless.
    pub unknown_delivered: u64,
    /// Deliveries.
    pub deliveries: u64,
    /// First deliveries flagged as redelivered: an earlier one never reached its consumer.
    pub flagged_at_first: u64,
    /// Deliveries of a lease that was over when they were read: the consumer was about to end, or its node had a fault.
    pub read_late: u64,
    /// Deliveries beyond a message's first, by what explains them.
    pub duplicates: BTreeMap<DuplicateCause, u64>,
    /// Messages refused that were delivered nevertheless.
    pub refused_delivered: u64,
    /// Confirmed and never delivered.
    pub lost: u64,
    /// Confirmed and never delivered, but possibly in transit to a no-ack consumer when its connection broke.
    pub lost_with_connection: u64,
    /// The first few violations, each with its message and description.
    pub violations: Vec<(Message, String)>,
    /// The number of violations, excluding lost messages.
    pub violation_count: u64,
}

const VIOLATIONS_KEPT: usize = 20;

impl Report {
    pub(super) fn keep_example(&mut self, message: Message, text: String) {
        if self.violations.len() < VIOLATIONS_KEPT {
            self.violations.push((message, text));
        }
    }

    pub(super) fn add_violation(&mut self, message: Message, text: String) {
        self.violation_count += 1;
        self.keep_example(message, text);
    }

    /// Whether there are no losses and no violations.
    #[must_use]
    pub const fn is_clean(&self) -> bool {
        self.lost == 0 && self.violation_count == 0
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "attempted {}, confirmed {}, refused {} (delivered {}), unknown {} (delivered {}); deliveries {}; lost {}, \
             with connections {}, violations {}; duplicates:",
            self.attempted,
            self.confirmed,
            self.refused,
            self.refused_delivered,
            self.unknown,
            self.unknown_delivered,
            self.deliveries,
            self.lost,
            self.lost_with_connection,
            self.violation_count,
        )?;
        if self.duplicates.is_empty() {
            write!(f, " none")?;
        }
        for (cause, count) in &self.duplicates {
            write!(f, " {cause:?} {count}")?;
        }
        write!(
            f,
            "; first seen as redelivered {}, read late {}",
            self.flagged_at_first, self.read_late
        )
    }
}
