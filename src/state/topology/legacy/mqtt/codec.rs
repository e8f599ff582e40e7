//! The part of a snapshot that has MQTT's state of feature level 6.

use bytes::Bytes;

use super::LegacyMqttState;
use crate::mqtt::SharedSubscriptions;
use leveret_base::coding::{CodecError, Format, Maybe, Plain, Reader, Stored, Writer};
use leveret_base::{QueueId, fields};
use leveret_queue::set::mqtt::{MqttSessionRecord, OwnerNode};

/// A session in the topology lacks the fields that only a shard uses.
struct TopologyFormat;

fields!(TopologyFormat for MqttSessionRecord {
    owner as Maybe<(Plain, TopologyFormat)>,
    earlier_owners,
    is_resumed,
    expiry,
    offline_since,
    will,
    flows,
} + { queues });
fields!(TopologyFormat for OwnerNode { pipe } + { closings });

impl LegacyMqttState {
    /// Writes nothing for a cluster that has never used MQTT.
    pub(crate) fn encode(&self, shared: &SharedSubscriptions, out: &mut Vec<u8>) {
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
        counts.iter().for_each(|count| count.put(out));
        for (key, record) in &self.sessions {
            key.put(out);
            TopologyFormat::put(record, out);
            shared.of_session(key).count().put(out);
            for (queue, subscription) in shared.of_session(key) {
                out.put_blob(queue.as_bytes());
                out.put_blob(subscription);
            }
        }
        for (number, will) in &self.due_wills {
            number.put(out);
            will.put(out);
        }
        for (vhost, message, expires_at) in self.retained.all() {
            out.put_blob(vhost.as_bytes());
            message.put(out);
            expires_at.put(out);
        }
    }

    pub(crate) fn decode(
        &mut self,
        shared: &mut SharedSubscriptions,
        reader: &mut Reader<'_>,
    ) -> Result<(), CodecError> {
        if reader.is_empty() {
            return Ok(());
        }
        (self.displaced_count, self.next_will) = Stored::get(reader)?;
        let (sessions, wills, retained): (u64, u64, u64) = Stored::get(reader)?;
        for _ in 0..sessions {
            let (key, record) = <(Plain, TopologyFormat)>::get(reader)?;
            for (queue, subscription) in <Vec<(String, Bytes)> as Stored>::get(reader)? {
                shared.join(&key, queue, subscription, QueueId(0));
            }
            self.put(key, record);
        }
        for _ in 0..wills {
            self.due_wills
                .insert(Stored::get(reader)?, Stored::get(reader)?);
        }
        for _ in 0..retained {
            let (vhost, message, expires_at) = Stored::get(reader)?;
            self.retained.insert(vhost, message, expires_at);
        }
        Ok(())
    }
}
