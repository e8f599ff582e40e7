//! The encoding of MQTT's commands, and of its part of a snapshot.

use bytes::{BufMut, Bytes};

use super::{
    MqttCommand, MqttMessage, MqttSessionChange, MqttSessionRecord, MqttState, MqttWill,
    RetainedLimits,
};
use crate::CodecError;
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{Millis, NodeId, PipeId, QueueId, SessionId, SetId};
use leveret_queue::set::mqtt::OwnerNode;

fn get_bytes(reader: &mut Reader<'_>) -> Result<Bytes, Truncated> {
    reader.blob().map(Bytes::copy_from_slice)
}

fn put_option<B: BufMut, T>(out: &mut B, value: Option<T>, put: impl FnOnce(&mut B, T)) {
    out.put_flag(value.is_some());
    if let Some(value) = value {
        put(out, value);
    }
}

fn get_option<T>(
    reader: &mut Reader<'_>,
    get: impl FnOnce(&mut Reader<'_>) -> Result<T, Truncated>,
) -> Result<Option<T>, Truncated> {
    reader.flag()?.then(|| get(reader)).transpose()
}

fn put_time(out: &mut impl BufMut, time: Option<Millis>) {
    put_option(out, time, |out, time| out.put_varint(time.0));
}

fn get_time(reader: &mut Reader<'_>) -> Result<Option<Millis>, Truncated> {
    get_option(reader, |reader| reader.varint().map(Millis))
}

fn put_node(out: &mut impl BufMut, node: PipeId) {
    out.put_varint(node.node.0);
    out.put_varint(node.incarnation);
}

fn get_node(reader: &mut Reader<'_>) -> Result<PipeId, Truncated> {
    Ok(PipeId {
        node: NodeId(reader.varint()?),
        incarnation: reader.varint()?,
    })
}

fn put_message(out: &mut impl BufMut, message: &MqttMessage) {
    [message.topic.as_bytes(), &message.properties, &message.body]
        .into_iter()
        .for_each(|part| out.put_blob(part));
    put_time(out, message.ttl);
}

fn get_message(reader: &mut Reader<'_>) -> Result<MqttMessage, Truncated> {
    Ok(MqttMessage {
        topic: reader.text()?,
        properties: get_bytes(reader)?,
        body: get_bytes(reader)?,
        ttl: get_time(reader)?,
    })
}

fn put_will<B: BufMut>(out: &mut B, will: &MqttWill) {
    put_message(out, &will.message);
    out.put_blob(will.exchange.as_bytes());
    out.put_blob(will.routing_key.as_bytes());
    out.put_flag(will.retain);
    out.put_varint(will.delay.0);
}

fn get_will(reader: &mut Reader<'_>) -> Result<MqttWill, Truncated> {
    let (message, exchange, routing_key) = (get_message(reader)?, reader.text()?, reader.text()?);
    Ok(MqttWill {
        message,
        exchange,
        routing_key,
        retain: reader.flag()?,
        delay: Millis(reader.varint()?),
    })
}

impl MqttSessionChange {
    fn encode(&self, out: &mut impl BufMut) {
        match self {
            Self::Connect {
                node,
                clean_start,
                expiry,
                will,
            } => {
                out.put_u8(0);
                put_node(out, *node);
                out.put_flag(*clean_start);
                put_time(out, *expiry);
                put_option(out, will.as_deref(), put_will);
            }
            Self::Disconnect {
                expiry,
                discards_will,
                flows,
            } => {
                out.put_u8(1);
                put_time(out, *expiry);
                out.put_flag(*discards_will);
                put_option(out, flows.as_ref(), |out, bytes| out.put_blob(bytes));
            }
            Self::AskOwnerToLeave => out.put_u8(4),
            Self::SaveFlows(flows) => {
                out.put_u8(2);
                out.put_blob(flows);
            }
            Self::Share {
                queue,
                subscription,
            } => {
                out.put_u8(3);
                out.put_blob(queue.as_bytes());
                put_option(out, subscription.as_ref(), |out, bytes| out.put_blob(bytes));
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match reader.u8()? {
            0 => Self::Connect {
                node: get_node(reader)?,
                clean_start: reader.flag()?,
                expiry: get_time(reader)?,
                will: get_option(reader, get_will)?.map(Box::new),
            },
            1 => Self::Disconnect {
                expiry: get_time(reader)?,
                discards_will: reader.flag()?,
                flows: get_option(reader, get_bytes)?,
            },
            4 => Self::AskOwnerToLeave,
            2 => Self::SaveFlows(get_bytes(reader)?),
            3 => Self::Share {
                queue: reader.text()?,
                subscription: get_option(reader, get_bytes)?,
            },
            other => return Err(CodecError::UnknownTag(other)),
        })
    }
}

impl MqttCommand {
    pub(crate) fn encode(&self, out: &mut impl BufMut) {
        match self {
            Self::Session((vhost, client_id), session, change) => {
                out.put_u8(0);
                out.put_blob(vhost.as_bytes());
                out.put_blob(client_id.as_bytes());
                out.put_varint(session.0);
                change.encode(out);
            }
            Self::Retain(vhost, message, limits) => {
                out.put_u8(1);
                out.put_blob(vhost.as_bytes());
                put_message(out, message);
                out.put_varint(limits.messages);
                out.put_varint(limits.bytes);
            }
            Self::Expire => out.put_u8(2),
            Self::CreateShards(vhost, sets) => {
                out.put_u8(4);
                out.put_blob(vhost.as_bytes());
                out.put_varint(sets.len() as u64);
                sets.iter().for_each(|set| out.put_u32_le(set.0));
            }
            Self::OpenShards(vhost, first) => {
                out.put_u8(5);
                out.put_blob(vhost.as_bytes());
                out.put_varint(first.0);
            }
            Self::Share((vhost, client_id), queue, subscription) => {
                out.put_u8(6);
                for text in [vhost, client_id, queue] {
                    out.put_blob(text.as_bytes());
                }
                put_option(out, subscription.as_ref(), |out, bytes| out.put_blob(bytes));
            }
            Self::EndSession((vhost, client_id), before) => {
                out.put_u8(7);
                out.put_blob(vhost.as_bytes());
                out.put_blob(client_id.as_bytes());
                out.put_varint(before.0);
            }
            Self::AddClientId((vhost, client_id)) => {
                out.put_u8(8);
                out.put_blob(vhost.as_bytes());
                out.put_blob(client_id.as_bytes());
            }
            Self::WillsPublished(numbers) => {
                out.put_u8(3);
                out.put_varint(numbers.len() as u64);
                numbers.iter().for_each(|number| out.put_varint(*number));
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(match reader.u8()? {
            0 => Self::Session(
                (reader.text()?, reader.text()?),
                SessionId(reader.varint()?),
                MqttSessionChange::decode(reader)?,
            ),
            1 => Self::Retain(
                reader.text()?,
                get_message(reader)?,
                RetainedLimits {
                    messages: reader.varint()?,
                    bytes: reader.varint()?,
                },
            ),
            2 => Self::Expire,
            4 => Self::CreateShards(
                reader.text()?,
                (0..reader.varint()?)
                    .map(|_| reader.u32().map(SetId))
                    .collect::<Result<_, _>>()?,
            ),
            5 => Self::OpenShards(reader.text()?, QueueId(reader.varint()?)),
            6 => Self::Share(
                (reader.text()?, reader.text()?),
                reader.text()?,
                get_option(reader, get_bytes)?,
            ),
            7 => Self::EndSession((reader.text()?, reader.text()?), QueueId(reader.varint()?)),
            8 => Self::AddClientId((reader.text()?, reader.text()?)),
            3 => Self::WillsPublished(
                (0..reader.varint()?)
                    .map(|_| reader.varint())
                    .collect::<Result<_, _>>()?,
            ),
            other => return Err(CodecError::UnknownTag(other)),
        })
    }
}

fn put_record(out: &mut Vec<u8>, record: &MqttSessionRecord) {
    put_option(out, record.owner, |out, (session, node)| {
        out.put_varint(session.0);
        put_node(out, node.pipe);
    });
    out.put_varint(record.earlier_owners.len() as u64);
    record
        .earlier_owners
        .iter()
        .for_each(|owner| out.put_varint(owner.0));
    out.put_flag(record.is_resumed);
    put_time(out, record.expiry);
    out.put_varint(record.offline_since.0);
    put_option(out, record.will.as_deref(), put_will);
    out.put_blob(&record.flows);
}

fn get_record(reader: &mut Reader<'_>) -> Result<MqttSessionRecord, Truncated> {
    Ok(MqttSessionRecord {
        owner: get_option(reader, |reader| {
            Ok((
                SessionId(reader.varint()?),
                OwnerNode {
                    pipe: get_node(reader)?,
                    closings: 0,
                },
            ))
        })?,
        earlier_owners: (0..reader.varint()?)
            .map(|_| reader.varint().map(SessionId))
            .collect::<Result<_, _>>()?,
        is_resumed: reader.flag()?,
        expiry: get_time(reader)?,
        offline_since: Millis(reader.varint()?),
        will: get_option(reader, get_will)?.map(Box::new),
        flows: get_bytes(reader)?,
        queues: 0,
    })
}

impl MqttState {
    /// Writes nothing for a cluster that has never used MQTT.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let [sessions, retained, _] = self.totals();
        let counts = [
            self.displaced_count,
            self.next_will,
            sessions,
            self.due_wills.len() as u64,
            retained,
        ];
        if counts == [0; 5] {
            return;
        }
        counts.into_iter().for_each(|count| out.put_varint(count));
        for (key @ (vhost, client_id), record) in &self.sessions {
            out.put_blob(vhost.as_bytes());
            out.put_blob(client_id.as_bytes());
            put_record(out, record);
            out.put_varint(self.shared_subscriptions(key).count() as u64);
            for (queue, subscription) in self.shared_subscriptions(key) {
                out.put_blob(queue.as_bytes());
                out.put_blob(subscription);
            }
        }
        for (number, vhost, will) in self.due_wills() {
            out.put_varint(number);
            out.put_blob(vhost.as_bytes());
            put_will(out, will);
        }
        for (vhost, message, expires_at) in self.retained.all() {
            out.put_blob(vhost.as_bytes());
            put_message(out, message);
            put_time(out, expires_at);
        }
    }

    pub(crate) fn decode(&mut self, reader: &mut Reader<'_>) -> Result<(), Truncated> {
        if reader.is_empty() {
            return Ok(());
        }
        self.displaced_count = reader.varint()?;
        self.next_will = reader.varint()?;
        let (sessions, wills, retained) = (reader.varint()?, reader.varint()?, reader.varint()?);
        for _ in 0..sessions {
            let (key, record) = ((reader.text()?, reader.text()?), get_record(reader)?);
            for _ in 0..reader.varint()? {
                self.shared
                    .join(&key, reader.text()?, get_bytes(reader)?, QueueId(0));
            }
            self.put(key, record);
        }
        for _ in 0..wills {
            self.due_wills
                .insert(reader.varint()?, (reader.text()?, get_will(reader)?));
        }
        for _ in 0..retained {
            self.retained
                .insert(reader.text()?, get_message(reader)?, get_time(reader)?);
        }
        Ok(())
    }
}
