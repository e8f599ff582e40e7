//! Retryable receives: a client that lost the response gets the same messages again, with the same receipts.
//!
//! Without this, the message groups in a lost response would be blocked until their leases expire. Every node remembers the batch of each
//! attempt ID, because the retry may reach another node. A retry renews the leases, and reads the messages again if all of them were still
//! valid.
//!
//! Up to [`ATTEMPTS_MAX`] attempts are kept, each for [`ATTEMPT_TTL`]. A node that has restarted or missed an attempt treats the retry as a
//! new receive. The caller sends attempts to the other nodes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{ConsumerId, HashMap, Position, QueueId, SetId, Timestamp};
use leveret_queue::set::{Delivery, ReceivedRun};

const ATTEMPTS_MAX: usize = 10_000;

/// The retry window of Amazon SQS.
const ATTEMPT_TTL: Duration = Duration::from_secs(300);

/// The messages of one receive. Each run has its set, the time by that set's clock, and its leases.
pub(crate) type ReceivedBatch = Vec<(SetId, Timestamp, ReceivedRun)>;

type AttemptKey = (QueueId, String);

/// Encodes a batch for other nodes.
pub(crate) fn encode(batch: &ReceivedBatch) -> Vec<u8> {
    let mut out = Vec::new();
    for (set, at, run) in batch {
        let delivery = &run.delivery;
        for number in [
            u64::from(set.0),
            at.0,
            delivery.consumer.0,
            delivery.first_no,
            delivery.first.0,
            u64::from(delivery.count),
            u64::from(delivery.size),
            u64::from(delivery.redelivered),
            u64::from(delivery.acquired),
            u64::from(delivery.failed),
            u64::from(run.receives),
            run.first.0,
        ] {
            out.put_varint(number);
        }
    }
    out
}

fn decode(encoded: &[u8]) -> Result<ReceivedBatch, Truncated> {
    let (mut reader, mut batch) = (Reader::new(encoded), Vec::new());
    let to_u32 = |number: u64| u32::try_from(number).map_err(|_| Truncated);
    while !reader.is_empty() {
        let (set, at) = (
            SetId(to_u32(reader.varint()?)?),
            Timestamp(reader.varint()?),
        );
        let delivery = Delivery {
            consumer: ConsumerId(reader.varint()?),
            first_no: reader.varint()?,
            first: Position(reader.varint()?),
            count: to_u32(reader.varint()?)?,
            size: to_u32(reader.varint()?)?,
            redelivered: reader.varint()? > 0,
            acquired: to_u32(reader.varint()?)?,
            failed: to_u32(reader.varint()?)?,
            read_ahead: false,
            offset: None,
        };
        let run = ReceivedRun {
            delivery,
            receives: to_u32(reader.varint()?)?,
            first: Timestamp(reader.varint()?),
        };
        batch.push((set, at, run));
    }
    Ok(batch)
}

/// A cache of recent receives, by queue and attempt ID.
#[derive(Debug, Default)]
pub struct ReceiveAttempts(Mutex<AttemptCache>);

#[derive(Debug, Default)]
struct AttemptCache {
    batches: HashMap<AttemptKey, (Instant, Arc<ReceivedBatch>)>,
    /// The keys in insertion order. A key that was inserted again appears twice.
    order: VecDeque<(Instant, AttemptKey)>,
}

impl AttemptCache {
    fn evict(&mut self, now: Instant) {
        while let Some((since, name)) = self.order.front()
            && (self.order.len() > ATTEMPTS_MAX || *since + ATTEMPT_TTL <= now)
        {
            if self.batches.get(name).is_some_and(|(at, _)| at == since) {
                self.batches.remove(name);
            }
            self.order.pop_front();
        }
    }
}

impl ReceiveAttempts {
    pub(crate) fn find(&self, name: &AttemptKey, now: Instant) -> Option<Arc<ReceivedBatch>> {
        let mut known = self.0.lock();
        known.evict(now);
        known.batches.get(name).map(|(_, batch)| Arc::clone(batch))
    }

    /// Stores an attempt that another node served.
    pub fn insert_from_peer(&self, queue: QueueId, attempt: &str, encoded: &[u8]) {
        if let Ok(batch) = decode(encoded) {
            self.insert((queue, attempt.to_owned()), batch, Instant::now());
        }
    }

    pub(crate) fn insert(&self, name: AttemptKey, batch: ReceivedBatch, now: Instant) {
        let mut known = self.0.lock();
        known.order.push_back((now, name.clone()));
        known.batches.insert(name, (now, Arc::new(batch)));
        known.evict(now);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn attempt_from_a_peer_is_decoded_and_stored() {
        let delivery = Delivery {
            consumer: ConsumerId(1 << 50),
            first_no: 7,
            first: Position(1 << 40),
            count: 2,
            size: 3,
            redelivered: true,
            acquired: 4,
            failed: 5,
            read_ahead: false,
            offset: None,
        };
        let run = ReceivedRun {
            delivery,
            receives: 6,
            first: Timestamp(1 << 41),
        };
        let batch = vec![(SetId(1), Timestamp(8), run), (SetId(2), Timestamp(9), run)];
        let attempts = ReceiveAttempts::default();
        attempts.insert_from_peer(QueueId(1), "a", &encode(&batch));
        attempts.insert_from_peer(QueueId(1), "b", &encode(&batch)[1..]);
        let known = |name: &str| attempts.find(&(QueueId(1), name.to_owned()), Instant::now());
        assert_eq!(known("a").as_deref(), Some(&batch));
        assert_eq!(known("b"), None);
    }

    #[test]
    fn attempts_expire_after_their_last_insert_and_are_bounded() {
        let (attempts, begun) = (ReceiveAttempts::default(), Instant::now());
        let name = |name: &str| (QueueId(1), name.to_owned());
        let half = ATTEMPT_TTL / 2;
        let knows = |one, at| attempts.find(&name(one), at).is_some();
        attempts.insert(name("a"), Vec::new(), begun);
        attempts.insert(name("a"), Vec::new(), begun + half);
        assert!(knows("a", begun + half * 2) && !knows("b", begun));
        assert!(!knows("a", begun + half * 3));
        for number in 0..=ATTEMPTS_MAX {
            attempts.insert(name(&number.to_string()), Vec::new(), begun);
        }
        let known = attempts.0.lock();
        assert_eq!(
            (known.batches.len(), known.order.len()),
            (ATTEMPTS_MAX, ATTEMPTS_MAX)
        );
    }
}
