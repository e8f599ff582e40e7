//! Links to consumers: credit, deliveries, and the client's dispositions.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::{BufMut, BytesMut};

use leveret_amqp::FieldTable;
use leveret_amqp10_codec::fields::{DispositionField, FlowField, ModifiedField, TransactionField};
use leveret_base::ConsumerId;
use leveret_client::{
    ChannelRequest, CreditReport, DELIVERY_TIME, Lease, OutgoingMessage, SettleOutcome, Settlement,
};
use leveret_transport::{SessionIo, SessionRequest};

use super::incoming::released;
use super::jobs::{JobEnd, JobStep};
use super::session::{HeldFrame, LinkEnd, LinkSession};
use super::{Amqp10Connection, Amqp10Request, channel_of};
use crate::filter::LinkFilters;
use crate::frame::{Amqp10Error, error, required};
use crate::message::{DeliveryFacts, annotation_headers};
use crate::transfer::put_transfer_header;
use crate::types::{Value, descriptor};

/// The most bytes of a transfer frame that are not the message.
const TRANSFER_OVERHEAD: usize = 48;

/// The most bytes of one outcome's annotations. Each of them counts [`ANNOTATION_OVERHEAD`] more.
const MODIFIED_BYTES_MAX: usize = 16 * 1024;
const ANNOTATION_OVERHEAD: usize = 100;
/// The same for all deliveries of one disposition, each of which gets its own copy in the log.
const MODIFIED_RANGE_BYTES_MAX: usize = 16 * 1024 * 1024;

#[derive(Default)]
pub(super) struct OutgoingLink {
    pub name: String,
    pub address: Option<String>,
    pub queue: Option<String>,
    pub consumer: Option<ConsumerId>,
    /// The request for a new consumer after a timeout, and the deliveries that the client must first settle.
    pub request: Option<leveret_client::ConsumeRequest>,
    pub timed_out: BTreeSet<u64>,
    pub activity: Option<super::link_state::LinkActivity>,
    /// Whether its messages come from no queue: management responses and direct replies. Without credit, they are dropped.
    pub is_direct: bool,
    pub is_stream: bool,
    pub sends_settled: bool,
    pub message_bytes_max: Option<u64>,
    pub temporary_queue: Option<String>,
    pub filters: LinkFilters,
    pub delivery_count: u32,
    pub credit: u32,
    /// The report that the client's last `flow` asks for.
    pub report: Option<CreditReport>,
    /// Whether the credit has changed since it was passed to the broker.
    pub has_new_credit: bool,
    /// Whether the broker owes a report. New credit waits for it.
    pub is_reporting: bool,
    /// Whether a delivery has been held back for lack of credit or of window.
    pub is_stalled: bool,
}

impl OutgoingLink {
    /// Returns the link's fields for a `flow`. A drain uses up the credit.
    fn report(&mut self, handle: u32, available: u64) -> Option<Vec<Value>> {
        let is_drain = self.report.take()? == CreditReport::Drain;
        if is_drain {
            self.delivery_count = self
                .delivery_count
                .wrapping_add(std::mem::take(&mut self.credit));
        }
        let counts = [
            handle,
            self.delivery_count,
            self.credit,
            u32::try_from(available).unwrap_or(u32::MAX),
        ]
        .map(Value::UInt);
        Some(
            counts
                .into_iter()
                .chain([Value::Boolean(is_drain)])
                .collect(),
        )
    }

    /// Handles a consumer's `flow`, and returns the answer if there is one at once.
    pub fn on_flow(&mut self, handle: u32, flow: &Value) -> Option<Vec<Value>> {
        if let Some(credit) = flow.field(FlowField::LinkCredit).number::<u32>() {
            self.credit = credit.saturating_sub(
                self.delivery_count
                    .wrapping_sub(flow.field(FlowField::DeliveryCount).number().unwrap_or(0)),
            );
        }
        let echo = (flow.field(FlowField::Echo).is_true()
            || self.report == Some(CreditReport::Echo))
        .then_some(CreditReport::Echo);
        self.report = flow
            .field(FlowField::Drain)
            .is_true()
            .then_some(CreditReport::Drain)
            .or(echo);
        self.has_new_credit = !self.is_direct;
        (self.is_direct || self.consumer.is_none()).then(|| self.report(handle, 0))?
    }
}

/// Returns the settlement for an outcome. A settled delivery without one is released.
pub(super) fn settle_outcome(state: &Value) -> Result<SettleOutcome, Amqp10Error> {
    Ok(match state.code() {
        Some(descriptor::ACCEPTED) => SettleOutcome::Ack,
        Some(descriptor::REJECTED) => SettleOutcome::Reject,
        Some(descriptor::MODIFIED) if state.field(ModifiedField::UndeliverableHere).is_true() => {
            SettleOutcome::Reject
        }
        Some(descriptor::MODIFIED) if state.field(ModifiedField::DeliveryFailed).is_true() => {
            SettleOutcome::RequeueFailed
        }
        Some(descriptor::MODIFIED | descriptor::RELEASED | descriptor::RECEIVED) => {
            SettleOutcome::Requeue
        }
        _ if state.is_null() => SettleOutcome::Requeue,
        _ => return Err(error("not-implemented", "the delivery state is unknown")),
    })
}

/// Returns the annotations of a `modified` outcome as headers, and the bytes that they count.
fn modified_annotations(state: &Value) -> Result<Option<(Arc<FieldTable>, usize)>, Amqp10Error> {
    let annotations = state.field(ModifiedField::MessageAnnotations);
    if state.code() != Some(descriptor::MODIFIED) || annotations.entries().is_empty() {
        return Ok(None);
    }
    if !annotations
        .entries()
        .iter()
        .all(|(name, _)| matches!(name, Value::Symbol(name) if name.starts_with("x-")))
    {
        return Err(error(
            "invalid-field",
            "the keys of message annotations must be symbols that begin with 'x-'",
        ));
    }
    let mut encoded = BytesMut::new();
    annotations.encode(&mut encoded);
    let bytes = encoded.len() + annotations.entries().len() * ANNOTATION_OVERHEAD;
    if bytes > MODIFIED_BYTES_MAX {
        return Err(error(
            "resource-limit-exceeded",
            "the annotations of an outcome exceed 16 KiB",
        ));
    }
    let mut headers = annotation_headers(annotations);
    if let Value::Timestamp(due) = annotations.get(DELIVERY_TIME) {
        // A timestamp in a header would have only seconds.
        headers.insert(
            DELIVERY_TIME.into(),
            leveret_amqp::AMQPValue::LongLongInt(*due),
        );
    }
    Ok(Some((Arc::new(headers), bytes)))
}

pub(super) fn settled_by_sender(first: u32, last: u32, state: Value) -> Value {
    Value::composite(
        descriptor::DISPOSITION,
        [
            Value::Boolean(false),
            Value::UInt(first),
            Value::UInt(last),
            Value::Boolean(true),
            state,
        ],
    )
}

impl LinkSession {
    pub fn outgoing(&mut self, handle: u32) -> Option<&mut OutgoingLink> {
        if let LinkEnd::Outgoing(link) = self.links.get_mut(&handle)? {
            Some(link)
        } else {
            None
        }
    }

    /// Tells the broker the credit of each link whose credit has changed, or whose deliveries can go on.
    pub fn request_credit(&mut self, requests: &mut VecDeque<Amqp10Request>) {
        let can_transfer = self.can_transfer();
        for link in self.links.values_mut() {
            let LinkEnd::Outgoing(link) = link else {
                continue;
            };
            let is_due =
                link.has_new_credit || (link.is_stalled && can_transfer && link.credit > 0);
            if let Some(consumer) = link.consumer.filter(|_| is_due && !link.is_reporting) {
                (link.has_new_credit, link.is_stalled, link.is_reporting) =
                    (false, false, link.report.is_some());
                let request = ChannelRequest::SetCredit {
                    consumer,
                    credit: link.credit,
                    report: link.report,
                };
                requests.push_back(SessionRequest::Channel(channel_of(self.number), request));
                requests.extend(
                    link.activity
                        .as_mut()
                        .and_then(|activity| activity.watch(consumer))
                        .map(SessionRequest::Task),
                );
            }
        }
    }

    pub fn on_credit_reported(
        &mut self,
        io: &mut SessionIo,
        handle: u32,
        report: CreditReport,
        available: u64,
    ) {
        let Some(link) = self.outgoing(handle) else {
            return;
        };
        link.is_reporting = false;
        // The report is repeated if the client has changed its mind, or if messages for a drain still wait for the window.
        let is_unfinished = report == CreditReport::Drain && link.is_stalled && link.credit > 0;
        if let Some(fields) = (!link.has_new_credit && !is_unfinished)
            .then(|| link.report(handle, available))
            .flatten()
        {
            self.send_in_order(io, handle, HeldFrame::Flow(fields));
        }
    }

    /// Sends the two parts of an encoded message on a link that has credit, in frames of at most `frame_bytes_max`.
    pub fn transfer(
        &mut self,
        io: &mut SessionIo,
        (handle, is_settled): (u32, bool),
        mut message: [&[u8]; 2],
        frame_bytes_max: usize,
    ) {
        if let Some(link) = self.outgoing(handle) {
            (link.credit, link.delivery_count) =
                (link.credit - 1, link.delivery_count.wrapping_add(1));
        }
        let (id, number) = (self.deliveries as u32, self.number);
        self.deliveries += 1;
        let (length, part_bytes_max) = (
            message[0].len() + message[1].len(),
            frame_bytes_max - TRANSFER_OVERHEAD,
        );
        let mut sent = 0;
        while sent < length {
            let (is_first, part_bytes) = (sent == 0, part_bytes_max.min(length - sent));
            sent += part_bytes;
            let mut write = |out: &mut BytesMut| {
                put_transfer_header(
                    out,
                    (number, handle, id),
                    (is_settled, sent < length),
                    part_bytes,
                );
                let mut missing = part_bytes;
                for rest in &mut message {
                    let (taken, left) = rest.split_at(missing.min(rest.len()));
                    out.put_slice(taken);
                    (*rest, missing) = (left, missing - taken.len());
                }
            };
            if self.can_transfer() {
                self.count_transfer();
                io.output.send(write);
            } else {
                let mut frame = BytesMut::new();
                write(&mut frame);
                self.held
                    .push_back((handle, HeldFrame::Transfer(frame, is_first)));
            }
        }
    }
}

impl Amqp10Connection {
    /// Returns whether the message was sent, or dropped on purpose.
    pub(super) fn on_delivery(
        &mut self,
        consumer: ConsumerId,
        lease: Lease,
        is_redelivered: bool,
        message: OutgoingMessage<'_>,
    ) -> Option<()> {
        let (number, handle) = *self
            .consumers
            .get(&consumer)
            .filter(|_| self.io.closed.is_none())?;
        let session = self.sessions.get_mut(&number)?;
        let has_backlog = session.held.len() > 16;
        let link = session
            .outgoing(handle)
            .filter(|link| link.credit > 0 && !(link.is_direct && has_backlog))?;
        let parts = self.encoder.delivery(
            message,
            DeliveryFacts {
                is_redelivered,
                offset: link.is_stream.then(|| lease.no - 1),
            },
        );
        let size = parts[0].len() + parts[1].len();
        if let Some(limit) = link.message_bytes_max.filter(|limit| size as u64 > *limit) {
            let text =
                format!("message size ({size} bytes) > maximum message size ({limit} bytes)");
            self.end_session(number, Some(&error("link:message-size-exceeded", text)));
            return None;
        }
        let is_settled = link.sends_settled;
        let has_activity = link.activity.is_some();
        match (is_settled, link.is_direct) {
            (true, true) => {}
            (true, false) => Settlement::append(&mut self.settlements, lease, SettleOutcome::Ack),
            (false, _) => session.unsettled.push(session.deliveries, (handle, lease)),
        }
        if has_activity {
            session.report_activity(&mut self.io, handle, true);
        }
        session.transfer(
            &mut self.io,
            (handle, is_settled),
            parts,
            self.frame_bytes_max,
        );
        self.encoder.shrink();
        Some(())
    }

    pub(super) fn on_disposition(
        &mut self,
        number: u16,
        disposition: &Value,
    ) -> Result<(), Amqp10Error> {
        let (is_settled, state) = (
            disposition.field(DispositionField::Settled).is_true(),
            disposition.field(DispositionField::State),
        );
        let is_progress =
            !is_settled && (state.is_null() || state.code() == Some(descriptor::RECEIVED));
        // The broker has already settled whatever a publisher could settle.
        let Some(session) = self
            .sessions
            .get_mut(&number)
            .filter(|_| disposition.field(DispositionField::Role).is_true() && !is_progress)
        else {
            return Ok(());
        };
        let first: u32 = required(disposition, DispositionField::First, "first")?;
        let last = disposition
            .field(DispositionField::Last)
            .number()
            .unwrap_or(first);
        // Delivery IDs are serial numbers, so an ID stands for the nearest delivery with those low bits.
        let start = session.deliveries.saturating_add_signed(
            first
                .wrapping_sub(session.deliveries as u32)
                .cast_signed()
                .into(),
        );
        let Ok(span) = u64::try_from(last.wrapping_sub(first).cast_signed()) else {
            return Err(error(
                "invalid-field",
                "a disposition's 'last' is before its 'first'",
            ));
        };
        let is_transactional = state.code() == Some(descriptor::TRANSACTIONAL_STATE);
        if let Some((headers, bytes)) = modified_annotations(if is_transactional {
            state.field(TransactionField::Outcome)
        } else {
            state
        })? {
            let total_bytes = session.unsettled.range(start..=start + span).count() * bytes;
            if total_bytes > MODIFIED_RANGE_BYTES_MAX {
                return Err(error(
                    "resource-limit-exceeded",
                    "the annotations of a disposition exceed 16 MiB for all its deliveries",
                ));
            }
            self.io.budget.spend(total_bytes);
            let annotate = |(_, (_, lease))| {
                SessionRequest::Channel(
                    channel_of(number),
                    ChannelRequest::Annotate(lease, headers.clone()),
                )
            };
            self.requests
                .extend(session.unsettled.range(start..=start + span).map(annotate));
        }
        if is_transactional {
            let has_timed_out = !self
                .settle_timed_out(number, start..=start + span)
                .is_empty();
            return self.settle_later(
                number,
                start..=start + span,
                (is_settled, has_timed_out),
                state,
            );
        }
        let outcome = settle_outcome(state)?;
        let settlements = if is_settled {
            &mut self.settlements
        } else {
            &mut session.to_commit.0
        };
        while let Some(run) = session.unsettled.take_run(start..=start + span) {
            run.for_each(|(_, lease)| Settlement::append(settlements, lease, outcome));
        }
        if !is_settled {
            session
                .to_commit
                .1
                .push(settled_by_sender(first, last, state.clone()));
        }
        for id in self
            .settle_timed_out(number, start..=start + span)
            .into_iter()
            .filter(|_| !is_settled)
        {
            // This settles it before the answer that confirms the client's outcome.
            self.send(number, &settled_by_sender(id as u32, id as u32, released()));
        }
        Ok(())
    }

    /// Commits the dispositions that the client has left unsettled. The broker settles them once a majority has stored them.
    pub(super) fn commit_dispositions(&mut self, number: u16) {
        if let Some(session) = self
            .sessions
            .get_mut(&number)
            .filter(|session| !session.to_commit.1.is_empty())
        {
            let (settlements, frames) = std::mem::take(&mut session.to_commit);
            let commit = ChannelRequest::SettleAndWait(settlements);
            self.start_job(
                [JobStep::channel(number, commit)],
                JobEnd::Settled(number, frames),
            );
        }
    }
}
