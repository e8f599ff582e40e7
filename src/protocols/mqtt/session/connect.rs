//! CONNECT and DISCONNECT.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::BufMut;

use leveret_amqp::AMQPValue;
use leveret_amqp::value::{long_string, table};
use leveret_base::Millis;
use leveret_client::{ChannelRequest, Credentials};
use leveret_core::mqtt::{MqttMessage, MqttWill};
use leveret_core::{ConnectionInfo, LoginError};
use leveret_transport::{CloseCode, LoginFailure, SessionLogin};

use super::{MqttSession, MqttStep};
use crate::codec::encode::{self, put_text};
use crate::codec::{ConnectPacket, MqttVersion, PacketError, PublishPacket, property, reason};
use crate::flows::Qos2Flows;
use crate::message::stored_properties;
use crate::store::SessionTerms;
use crate::subscription::SessionQueue;
use crate::tasks::{MqttTask, OpenedSession};

const PROTOCOLS: [[&str; 3]; 2] = [
    ["MQTT 3-1", "MQTT 3-1-1", "MQTT 5-0"],
    ["Web MQTT 3-1", "Web MQTT 3-1-1", "Web MQTT 5-0"],
];

/// A client's ID may be stored with each of its messages, and is part of its queues' names.
const CLIENT_ID_BYTES_MAX: usize = 1024;

/// The facts about a connection that are known before its first packet.
#[derive(Debug, Default)]
pub struct MqttPeer {
    /// Whether it uses WebSocket.
    pub is_web: bool,
    /// Whether the client presented a certificate.
    pub has_certificate: bool,
    /// The client ID that the certificate requires, if the settings take one from there.
    pub required_client_id: Option<String>,
    /// The vhost of `mqtt_default_vhosts` for the certificate.
    pub certificate_vhost: Option<String>,
    /// The vhost of `mqtt_port_to_vhost_mapping` for the listener.
    pub port_vhost: Option<String>,
}

impl MqttSession {
    pub(super) fn on_connect(&mut self, connect: ConnectPacket) {
        self.version = Some(connect.version);
        self.is_bridge = connect.is_bridge;
        self.packet_bytes_max = connect.properties.maximum_packet_size.unwrap_or(u32::MAX);
        let peer = self.peer.take().unwrap_or_default();
        if let Err((code, text)) = self.plan_connect(connect, &peer) {
            self.fail(code, text);
        }
    }

    fn plan_connect(&mut self, connect: ConnectPacket, peer: &MqttPeer) -> Result<(), PacketError> {
        let is_v5 = connect.version == MqttVersion::V5;
        if connect.properties.has_authentication_method {
            return Err((
                reason::BAD_AUTHENTICATION_METHOD,
                "enhanced authentication is not supported",
            ));
        }
        let invalid_id = |text: &'static str| Err((reason::CLIENT_ID_NOT_VALID, text));
        if peer
            .required_client_id
            .as_ref()
            .is_some_and(|required| *required != connect.client_id)
        {
            return invalid_id("the client ID differs from the one in the certificate");
        }
        if connect.client_id.is_empty() && !connect.clean_start && !is_v5 {
            return invalid_id("a persistent session needs a client ID");
        }
        if connect.client_id.len() > CLIENT_ID_BYTES_MAX {
            return invalid_id("the client ID is longer than 1,024 bytes");
        }
        let is_assigned = connect.client_id.is_empty();
        self.client_id = if is_assigned {
            URL_SAFE_NO_PAD.encode(rand::random::<[u8; 16]>())
        } else {
            connect.client_id.clone()
        }
        .into();
        let requested = if is_v5 {
            connect.properties.session_expiry_s.unwrap_or(0)
        } else {
            u32::from(!connect.clean_start) * u32::MAX
        };
        let granted = self.set_expiry(requested);
        self.is_persistent = granted > 0;
        self.outbound.window = self
            .settings
            .prefetch
            .min(connect.properties.receive_maximum.unwrap_or(u16::MAX));
        let silence_limit = (connect.keep_alive_s > 0)
            .then(|| Duration::from_millis(u64::from(connect.keep_alive_s) * 1500));
        self.io.timers.set_heartbeats(None, silence_limit);
        let will = connect
            .will
            .as_ref()
            .map(|will| self.will(will))
            .transpose()?;
        let login = self.login(&connect, peer)?;
        let open = MqttTask::Open(SessionTerms {
            clean_start: connect.clean_start,
            expiry: self.expiry,
            will,
        });
        let accept = MqttStep::Accept(false, self.connack_properties(granted, is_assigned));
        self.steps.extend([
            MqttStep::Login(Box::new(login)),
            MqttStep::Task(Box::new(open)),
            accept,
        ]);
        Ok(())
    }

    /// Applies the configured limit to a Session Expiry Interval, and returns the result.
    fn set_expiry(&mut self, requested_s: u32) -> u32 {
        let granted = requested_s.min(self.settings.session_expiry_max_s);
        self.expiry = crate::session_expiry(granted);
        granted
    }

    fn will(&self, will: &PublishPacket) -> Result<Box<MqttWill>, PacketError> {
        let routing_key = self.routing_key(&will.topic)?;
        let seconds = |seconds: u32| Millis(u64::from(seconds) * 1000);
        let ttl = will
            .properties
            .as_ref()
            .and_then(|properties| properties.message_expiry_s)
            .map(seconds);
        let properties = stored_properties(will, self.publisher_facts(), || None).0;
        Ok(Box::new(MqttWill {
            message: MqttMessage {
                topic: will.topic.clone(),
                properties,
                body: will.payload.clone(),
                ttl,
            },
            exchange: self.settings.exchange_name(),
            routing_key,
            retain: will.retain,
            delay: seconds(
                will.properties
                    .as_ref()
                    .map_or(0, |properties| properties.will_delay_s),
            ),
        }))
    }

    fn login(&self, connect: &ConnectPacket, peer: &MqttPeer) -> Result<SessionLogin, PacketError> {
        let settings = &self.settings;
        let mapped = peer
            .certificate_vhost
            .as_ref()
            .or(peer.port_vhost.as_ref())
            .filter(|_| peer.has_certificate);
        let split = connect
            .user
            .as_ref()
            .and_then(|user| user.rsplit_once(':'))
            .filter(|_| mapped.is_none() && !settings.ignores_colons);
        let vhost = split.map_or_else(
            || {
                mapped
                    .or(peer.port_vhost.as_ref())
                    .unwrap_or(&settings.vhost)
                    .as_str()
            },
            |(vhost, _)| vhost,
        );
        let user = split.map(|(_, user)| user).or(connect.user.as_deref());
        let credentials = match (
            user,
            connect
                .password
                .clone()
                .filter(|password| !password.is_empty()),
        ) {
            (Some(user), Some(password)) => Credentials::Password {
                user: user.to_owned(),
                password,
            },
            (None, None) if settings.certificate_login && peer.has_certificate => {
                Credentials::Certificate
            }
            (None, None) if settings.allows_anonymous => Credentials::Anonymous,
            _ => {
                return Err((
                    reason::BAD_CREDENTIALS,
                    "the user name or the password is missing",
                ));
            }
        };
        let user_properties = connect
            .properties
            .user_properties
            .iter()
            .map(|(name, value)| (name.as_str(), long_string(value)));
        let user_properties = Some(table(user_properties.filter(|(name, _)| name.len() <= 255)))
            .filter(|all| !all.inner().is_empty());
        let properties = [
            ("client_id", long_string(&self.client_id)),
            ("clean_sess", AMQPValue::Boolean(connect.clean_start)),
        ];
        let info = ConnectionInfo {
            protocol: PROTOCOLS[usize::from(peer.is_web)][connect.version as usize],
            mechanism: "none".to_owned(),
            properties: Arc::new(table(properties.into_iter().chain(
                user_properties.map(|all| ("user_property", AMQPValue::FieldTable(all))),
            ))),
            heartbeat_s: connect.keep_alive_s.into(),
            ..ConnectionInfo::default()
        };
        Ok(SessionLogin {
            credentials,
            vhost: vhost.to_owned(),
            client_id: Some(self.client_id.to_string()),
            info,
        })
    }

    fn connack_properties(&self, expiry_s: u32, is_assigned: bool) -> Vec<u8> {
        let mut out = vec![property::SESSION_EXPIRY];
        out.put_u32(expiry_s);
        out.put_u8(property::TOPIC_ALIAS_MAXIMUM);
        out.put_u16(self.settings.topic_aliases_max);
        out.put_u8(property::MAXIMUM_PACKET_SIZE);
        out.put_u32(u32::try_from(self.settings.packet_bytes_max[1]).unwrap_or(u32::MAX));
        if is_assigned {
            out.put_u8(property::ASSIGNED_CLIENT_ID);
            put_text(&mut out, self.client_id.as_bytes());
        }
        out
    }

    pub(super) fn refuse_login(&mut self, failure: &LoginFailure) {
        match failure {
            LoginFailure::Credentials(LoginError::LoopbackOnly) | LoginFailure::AccessRefused => {
                self.fail(reason::NOT_AUTHORIZED, "access refused")
            }
            LoginFailure::Credentials(_) | LoginFailure::UnknownVhost => {
                self.fail(reason::BAD_CREDENTIALS, "login refused")
            }
            LoginFailure::Limit(text) => self.fail(reason::QUOTA_EXCEEDED, text),
        }
    }

    /// Restores the session. Its queues are consumed after CONNACK, because no other packet may precede that.
    pub(super) fn on_session_opened(&mut self, opened: OpenedSession) {
        let Some(MqttStep::Accept(_, properties)) = self.steps.skip_through(0) else {
            return;
        };
        self.has_queue = opened.has_queue;
        self.has_no_local = self.is_bridge;
        for subscription in opened.subscriptions {
            self.has_no_local |=
                subscription.options.no_local && self.version == Some(MqttVersion::V5);
            self.subscriptions
                .insert(subscription, self.settings.mapping);
        }
        self.flows = Qos2Flows::decode(&opened.flows).ok().map(Box::new);
        for position in self.flows.iter().flat_map(|flows| &flows.retained) {
            if let Some(subscription) = self.subscriptions.get(&position.filter) {
                self.outbound.request_retained(subscription, Some(position));
            }
        }
        // The identifiers in flight must stay the same until the session ends.
        self.is_persistent |= opened.is_resumed;
        self.steps
            .push(MqttStep::Accept(opened.is_resumed, properties));
        let own = (0..2)
            .filter(|index| opened.has_queue[*index])
            .map(|index| MqttStep::Consume(SessionQueue::Own(index), index as u8));
        self.steps.extend(own);
        for shared in self
            .subscriptions
            .all()
            .iter()
            .filter(|subscription| subscription.is_shared())
        {
            self.steps.extend([
                MqttStep::UseQueue(shared.queue(), shared.options.qos),
                MqttStep::Request(Box::new(ChannelRequest::BindQueue(self.binding(shared)))),
            ]);
        }
    }

    pub(super) fn accept(&mut self, is_present: bool, properties: &[u8]) {
        self.send(|out, version| {
            encode::connack(out, version, is_present, reason::SUCCESS, properties)
        });
        self.is_accepted = true;
        self.resend_releases();
    }

    pub(super) fn on_disconnect(&mut self, code: u8, expiry_s: Option<u32>) {
        if expiry_s.is_some_and(|seconds| seconds > 0) && self.expiry == Some(Millis(0)) {
            return self.fail(
                reason::PROTOCOL_ERROR,
                "DISCONNECT cannot raise a Session Expiry Interval of 0",
            );
        }
        if let Some(seconds) = expiry_s {
            self.set_expiry(seconds);
        }
        self.discards_will = code == reason::SUCCESS;
        let is_failure = code >= reason::UNSPECIFIED_ERROR;
        let text = format!("the client disconnected with reason code {code:#x}");
        self.io
            .close(if is_failure { &text } else { "" }, CloseCode::Normal);
    }
}
