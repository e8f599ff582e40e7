//! Publishers, their messages, and their confirms.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{BufMut, Bytes};

use leveret_amqp::is_plain;
use leveret_amqp10_codec::message::{MessageConverter, MessageSource};
use leveret_base::Limit;
use leveret_client::SourceSequence;
use leveret_core::{AppendToRun, Publication, TrackingAction, stream_publisher_source};
use leveret_topology::{Permission, QueueRecord};
use leveret_transport::{SessionPublish, SessionRequest};

use super::requests::{NextStage, REFERENCE_BYTES_MAX, find, task};
use super::{BrokerRequest, CHANNEL, StageResults, StreamSession};
use crate::codec::{code, key, put_frame, put_list};
use crate::tasks::StreamTask;
use crate::{EntryReader, EntryStep, PublishedRecord};

/// The socket is not read while this many messages are unconfirmed.
const UNCONFIRMED_MAX: Limit<usize> = Limit::new(50_000, 1);
/// The same for their bytes. A small frame can hold many compressed batches, and each is expanded only when there is room.
const UNCONFIRMED_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A connection is closed when expanding its invalid batches has taken this much work. Nothing else would slow such a client down.
const WASTED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The check of the write permission that precedes the expansion of a frame's first compressed batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FramePermission {
    Unchecked,
    Checking,
    Granted,
    /// The response code for the frame's remaining entries.
    Refused(u16),
}

/// The Publish frame in progress.
pub(super) struct PublishFrame {
    publisher: u8,
    entries: EntryReader,
    permission: FramePermission,
}

impl PublishFrame {
    pub fn new(publisher: u8, entries: EntryReader) -> Self {
        Self {
            publisher,
            entries,
            permission: FramePermission::Unchecked,
        }
    }

    pub fn on_permission_checked(&mut self, refusal: Option<u16>) {
        self.permission = refusal.map_or(FramePermission::Granted, FramePermission::Refused);
    }
}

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
        self.len() < UNCONFIRMED_MAX.get() && self.bytes < UNCONFIRMED_BYTES_MAX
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
                let publisher = StreamPublisher {
                    serial,
                    stream,
                    routing_key: name.to_owned().into(),
                    reference: reference.to_owned(),
                    converter: MessageConverter::for_stream_user(&self.user),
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
        let is_checking = |frame: &PublishFrame| frame.permission == FramePermission::Checking;
        !self.io.hold.is_blocked
            && self.unconfirmed.has_room()
            && !self.publishing.as_ref().is_some_and(is_checking)
    }

    /// Takes one step through the Publish frame in progress, and returns its request if it has one.
    pub(super) fn next_publish(&mut self) -> Option<BrokerRequest> {
        let frame = self.publishing.as_mut()?;
        if frame.entries.is_empty() {
            self.publishing = None;
            return None;
        }
        let number = frame.publisher;
        let publisher = match (self.publishers.get(&number), frame.permission) {
            (None, _) => Err(code::NO_PUBLISHER),
            (_, FramePermission::Refused(code)) => Err(code),
            (Some(publisher), _) => Ok(publisher),
        };
        let publisher = match publisher {
            Ok(publisher) => publisher,
            Err(code) => {
                match frame.entries.skip_entry() {
                    Some(id) => self.refuse_entry(number, id, code),
                    None => self.fail_truncated(),
                }
                return None;
            }
        };
        match frame.entries.step()? {
            EntryStep::Record(record) => return self.publish_record(record),
            EntryStep::Expanding(work_bytes) => {
                self.io.budget.spend(work_bytes);
                if frame.permission == FramePermission::Unchecked {
                    frame.permission = FramePermission::Checking;
                    let stream = publisher.stream.name.clone();
                    return Some(SessionRequest::Task(StreamTask::CheckPublisher(stream)));
                }
            }
            EntryStep::Invalid { id, wasted_bytes } => {
                self.refuse_entry(number, id, code::PRECONDITION_FAILED);
                self.io.budget.spend(wasted_bytes);
                self.wasted_bytes += wasted_bytes;
                if self.wasted_bytes > WASTED_BYTES_MAX {
                    let reason = "the connection's invalid batches expand to more than 64 MiB";
                    self.fail(code::PRECONDITION_FAILED, reason);
                }
            }
            EntryStep::Truncated => self.fail_truncated(),
        }
        None
    }

    fn fail_truncated(&mut self) {
        self.fail(code::UNKNOWN_FRAME, "a Publish frame is truncated");
    }

    fn refuse_entry(&mut self, number: u8, id: u64, code: u16) {
        if let Some(publisher) = self.publishers.get_mut(&number) {
            publisher.counts[0] += 1;
            publisher.counts[2] += 1;
        }
        self.send_error(number, id, code);
    }

    fn publish_record(&mut self, record: PublishedRecord) -> Option<BrokerRequest> {
        let frame = self.publishing.as_ref()?;
        let (number, entry) = (frame.publisher, record.message?);
        let publisher = self.publishers.get_mut(&number)?;
        publisher.counts[0] += u64::from(record.remaining == 0);
        self.io.budget.spend(entry.len());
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
        if sequence.is_none() && !frame.entries.is_empty() && is_plain(&message.properties.0) {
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
        let Some(frame) = self
            .publishing
            .as_mut()
            .filter(|_| !self.io.hold.is_blocked)
        else {
            return;
        };
        let Some(publisher) = self.publishers.get_mut(&frame.publisher) else {
            return;
        };
        frame.entries.take_accepted(|id, remaining, entry| {
            let confirm = self.unconfirmed.last_number().wrapping_add(1);
            let is_published = self.unconfirmed.has_room()
                && !self.io.budget.is_used_up()
                && publisher
                    .converter
                    .borrow(entry, MessageSource::Stream)
                    .is_some_and(|content| append(content, Some(confirm)));
            if is_published {
                self.io.budget.spend(entry.len());
                publisher.counts[0] += u64::from(remaining == 0);
                self.unconfirmed.push(
                    (frame.publisher, publisher.serial),
                    id,
                    remaining,
                    entry.len(),
                );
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
        publisher.failed_id = ((has_failed || outcome != code::OK) && !record.is_last_of_entry)
            .then_some(record.id)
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
        if self.io.closed.is_some() {
            return;
        }
        let ids_max = (self.frame_bytes_max as usize / 8).saturating_sub(2).max(1);
        for (number, publisher) in &mut self.publishers {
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
