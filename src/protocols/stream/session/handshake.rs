//! PeerProperties, SASL, Tune and Open.

use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;

use leveret_amqp::value::{as_text, long_string, table};
use leveret_client::Credentials;
use leveret_core::ConnectionInfo;
use leveret_topology::Permission;
use leveret_transport::{CloseCode, SessionRequest};

use super::{BrokerRequest, PendingRequest, StreamSession};
use crate::codec::{StreamRequest, code, key, put_list, put_map, put_text};
use crate::tasks::StreamTask;

/// The largest frame if neither side has a limit.
const FRAME_BYTES_MAX: u32 = 512 * 1024 * 1024;
/// The commands that ExchangeCommandVersions lists.
const LISTED_KEYS: [u16; 20] = [
    1, 2, 5, 6, 7, 9, 10, 11, 12, 13, 14, 15, 22, 23, 24, 25, 28, 29, 30, 31,
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum HandshakeStage {
    #[default]
    Start,
    Tuning,
    Tuned,
    Open,
}

impl HandshakeStage {
    pub fn allows(self, request: &StreamRequest) -> bool {
        match request {
            StreamRequest::Close | StreamRequest::SaslHandshake => true,
            StreamRequest::PeerProperties(_) => self == Self::Start,
            StreamRequest::SaslAuthenticate { .. } => matches!(self, Self::Start | Self::Open),
            StreamRequest::Open(_) => self == Self::Tuned,
            _ => self == Self::Open,
        }
    }
}

fn user_of(credentials: &Credentials) -> Option<String> {
    if let Credentials::Password { user, .. } = credentials {
        Some(user.clone())
    } else {
        None
    }
}

impl StreamSession {
    pub(super) fn on_tune(&mut self, frame_max: u32, heartbeat_s: u32) {
        self.frame_bytes_max = [frame_max, self.settings.frame_bytes_max, FRAME_BYTES_MAX]
            .into_iter()
            .filter(|max| *max > 0)
            .min()
            .unwrap_or(0);
        let interval = (heartbeat_s > 0).then(|| Duration::from_secs(heartbeat_s.into()));
        self.io.timers.set_heartbeats(
            interval.map(|interval| interval / 2),
            interval.map(|interval| interval * 3),
        );
        self.stage = HandshakeStage::Tuned;
    }

    /// Returns the step that checks a login, or that replaces the secret of an open connection.
    fn authentication(
        &mut self,
        mechanism: &str,
        response: &[u8],
    ) -> Result<Vec<BrokerRequest>, u16> {
        if !self
            .peer
            .mechanisms
            .iter()
            .any(|offered| offered == mechanism)
        {
            return Err(code::UNKNOWN_MECHANISM);
        }
        let credentials = Credentials::from_sasl(mechanism, response).ok_or(code::SASL_ERROR)?;
        if self.stage == HandshakeStage::Start {
            self.login = (mechanism.to_owned(), user_of(&credentials));
            return Ok(vec![SessionRequest::Authenticate(Box::new((
                mechanism.to_owned(),
                credentials,
            )))]);
        }
        match &credentials {
            _ if self.login.0 != mechanism => Err(code::MECHANISM_CHANGED),
            _ if self.login.1 != user_of(&credentials) => Err(code::USER_CHANGED),
            Credentials::Password { password, .. } => {
                let renew = SessionRequest::Renew(password.clone());
                let streams = self
                    .publishers
                    .values()
                    .map(|publisher| publisher.stream.name.clone())
                    .collect();
                let check_publishers =
                    SessionRequest::Task(StreamTask::Find(streams, Some(Permission::Write)));
                Ok(vec![
                    SessionRequest::Authenticate(Box::new((mechanism.to_owned(), credentials))),
                    renew,
                    check_publishers,
                ])
            }
            _ => Ok(Vec::new()),
        }
    }

    fn connection_info(&self) -> ConnectionInfo {
        let properties = self
            .client_properties
            .iter()
            .filter(|(name, _)| name.len() <= 255);
        ConnectionInfo {
            protocol: "stream",
            name: properties
                .clone()
                .find(|(name, _)| name == "connection_name")
                .map(|(_, name)| name.clone())
                .unwrap_or_default(),
            mechanism: self.login.0.clone(),
            properties: Arc::new(table(
                properties.map(|(name, text)| (name.as_str(), long_string(text))),
            )),
            frame_max: self.frame_bytes_max,
            heartbeat_s: self
                .io
                .timers
                .heartbeat()
                .map_or(0, |interval| interval.0 * 2 / 1000),
            ..ConnectionInfo::default()
        }
    }

    /// Like [`Self::next_stage`], for the requests that concern the connection itself.
    pub(super) fn next_connection_stage(
        &mut self,
        pending: &mut PendingRequest,
    ) -> Option<Vec<BrokerRequest>> {
        let (outcome, settings) = (
            pending.results.failure.unwrap_or(code::OK),
            Arc::clone(&self.settings),
        );
        match (&pending.request, pending.stage) {
            (StreamRequest::PeerProperties(properties), _) => {
                self.client_properties.clone_from(properties);
                let (cluster, texts) = (
                    self.peer.cluster.clone(),
                    settings.server_properties.inner().iter(),
                );
                let texts = texts
                    .filter_map(|(name, value)| Some((name.as_str(), as_text(value)?)))
                    .filter(|(name, _)| *name != "cluster_name");
                self.respond(pending, code::OK, |out| {
                    put_map(
                        out,
                        &texts
                            .chain([("cluster_name", &*cluster)])
                            .collect::<Vec<_>>(),
                    )
                });
            }
            (StreamRequest::SaslHandshake, _) => {
                let mechanisms = self.peer.mechanisms.clone();
                self.respond(pending, code::OK, |out| {
                    put_list(out, &mechanisms, |out, name| put_text(out, name))
                });
            }
            (
                StreamRequest::SaslAuthenticate {
                    mechanism,
                    response,
                },
                0,
            ) => {
                return Some(
                    self.authentication(mechanism, response)
                        .map_err(|code| pending.results.failure = Some(code))
                        .unwrap_or_default(),
                );
            }
            (StreamRequest::SaslAuthenticate { .. }, _) => {
                self.respond(pending, outcome, |_| ());
                let permitted: Vec<_> = pending
                    .results
                    .streams
                    .iter()
                    .flatten()
                    .map(|stream| stream.id)
                    .collect();
                let streams = self
                    .publishers
                    .values()
                    .map(|publisher| publisher.stream.id);
                for stream in streams
                    .filter(|id| !pending.results.streams.is_empty() && !permitted.contains(id))
                    .collect::<Vec<_>>()
                {
                    self.drop_stream(stream);
                }
                if outcome != code::OK {
                    self.io
                        .close(format!("login refused (code {outcome})"), CloseCode::Normal);
                } else if self.stage == HandshakeStage::Start {
                    self.stage = HandshakeStage::Tuning;
                    self.send(key::TUNE, |out| {
                        [settings.frame_bytes_max, settings.heartbeat_s]
                            .into_iter()
                            .for_each(|limit| out.put_u32(limit))
                    });
                }
            }
            (StreamRequest::Open(vhost), 0) => {
                return Some(vec![SessionRequest::Open(Box::new((
                    vhost.clone(),
                    self.connection_info(),
                )))]);
            }
            (StreamRequest::Open(vhost), _) if outcome != code::OK => {
                self.respond(pending, outcome, |_| ());
                self.io.close(
                    format!("access to vhost '{vhost:.255}' refused"),
                    CloseCode::Normal,
                );
            }
            (StreamRequest::Open(_), _) => {
                let (host, port) = (self.peer.host.clone(), self.peer.port.to_string());
                self.respond(pending, code::OK, |out| {
                    put_map(
                        out,
                        &[("advertised_host", &host), ("advertised_port", &port)],
                    )
                });
                self.stage = HandshakeStage::Open;
            }
            (StreamRequest::ExchangeVersions { takes_deliver_v2 }, _) => {
                self.takes_deliver_v2 = *takes_deliver_v2;
                let versions = |out: &mut bytes::BytesMut, key: &u16| {
                    [*key, 1, 1 + u16::from(*key == key::PUBLISH)]
                        .into_iter()
                        .for_each(|n| out.put_u16(n))
                };
                self.respond(pending, code::OK, |out| {
                    put_list(out, &LISTED_KEYS, versions)
                });
            }
            (_, 0) if self.stage == HandshakeStage::Open => {
                return Some(vec![SessionRequest::Release]);
            }
            _ => {
                self.send_confirms();
                self.respond(pending, code::OK, |_| ());
                self.io.close("", CloseCode::Normal);
            }
        }
        None
    }
}
