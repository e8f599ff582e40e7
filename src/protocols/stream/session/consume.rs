//! Subscriptions: credit, chunks, and single active consumer.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use leveret_amqp::AMQPValue;
use leveret_amqp::value::{long_string, table};
use leveret_amqp10_codec::message::MessageEncoder;
use leveret_base::{ConsumerId, Limit, Timestamp};
use leveret_client::{
    ChannelRequest, ConsumeRequest, Lease, OutgoingMessage, SettleOutcome, Settlement,
    StreamRunOrigin,
};
use leveret_core::{StreamStart, TrackingAction};
use leveret_topology::{Permission, QueueRecord};
use leveret_transport::{SessionIo, SessionRequest};

use super::requests::{NextStage, REFERENCE_BYTES_MAX, find, task};
use super::{StageResults, StreamSession, on_channel};
use crate::codec::{StreamSubscribe, TextMap, code, key, put_frame};
use crate::tasks::{GroupMember, StreamTask};

/// The most bytes of a chunk's entries, unless the client's frames are smaller or a single message is larger.
const CHUNK_BYTES_MAX: Limit<usize> = Limit::new(256 * 1024, 256);
/// The bytes of a Deliver frame before its entries.
const DELIVER_OVERHEAD: usize = 65;

/// The chunk that is being filled, or that waits for credit.
#[derive(Default)]
struct OpenChunk {
    encoder: MessageEncoder,
    entries: BytesMut,
    count: u16,
    first_offset: u64,
    /// A chunk has the messages of one log entry, so that every chunk ID in a stream's statistics is delivered.
    entry: u64,
    stored_at: Timestamp,
}

pub(super) struct StreamSubscription {
    pub stream: Arc<QueueRecord>,
    pub consumer: ConsumerId,
    pub properties: TextMap,
    start: StreamStart,
    /// In chunks.
    pub credit: u32,
    pub is_active: bool,
    pub member: Option<Arc<GroupMember>>,
    /// The correlation ID of a ConsumerUpdate that has not been answered, and whether it activates.
    update: Option<(u32, bool)>,
    chunk: OpenChunk,
    /// The origin of the messages that arrive now.
    pub run: StreamRunOrigin,
    pub consumed: u64,
    pub last_offset: Option<u64>,
}

fn property<'a>(properties: &'a TextMap, name: &str) -> Option<&'a str> {
    properties
        .iter()
        .find(|(key, _)| key == name)
        .map(|(_, value)| value.as_str())
}

fn is_single_active(properties: &TextMap) -> bool {
    property(properties, "single-active-consumer") == Some("true")
}

impl StreamSubscription {
    /// Returns the offset up to which it has received or skipped the stream, once it has read anything.
    pub fn position(&self) -> Option<u64> {
        if self.chunk.count > 0 {
            return Some(self.chunk.first_offset);
        }
        let stalled_at = self
            .last_offset
            .filter(|_| self.credit == 0)
            .map(|last| last + 1);
        stalled_at.or((self.run.end > 0).then_some(self.run.end))
    }

    /// Returns the size of the chunk that waits for credit.
    pub fn held_bytes(&self) -> usize {
        self.chunk.entries.len()
    }

    pub fn activity(&self) -> &'static str {
        match (&self.member, self.is_active) {
            (None, _) => "up",
            (_, true) => "single_active",
            (_, false) => "waiting",
        }
    }

    /// Sends the first `length` bytes of the open chunk, which are all its counted entries.
    fn send_chunk(&mut self, io: &mut SessionIo, (id, is_v2): (u8, bool), length: usize) {
        let (chunk, committed) = (&mut self.chunk, self.run.stream_end.saturating_sub(1));
        let entries = &chunk.entries[..length];
        io.output.send(|out| {
            out.reserve(DELIVER_OVERHEAD + length);
            put_frame(out, key::DELIVER, 1 + u16::from(is_v2), |out| {
                out.put_u8(id);
                if is_v2 {
                    // The ID of the last chunk: this one, if it reaches the end.
                    out.put_u64(if committed < chunk.first_offset + u64::from(chunk.count) {
                        chunk.first_offset
                    } else {
                        committed
                    });
                }
                out.put_slice(&[0x50, 0]);
                out.put_u16(chunk.count);
                out.put_u32(chunk.count.into());
                [chunk.stored_at.0, 1, chunk.first_offset]
                    .into_iter()
                    .for_each(|number| out.put_u64(number));
                [crc32fast::hash(entries), length as u32, 0, 0]
                    .into_iter()
                    .for_each(|number| out.put_u32(number));
                out.put_slice(entries);
            });
        });
        self.last_offset = Some(chunk.first_offset + u64::from(chunk.count) - 1);
        (self.credit, self.consumed) = (
            self.credit - 1,
            self.consumed + u64::from(std::mem::take(&mut chunk.count)),
        );
        chunk.entries.copy_within(length.., 0);
        chunk.entries.truncate(chunk.entries.len() - length);
    }
}

impl StreamSession {
    pub(super) fn subscription_of(
        &mut self,
        consumer: ConsumerId,
    ) -> Option<&mut StreamSubscription> {
        self.subscriptions
            .values_mut()
            .find(|subscription| subscription.consumer == consumer)
    }

    pub(super) fn subscribe(
        &self,
        request: &StreamSubscribe,
        stage: u8,
        results: &StageResults,
    ) -> NextStage {
        let (id, properties) = (&request.id, &request.properties);
        let group = property(properties, "name")
            .filter(|name| (1..=REFERENCE_BYTES_MAX).contains(&name.len()));
        match (stage, is_single_active(properties)) {
            (0, _) => find(&request.stream, Permission::Read),
            (1, _) if results.stream().is_ok() && self.subscriptions.contains_key(id) => {
                Err(code::SUBSCRIPTION_EXISTS)
            }
            (1, true) if group.is_none() => Err(code::PRECONDITION_FAILED),
            (1, _) => {
                let values: Vec<_> = properties
                    .iter()
                    .filter(|(key, _)| key.starts_with("filter."))
                    .map(|(_, value)| long_string(value))
                    .collect();
                let unfiltered = (
                    "x-stream-match-unfiltered",
                    AMQPValue::Boolean(property(properties, "match-unfiltered") == Some("true")),
                );
                let filter = (!values.is_empty()).then(|| {
                    [
                        ("x-stream-filter", AMQPValue::FieldArray(values.into())),
                        unfiltered,
                    ]
                });
                Ok(vec![on_channel(ChannelRequest::Consume(ConsumeRequest {
                    queue: results.stream()?.name.clone(),
                    tag: format!("stream.subid-{id}"),
                    arguments: table(filter.into_iter().flatten()),
                    credit: Some(0),
                    ..ConsumeRequest::default()
                }))])
            }
            (2, true) => property(properties, "super-stream").map_or(Ok(Vec::new()), |name| {
                task(StreamTask::FindSuperStream(name.to_owned()))
            }),
            (3, true) => {
                let member = member_of(request, results).ok_or(code::INTERNAL_ERROR)?;
                task(StreamTask::Track(
                    member.stream,
                    member.group,
                    TrackingAction::Join(member.consumer, member.partition),
                    true,
                ))
            }
            _ => Err(code::OK),
        }
    }

    /// Starts a subscription after its response, or cancels its consumer if it has failed.
    pub(super) fn finish_subscribe(
        &mut self,
        request: &StreamSubscribe,
        results: &StageResults,
        outcome: u16,
    ) {
        let (Some(consumer), Ok(stream)) = (results.consumer, results.stream()) else {
            return;
        };
        if outcome != code::OK {
            return self.cancel_in_background(consumer);
        }
        self.watch(&stream);
        let member = member_of(request, results)
            .filter(|_| is_single_active(&request.properties))
            .map(Arc::new);
        match &member {
            Some(member) => self.start_task(StreamTask::AwaitTurn(Arc::downgrade(member), false)),
            // The consumer was attached at the end of the stream.
            None => {
                if request.start != StreamStart::Next {
                    let seek = SessionRequest::Seek(consumer, request.start, None);
                    self.requests.push_back(seek);
                }
                self.start_reading(consumer);
            }
        }
        let subscription = StreamSubscription {
            stream,
            consumer,
            properties: request.properties.clone(),
            start: request.start,
            credit: request.credit.into(),
            is_active: member.is_none(),
            member,
            update: None,
            chunk: OpenChunk::default(),
            run: StreamRunOrigin::default(),
            consumed: 0,
            last_offset: None,
        };
        self.subscriptions.insert(request.id, subscription);
    }

    /// Lets a consumer's deliveries go on. Only the subscription's own credit limits them.
    fn start_reading(&mut self, consumer: ConsumerId) {
        self.requests
            .push_back(on_channel(ChannelRequest::SetCredit {
                consumer,
                credit: u32::MAX,
                report: None,
            }));
    }

    pub(super) fn on_credit(&mut self, id: u8, credit: u16) {
        let refusal = match self.subscriptions.get_mut(&id) {
            None => code::NO_SUBSCRIPTION,
            Some(subscription) => {
                subscription.credit = subscription.credit.saturating_add(credit.into());
                let (consumer, is_waiting) = (subscription.consumer, subscription.update.is_none());
                match subscription.is_active {
                    true => return self.start_reading(consumer),
                    false if is_waiting => code::PRECONDITION_FAILED,
                    false => return,
                }
            }
        };
        self.peer.errors.count(refusal);
        self.send(key::CREDIT | key::RESPONSE, |out| {
            out.put_u16(refusal);
            out.put_u8(id);
        });
    }

    /// Adds a message to a subscription that has credit. If it does not fit the open chunk, that is sent first.
    pub(super) fn on_delivery(&mut self, lease: Lease, message: OutgoingMessage<'_>) -> Option<()> {
        let bytes_max = CHUNK_BYTES_MAX
            .get()
            .min((self.frame_bytes_max as usize).saturating_sub(DELIVER_OVERHEAD));
        let (id, subscription) = self
            .subscriptions
            .iter_mut()
            .find(|(_, subscription)| subscription.consumer == lease.consumer)?;
        let (chunk, offset) = (&mut subscription.chunk, lease.no - 1);
        let StreamRunOrigin {
            entry, stored_at, ..
        } = subscription.run;
        let start = chunk.entries.len();
        let [prefix, rest] = chunk.encoder.stream_entry(message);
        chunk.entries.put_u32((prefix.len() + rest.len()) as u32);
        chunk.entries.put_slice(prefix);
        chunk.entries.put_slice(rest);
        chunk.encoder.shrink();
        let continues = offset == chunk.first_offset + u64::from(chunk.count)
            && (entry, stored_at) == (chunk.entry, chunk.stored_at);
        if chunk.count > 0
            && (!continues || chunk.count == u16::MAX || chunk.entries.len() > bytes_max)
        {
            subscription.send_chunk(&mut self.io, (*id, self.takes_deliver_v2), start);
        }
        let chunk = &mut subscription.chunk;
        if chunk.count == 0 {
            chunk.first_offset = offset;
            chunk.entry = entry;
            chunk.stored_at = stored_at;
        }
        chunk.count += 1;
        Settlement::append(&mut self.settlements, lease, SettleOutcome::Ack);
        Some(())
    }

    pub(super) fn send_chunks(&mut self) {
        for (id, subscription) in &mut self.subscriptions {
            let entries = &mut subscription.chunk.entries;
            if subscription.credit == 0 && entries.capacity() > 2 * entries.len() {
                // The wait for credit may be long.
                *entries = BytesMut::from(&entries[..]);
            }
            if subscription.chunk.count > 0 && subscription.credit > 0 && self.io.closed.is_none() {
                subscription.send_chunk(
                    &mut self.io,
                    (*id, self.takes_deliver_v2),
                    subscription.chunk.entries.len(),
                );
                let end = subscription.run.stream_end;
                // A client that is behind may stall.
                if subscription.last_offset.is_some_and(|last| last + 1 >= end)
                    || !self.io.output.has_room()
                {
                    subscription.chunk.entries = BytesMut::new();
                }
            }
        }
    }

    /// Tells the client that a member of a group becomes active or inactive. Deliveries stop at once, and start only with its answer.
    pub(super) fn on_turn(&mut self, consumer: ConsumerId, becomes_active: bool) {
        let correlation = self.next_number();
        let Some((&id, subscription)) = self
            .subscriptions
            .iter_mut()
            .find(|(_, subscription)| subscription.consumer == consumer)
        else {
            return;
        };
        subscription.is_active = false;
        subscription.chunk = OpenChunk::default();
        subscription.update = Some((correlation, becomes_active));
        self.send(key::CONSUMER_UPDATE, |out| {
            out.put_u32(correlation);
            out.put_slice(&[id, becomes_active.into()]);
        });
        self.start_task(StreamTask::AwaitUpdateTimeout(correlation));
    }

    fn updating(&mut self, correlation: u32) -> Option<&mut StreamSubscription> {
        self.subscriptions.values_mut().find(|subscription| {
            subscription
                .update
                .is_some_and(|(sent, _)| sent == correlation)
        })
    }

    pub(super) fn on_consumer_updated(&mut self, correlation: u32, start: Option<StreamStart>) {
        let Some(subscription) = self.updating(correlation) else {
            return;
        };
        let (Some(member), Some((_, is_active))) =
            (subscription.member.clone(), subscription.update.take())
        else {
            return;
        };
        let (start, weak) = (start.unwrap_or(subscription.start), Arc::downgrade(&member));
        subscription.is_active = is_active;
        if !is_active {
            return self.start_task(StreamTask::AwaitTurn(weak, true));
        }
        self.requests.push_back(SessionRequest::Seek(
            member.consumer,
            start,
            Some(member.group.clone()),
        ));
        self.start_reading(member.consumer);
        // The first member of partition 0 keeps its turn when others join.
        if member.partition > 0 {
            self.start_task(StreamTask::AwaitDisplacement(weak));
        }
    }

    pub(super) fn on_update_timeout(&mut self, correlation: u32) {
        if self.updating(correlation).is_some() {
            leveret_client::Frontend::shut_down(
                self,
                &leveret_base::BrokerError::forced(
                    "the client did not answer a ConsumerUpdate within 60 seconds",
                ),
            );
        }
    }
}

fn member_of(request: &StreamSubscribe, results: &StageResults) -> Option<GroupMember> {
    let partition = results
        .super_stream
        .partitions
        .iter()
        .position(|(partition, _)| *partition == request.stream)
        .unwrap_or(0) as u32;
    Some(GroupMember {
        stream: results.stream().ok()?,
        group: property(&request.properties, "name")?.to_owned(),
        consumer: results.consumer?,
        partition,
    })
}
