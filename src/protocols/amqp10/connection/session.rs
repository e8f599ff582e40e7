//! Sessions: their beginning and end, their windows, and the detaching of links.

use std::collections::{BTreeMap, VecDeque};

use bytes::{BufMut, BytesMut};

use leveret_amqp10_codec::fields::{AttachField, BeginField, DetachField, FlowField};
use leveret_base::BrokerError;
use leveret_client::{ChannelRequest, Lease, SettleOutcome, Settlement};
use leveret_transport::SessionIo;

use super::incoming::{IncomingLink, OutcomeRange, UnconfirmedTransfer};
use super::jobs::{JobEnd, JobStep, delete_queue};
use super::outgoing::OutgoingLink;
use super::run_map::RunMap;
use super::{Amqp10Connection, send};
use crate::frame::{Amqp10Error, IncomingFrame, error, put_frame, required};
use crate::types::{Value, descriptor};

/// The number of transfer frames that the client may send. It is restored when half is used.
pub(super) const INCOMING_WINDOW: u32 = 16_384;
/// The most bytes of frames other than transfers that wait for the client's window. Each counts [`HELD_ANSWER_OVERHEAD`] more.
const HELD_ANSWER_BYTES_MAX: usize = 1024 * 1024;
const HELD_ANSWER_OVERHEAD: usize = 256;

pub(super) enum LinkEnd {
    Incoming(Box<IncomingLink>),
    Outgoing(Box<OutgoingLink>),
    /// The broker has detached it, and waits for the client's `detach`.
    Detached,
}

/// A frame that waits for the client's window, or behind one of the same link that does.
pub(super) enum HeldFrame {
    /// A `transfer`, and whether it is the first of its delivery.
    Transfer(BytesMut, bool),
    /// The fields of a `flow` from the handle on.
    Flow(Vec<Value>),
    /// An `attach` or a `detach`.
    Other(BytesMut),
}

impl HeldFrame {
    /// Returns the bytes that it counts towards [`HELD_ANSWER_BYTES_MAX`].
    fn answer_bytes(&self) -> usize {
        match self {
            Self::Transfer(..) => 0,
            Self::Flow(_) => HELD_ANSWER_OVERHEAD,
            Self::Other(frame) => HELD_ANSWER_OVERHEAD + frame.len(),
        }
    }
}

#[derive(Default)]
pub(super) struct LinkSession {
    pub number: u16,
    pub handle_max: u32,
    pub next_incoming_id: u32,
    /// The frames that the client may still send. While publishers are blocked, the broker announces 0 but accepts them.
    pub incoming_window: u32,
    pub is_window_shut: bool,
    /// Whether one of its consumers has ever timed out.
    pub has_timed_out: bool,
    pub next_outgoing_id: u32,
    pub remote_incoming_window: u32,
    pub remote_outgoing_window: u32,
    pub links: BTreeMap<u32, LinkEnd>,
    /// The frames that wait, with their links' handles.
    pub held: VecDeque<(u32, HeldFrame)>,
    held_answer_bytes: usize,
    /// The number of deliveries so far. A delivery ID is the low half of it.
    pub deliveries: u64,
    /// The handle and the lease of each unsettled delivery.
    pub unsettled: RunMap<(u32, Lease)>,
    /// The settlements that the client wants confirmed, and the dispositions that will do so.
    pub to_commit: (Vec<Settlement>, Vec<Value>),
    /// The number of publishes so far, and those whose outcome the client waits for.
    pub published: u64,
    pub unconfirmed: RunMap<UnconfirmedTransfer>,
    /// The handle of the last publish, and its tag if the link is anonymous.
    pub last_handle: u32,
    pub last_tag: Value,
    pub outcomes: Vec<OutcomeRange>,
    /// Whether the broker is ending it, or has sent `end`.
    pub is_ending: bool,
    has_sent_end: bool,
    has_received_end: bool,
}

impl LinkSession {
    pub fn send_flow(&self, io: &mut SessionIo, link_fields: Vec<Value>) {
        let window = if self.is_window_shut {
            0
        } else {
            self.incoming_window
        };
        let fields = [
            self.next_incoming_id,
            window,
            self.next_outgoing_id,
            u32::MAX,
        ]
        .map(Value::UInt);
        send(
            io,
            self.number,
            &Value::composite(
                descriptor::FLOW,
                fields.into_iter().chain(link_fields).collect::<Vec<_>>(),
            ),
        );
    }

    pub fn can_transfer(&self) -> bool {
        self.held.is_empty() && self.remote_incoming_window > 0
    }

    pub fn count_transfer(&mut self) {
        self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
        self.remote_incoming_window -= 1;
    }

    /// Counts a transfer from the client, for which the window has room.
    pub fn count_incoming_transfer(&mut self) {
        self.incoming_window -= 1;
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        self.remote_outgoing_window = self.remote_outgoing_window.saturating_sub(1);
    }

    /// Sends a link's frame, unless it must wait behind one of that link's transfers.
    pub fn send_in_order(&mut self, io: &mut SessionIo, handle: u32, frame: HeldFrame) {
        if self.held.iter().any(|(of, _)| *of == handle) {
            self.held_answer_bytes += frame.answer_bytes();
            self.held.push_back((handle, frame));
        } else {
            self.send_now(io, frame);
        }
    }

    /// Returns the size of the transfers that wait for the client's window.
    pub fn held_bytes(&self) -> usize {
        let size = |(_, frame): &(u32, HeldFrame)| match frame {
            HeldFrame::Transfer(frame, _) => frame.len(),
            _ => 0,
        };
        self.held.iter().map(size).sum()
    }

    fn send_now(&mut self, io: &mut SessionIo, frame: HeldFrame) {
        match frame {
            HeldFrame::Transfer(frame, _) => {
                self.count_transfer();
                io.output.send(|out| out.put_slice(&frame));
            }
            HeldFrame::Flow(fields) => self.send_flow(io, fields),
            HeldFrame::Other(frame) if io.closed.is_none() => {
                io.output.send(|out| out.put_slice(&frame))
            }
            HeldFrame::Other(_) => {}
        }
    }

    fn send_held(&mut self, io: &mut SessionIo) {
        while !matches!(self.held.front(), Some((_, HeldFrame::Transfer(..))) if self.remote_incoming_window == 0)
            && let Some((_, frame)) = self.held.pop_front()
        {
            self.held_answer_bytes -= frame.answer_bytes();
            self.send_now(io, frame);
        }
    }

    /// Drops the rest of a detached link's delivery. One that has not begun must still be sent, because delivery IDs have no gaps.
    fn drop_held(&mut self, handle: u32) {
        if !self.held.iter().any(|(of, frame)| {
            *of == handle && matches!(frame, HeldFrame::Transfer(_, true) | HeldFrame::Other(_))
        }) {
            self.held.retain(|(of, _)| *of != handle);
            self.held_answer_bytes = self
                .held
                .iter()
                .map(|(_, frame)| frame.answer_bytes())
                .sum();
        }
    }
}

impl Amqp10Connection {
    pub(super) fn open_session(
        &mut self,
        number: u16,
    ) -> Option<(&mut LinkSession, &mut SessionIo)> {
        Some((
            self.sessions
                .get_mut(&number)
                .filter(|session| !session.is_ending)?,
            &mut self.io,
        ))
    }

    /// Sends an `attach`, a `detach` or a `disposition`.
    pub(super) fn send_in_order(&mut self, number: u16, performative: Value) {
        let handle = match performative.code() {
            Some(descriptor::ATTACH) => performative.field(AttachField::Handle).number(),
            Some(descriptor::DETACH) => performative.field(DetachField::Handle).number(),
            _ => None,
        };
        match (self.open_session(number), handle) {
            (Some((session, io)), Some(handle)) => {
                let mut frame = BytesMut::new();
                put_frame(&mut frame, false, number, |out| performative.encode(out));
                session.send_in_order(io, handle, HeldFrame::Other(frame));
            }
            (Some((_, io)), None) => send(io, number, &performative),
            (None, _) => {}
        }
    }

    pub(super) fn on_begin(&mut self, number: u16, begin: &Value) -> Result<(), Amqp10Error> {
        if number > self.channel_max || self.sessions.contains_key(&number) {
            let max = self.channel_max;
            return Err(error(
                "connection:framing-error",
                format!("channel number ({number}) is in use or exceeds the maximum ({max})"),
            ));
        }
        let session = LinkSession {
            number,
            handle_max: begin
                .field(BeginField::HandleMax)
                .number()
                .unwrap_or(u32::MAX)
                .min(self.settings.links_max - 1),
            next_incoming_id: required(begin, BeginField::NextOutgoingId, "next-outgoing-id")?,
            incoming_window: INCOMING_WINDOW,
            is_window_shut: self.is_blocked,
            remote_incoming_window: required(begin, BeginField::IncomingWindow, "incoming-window")?,
            remote_outgoing_window: required(begin, BeginField::OutgoingWindow, "outgoing-window")?,
            ..LinkSession::default()
        };
        self.sessions.insert(number, session);
        self.start_job(
            [JobStep::channel(number, ChannelRequest::Open)],
            JobEnd::SessionBegun(number),
        );
        Ok(())
    }

    pub(super) fn on_session_begun(&mut self, number: u16, refusal: Option<BrokerError>) {
        let Some(session) = self.sessions.get(&number) else {
            return;
        };
        let counts = [
            0,
            if session.is_window_shut {
                0
            } else {
                INCOMING_WINDOW
            },
            u32::MAX,
            session.handle_max,
        ]
        .map(Value::UInt);
        self.send(
            number,
            &Value::composite(
                descriptor::BEGIN,
                [&[Value::UShort(number)][..], &counts].concat(),
            ),
        );
        if let Some(cause) = refusal {
            self.end_session(number, Some(&error("resource-limit-exceeded", cause.text)));
        }
    }

    pub(super) fn on_session_frame(
        &mut self,
        IncomingFrame {
            channel: number,
            performative,
            payload,
            ..
        }: IncomingFrame,
    ) -> Result<(), Amqp10Error> {
        let unknown = || {
            error(
                "connection:framing-error",
                format!("channel {number} has no session"),
            )
        };
        let session = self.sessions.get_mut(&number).ok_or_else(unknown)?;
        let result = match performative.code() {
            Some(descriptor::END) if session.has_sent_end => {
                self.sessions.remove(&number);
                Ok(())
            }
            Some(descriptor::END) => {
                session.has_received_end = true;
                self.end_session(number, None);
                Ok(())
            }
            _ if session.is_ending => Ok(()),
            _ if session.held_answer_bytes > HELD_ANSWER_BYTES_MAX => Err(error(
                "resource-limit-exceeded",
                "more than 1 MiB of answers waits for the session's incoming-window",
            )),
            Some(descriptor::TRANSFER) => self.on_transfer(number, &performative, payload),
            Some(descriptor::DISPOSITION) => self.on_disposition(number, &performative),
            Some(descriptor::FLOW) => self.on_flow(number, &performative),
            Some(descriptor::ATTACH) => self.on_attach(number, performative),
            _ => self.on_detach(number, &performative),
        };
        self.touch(number);
        result.unwrap_or_else(|cause| self.end_session(number, Some(&cause)));
        Ok(())
    }

    fn on_flow(&mut self, number: u16, flow: &Value) -> Result<(), Amqp10Error> {
        let Some((session, io)) = self.open_session(number) else {
            return Ok(());
        };
        let in_flight = session
            .next_outgoing_id
            .wrapping_sub(flow.field(FlowField::NextIncomingId).number().unwrap_or(0));
        if in_flight > i32::MAX.unsigned_abs() {
            return Err(error(
                "session:window-violation",
                "next-incoming-id is ahead of the transfers that were sent",
            ));
        }
        session.remote_incoming_window =
            required::<u32>(flow, FlowField::IncomingWindow, "incoming-window")?
                .saturating_sub(in_flight);
        session.remote_outgoing_window = flow
            .field(FlowField::OutgoingWindow)
            .number()
            .unwrap_or(session.remote_outgoing_window);
        session.send_held(io);
        let wants_echo = flow.field(FlowField::Echo).is_true();
        let Some(handle) = flow.field(FlowField::Handle).number() else {
            if wants_echo {
                session.send_flow(io, Vec::new());
            }
            return Ok(());
        };
        let fields = match session
            .links
            .get_mut(&handle)
            .ok_or_else(|| unattached(handle))?
        {
            LinkEnd::Incoming(link) => link.on_flow(handle, flow),
            LinkEnd::Outgoing(link) => link.on_flow(handle, flow),
            LinkEnd::Detached => None,
        };
        fields
            .into_iter()
            .for_each(|fields| session.send_in_order(io, handle, HeldFrame::Flow(fields)));
        Ok(())
    }

    fn on_detach(&mut self, number: u16, detach: &Value) -> Result<(), Amqp10Error> {
        let handle = required(detach, DetachField::Handle, "handle")?;
        let link = self
            .sessions
            .get_mut(&number)
            .and_then(|session| session.links.remove(&handle))
            .ok_or_else(|| unattached(handle))?;
        let is_closed = detach.field(DetachField::Closed).is_true();
        self.release_link(number, handle, link, is_closed, Value::Null);
        Ok(())
    }

    /// Detaches a link because of an error. A missing permission ends its session instead.
    pub(super) fn fail_link(&mut self, number: u16, handle: u32, cause: &Amqp10Error) {
        if cause.is_missing_permission() {
            return self.end_session(number, Some(cause));
        }
        if let Some(link) = self
            .open_session(number)
            .and_then(|(session, _)| session.links.get_mut(&handle))
        {
            let link = std::mem::replace(link, LinkEnd::Detached);
            self.release_link(number, handle, link, true, cause.value());
        }
    }

    /// Requeues a link's unsettled messages and deletes its temporary queue, and then sends `detach` with `closed` and `cause`.
    fn release_link(
        &mut self,
        number: u16,
        handle: u32,
        link: LinkEnd,
        closed: bool,
        cause: Value,
    ) {
        self.commit_dispositions(number);
        self.keep_for_transactions(number, handle);
        let Some(session) = self.sessions.get_mut(&number) else {
            return;
        };
        session.drop_held(handle);
        session.send_outcomes(&mut self.io);
        let mut requests = Vec::new();
        let temporary_queue = match link {
            LinkEnd::Detached => return,
            LinkEnd::Incoming(link) => {
                let is_own =
                    |transfer| matches!(transfer, UnconfirmedTransfer(of, _) if of == handle);
                session.unconfirmed.remove_runs(is_own, drop);
                self.roll_back_transactions(|coordinator| coordinator == (number, handle));
                link.temporary_queue
            }
            LinkEnd::Outgoing(link) => {
                let mut settlements = Vec::new();
                session.unsettled.remove_runs(
                    |(of, _)| of == handle,
                    |(_, lease)| {
                        Settlement::append(&mut settlements, lease, SettleOutcome::Requeue)
                    },
                );
                if let Some(consumer) = link
                    .consumer
                    .filter(|consumer| self.consumers.remove(consumer).is_some())
                {
                    requests.push(ChannelRequest::Cancel { consumer });
                }
                requests.extend(
                    (!settlements.is_empty()).then(|| ChannelRequest::SettleAndWait(settlements)),
                );
                link.temporary_queue
            }
        };
        requests.extend(temporary_queue.map(delete_queue));
        let fields = [Value::UInt(handle), Value::Boolean(closed), cause];
        let detach = Value::composite(descriptor::DETACH, fields);
        let step = |request| JobStep::channel(number, request);
        self.start_job(requests.into_iter().map(step), JobEnd::Send(number, detach));
    }

    /// Ends a session, on the client's request or because of an error. Its channel requeues the unsettled messages.
    pub(super) fn end_session(&mut self, number: u16, cause: Option<&Amqp10Error>) {
        let Some(session) = self
            .sessions
            .get_mut(&number)
            .filter(|session| !session.is_ending)
        else {
            return;
        };
        session.send_outcomes(&mut self.io);
        self.settlements.append(&mut session.to_commit.0);
        let links = std::mem::take(&mut session.links).into_values();
        *session = LinkSession {
            number,
            is_ending: true,
            has_received_end: session.has_received_end,
            ..LinkSession::default()
        };
        let temporary_queues = links.filter_map(|link| match link {
            LinkEnd::Incoming(link) => link.temporary_queue,
            LinkEnd::Outgoing(link) => link.temporary_queue,
            LinkEnd::Detached => None,
        });
        self.consumers.retain(|_, (of, _)| *of != number);
        self.roll_back_transactions(|(of, _)| of == number);
        self.fail_transactions(number, "a session ended, and its messages were requeued");
        for queue in temporary_queues {
            self.start_job(
                [JobStep::channel(number, delete_queue(queue))],
                JobEnd::Settled(number, Vec::new()),
            );
        }
        let end = JobEnd::SessionEnded(number, cause.map(Amqp10Error::value).unwrap_or_default());
        self.start_job([JobStep::channel(number, ChannelRequest::Close)], end);
    }

    pub(super) fn on_session_ended(&mut self, number: u16, cause: Value) {
        self.send(number, &Value::composite(descriptor::END, [cause]));
        match self.sessions.get_mut(&number) {
            Some(session) if !session.has_received_end => session.has_sent_end = true,
            _ => drop(self.sessions.remove(&number)),
        }
    }
}

pub(super) fn unattached(handle: u32) -> Amqp10Error {
    error(
        "session:unattached-handle",
        format!("unattached link handle: {handle}"),
    )
}
