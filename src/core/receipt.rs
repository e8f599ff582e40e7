//! Receipts: texts by which whoever has one ends or extends a lease, from any connection and any node.
//!
//! Need: a worker hands a job on, or loses its connection, and the message is settled hours later all the same. Shape: what
//! names the lease (its set, queue, consumer and delivery number), under a seal that only this cluster can make, in the letters
//! of URLs. The number is the lease's fencing token: the receipt of a lease that has ended changes nothing, and says so.
//!
//! A delivery carries its receipt where consumer or queue ask for it (`x-receipt-handle`). Over AMQP it is redeemed by a
//! publish to [`EXCHANGE`]: its confirm is "done", its refusal "the lease had ended".
//! Limits: of what was ended by receipt, the last [`REDEEMED_MAX`] delivery tags of a consumer may still be settled by their
//! channel, which changes nothing.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, ProtocolError, RawProperties, ReplyCode};
use leveret_base::coding::{Reader, Writer};
use leveret_base::limits::VISIBILITY_TIMEOUT_MS_MAX;
use leveret_base::{ChannelId, ClusterLevel, ConsumerId, Millis, Position, QueueId, SetId};
use leveret_cluster::Cluster;
use leveret_queue::set::{Claim, Command, Outcome};
use leveret_session::{ChannelAnswer, Lease, PublishRequest};
use leveret_topology::{Permission, Resource};

use super::connection::Connection;
use super::direct::Direct;
use super::node::Node;
use super::queues::soft;
use super::receive::Redeemed;

/// Where receipts are redeemed.
pub(super) const EXCHANGE: &str = "amq.receipts";
const HEADER: &str = "x-receipt-handle";
const VERSION: u8 = 1;
/// With a claim.
const VERSION_CLAIMED: u8 = 2;
const SEAL_BYTES: usize = 16;
/// Its version, six numbers, the seal.
const RECEIPT_BYTES_MAX: usize = 1 + 6 * 10 + SEAL_BYTES;
const REDEEMED_MAX: usize = 10_000;

/// What a receipt names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Receipt {
    pub set: SetId,
    pub queue: QueueId,
    pub lease: Lease,
    /// What more is known of a message that was received without a connection.
    pub claim: Option<Claim>,
}

impl Receipt {
    /// Of a delivery to a consumer.
    pub fn new(set: SetId, queue: QueueId, lease: Lease) -> Self {
        Self {
            set,
            queue,
            lease,
            claim: None,
        }
    }

    /// As whoever has it gets it.
    pub fn sealed(&self, cluster: &Cluster) -> String {
        self.text(|bytes| cluster.seal(bytes))
    }

    fn text(&self, seal: impl Fn(&[u8]) -> [u8; SEAL_BYTES]) -> String {
        let mut bytes = Vec::with_capacity(64);
        bytes.push(match self.claim {
            Some(_) => VERSION_CLAIMED,
            None => VERSION,
        });
        bytes.put_varint(u64::from(self.set.0));
        bytes.put_varint(self.queue.0);
        bytes.put_varint(self.lease.consumer.0);
        bytes.put_varint(self.lease.no);
        if let Some(claim) = self.claim {
            bytes.put_varint(claim.position.0);
            bytes.put_varint(claim.at.0);
        }
        let sealed = seal(&bytes);
        bytes.extend_from_slice(&sealed);
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// What a text names; `None` if it is no receipt of this cluster.
    fn read(text: &[u8], seal: impl Fn(&[u8]) -> [u8; SEAL_BYTES]) -> Option<Self> {
        let mut bytes = [0; RECEIPT_BYTES_MAX];
        let size = URL_SAFE_NO_PAD
            .decode_slice(text.trim_ascii(), &mut bytes)
            .ok()?;
        let (bytes, given) = bytes[..size].split_last_chunk::<SEAL_BYTES>()?;
        let pairs = seal(bytes).into_iter().zip(given);
        if pairs.fold(0, |differs, (a, b)| differs | (a ^ b)) != 0 {
            return None;
        }
        let mut reader = Reader::new(bytes);
        let version = reader.u8().ok()?;
        let mut number = || reader.varint().ok();
        Some(Self {
            set: SetId(u32::try_from(number()?).ok()?),
            queue: QueueId(number()?),
            lease: Lease {
                consumer: ConsumerId(number()?),
                no: number()?,
            },
            claim: match version {
                VERSION => None,
                VERSION_CLAIMED => Some(Claim {
                    position: Position(number()?),
                    at: Millis(number()?),
                }),
                _ => return None,
            },
        })
    }

    /// The properties of a message, with its receipt.
    pub fn add_to(&self, cluster: &Cluster, properties: Bytes) -> Bytes {
        let receipt = AMQPValue::LongString(self.sealed(cluster).into());
        RawProperties(properties)
            .with_headers_set(&[(HEADER, receipt)])
            .0
    }
}

/// What is to become of a lease, as a user says it.
///
/// # Errors
/// The reason, if it is nothing that can.
pub fn outcome(word: &str, visibility: Option<i64>) -> Result<Outcome, String> {
    match (word, visibility) {
        ("ack", _) => Ok(Outcome::Ack),
        ("requeue", _) => Ok(Outcome::Requeue { failed: false }),
        ("reject", _) => Ok(Outcome::Reject),
        ("extend", Some(ms)) => match u64::try_from(ms) {
            Ok(ms) if ms <= VISIBILITY_TIMEOUT_MS_MAX => Ok(Outcome::Extend {
                visibility: Millis(ms),
            }),
            _ => Err(format!(
                "a lease is extended by 0 to {VISIBILITY_TIMEOUT_MS_MAX} ms, not by {ms}"
            )),
        },
        ("extend", None) => Err("it is not said by how much the lease is extended".to_owned()),
        _ => Err(format!(
            "'{word}' is none of ack, requeue, reject and extend"
        )),
    }
}

/// The set a receipt's lease is in, and what ends or extends it. `None`: its queue is gone. A receipt of another queue than
/// `of`, which the user is known to be allowed to read, is refused.
pub(super) fn redeeming(
    node: &Node,
    user: &str,
    receipt: &[u8],
    of: Option<QueueId>,
    outcome: Outcome,
) -> Result<Option<(SetId, Command)>, ProtocolError> {
    let receipt = read(node, receipt)?;
    if of.is_some_and(|queue| queue != receipt.queue) {
        let text = "this receipt handle is another queue's".to_owned();
        return Err(soft(ReplyCode::PreconditionFailed, text));
    }
    let there = of.is_some()
        || node.cluster.topology.read(|topology| {
            let Some(record) = topology.queue_by_id(receipt.queue) else {
                return Ok(false);
            };
            let queue = Resource::Queue(&record.name);
            topology
                .check_permission(user, &record.vhost, queue, Permission::Read)
                .map(|()| true)
        })?;
    let redeem = Command::Redeem {
        consumer: receipt.lease.consumer,
        no: receipt.lease.no,
        outcome,
        claim: receipt.claim,
    };
    Ok(there.then_some((receipt.set, redeem)))
}

/// What a text names.
///
/// # Errors
/// It is no receipt.
fn read(node: &Node, receipt: &[u8]) -> Result<Receipt, ProtocolError> {
    Receipt::read(receipt, |bytes| node.cluster.seal(bytes)).ok_or_else(|| {
        let text = "this is no receipt handle of this cluster".to_owned();
        soft(ReplyCode::PreconditionFailed, text)
    })
}

impl Direct {
    /// The lease a receipt is of: whose, and which.
    ///
    /// # Errors
    /// It is no receipt.
    pub fn lease_of(&self, receipt: &str) -> Result<(ConsumerId, u64), ProtocolError> {
        let lease = read(&self.0.node, receipt.as_bytes())?.lease;
        Ok((lease.consumer, lease.no))
    }

    /// Ends or extends a lease for who has its receipt; false if it had ended before.
    ///
    /// # Errors
    /// As a client would get them: it is no receipt, or the user may not read the queue.
    pub async fn redeem(&self, receipt: &str, outcome: Outcome) -> Result<bool, ProtocolError> {
        let one = [(receipt, outcome)];
        let redeemed = self.redeem_all(None, &one).await;
        let redeemed = redeemed.into_iter().next().transpose()?;
        Ok(redeemed == Some(Redeemed::Done))
    }
}

impl Connection {
    pub(super) fn level(&self) -> ClusterLevel {
        self.node.level()
    }

    /// A publish to [`EXCHANGE`].
    pub(super) fn redeem(
        &mut self,
        channel: ChannelId,
        publish: &PublishRequest,
    ) -> Result<(), ProtocolError> {
        match self.redeeming(publish)? {
            Some((set, command)) => {
                self.publisher.active = true;
                let Some(handle) = self.node.cluster.set(set) else {
                    return Ok(());
                };
                let pushed = handle.outbox().push_from(&self.mailbox, &command);
                if let Some(number) = publish.confirm {
                    let (shared, tx) = (false, false);
                    self.publisher
                        .confirms
                        .wait(set, pushed, channel, number, shared, tx);
                }
                self.touch(set);
            }
            None => {
                if let Some(number) = publish.confirm {
                    self.session.refuse(channel, number);
                }
            }
        }
        Ok(())
    }

    fn redeeming(
        &self,
        publish: &PublishRequest,
    ) -> Result<Option<(SetId, Command)>, ProtocolError> {
        let receipt = match publish.properties.header(HEADER.as_bytes()) {
            Some(AMQPValue::LongString(text)) => text.as_bytes().to_vec(),
            _ => publish.body.parts.concat(),
        };
        let span = publish.properties.header(b"x-visibility-timeout");
        let word = String::from_utf8_lossy(&publish.routing_key);
        let outcome = outcome(&word, span.as_ref().and_then(as_int));
        let outcome = outcome.map_err(|text| soft(ReplyCode::PreconditionFailed, text))?;
        redeeming(&self.node, &self.user, &receipt, None, outcome)
    }

    /// Gives what basic.get took its receipt, if its queue gives any.
    pub(super) fn add_receipt(&self, queue: QueueId, answer: &mut ChannelAnswer) -> Option<Lease> {
        let ChannelAnswer::Got {
            lease: Some(lease),
            properties,
            ..
        } = answer
        else {
            return None;
        };
        let holder = self.consumers.all.get(&lease.consumer);
        let (set, lease) = (holder.filter(|holder| holder.receipts)?.set, *lease);
        let receipt = Receipt::new(set, queue, lease);
        let with_receipt = receipt.add_to(&self.node.cluster, properties.0.clone());
        *properties = RawProperties(with_receipt);
        Some(lease)
    }

    /// A delivery with a receipt has gone out under the channel's last tag.
    pub(super) fn receipted(&mut self, channel: ChannelId, lease: Lease) {
        let tag = self.session.last_tag(channel);
        if let Some(entry) = self.consumers.all.get_mut(&lease.consumer) {
            entry.tags.insert(lease.no, tag);
        }
    }

    /// A lease was ended by somebody with its receipt. Its channel need not settle it, and may.
    pub(super) fn redeemed(&mut self, consumer: ConsumerId, no: u64) {
        self.note_redeemed(consumer, no);
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        entry.redeemed.extend(entry.tags.remove(&no));
        if entry.redeemed.len() > REDEEMED_MAX
            && let Some(tag) = entry.redeemed.pop_front()
        {
            let channel = entry.channel;
            if self.session.forget_delivery(channel, tag) {
                entry.unsettled = entry.unsettled.saturating_sub(1);
            }
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn seal(bytes: &[u8]) -> [u8; SEAL_BYTES] {
        let sum = crc32fast::hash(bytes).to_le_bytes();
        std::array::from_fn(|at| sum[at % 4])
    }

    #[test]
    fn a_receipt_names_its_lease_and_one_that_was_changed_names_none() {
        let lease = Lease {
            consumer: ConsumerId(1 << 50),
            no: 77,
        };
        let receipt = Receipt::new(SetId(3), QueueId(400), lease);
        let claimed = Receipt {
            claim: Some(Claim {
                position: Position::new(1 << 40, 3),
                at: Millis(1 << 41),
            }),
            ..receipt
        };
        for receipt in [receipt, claimed] {
            only_itself_is_read(receipt);
        }
    }

    fn only_itself_is_read(receipt: Receipt) {
        let text = receipt.text(seal);
        assert!(text.len() < 80, "{text}");
        let read = |text: &str| Receipt::read(text.as_bytes(), seal);
        assert_eq!(read(&text), Some(receipt));
        assert_eq!(read(&format!(" {text}\r\n")), Some(receipt));
        for at in 0..text.len() {
            let other = if text.as_bytes()[at] == b'B' {
                "C"
            } else {
                "B"
            };
            let mut changed = text.clone();
            changed.replace_range(at..=at, other);
            assert_eq!(read(&changed), None, "{changed}");
            assert_eq!(read(&text[..at]), None);
        }
    }

    #[test]
    fn what_becomes_of_a_lease_is_said_in_words() {
        assert_eq!(outcome("ack", None), Ok(Outcome::Ack));
        let half_a_day = Millis(43_200_000);
        let extend = Outcome::Extend {
            visibility: half_a_day,
        };
        assert_eq!(outcome("extend", Some(43_200_000)), Ok(extend));
        for (word, span) in [("extend", None), ("extend", Some(-1)), ("delete", None)] {
            assert!(outcome(word, span).is_err(), "{word}");
        }
        assert!(outcome("extend", Some(43_200_001)).is_err());
    }
}
