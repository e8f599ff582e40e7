//! Publishers, their messages, and their confirms.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{BufMut, Bytes};

use leveret_amqp::is_plain;
use leveret_amqp10::{MessageConverter, MessageSource};
use leveret_client::SourceSequence;
use leveret_core::{AppendToRun, Publication, TrackingAction, stream_publisher_source};
use leveret_topology::{Permission, QueueRecord};
use leveret_transport::{SessionPublish, SessionRequest};

use super::requests::{NextStage, REFERENCE_BYTES_MAX, find, task};
use super::{BrokerRequest, CHANNEL, StageResults, StreamSession};
use crate::codec::{code, key, put_frame, put_list};
use crate::tasks::StreamTask;

/// The socket is not read while this many messages are unconfirmed.
const UNCONFIRMED_MAX: usize = 50_000;
/// The same for their bytes. A small frame can hold many compressed batches, and each is expanded only when there is room.
const UNCONFIRMED_BYTES_MAX: usize = 64 * 1024 * 1024;

pub(super) struct StreamPublisher {
    /// Distinguishes it from earlier publishers with its ID.
    serial: u32,
    pub stream: Arc<QueueRecord>,
    routing_key: Bytes,
    /// Empty if its messages are not deduplicated.
    pub reference: String,
    converter: MessageConverter,
    /// The publishing IDs to confirm.
    confirmed: Vec<u64>,
    /// The last entry that has failed. Its further records get no answer.
    failed_id: Option<u64>,
    /// The numbers of entries that were published, confirmed and refused.
    pub counts: [u64; 3],
}

#[derive(Clone, Copy)]
struct UnconfirmedRecord {
    publisher: u8,
    serial: u32,
    id: u64,
    is_last_of_entry: bool,
    bytes: u32,
}

/// The records from the oldest unconfirmed one on. Each one's confirm number is its place in the order of all records.
#[derive(Default)]
pub(super) struct UnconfirmedRecords {
    first: u64,
    bytes: usize,
    records: VecDeque<Option<UnconfirmedRecord>>,
}

impl UnconfirmedRecords {
    pub fn len(&self) -> usize {
        self.records.len()
    }

    pub fn last_number(&self) -> u64 {
        (self.first + self.records.len() as u64).wrapping_sub(1)
    }

    fn has_room(&self) -> bool {
        self.len() < UNCONFIRMED_MAX && self.bytes < UNCONFIRMED_BYTES_MAX
    }

    /// Adds a record of the publisher with this ID and serial number.
    fn push(&mut self, (publisher, serial): (u8, u32), id: u64, remaining: u16, bytes: usize) {
        self.bytes += bytes;
        self.records.push_back(Some(UnconfirmedRecord {
            publisher,
            serial,
            id,
            is_last_of_entry: remaining == 0,
            bytes: bytes as u32,
        }));
    }

    fn take(&mut self, number: u64) -> Option<UnconfirmedRecord> {
        let record = self
            .records
            .get_mut(usize::try_from(number.checked_sub(self.first)?).ok()?)?
            .take();
        self.bytes -= record.map_or(0, |record| record.bytes as usize);
        while let Some(None) = self.records.front() {
            self.records.pop_front();
            self.first += 1;
        }
        record
    }
}

impl StreamSession {
    pub(super) fn declare_publisher(
        &mut self,
        (id, reference, name): (u8, &str, &str),
        stage: u8,
        results: &StageResults,
    ) -> NextStage {
        let has_reference = |other: &StreamPublisher| {
            !reference.is_empty() && other.reference == reference && other.stream.name == name
        };
        match stage {
            0 if reference.len() > REFERENCE_BYTES_MAX
                || self.publishers.contains_key(&id)
                || self.publishers.values().any(has_reference) =>
            {
                Err(code::PRECONDITION_FAILED)
            }
            0 => find(name, Permission::Write),
            1 if !reference.is_empty() => task(StreamTask::Track(
                results.stream()?,
                reference.to_owned(),
                TrackingAction::NamePublisher,
                true,
            )),
            _ => {
                let (stream, serial) = (results.stream()?, self.next_number());
                self.watch(&stream);
                let (routing_key, reference, converter) = (
                    name.to_owned().into(),
                    reference.to_owned(),
                    MessageConverter::default(),
                );
                let publisher = StreamPublisher {
                    serial,
                    stream,
                    routing_key,
                    reference,
                    converter,
                    confirmed: Vec::new(),
                    failed_id: None,
                    counts: [0; 3],
                };
                self.publishers.insert(id, publisher);
                Err(code::OK)
            }
        }
    }

    pub(super) fn may_publish(&self) -> bool {
        !self.is_blocked && self.unconfirmed.has_room()
    }

    /// Takes the next record of the Publish frame in progress, and returns its request if it is valid.
    pub(super) fn next_publish(&mut self) -> Option<BrokerRequest> {
        let (number, entries) = self.publishing.as_mut()?;
        let (number, record) = match entries.next() {
            Some(Ok(record)) => (*number, record),
            end => {
                self.publishing = None;
                return end.and_then(|_| {
                    self.fail(code::UNKNOWN_FRAME, "a Publish frame is truncated");
                    None
                });
            }
        };
        let Some(publisher) = self.publishers.get_mut(&number) else {
            return (record.remaining == 0)
                .then(|| self.send_error(number, record.id, code::NO_PUBLISHER))
                .and(None);
        };
        publisher.counts[0] += u64::from(record.remaining == 0);
        let Some(entry) = record.message else {
            publisher.counts[2] += 1;
            self.send_error(number, record.id, code::PRECONDITION_FAILED);
            return None;
        };
        let converted = publisher
            .converter
            .convert_stream_entry(&entry, record.filter.as_deref());
        let message = Publication {
            exchange: Bytes::new(),
            routing_key: publisher.routing_key.clone(),
            properties: converted.properties,
            body: converted.body,
        };
        let reference = Some(&publisher.reference).filter(|reference| !reference.is_empty());
        let sequence = reference.map(|name| SourceSequence {
            source: stream_publisher_source(name, record.remaining),
            number: record.id,
        });
        self.unconfirmed.push(
            (number, publisher.serial),
            record.id,
            record.remaining,
            entry.len(),
        );
        if sequence.is_none() && !entries.is_empty() && is_plain(&message.properties.0) {
            self.requests.push_back(SessionRequest::ContinueRun(
                CHANNEL,
                Bytes::new(),
                message.routing_key.clone(),
            ));
        }
        Some(SessionRequest::Publish(
            CHANNEL,
            SessionPublish {
                message,
                mandatory: true,
                confirm: Some(self.unconfirmed.last_number()),
                sequence,
            },
        ))
    }

    /// Publishes the next records of the frame in progress as a run. [`Self::next_publish`] handles those that it leaves.
    pub(super) fn publish_records(&mut self, append: &mut AppendToRun<'_>) {
        let Some((number, entries)) = self.publishing.as_mut().filter(|_| !self.is_blocked) else {
            return;
        };
        let Some(publisher) = self.publishers.get_mut(number) else {
            return;
        };
        entries.take_accepted(|id, remaining, entry| {
            let confirm = self.unconfirmed.last_number().wrapping_add(1);
            let is_published = self.unconfirmed.has_room()
                && publisher
                    .converter
                    .borrow(entry, MessageSource::Stream)
                    .is_some_and(|content| append(content, Some(confirm)));
            if is_published {
                publisher.counts[0] += u64::from(remaining == 0);
                self.unconfirmed
                    .push((*number, publisher.serial), id, remaining, entry.len());
            }
            is_published
        });
    }

    fn send_error(&mut self, publisher: u8, id: u64, code: u16) {
        self.peer.errors.count(code);
        self.send(key::PUBLISH_ERROR, |out| {
            out.put_u8(publisher);
            put_list(out, &[id], |out, id| {
                out.put_u64(*id);
                out.put_u16(code);
            });
        });
    }

    /// Records the outcome of the record with this confirm number. An entry is confirmed when all its records are stored.
    pub(super) fn answer_publish(&mut self, number: u64, outcome: u16) {
        let Some(record) = self.unconfirmed.take(number) else {
            return;
        };
        let Some(publisher) = self
            .publishers
            .get_mut(&record.publisher)
            .filter(|publisher| publisher.serial == record.serial)
        else {
            return;
        };
        let has_failed = publisher.failed_id == Some(record.id);
        publisher.failed_id = Some(record.id)
            .filter(|_| (has_failed || outcome != code::OK) && !record.is_last_of_entry)
            .or(publisher.failed_id.filter(|_| !has_failed));
        if outcome != code::OK && !has_failed {
            publisher.counts[2] += 1;
            self.send_error(record.publisher, record.id, outcome);
        } else if record.is_last_of_entry && !has_failed {
            publisher.counts[1] += 1;
            publisher.confirmed.push(record.id);
        }
    }

    pub(super) fn send_confirms(&mut self) {
        let ids_max = (self.frame_bytes_max as usize / 8).saturating_sub(2).max(1);
        for (number, publisher) in self
            .publishers
            .iter_mut()
            .filter(|_| self.io.closed.is_none())
            .collect::<Vec<_>>()
        {
            for ids in publisher.confirmed.chunks(ids_max) {
                self.io.output.send(|out| {
                    put_frame(out, key::PUBLISH_CONFIRM, 1, |out| {
                        out.put_u8(*number);
                        put_list(out, ids, |out, id| out.put_u64(*id));
                    });
                });
            }
            publisher.confirmed.clear();
        }
    }
}
