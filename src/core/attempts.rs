//! Receives that may be asked for again: whoever lost the answer gets the same messages, with the same receipts.
//!
//! Need: a program's connection breaks while it receives; without this the groups of what it never saw would wait until its leases end.
//! Shape: every node remembers what each gave to whom, for who asks again may do so elsewhere; it renews the leases, and if all of them
//! still run it reads the messages anew. Limits: [`KEPT`] receives, each for [`KEPT_FOR`]. A node that starts, or does not hear of one,
//! takes a repeat for a receive like any. Not here: how nodes tell each other.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::direct::Direct;
use super::receive::{Receive, Received};
use leveret_amqp::ProtocolError;
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{ConsumerId, HashMap, Millis, Position, QueueId, SetId};
use leveret_queue::set::{Claim, Command, Delivery, Outcome, ReceivedRun, Reply};
use leveret_topology::QueueRecord;
use parking_lot::Mutex;

const KEPT: usize = 10_000;
/// Amazon's time for a repeat.
const KEPT_FOR: Duration = Duration::from_secs(300);

/// Messages that were given together: where, when by the set's clock, and their leases.
pub(super) type Gift = Vec<(SetId, Millis, ReceivedRun)>;
type Name = (QueueId, String);

/// A gift as other nodes are told of it.
fn encode(gift: &Gift) -> Vec<u8> {
    let mut out = Vec::new();
    for (set, at, run) in gift {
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

fn decode(told: &[u8]) -> Result<Gift, Truncated> {
    let (mut reader, mut gift) = (Reader::new(told), Vec::new());
    let small = |number: u64| u32::try_from(number).map_err(|_| Truncated);
    while !reader.is_empty() {
        let (set, at) = (SetId(small(reader.varint()?)?), Millis(reader.varint()?));
        let delivery = Delivery {
            consumer: ConsumerId(reader.varint()?),
            first_no: reader.varint()?,
            first: Position(reader.varint()?),
            count: small(reader.varint()?)?,
            size: small(reader.varint()?)?,
            redelivered: reader.varint()? > 0,
            acquired: small(reader.varint()?)?,
            failed: small(reader.varint()?)?,
            ahead: false,
            offset: None,
        };
        let run = ReceivedRun {
            delivery,
            receives: small(reader.varint()?)?,
            first: Millis(reader.varint()?),
        };
        gift.push((set, at, run));
    }
    Ok(gift)
}

/// See the module's head.
#[derive(Debug, Default)]
pub struct Attempts(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    gifts: HashMap<Name, (Instant, Arc<Gift>)>,
    /// In their order; one that was given anew stands here twice.
    order: VecDeque<(Instant, Name)>,
}

impl Known {
    fn forget(&mut self, now: Instant) {
        while let Some((since, name)) = self.order.front()
            && (self.order.len() > KEPT || *since + KEPT_FOR <= now)
        {
            if self.gifts.get(name).is_some_and(|(at, _)| at == since) {
                self.gifts.remove(name);
            }
            self.order.pop_front();
        }
    }
}

impl Attempts {
    fn find(&self, name: &Name, now: Instant) -> Option<Arc<Gift>> {
        let mut known = self.0.lock();
        known.forget(now);
        known.gifts.get(name).map(|(_, gift)| Arc::clone(gift))
    }

    /// Remembers what another node gave.
    pub fn learn(&self, queue: QueueId, attempt: &str, told: &[u8]) {
        if let Ok(gift) = decode(told) {
            self.keep((queue, attempt.to_owned()), gift, Instant::now());
        }
    }

    fn keep(&self, name: Name, gift: Gift, now: Instant) {
        let mut known = self.0.lock();
        known.order.push_back((now, name.clone()));
        known.gifts.insert(name, (now, Arc::new(gift)));
        known.forget(now);
    }
}

impl Direct {
    /// As [`Self::receive`], but whoever asks again under the same name gets what it was given before, if nothing became of that.
    /// `tell` gets what other nodes are to [learn](Attempts::learn).
    ///
    /// # Errors
    /// As a client would get them.
    pub async fn receive_as(
        &self,
        attempt: &str,
        queue: &QueueRecord,
        wish: &Receive,
        tell: impl FnOnce(Vec<u8>),
    ) -> Result<Vec<Received>, ProtocolError> {
        let attempts = &self.0.node.attempts;
        let name = (queue.id, attempt.to_owned());
        if let Some(gift) = attempts.find(&name, Instant::now())
            && self.renew(&gift, wish).await?
        {
            return self.read_again(queue, &gift).await;
        }
        let (received, gift) = self.receive_gift(&queue.name, wish).await?;
        if !received.is_empty() {
            tell(encode(&gift));
            attempts.keep(name, gift, Instant::now());
        }
        Ok(received)
    }

    /// Lets leases run from now on; whether all of them still did.
    async fn renew(&self, gift: &Gift, wish: &Receive) -> Result<bool, ProtocolError> {
        let mut asked = Vec::new();
        for (set, at, run) in gift {
            let usual = wish.visibility.unwrap_or_default();
            for slot in 0..run.delivery.count {
                let redeem = Command::Redeem {
                    consumer: run.delivery.consumer,
                    no: run.delivery.first_no + u64::from(slot),
                    outcome: Outcome::Extend { visibility: usual },
                    claim: Some(Claim {
                        position: run.delivery.first.plus(slot),
                        at: *at,
                    }),
                };
                asked.push(self.0.set(*set)?.asking(&redeem));
            }
        }
        let mut all = true;
        for asked in asked {
            all &= asked.answer_once().await? == Reply::Done;
        }
        Ok(all)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn other_nodes_learn_what_was_given() {
        let delivery = Delivery {
            consumer: ConsumerId(1 << 50),
            first_no: 7,
            first: Position(1 << 40),
            count: 2,
            size: 3,
            redelivered: true,
            acquired: 4,
            failed: 5,
            ahead: false,
            offset: None,
        };
        let run = ReceivedRun {
            delivery,
            receives: 6,
            first: Millis(1 << 41),
        };
        let gift = vec![(SetId(1), Millis(8), run), (SetId(2), Millis(9), run)];
        let attempts = Attempts::default();
        attempts.learn(QueueId(1), "a", &encode(&gift));
        attempts.learn(QueueId(1), "b", &encode(&gift)[1..]);
        let known = |name: &str| attempts.find(&(QueueId(1), name.to_owned()), Instant::now());
        assert_eq!(known("a").as_deref(), Some(&gift));
        assert_eq!(known("b"), None);
    }

    #[test]
    fn what_was_given_is_known_for_five_minutes_and_the_last_counts() {
        let (attempts, begun) = (Attempts::default(), Instant::now());
        let name = |name: &str| (QueueId(1), name.to_owned());
        let half = KEPT_FOR / 2;
        let knows = |one, at| attempts.find(&name(one), at).is_some();
        attempts.keep(name("a"), Vec::new(), begun);
        attempts.keep(name("a"), Vec::new(), begun + half);
        assert!(knows("a", begun + half * 2) && !knows("b", begun));
        assert!(!knows("a", begun + half * 3));
        for number in 0..=KEPT {
            attempts.keep(name(&number.to_string()), Vec::new(), begun);
        }
        let known = attempts.0.lock();
        assert_eq!((known.gifts.len(), known.order.len()), (KEPT, KEPT));
    }
}
