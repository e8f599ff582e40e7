//! A client settles what it was delivered.

use leveret_base::SetId;
use leveret_queue::set::{Command, Delivery, Outcome};
use leveret_session::{SettleOutcome, Settlement};

use super::connection::Connection;
use super::consumer::HolderKind;

impl Connection {
    /// Settles what the client settled.
    pub(super) fn settle(&mut self, settlements: Vec<Settlement>) {
        for settlement in settlements {
            let Settlement {
                consumer,
                first,
                last,
                outcome,
            } = settlement;
            let returns = !matches!(outcome, SettleOutcome::Ack | SettleOutcome::Reject);
            if returns {
                // What comes back is the next message, before all that waits here.
                self.recall(consumer);
            }
            let Some(entry) = self.consumers.all.get_mut(&consumer) else {
                continue;
            };
            let count = last - first + 1;
            entry.unsettled = entry.unsettled.saturating_sub(count);
            while let Some((&no, _)) = entry.tags.range(first..=last).next() {
                entry.tags.remove(&no);
            }
            let set = entry.set;
            if matches!(outcome, SettleOutcome::Reject) {
                self.consumers
                    .rejected
                    .note(entry.channel, set, entry.queue);
            }
            let waits = self.consumers.limited || returns || entry.waits(count);
            let (channel, kind) = (entry.channel, entry.queue_type());
            self.tally.touch(channel);
            let done = entry.kind == HolderKind::Cancelled && entry.unsettled == 0;
            let outcome = match outcome {
                SettleOutcome::Ack => {
                    self.tally.acked(channel, kind, count);
                    Outcome::Ack
                }
                SettleOutcome::Requeue => Outcome::Requeue { failed: false },
                SettleOutcome::RequeueFailed => Outcome::Requeue { failed: true },
                SettleOutcome::Reject => Outcome::Reject,
            };
            self.note_settled(consumer, (first, last), &outcome);
            let settle = Command::Settle {
                consumer,
                first,
                last,
                outcome,
            };
            match waits {
                true => self.push(set, &settle),
                false => self.push_later(set, &settle),
            };
            if done {
                self.forget_consumer(consumer);
            } else if !returns {
                self.goes_on(consumer, count);
            }
        }
    }

    /// Gives back what was leased to a consumer that is no longer there to take it.
    pub(super) fn hand_back(&mut self, set: SetId, delivery: &Delivery) {
        let last = delivery.first_no + u64::from(delivery.count) - 1;
        let outcome = Outcome::Requeue { failed: false };
        let (consumer, first) = (delivery.consumer, delivery.first_no);
        self.push(
            set,
            &Command::Settle {
                consumer,
                first,
                last,
                outcome,
            },
        );
    }
}
