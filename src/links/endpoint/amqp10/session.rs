//! An AMQP 1.0 connection with one session: the handshake, frames, and the session's window.

use std::future::poll_fn;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Buf;

use leveret_amqp10_codec::fields::{
    BeginField, DetachField, EndingField, ErrorField, OpenField, SaslMechanismsField,
    SaslOutcomeField,
};
use leveret_amqp10_codec::frame::{AMQP_HEADER, IncomingFrame, SASL_HEADER, put_frame, take_frame};
use leveret_amqp10_codec::transfer::put_transfer_header;
use leveret_amqp10_codec::types::Value::{self, Null, UInt};
use leveret_amqp10_codec::types::descriptor;
use leveret_core::Broker;

use crate::stream::BrokerStream;
use crate::{BrokerUri, EndpointError, UNEXPECTED_ANSWER};

const FRAME_BYTES_MIN: u32 = 512;
const FRAME_BYTES_MAX: u32 = 128 * 1024;
/// The allowance for the header and the performative of a transfer.
const TRANSFER_HEADER_BYTES: u32 = 64;
const DEFAULT_IDLE_TIMEOUT_MS: u32 = 30_000;
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Link credit limits the transfers, so this side's windows need not.
const WINDOW: Value = UInt(i32::MAX as u32);

pub(super) struct ClientSession {
    pub stream: BrokerStream,
    frame_bytes_max: u32,
    next_incoming_id: u32,
    next_outgoing_id: u32,
    /// The number of transfer frames that the broker still takes.
    pub outgoing_window: u32,
    /// Whether the connection needs a `close`.
    is_open: bool,
}

/// Describes a `detach`, `end` or `close` from the broker.
pub(super) fn refusal(performative: &Value) -> EndpointError {
    // The code 406 makes a relay suspect one of its messages.
    let (what, code, error) = match performative.code() {
        Some(descriptor::DETACH) => ("link", 406, performative.field(DetachField::Error)),
        Some(descriptor::END) => ("session", 406, performative.field(EndingField::Error)),
        Some(descriptor::CLOSE) => ("connection", 320, performative.field(EndingField::Error)),
        _ => return UNEXPECTED_ANSWER,
    };
    let closed = format!("the broker closed the {what}");
    let parts = [
        Some(&*closed),
        error.field(ErrorField::Condition).text(),
        error.field(ErrorField::Description).text(),
    ];
    EndpointError::Refused {
        code,
        text: Vec::from_iter(parts.into_iter().flatten()).join(": "),
    }
}

impl ClientSession {
    pub async fn open(node: &Broker, uri: &BrokerUri, name: &str) -> Result<Self, EndpointError> {
        let tls = node
            .options
            .amqp10_link_tls
            .as_ref()
            .unwrap_or(&node.options.link_tls);
        let stream = BrokerStream::connect(node, uri, tls).await?;
        let mut session = Self {
            stream,
            frame_bytes_max: FRAME_BYTES_MIN,
            next_incoming_id: 0,
            next_outgoing_id: 0,
            outgoing_window: 0,
            is_open: false,
        };
        let vhost = uri.names_vhost.then(|| format!("vhost:{}", uri.vhost));
        let hostname = uri
            .hostname
            .clone()
            .or(vhost)
            .or(uri.host.clone().map(|(host, _)| host))
            .map_or(Null, Value::String);
        session.log_in(uri).await?;

        let frame_bytes_max = uri
            .frame_max
            .unwrap_or(FRAME_BYTES_MAX)
            .clamp(FRAME_BYTES_MIN, FRAME_BYTES_MAX);
        let idle_ms = uri
            .idle_timeout_ms
            .or(uri.heartbeat.map(|seconds| u32::from(seconds) * 1000))
            .unwrap_or(DEFAULT_IDLE_TIMEOUT_MS);
        let container = uri
            .container_id
            .clone()
            .unwrap_or_else(|| format!("{name} {:016x}", rand::random::<u64>()));
        let properties = Value::map(
            Value::Symbol,
            [
                ("connection_name", Value::string(name)),
                ("product", Value::string(leveret_core::LINK_PRODUCT)),
            ],
        );
        session.stream.output.extend_from_slice(AMQP_HEADER);
        session.send(
            descriptor::OPEN,
            [
                Value::String(container),
                hostname,
                UInt(frame_bytes_max),
                Null,
                UInt(idle_ms),
                Null,
                Null,
                Null,
                Null,
                properties,
            ],
        );
        session.is_open = true;
        session.expect_header(AMQP_HEADER).await?;
        let open = session.expect(descriptor::OPEN).await?;
        session.frame_bytes_max = open
            .field(OpenField::MaxFrameSize)
            .number()
            .unwrap_or(u32::MAX)
            .clamp(FRAME_BYTES_MIN, frame_bytes_max);
        let [own, peers] = [
            idle_ms,
            open.field(OpenField::IdleTimeOut).number().unwrap_or(0),
        ]
        .map(|ms| (ms > 0).then(|| Duration::from_millis(ms.into())));
        if let Some(shortest) = own.into_iter().chain(peers).min() {
            session.stream.set_heartbeats(
                (shortest / 2).max(HEARTBEAT_INTERVAL_MIN),
                own.map_or(Duration::MAX, |limit| limit * 2),
            );
        }

        session.send(descriptor::BEGIN, [Null, UInt(0), WINDOW, WINDOW]);
        let begin = session.expect(descriptor::BEGIN).await?;
        (session.next_incoming_id, session.outgoing_window) = begin
            .field(BeginField::NextOutgoingId)
            .number()
            .zip(begin.field(BeginField::IncomingWindow).number())
            .ok_or(UNEXPECTED_ANSWER)?;
        Ok(session)
    }

    async fn log_in(&mut self, uri: &BrokerUri) -> Result<(), EndpointError> {
        let (mechanism, response) = match &uri.login {
            _ if uri.external => ("EXTERNAL", String::new()),
            Some((user, password)) if !uri.anonymous => ("PLAIN", format!("\0{user}\0{password}")),
            _ => ("ANONYMOUS", String::new()),
        };
        let refused = |text| Err(EndpointError::Refused { code: 403, text });
        self.stream.output.extend_from_slice(SASL_HEADER);
        self.expect_header(SASL_HEADER).await?;
        if !self
            .expect(descriptor::SASL_MECHANISMS)
            .await?
            .field(SaslMechanismsField::ServerMechanisms)
            .has_symbol(mechanism)
        {
            return refused(format!(
                "the broker does not offer the authentication mechanism {mechanism}"
            ));
        }
        self.send(
            descriptor::SASL_INIT,
            [Value::symbol(mechanism), Value::Binary(response.into())],
        );
        match self
            .expect(descriptor::SASL_OUTCOME)
            .await?
            .field(SaslOutcomeField::Code)
            .number()
        {
            Some(0_u8) => Ok(()),
            _ => refused(format!(
                "the broker refused the login with the authentication mechanism {mechanism}"
            )),
        }
    }

    async fn expect_header(&mut self, header: &[u8]) -> Result<(), EndpointError> {
        poll_fn(|cx| self.stream.poll_flush(cx)).await?;
        while self.stream.input.len() < header.len() {
            poll_fn(|cx| self.stream.poll_read(cx)).await?;
        }
        if !self.stream.input.starts_with(header) {
            return Err(EndpointError::Other(
                "the server did not start an AMQP 1.0 handshake with SASL",
            ));
        }
        self.stream.input.advance(header.len());
        Ok(())
    }

    async fn expect(&mut self, code: u64) -> Result<Value, EndpointError> {
        poll_fn(|cx| self.stream.poll_flush(cx)).await?;
        let performative = poll_fn(|cx| self.poll_frame(cx)).await?.performative;
        if performative.code() == Some(code) {
            Ok(performative)
        } else {
            Err(refusal(&performative))
        }
    }

    pub fn send(&mut self, code: u64, fields: impl Into<Vec<Value>>) {
        self.is_open &= code != descriptor::CLOSE;
        put_frame(
            &mut self.stream.output,
            code == descriptor::SASL_INIT,
            0,
            |out| Value::composite(code, fields).encode(out),
        );
    }

    /// Sends the state of the session and of its only link.
    pub fn send_flow(&mut self, delivery_count: u32, credit: u32, drains: bool) {
        let (incoming, outgoing) = (UInt(self.next_incoming_id), UInt(self.next_outgoing_id));
        self.send(
            descriptor::FLOW,
            [
                incoming,
                WINDOW,
                outgoing,
                WINDOW,
                UInt(0),
                UInt(delivery_count),
                UInt(credit),
                Null,
                Value::Boolean(drains),
            ],
        );
    }

    /// Sends one frame from the start of `message`, and removes that part. The window must be open.
    pub fn send_transfer(&mut self, id: u32, message: &mut bytes::Bytes) {
        let part = message.split_to(
            message
                .len()
                .min((self.frame_bytes_max - TRANSFER_HEADER_BYTES) as usize),
        );
        put_transfer_header(
            &mut self.stream.output,
            (0, 0, id),
            (false, !message.is_empty()),
            part.len(),
        );
        self.stream.output.extend_from_slice(&part);
        self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
        self.outgoing_window -= 1;
    }

    /// Returns the next frame that is not empty.
    pub fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<IncomingFrame, EndpointError>> {
        loop {
            let frame = take_frame(&mut self.stream.input, 2 * FRAME_BYTES_MAX)
                .map_err(|error| EndpointError::Connection(error.description))?;
            let Some(frame) = frame else {
                ready!(self.stream.poll_read(cx))?;
                continue;
            };
            match frame.performative.code() {
                None => continue,
                Some(descriptor::TRANSFER) => {
                    self.next_incoming_id = self.next_incoming_id.wrapping_add(1)
                }
                Some(descriptor::FLOW) => {
                    self.outgoing_window = allowance(&frame.performative, 0, self.next_outgoing_id)
                }
                Some(_) => {}
            }
            return Poll::Ready(Ok(frame));
        }
    }
}

/// Returns what is left of a window or of link credit. A `flow` has the receiver's count at `index`, and then its grant.
pub(super) fn allowance(flow: &Value, index: usize, sent: u32) -> u32 {
    let [received, granted] =
        [index, index + 1].map(|index| flow.field(index).number::<u32>().unwrap_or(0));
    granted.saturating_sub(sent.wrapping_sub(received))
}

impl Drop for ClientSession {
    fn drop(&mut self) {
        if self.is_open {
            self.send(descriptor::CLOSE, []);
        }
    }
}
