//! Counts this node's operations and consumers on each queue, so that a handover can wait for them.
//!
//! A user takes a [`QueueUse`] first, and then checks that its queue is in no handover. The queue then stays in its broker set until the
//! use is dropped or suspended.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;

use leveret_base::QueueId;

/// A queue, and the handover for which a use is suspended.
type UseKey = (QueueId, Option<u64>);

/// The uses of one node. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct QueueUses(Arc<Mutex<BTreeMap<UseKey, usize>>>);

/// One operation or consumer that may send commands about a queue, or read its messages.
#[derive(Debug)]
#[must_use]
pub struct QueueUse {
    uses: QueueUses,
    key: UseKey,
}

impl QueueUses {
    /// Begins a use.
    pub fn begin(&self, queue: QueueId) -> QueueUse {
        self.add((queue, None))
    }

    fn add(&self, key: UseKey) -> QueueUse {
        *self.0.lock().entry(key).or_default() += 1;
        QueueUse {
            uses: self.clone(),
            key,
        }
    }

    /// Returns whether all uses of a queue are suspended for this handover.
    #[must_use]
    pub fn allow(&self, queue: QueueId, handover: u64) -> bool {
        self.0
            .lock()
            .range((queue, None)..=(queue, Some(u64::MAX)))
            .all(|(key, _)| key.1 == Some(handover))
    }
}

impl QueueUse {
    /// Promises to leave the queue alone until this handover has ended. Any later handover waits again.
    pub fn suspend(&mut self, handover: u64) {
        *self = self.uses.add((self.key.0, Some(handover)));
    }
}

impl Drop for QueueUse {
    fn drop(&mut self) {
        match self.uses.0.lock().entry(self.key) {
            Entry::Occupied(count) if *count.get() == 1 => _ = count.remove(),
            entry => _ = entry.and_modify(|count| *count -= 1),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_suspension_allows_only_its_own_handover() {
        let (uses, queue) = (QueueUses::default(), QueueId(1));
        let (mut consumer, operation, _other) =
            (uses.begin(queue), uses.begin(queue), uses.begin(QueueId(2)));
        consumer.suspend(7);
        assert!(!uses.allow(queue, 7));
        drop(operation);
        assert!(uses.allow(queue, 7) && !uses.allow(queue, 8));
        drop(consumer);
        assert!(uses.allow(queue, 8));
    }
}
