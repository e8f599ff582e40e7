//! Receipts: tokens that let any client settle or extend a lease, from any connection and any node.
//!
//! A worker can hand a job on, or lose its connection, and the message can still be settled hours later. A receipt identifies the lease
//! (broker set, queue, consumer and delivery number), is signed with the cluster's key, and is encoded as base64url. The delivery number is
//! the lease's fencing token: using the receipt of an ended lease changes nothing and is reported as a failure.
//!
//! A delivery carries its receipt in `x-receipt-handle` if the consumer or the queue requests it. An AMQP client uses a receipt by
//! publishing it to [`RECEIPTS_EXCHANGE`]. An ack means success, and a nack means that the lease had already ended.
//!
//! A channel may still settle the last [`SETTLED_TAGS_MAX`] delivery tags per consumer that were settled by receipt. That has no effect.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::coding::{Reader, Writer};
use leveret_base::limits::VISIBILITY_TIMEOUT_MS_MAX;
use leveret_base::{
    BrokerError, ChannelId, ClusterLevel, ConsumerId, ErrorCode, Millis, Position, QueueId, SetId,
};
use leveret_client::{ChannelAnswer, Lease, PublishRequest};
use leveret_cluster::Cluster;
use leveret_queue::set::{Command, Outcome, ReceiptClaim};
use leveret_topology::{Permission, Principal, Resource};

use super::connection::Connection;
use super::direct::DirectClient;
use super::node::Broker;
use super::queues::channel_error;
use super::receive::ReceiptResult;

/// The exchange to which clients publish receipts.
pub(super) const RECEIPTS_EXCHANGE: &str = "amq.receipts";
const HEADER: &str = "x-receipt-handle";
const VERSION: u8 = 1;
/// The format version of a receipt that includes a claim.
const VERSION_CLAIMED: u8 = 2;
const SIGNATURE_BYTES: usize = 16;
/// A version byte, six varints and the signature.
const RECEIPT_BYTES_MAX: usize = 1 + 6 * 10 + SIGNATURE_BYTES;
const SETTLED_TAGS_MAX: usize = 10_000;

/// The content of a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Receipt {
    pub set: SetId,
    pub queue: QueueId,
    pub lease: Lease,
    /// The position and receive time of a message that was received without a connection.
    pub claim: Option<ReceiptClaim>,
}

impl Receipt {
    /// Creates the receipt for a delivery to a consumer.
    pub fn new(set: SetId, queue: QueueId, lease: Lease) -> Self {
        Self {
            set,
            queue,
            lease,
            claim: None,
        }
    }

    /// Returns the signed text that is sent to the client.
    pub fn to_signed_string(self, cluster: &Cluster) -> String {
        self.encode(|bytes| cluster.seal(bytes))
    }

    fn encode(&self, sign: impl Fn(&[u8]) -> [u8; SIGNATURE_BYTES]) -> String {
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
        let signature = sign(&bytes);
        bytes.extend_from_slice(&signature);
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decodes a receipt. Returns `None` if the text is not a valid receipt of this cluster.
    fn decode(text: &[u8], sign: impl Fn(&[u8]) -> [u8; SIGNATURE_BYTES]) -> Option<Self> {
        let mut bytes = [0; RECEIPT_BYTES_MAX];
        let size = URL_SAFE_NO_PAD
            .decode_slice(text.trim_ascii(), &mut bytes)
            .ok()?;
        let (bytes, signature) = bytes[..size].split_last_chunk::<SIGNATURE_BYTES>()?;
        let pairs = sign(bytes).into_iter().zip(signature);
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
                VERSION_CLAIMED => Some(ReceiptClaim {
                    position: Position(number()?),
                    at: Millis(number()?),
                }),
                _ => return None,
            },
        })
    }

    /// Returns the properties with the receipt header added.
    pub fn add_to(&self, cluster: &Cluster, properties: Bytes) -> Bytes {
        let receipt = AMQPValue::LongString(self.to_signed_string(cluster).into());
        RawProperties(properties)
            .with_headers_set(&[(HEADER, receipt)])
            .0
    }
}

/// Parses the outcome that a user requests for a lease.
///
/// # Errors
/// The action is unknown, or the duration of an extension is missing or out of range.
pub fn parse_outcome(action: &str, visibility: Option<i64>) -> Result<Outcome, String> {
    match (action, visibility) {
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
        ("extend", None) => Err("extending a lease requires a duration".to_owned()),
        _ => Err(format!(
            "'{action}' is none of ack, requeue, reject and extend"
        )),
    }
}

/// Returns the broker set that holds a receipt's lease, and the command that settles or extends it. Returns `None` if the queue no longer
/// exists.
///
/// If `expected_queue` is set, the caller has already checked read permission on it, and a receipt for any other queue is refused.
pub(super) fn receipt_command(
    node: &Broker,
    user: &Principal,
    receipt: &[u8],
    expected_queue: Option<QueueId>,
    outcome: Outcome,
) -> Result<Option<(SetId, Command)>, BrokerError> {
    let receipt = parse_receipt(node, receipt)?;
    if expected_queue.is_some_and(|queue| queue != receipt.queue) {
        let text = "this receipt handle is another queue's".to_owned();
        return Err(channel_error(ErrorCode::PreconditionFailed, text));
    }
    let queue_exists = expected_queue.is_some()
        || node.cluster.topology.read(|topology| {
            let Some(record) = topology.queue_by_id(receipt.queue) else {
                return Ok(false);
            };
            let queue = Resource::Queue(&record.name);
            topology
                .check_permission(user, &record.vhost, queue, Permission::Read)
                .map(|()| true)
        })?;
    let command = Command::SettleByReceipt {
        consumer: receipt.lease.consumer,
        no: receipt.lease.no,
        outcome,
        claim: receipt.claim,
    };
    Ok(queue_exists.then_some((receipt.set, command)))
}

/// Decodes and verifies a receipt.
///
/// # Errors
/// The text is not a valid receipt of this cluster.
fn parse_receipt(node: &Broker, receipt: &[u8]) -> Result<Receipt, BrokerError> {
    Receipt::decode(receipt, |bytes| node.cluster.seal(bytes)).ok_or_else(|| {
        let text = "this is no receipt handle of this cluster".to_owned();
        channel_error(ErrorCode::PreconditionFailed, text)
    })
}

impl DirectClient {
    /// Returns the consumer and delivery number of a receipt's lease.
    ///
    /// # Errors
    /// The receipt is invalid.
    pub fn lease_of(&self, receipt: &str) -> Result<(ConsumerId, u64), BrokerError> {
        let lease = parse_receipt(&self.0.node, receipt.as_bytes())?.lease;
        Ok((lease.consumer, lease.no))
    }

    /// Settles or extends a lease by its receipt. Returns false if the lease had already ended.
    ///
    /// # Errors
    /// As for an AMQP client: the receipt is invalid, or the user may not read the queue.
    pub async fn settle_by_receipt(
        &self,
        receipt: &str,
        outcome: Outcome,
    ) -> Result<bool, BrokerError> {
        let receipts = [(receipt, outcome)];
        let results = self.settle_by_receipts(None, &receipts).await;
        let results = results.into_iter().next().transpose()?;
        Ok(results == Some(ReceiptResult::Done))
    }
}

impl Connection {
    pub(super) fn level(&self) -> ClusterLevel {
        self.node.level()
    }

    /// Handles a publish to [`RECEIPTS_EXCHANGE`].
    pub(super) fn publish_receipt(
        &mut self,
        channel: ChannelId,
        publish: &PublishRequest,
    ) -> Result<(), BrokerError> {
        match self.command_for_receipt_publish(publish)? {
            Some((set, command)) => {
                self.context.publisher.active = true;
                let Some(handle) = self.node.cluster.set(set) else {
                    return Ok(());
                };
                let pushed = handle.outbox().push_from(&self.context.mailbox, &command);
                if let Some(number) = publish.confirm {
                    let (shared, tx) = (false, false);
                    self.context
                        .publisher
                        .confirms
                        .add(set, pushed, channel, number, shared, tx);
                }
                self.context.mark_for_flush(set);
            }
            None => {
                if let Some(number) = publish.confirm {
                    self.frontend.nack_publish(channel, number);
                }
            }
        }
        Ok(())
    }

    fn command_for_receipt_publish(
        &self,
        publish: &PublishRequest,
    ) -> Result<Option<(SetId, Command)>, BrokerError> {
        let receipt = match publish.properties.header(HEADER.as_bytes()) {
            Some(AMQPValue::LongString(text)) => text.as_bytes().to_vec(),
            _ => publish.body.parts.concat(),
        };
        let visibility = publish.properties.header(b"x-visibility-timeout");
        let action = String::from_utf8_lossy(&publish.routing_key);
        let outcome = parse_outcome(&action, visibility.as_ref().and_then(as_int));
        let outcome = outcome.map_err(|text| channel_error(ErrorCode::PreconditionFailed, text))?;
        receipt_command(
            &self.node,
            &self.context.caller.user,
            &receipt,
            None,
            outcome,
        )
    }

    /// Adds a receipt to the result of a `basic.get`, if the queue issues receipts.
    pub(super) fn add_receipt(&self, queue: QueueId, answer: &mut ChannelAnswer) -> Option<Lease> {
        let ChannelAnswer::GetOk {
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

    /// Remembers the delivery tag of the message that was just sent with a receipt.
    pub(super) fn remember_receipt_tag(&mut self, channel: ChannelId, lease: Lease) {
        let tag = self.frontend.last_tag(channel);
        if let Some(entry) = self.consumers.all.get_mut(&lease.consumer) {
            entry.tags.insert(lease.no, tag);
        }
    }

    /// Handles a lease that was settled by its receipt. The channel may still settle it, but does not have to.
    pub(super) fn on_settled_by_receipt(&mut self, consumer: ConsumerId, no: u64) {
        self.record_settled_by_receipt(consumer, no);
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        entry.settled_by_receipt.extend(entry.tags.remove(&no));
        if entry.settled_by_receipt.len() > SETTLED_TAGS_MAX
            && let Some(tag) = entry.settled_by_receipt.pop_front()
        {
            let channel = entry.channel;
            if self.frontend.forget_delivery(channel, tag) {
                entry.unsettled = entry.unsettled.saturating_sub(1);
            }
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn sign(bytes: &[u8]) -> [u8; SIGNATURE_BYTES] {
        let sum = crc32fast::hash(bytes).to_le_bytes();
        std::array::from_fn(|at| sum[at % 4])
    }

    #[test]
    fn receipt_round_trips_and_altered_receipt_is_rejected() {
        let lease = Lease {
            consumer: ConsumerId(1 << 50),
            no: 77,
        };
        let receipt = Receipt::new(SetId(3), QueueId(400), lease);
        let claimed = Receipt {
            claim: Some(ReceiptClaim {
                position: Position::new(1 << 40, 3),
                at: Millis(1 << 41),
            }),
            ..receipt
        };
        for receipt in [receipt, claimed] {
            assert_only_exact_text_decodes(receipt);
        }
    }

    fn assert_only_exact_text_decodes(receipt: Receipt) {
        let text = receipt.encode(sign);
        assert!(text.len() < 80, "{text}");
        let read = |text: &str| Receipt::decode(text.as_bytes(), sign);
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
    fn outcome_is_parsed_from_its_name() {
        assert_eq!(parse_outcome("ack", None), Ok(Outcome::Ack));
        let half_a_day = Millis(43_200_000);
        let extend = Outcome::Extend {
            visibility: half_a_day,
        };
        assert_eq!(parse_outcome("extend", Some(43_200_000)), Ok(extend));
        for (action, visibility) in [("extend", None), ("extend", Some(-1)), ("delete", None)] {
            assert!(parse_outcome(action, visibility).is_err(), "{action}");
        }
        assert!(parse_outcome("extend", Some(43_200_001)).is_err());
    }
}
