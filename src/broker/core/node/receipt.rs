//! Receipts: tokens that let any client settle or extend a lease, from any connection and any node.
//!
//! A worker can hand a job on, or lose its connection, and the message can still be settled hours later. A receipt identifies the lease
//! (broker set, queue, consumer and delivery number), is signed with the cluster's key, and is encoded as base64url. The delivery number is
//! the lease's fencing token: using the receipt of an ended lease changes nothing and is reported as a failure.
//!
//! A delivery carries its receipt in `x-receipt-handle` if the consumer or the queue requests it. An AMQP client uses a receipt by
//! publishing it to [`RECEIPTS_EXCHANGE`]. An ack means success, and a nack means that the lease had already ended.
//!
//! A channel may still settle the latest delivery tags that were settled by receipt. That has no effect.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::coding::{Reader, Writer};
use leveret_base::limits::VISIBILITY_TIMEOUT_MS_MAX;
use leveret_base::{
    BrokerError, ConsumerId, ErrorCode, Millis, Position, QueueId, SetId, Timestamp,
};
use leveret_client::Lease;
use leveret_control::Cluster;
use leveret_queue::set::{Command, Outcome, ReceiptClaim};
use leveret_topology::{Permission, Principal, Resource};

use crate::node::Broker;
use crate::rules::answers::channel_error;

/// The exchange to which clients publish receipts.
pub(crate) const RECEIPTS_EXCHANGE: &str = "amq.receipts";

pub(crate) const HEADER: &str = "x-receipt-handle";

const VERSION: u8 = 1;

/// The format version of a receipt that includes a claim.
const VERSION_CLAIMED: u8 = 2;

const SIGNATURE_BYTES: usize = 16;

/// A version byte, seven varints and the signature.
const RECEIPT_BYTES_MAX: usize = 1 + 7 * 10 + SIGNATURE_BYTES;

/// The content of a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Receipt {
    pub set: SetId,
    pub queue: QueueId,
    pub lease: Lease,
    /// The position and receive time of a message that was received without a connection.
    pub claim: Option<ReceiptClaim>,
    /// The [key](leveret_topology::PartitionKeys) of its partition, which may have left `set`.
    pub key: SetId,
}

impl Receipt {
    /// Creates the receipt for a delivery to a consumer.
    pub fn new(set: SetId, queue: QueueId, lease: Lease) -> Self {
        Self {
            set,
            queue,
            lease,
            claim: None,
            key: set,
        }
    }

    /// Returns the broker set that holds the lease, and the command that settles or extends it.
    pub fn command(self, node: &Broker, outcome: Outcome) -> (SetId, Command) {
        let Self {
            set,
            queue,
            lease: Lease { consumer, no },
            claim,
            key,
        } = self;
        let command = Command::SettleByReceipt {
            consumer,
            no,
            outcome,
            claim,
        };
        let present = node
            .topology()
            .read(|topology| Some(topology.queue_by_id(queue)?.keys.set_of(key)));
        match node.present_set(queue, present.unwrap_or(set)) {
            present if present != set => (present, command.after_move_from(set, queue)),
            _ => (set, command),
        }
    }

    /// Returns the signed text that is sent to the client.
    pub fn to_signed_string(mut self, cluster: &Cluster) -> String {
        let key = cluster
            .topology()
            .read(|topology| Some(topology.queue_by_id(self.queue)?.keys.key_in(self.set)));
        self.key = key.unwrap_or(self.set);
        self.encode(|bytes| cluster.secrets().seal(bytes))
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
        if self.key != self.set {
            bytes.put_varint(self.key.0.into());
        }
        let signature = sign(&bytes);
        bytes.extend_from_slice(&signature);
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decodes a receipt. Returns `None` if the text is not a valid receipt of this cluster.
    fn decode(text: &[u8], is_signed: impl Fn(&[u8], &[u8]) -> bool) -> Option<Self> {
        let mut bytes = [0; RECEIPT_BYTES_MAX];
        let size = URL_SAFE_NO_PAD
            .decode_slice(text.trim_ascii(), &mut bytes)
            .ok()?;
        let (bytes, signature) = bytes[..size].split_last_chunk::<SIGNATURE_BYTES>()?;
        if !is_signed(bytes, signature) {
            return None;
        }
        let mut reader = Reader::new(bytes);
        let version = reader.u8().ok()?;
        let mut number = || reader.varint().ok();
        let set = number()?;
        Some(Self {
            set: SetId(u32::try_from(set).ok()?),
            queue: QueueId(number()?),
            lease: Lease {
                consumer: ConsumerId(number()?),
                no: number()?,
            },
            claim: match version {
                VERSION => None,
                VERSION_CLAIMED => Some(ReceiptClaim {
                    position: Position(number()?),
                    at: Timestamp(number()?),
                }),
                _ => return None,
            },
            key: SetId(u32::try_from(number().unwrap_or(set)).ok()?),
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

/// Returns a receipt that the user may use, or `None` if its queue no longer exists.
///
/// If `expected_queue` is set, the caller has already checked read permission on it, and a receipt for any other queue is refused.
pub(crate) fn check_receipt(
    node: &Broker,
    user: &Principal,
    receipt: &[u8],
    expected_queue: Option<QueueId>,
) -> Result<Option<Receipt>, BrokerError> {
    let receipt = parse_receipt(node, receipt)?;
    if expected_queue.is_some_and(|queue| queue != receipt.queue) {
        let text = "this receipt handle is another queue's".to_owned();
        return Err(channel_error(ErrorCode::PreconditionFailed, text));
    }
    let queue_exists = expected_queue.is_some()
        || node.cluster.topology().read(|topology| {
            let Some(record) = topology.queue_by_id(receipt.queue) else {
                return Ok(false);
            };
            let queue = Resource::Queue(&record.name);
            topology
                .access(user)
                .check_permission(&record.vhost, queue, Permission::Read)
                .map(|()| true)
        })?;
    Ok(queue_exists.then_some(receipt))
}

/// Decodes and verifies a receipt.
///
/// # Errors
/// The text is not a valid receipt of this cluster.
pub(crate) fn parse_receipt(node: &Broker, receipt: &[u8]) -> Result<Receipt, BrokerError> {
    Receipt::decode(receipt, |bytes, seal| node.is_valid_seal(bytes, seal)).ok_or_else(|| {
        let text = "this is no receipt handle of this cluster".to_owned();
        channel_error(ErrorCode::PreconditionFailed, text)
    })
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
                at: Timestamp(1 << 41),
            }),
            key: SetId(2),
            ..receipt
        };
        for receipt in [receipt, claimed] {
            assert_only_exact_text_decodes(receipt);
        }
    }

    fn assert_only_exact_text_decodes(receipt: Receipt) {
        let text = receipt.encode(sign);
        assert!(text.len() < 80, "{text}");
        let read = |text: &str| {
            Receipt::decode(text.as_bytes(), |bytes, signature| sign(bytes) == signature)
        };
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
