//! The handshake from the protocol header to connection.open-ok, and the `connection` methods of an open connection.

use std::time::Duration;

use amq_protocol::protocol::connection::{
    AMQPMethod as Class, CloseOk, OpenOk, Start, StartOk, Tune, TuneOk, UpdateSecretOk,
};
use bytes::{Buf, Bytes, BytesMut};

use super::connection::{ClientInfo, PendingConnectionRequest, Session, SessionState};
use super::core::{Failure, IntoClass, ZERO, class_and_method_ids, error};
use super::{ConnectionAnswer, Credentials, Request};
use leveret_amqp::{AMQPClass, AMQPValue, FieldTable, Method, ReplyCode};
use leveret_base::Millis;

/// The header of the only supported protocol. It is also the response to an unsupported header.
const HEADER: &[u8; 8] = b"AMQP\x00\x00\x09\x01";
/// The AMQP 0-9 header that old clients send. They are treated as 0-9-1 clients.
const HEADER_OLD: &[u8; 8] = b"AMQP\x01\x01\x00\x09";

/// Minimum frame-max that a client may choose, in bytes. RabbitMQ requires 8192 since 4.1, which locks out some otherwise valid clients.
const FRAME_MAX_MIN: u32 = 4096;

fn connection_failure(code: ReplyCode, text: impl Into<String>, method: u16) -> Failure {
    (error(code, text), (10, method))
}

impl Session {
    /// Consumes the protocol header. Returns false if it is incomplete or unsupported.
    pub(super) fn read_protocol_header(&mut self, input: &mut BytesMut) -> bool {
        let Some(header) = input.first_chunk::<8>() else {
            return false;
        };
        if header != HEADER && header != HEADER_OLD {
            self.core.io.output.bytes.extend_from_slice(HEADER);
            input.clear();
            self.mark_closed(Some("unsupported protocol header".to_owned()));
            return false;
        }
        input.advance(HEADER.len());
        let start = Class::Start(Start {
            version_major: 0,
            version_minor: 9,
            server_properties: self.core.config.server_properties.clone(),
            mechanisms: self.core.config.mechanisms.as_str().into(),
            locales: "en_US".into(),
        });
        self.core.send(ZERO, &start.class());
        self.state = SessionState::Starting;
        true
    }

    /// A method on channel 0.
    pub(super) fn connection_method(&mut self, method: Method) -> Result<(), Failure> {
        let method_ids = class_and_method_ids(&method);
        let class = match method {
            Method::Other(class) => *class,
            Method::Unknown { .. } if matches!(self.state, SessionState::Running) => {
                return Err((
                    error(ReplyCode::CommandInvalid, "unknown method"),
                    method_ids,
                ));
            }
            _ => return self.unexpected_method(method_ids),
        };
        let AMQPClass::Connection(method) = class else {
            return self.unexpected_method(method_ids);
        };
        match (&self.state, method) {
            (SessionState::AwaitingCloseOk, Class::CloseOk(_)) => {
                self.mark_closed(None);
                Ok(())
            }
            (SessionState::AwaitingCloseOk, Class::Close(_)) => {
                self.core.send(ZERO, &Class::CloseOk(CloseOk {}).class());
                Ok(())
            }
            (_, Class::Close(_)) => {
                self.begin_finish(None);
                Ok(())
            }
            (SessionState::Starting, Class::StartOk(start_ok)) => self.start_ok(start_ok),
            (SessionState::Tuning, Class::TuneOk(tune_ok)) => self.tune_ok(&tune_ok),
            (SessionState::Tuned, Class::Open(open)) => {
                let vhost = String::from(open.virtual_host);
                self.state = SessionState::Opening;
                self.send_request(PendingConnectionRequest::Open, Request::Open { vhost });
                Ok(())
            }
            (SessionState::Running, Class::UpdateSecret(update)) => {
                let secret = Bytes::copy_from_slice(update.new_secret.as_bytes());
                self.send_request(
                    PendingConnectionRequest::UpdateSecret,
                    Request::UpdateSecret { secret },
                );
                Ok(())
            }
            _ => self.unexpected_method(method_ids),
        }
    }

    fn unexpected_method(&self, ids: (u16, u16)) -> Result<(), Failure> {
        let state = match self.state {
            SessionState::AwaitingCloseOk => return Ok(()),
            SessionState::Starting => "starting",
            SessionState::Tuning => "tuning",
            SessionState::Tuned => "opening",
            _ => "running",
        };
        let text = format!("unexpected method in connection state {state}");
        Err((error(ReplyCode::ChannelError, text), ids))
    }

    pub(super) fn send_request(&mut self, pending: PendingConnectionRequest, request: Request) {
        self.pending.push_back(pending);
        self.core.push_request(request);
    }

    fn start_ok(&mut self, start_ok: StartOk) -> Result<(), Failure> {
        self.client = parse_client_info(start_ok.client_properties);
        self.core.cancel_notify = capability(&self.client.properties, "consumer_cancel_notify");
        let mechanism = String::from(start_ok.mechanism);
        let mut offered = self.core.config.mechanisms.split(' ');
        if !offered.any(|one| one == mechanism) {
            let text = format!("unknown authentication mechanism '{mechanism}'");
            return Err(connection_failure(ReplyCode::CommandInvalid, text, 11));
        }
        let Some(credentials) = Credentials::from_sasl(&mechanism, start_ok.response.as_bytes())
        else {
            let text = format!("response of mechanism {mechanism} is malformed");
            return Err(connection_failure(ReplyCode::SyntaxError, text, 11));
        };
        self.state = SessionState::LoggingIn;
        self.mechanism.clone_from(&mechanism);
        let login = Request::Login {
            mechanism,
            credentials,
        };
        self.send_request(PendingConnectionRequest::Login, login);
        Ok(())
    }

    fn tune_ok(&mut self, tune_ok: &TuneOk) -> Result<(), Failure> {
        let offered = &self.core.config;
        check_negotiated(
            "frame_max",
            tune_ok.frame_max,
            FRAME_MAX_MIN,
            offered.frame_max,
        )?;
        check_negotiated(
            "channel_max",
            u32::from(tune_ok.channel_max),
            1,
            u32::from(offered.channel_max),
        )?;
        self.core.frame_max = tune_ok.frame_max;
        self.channel_max = tune_ok.channel_max;
        self.decoder.set_frame_max(tune_ok.frame_max);
        self.heartbeat = Millis(u64::from(tune_ok.heartbeat) * 1000);
        // RabbitMQ gives up a client after two to three intervals.
        let interval = (tune_ok.heartbeat > 0).then(|| Duration::from_millis(self.heartbeat.0));
        self.core
            .io
            .timers
            .set_heartbeats(interval.map(|one| one / 2), interval.map(|one| one * 5 / 2));
        self.state = SessionState::Tuned;
        if self.stopping {
            self.shutdown(super::close::STOPPING);
        }
        Ok(())
    }

    /// Answers a connection-level request. The answer is dropped if the connection has since started to close.
    pub fn answer(&mut self, answer: ConnectionAnswer) {
        let Some(pending) = self.pending.pop_front() else {
            return;
        };
        match (pending, &self.state, answer) {
            (PendingConnectionRequest::Close, _, _) => self.finish_close(),
            (
                _,
                SessionState::Closing(_)
                | SessionState::AwaitingCloseOk
                | SessionState::DelayingClose
                | SessionState::Closed,
                _,
            ) => {}
            (
                PendingConnectionRequest::Login,
                _,
                ConnectionAnswer::LoggedIn { user, impersonator },
            ) => {
                self.core.user = user;
                self.core.impersonator = impersonator;
                self.state = SessionState::Tuning;
                let tune = Class::Tune(Tune {
                    channel_max: self.core.config.channel_max,
                    frame_max: self.core.config.frame_max,
                    heartbeat: self.core.config.heartbeat_s,
                });
                self.core.send(ZERO, &tune.class());
            }
            (
                PendingConnectionRequest::Login,
                SessionState::LoggingIn,
                ConnectionAnswer::LoginRefused,
            ) => self.refuse_login(),
            (PendingConnectionRequest::Open, _, ConnectionAnswer::Opened) => {
                self.state = SessionState::Running;
                self.core.send(ZERO, &Class::OpenOk(OpenOk {}).class());
            }
            (PendingConnectionRequest::UpdateSecret, _, ConnectionAnswer::Done) => {
                let ok = Class::UpdateSecretOk(UpdateSecretOk {});
                self.core.send(ZERO, &ok.class());
            }
            (pending, _, answer) => {
                let ids = match pending {
                    PendingConnectionRequest::Login => (10, 11),
                    PendingConnectionRequest::Open => (10, 40),
                    PendingConnectionRequest::UpdateSecret | PendingConnectionRequest::Close => {
                        (10, 70)
                    }
                };
                let error = match answer {
                    ConnectionAnswer::Failed(error) => error,
                    _ => error(ReplyCode::InternalError, ""),
                };
                self.fail((error, ids));
            }
        }
    }
}

/// Checks a value from tune-ok against the server's offer. The client may choose 0 (no limit) only if the server offered 0.
fn check_negotiated(name: &str, chosen: u32, min: u32, offered: u32) -> Result<(), Failure> {
    let bound = if (1..min).contains(&chosen) {
        format!("is lower than the minimum allowed value ({min})")
    } else if offered != 0 && !(1..=offered).contains(&chosen) {
        format!("is higher than the maximum allowed value ({offered})")
    } else {
        return Ok(());
    };
    let meaning = if chosen == 0 { " (no limit)" } else { "" };
    let text = format!("negotiated {name} = {chosen}{meaning} {bound}");
    Err(connection_failure(ReplyCode::NotAllowed, text, 31))
}

fn parse_client_info(properties: FieldTable) -> ClientInfo {
    let name = match properties.inner().get("connection_name") {
        Some(AMQPValue::LongString(name)) => Some(name.to_string()),
        _ => None,
    };
    ClientInfo {
        name,
        blocked_notify: capability(&properties, "connection.blocked"),
        authentication_failure_close: capability(&properties, "authentication_failure_close"),
        properties: properties.into(),
    }
}

fn capability(properties: &FieldTable, name: &str) -> bool {
    match properties.inner().get("capabilities") {
        Some(AMQPValue::FieldTable(capabilities)) => {
            capabilities.inner().get(name) == Some(&AMQPValue::Boolean(true))
        }
        _ => false,
    }
}
