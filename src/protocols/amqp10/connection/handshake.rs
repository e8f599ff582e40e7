//! The protocol headers, SASL, and `open`.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};

use leveret_amqp::value::{as_text, long_string};
use leveret_amqp10_codec::fields::{OpenField, SaslInitField};
use leveret_client::Credentials;
use leveret_core::ConnectionInfo;
use leveret_transport::{CloseCode, LoginFailure, SessionRequest};

use super::Amqp10Connection;
use super::jobs::{JobEnd, JobStep};
use crate::frame::{AMQP_HEADER, Amqp10Error, SASL_HEADER, error, put_frame};
use crate::message::to_table;
use crate::types::{Value, descriptor};

const FRAME_BYTES_MIN: u32 = 512;
const IDLE_TIMEOUT_MS_MIN: u64 = 1000;

/// The next input that a connection expects. The text is the SASL mechanism.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum HandshakePhase {
    #[default]
    SaslHeader,
    SaslInit,
    AmqpHeader(String),
    ClientOpen(String),
    Open,
}

impl HandshakePhase {
    pub fn may_send_open(&self) -> bool {
        matches!(self, Self::ClientOpen(_))
    }
}

impl Amqp10Connection {
    fn send_sasl(&mut self, performative: &Value) {
        self.io
            .output
            .send(|out| put_frame(out, true, 0, |out| performative.encode(out)));
    }

    fn send_sasl_outcome(&mut self, is_accepted: bool) {
        let code = Value::UByte((!is_accepted).into());
        self.send_sasl(&Value::composite(descriptor::SASL_OUTCOME, [code]));
    }

    /// Takes a protocol header, if it is complete. The answer is always the header that the broker expects.
    pub(super) fn take_protocol_header(&mut self, input: &mut BytesMut) -> bool {
        let Some(&header) = input.first_chunk() else {
            return false;
        };
        input.advance(header.len());
        let (expected, next) = match &self.phase {
            HandshakePhase::AmqpHeader(mechanism) => {
                (AMQP_HEADER, HandshakePhase::ClientOpen(mechanism.clone()))
            }
            _ => (SASL_HEADER, HandshakePhase::SaslInit),
        };
        self.io.output.send(|out| out.put_slice(expected));
        if header != *expected {
            self.io.close(
                "unsupported protocol header; AMQP 1.0 requires SASL",
                CloseCode::ProtocolError,
            );
        } else if next == HandshakePhase::SaslInit {
            let mechanisms = Value::Array(self.peer.mechanisms.iter().map(Value::symbol).collect());
            self.send_sasl(&Value::composite(descriptor::SASL_MECHANISMS, [mechanisms]));
        }
        self.phase = next;
        true
    }

    pub(super) fn on_sasl_init(&mut self, init: &Value) -> Result<(), Amqp10Error> {
        let (mechanism, response) = (
            init.field(SaslInitField::Mechanism)
                .text()
                .unwrap_or_default(),
            init.field(SaslInitField::InitialResponse)
                .binary()
                .map_or(&[][..], |bytes| bytes),
        );
        let is_offered = self
            .peer
            .mechanisms
            .iter()
            .any(|offered| offered == mechanism);
        let Some(credentials) = Credentials::from_sasl(mechanism, response).filter(|_| is_offered)
        else {
            self.send_sasl_outcome(false);
            return Err(error(
                "not-allowed",
                format!(
                    "the SASL mechanism '{mechanism:.50}' is not offered, or its response is malformed"
                ),
            ));
        };
        let login = SessionRequest::Authenticate(Box::new((mechanism.to_owned(), credentials)));
        self.start_job(
            [JobStep(login)],
            JobEnd::Authenticated(mechanism.to_owned()),
        );
        Ok(())
    }

    pub(super) fn on_authenticated(&mut self, mechanism: String, is_accepted: bool) {
        self.send_sasl_outcome(is_accepted);
        match is_accepted {
            true => self.phase = HandshakePhase::AmqpHeader(mechanism),
            false => self.io.close("login refused", CloseCode::Normal),
        }
    }

    pub(super) fn on_open(&mut self, open: &Value) -> Result<(), Amqp10Error> {
        let HandshakePhase::ClientOpen(mechanism) = &self.phase else {
            return Ok(());
        };
        let (frame_max, idle_ms) = (
            open.field(OpenField::MaxFrameSize)
                .number()
                .unwrap_or(u32::MAX),
            open.field(OpenField::IdleTimeOut)
                .number::<u64>()
                .unwrap_or(0),
        );
        if frame_max < FRAME_BYTES_MIN {
            return Err(error(
                "invalid-field",
                format!("max-frame-size ({frame_max}) is below the minimum of {FRAME_BYTES_MIN}"),
            ));
        }
        if (1..IDLE_TIMEOUT_MS_MIN).contains(&idle_ms) {
            return Err(error(
                "not-allowed",
                format!(
                    "requested idle-time-out ({idle_ms} ms) is below the minimum of {IDLE_TIMEOUT_MS_MIN} ms"
                ),
            ));
        }
        open.field(OpenField::ContainerId)
            .text()
            .unwrap_or_default()
            .clone_into(&mut self.container_id);
        self.frame_bytes_max = frame_max as usize;
        self.channel_max = self.channel_max.min(
            open.field(OpenField::ChannelMax)
                .number()
                .unwrap_or(u16::MAX),
        );
        let heartbeat = (idle_ms > 0).then(|| Duration::from_millis(idle_ms / 2));
        let silence_limit = Some(self.settings.idle_timeout).filter(|limit| !limit.is_zero());
        self.io.timers.set_heartbeats(heartbeat, silence_limit);
        let vhost = open
            .field(OpenField::Hostname)
            .text()
            .and_then(|host| host.strip_prefix("vhost:"))
            .unwrap_or(&self.settings.default_vhost)
            .to_owned();
        let mut properties = to_table(open.field(OpenField::Properties));
        properties.insert("container_id".into(), long_string(&self.container_id));
        let info = ConnectionInfo {
            protocol: if self.peer.is_web {
                "Web AMQP 1-0"
            } else {
                "AMQP 1-0"
            },
            name: open
                .field(OpenField::Properties)
                .get("connection_name")
                .text()
                .unwrap_or_default()
                .to_owned(),
            mechanism: mechanism.clone(),
            properties: Arc::new(properties),
            channel_max: self.settings.sessions_max,
            frame_max: self.settings.frame_bytes_max,
            heartbeat_s: self.settings.idle_timeout.as_secs(),
            tls: None,
        };
        self.start_job(
            [JobStep(SessionRequest::Open(Box::new((
                vhost.clone(),
                info,
            ))))],
            JobEnd::Opened(vhost),
        );
        Ok(())
    }

    pub(super) fn on_opened(&mut self, vhost: &str, failure: Option<LoginFailure>) {
        let reason = match failure {
            None => return self.send_open(),
            Some(LoginFailure::Limit(text)) => text,
            Some(_) => format!("access to vhost '{vhost}' refused, or it does not exist"),
        };
        // An error would have to follow an `open`, after which RabbitMQ's Python client tries to recover the connection for ever.
        self.io.close(reason, leveret_transport::CloseCode::Normal);
    }

    pub(super) fn send_open(&mut self) {
        let (settings, peer) = (&self.settings, &self.peer);
        let texts = settings
            .server_properties
            .inner()
            .iter()
            .filter_map(|(name, value)| Some((name.as_str(), as_text(value)?)));
        let texts = texts
            .filter(|(name, _)| *name != "cluster_name")
            .chain([("node", &*peer.node), ("cluster_name", &*peer.cluster)]);
        let idle_ms = u32::try_from(settings.idle_timeout.as_millis() / 2).unwrap_or(u32::MAX);
        let fields = [
            Value::string(&peer.cluster),
            Value::Null,
            Value::UInt(settings.frame_bytes_max),
            Value::UShort(self.channel_max),
            if idle_ms > 0 {
                Value::UInt(idle_ms)
            } else {
                Value::Null
            },
            Value::Null,
            Value::Null,
            Value::symbols(&["LINK_PAIR_V1_0", "ANONYMOUS-RELAY"]),
            Value::Null,
            Value::map(
                Value::Symbol,
                texts.map(|(name, text)| (name, Value::string(text))),
            ),
        ];
        self.send(0, &Value::composite(descriptor::OPEN, fields));
        self.phase = HandshakePhase::Open;
    }
}
