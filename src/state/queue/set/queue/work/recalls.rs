//! A queue's state for taking back the messages that were [leased ahead](crate::set::legacy::machine::read_ahead).

use leveret_base::{ConsumerId, Timestamp};

/// The recall that the queue waits for, and the messages that earlier ones have returned.
#[derive(Default)]
pub(crate) struct Recalls {
    /// The consumer that had messages leased ahead when a competitor arrived, and the end of the wait for them.
    awaited: Option<(ConsumerId, Timestamp)>,
    /// Number of messages that were counted as delivered, but were recalled before being sent.
    unsent: u64,
}

impl Recalls {
    pub fn awaited(&self) -> Option<(ConsumerId, Timestamp)> {
        self.awaited
    }

    pub fn wait_for(&mut self, consumer: ConsumerId, until: Timestamp) {
        self.awaited = Some((consumer, until));
    }

    pub fn end_wait(&mut self) -> Option<ConsumerId> {
        self.awaited.take().map(|(consumer, _)| consumer)
    }

    pub fn unsent(&self) -> u64 {
        self.unsent
    }

    pub fn add_unsent(&mut self, count: u64) {
        self.unsent += count;
    }

    /// Returns how many of `count` deliveries are new, rather than repeats of recalled ones that were already counted.
    pub fn count_new_deliveries(&mut self, count: u64) -> u64 {
        let already_counted = self.unsent.min(count);
        self.unsent -= already_counted;
        count - already_counted
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn recalled_messages_count_as_delivered_only_once() {
        let mut recalls = Recalls::default();
        recalls.add_unsent(3);
        assert_eq!(
            [2, 2, 2].map(|count| recalls.count_new_deliveries(count)),
            [0, 1, 2]
        );
    }
}
