//! The QoS 2 exchanges that a session has in progress. A persistent session stores them before the client sees their effects.
//!
//! **From the client.** A packet identifier gets a serial number, which is stored before the message is published. Queues drop a message
//! whose serial number they have stored, so a PUBLISH that is sent again to another node arrives once. PUBCOMP follows the stored removal.
//!
//! **To the client.** A message's packet identifier is stored before its PUBLISH is sent. After PUBREC, the message is stored as received
//! before it is acknowledged in its queue, and it stays so until that acknowledgement is committed. A redelivery is then not sent again.

use std::collections::{BTreeMap, VecDeque};

use bytes::{BufMut, Bytes};

use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_client::SourceSequence;

/// QoS 2 uses the packet identifiers up to this one, and QoS 1 those above it.
pub const QOS_2_IDS: u16 = 0x7fff;
/// Queues remember 65,536 serial numbers for each source, so sessions are spread over several sources.
const SERIAL_SOURCES: u64 = 8;
const FIRST_SOURCE: u128 = u128::from_be_bytes(*b"leveret mqtt\0\0\0\0");

/// Returns the identity by which queues recognise the message with this serial number.
pub fn sequence_of(number: u64) -> SourceSequence {
    SourceSequence {
        source: FIRST_SOURCE + u128::from(number % SERIAL_SOURCES),
        number,
    }
}

/// A message from the client that it has not released yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InboundFlow {
    pub serial: u64,
    /// Whether every queue has confirmed it.
    pub is_stored: bool,
    /// Whether this connection has published it. This is not stored.
    pub is_attempted: bool,
}

/// The retained messages that a subscription has not received yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainedPosition {
    pub filter: Box<str>,
    /// The first topic whose message is not acknowledged.
    pub topic: String,
    /// The number of messages from that topic on that have been sent.
    pub sent: usize,
}

/// A message to the client that it has not completed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutboundFlow {
    /// The PUBLISH may have been sent. Only the messages of a persistent session have an identity.
    Sent(Option<SourceSequence>),
    /// The client has received it, and PUBREL may have been sent.
    Released,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Qos2Flows {
    pub inbound: BTreeMap<u16, InboundFlow>,
    pub outbound: BTreeMap<u16, OutboundFlow>,
    /// Messages that the client has received and that may still be in their queue, oldest first.
    pub received: VecDeque<SourceSequence>,
    pub retained: Vec<RetainedPosition>,
    last_id: u16,
}

/// Returns whether two identities name the same message. A restore changes the upper 32 bits of every source, and keeps the messages.
pub fn is_same_message(one: SourceSequence, other: SourceSequence) -> bool {
    one.number == other.number && one.source << 32 == other.source << 32
}

fn put_message(out: &mut Vec<u8>, message: SourceSequence) {
    out.put_u128_le(message.source);
    out.put_varint(message.number);
}

fn get_message(reader: &mut Reader<'_>) -> Result<SourceSequence, Truncated> {
    Ok(SourceSequence {
        source: u128::from(reader.u64()?) | u128::from(reader.u64()?) << 64,
        number: reader.varint()?,
    })
}

impl Qos2Flows {
    /// Returns the next unused packet identifier for a message to the client.
    pub fn free_id(&mut self) -> Option<u16> {
        let mut ids = (self.last_id + 1..=QOS_2_IDS).chain(1..=self.last_id);
        self.last_id = ids.find(|id| !self.outbound.contains_key(id))?;
        Some(self.last_id)
    }

    /// Returns the packet identifier that a message was sent with.
    pub fn id_of(&self, message: SourceSequence) -> Option<u16> {
        let is_sent = |flow: &OutboundFlow| matches!(flow, OutboundFlow::Sent(Some(sent)) if is_same_message(*sent, message));
        self.outbound
            .iter()
            .find(|(_, flow)| is_sent(flow))
            .map(|(id, _)| *id)
    }

    /// Returns whether the client has received a message that is still in its queue.
    pub fn has_received(&self, message: SourceSequence) -> bool {
        let mut received = self.received.iter();
        received.any(|one| is_same_message(*one, message))
    }

    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        for count in [
            self.last_id.into(),
            self.inbound.len(),
            self.outbound.len(),
            self.received.len(),
        ] {
            out.put_varint(count as u64);
        }
        for (id, flow) in &self.inbound {
            out.put_u16_le(*id);
            out.put_u64_le(flow.serial);
            out.put_flag(flow.is_stored);
        }
        for (id, flow) in &self.outbound {
            out.put_u16_le(*id);
            out.put_flag(matches!(flow, OutboundFlow::Sent(Some(_))));
            if let OutboundFlow::Sent(Some(message)) = flow {
                put_message(&mut out, *message);
            }
        }
        self.received
            .iter()
            .for_each(|message| put_message(&mut out, *message));
        for position in &self.retained {
            out.put_blob(position.filter.as_bytes());
            out.put_blob(position.topic.as_bytes());
            out.put_varint(position.sent as u64);
        }
        out.into()
    }

    /// A message without an identity cannot be sent again, so its exchange continues with PUBREL.
    pub fn decode(bytes: &[u8]) -> Result<Self, Truncated> {
        let reader = &mut Reader::new(bytes);
        let mut flows = Self {
            last_id: reader.varint()?.min(QOS_2_IDS.into()) as u16,
            ..Self::default()
        };
        let (inbound, outbound, received) = (reader.varint()?, reader.varint()?, reader.varint()?);
        for _ in 0..inbound {
            flows.inbound.insert(
                reader.u16()?,
                InboundFlow {
                    serial: reader.u64()?,
                    is_stored: reader.flag()?,
                    is_attempted: false,
                },
            );
        }
        for _ in 0..outbound {
            let id = reader.u16()?;
            flows.outbound.insert(
                id,
                if reader.flag()? {
                    OutboundFlow::Sent(Some(get_message(reader)?))
                } else {
                    OutboundFlow::Released
                },
            );
        }
        flows.received = (0..received)
            .map(|_| get_message(reader))
            .collect::<Result<_, _>>()?;

        while !reader.is_empty() {
            flows.retained.push(RetainedPosition {
                filter: reader.text()?.into(),
                topic: reader.text()?,
                sent: reader.varint()? as usize,
            });
        }
        Ok(flows)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn flows_survive_their_encoding_and_identifiers_wrap_around_those_in_use() {
        let message = SourceSequence {
            source: u128::MAX - 1,
            number: 7,
        };
        let mut flows = Qos2Flows {
            last_id: QOS_2_IDS,
            received: [message].into(),
            retained: vec![RetainedPosition {
                filter: "a/#".into(),
                topic: "a/b".into(),
                sent: 2,
            }],
            ..Qos2Flows::default()
        };
        flows.inbound.insert(
            9,
            InboundFlow {
                serial: 3,
                is_stored: true,
                is_attempted: false,
            },
        );
        flows.outbound.extend([
            (1, OutboundFlow::Sent(Some(message))),
            (2, OutboundFlow::Released),
        ]);
        assert_eq!(Qos2Flows::decode(&flows.encode()), Ok(flows.clone()));
        assert_eq!((flows.free_id(), flows.id_of(message)), (Some(3), Some(1)));
        let with_source = |source| SourceSequence { source, ..message };
        let restored = with_source(message.source ^ 0xdead_beef << 96);
        assert!(flows.id_of(restored) == Some(1) && flows.has_received(restored));
        let in_other_set = with_source(message.source ^ 1 << 64);
        assert!(flows.id_of(in_other_set).is_none() && !flows.has_received(in_other_set));
    }
}
