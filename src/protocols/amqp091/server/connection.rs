//! Connects the session to the connection loop.

use bytes::BytesMut;

use leveret_amqp::encode;
use leveret_base::{BrokerError, ErrorCode};
use leveret_core::{ConnectionInfo, Principal};
use leveret_transport::{
    HalfRead, LoginFailure, ProtocolSession, SessionIo, SessionRequest, SocketEnd,
};

use crate::{ConnectionAnswer, Request, Session};

impl Session {
    #[cold]
    fn connection_info(&mut self) -> ConnectionInfo {
        ConnectionInfo {
            protocol: "AMQP 0-9-1",
            name: self.name().unwrap_or_default().to_owned(),
            tls: None,
            mechanism: self.mechanism.clone(),
            // The session no longer needs them after the handshake.
            properties: std::mem::take(&mut self.client.properties),
            channel_max: self.channel_max,
            frame_max: self.core.frame_max,
            heartbeat_s: self.heartbeat.0 / 1000,
        }
    }
}

impl ProtocolSession for Session {
    type Task = !;
    type TaskResult = !;

    const NAME: &'static str = "AMQP";

    #[inline]
    fn io(&mut self) -> &mut SessionIo {
        &mut self.core.io
    }

    #[inline]
    fn poll_request(&mut self, input: &mut BytesMut) -> Option<SessionRequest<!>> {
        if !input.is_empty() && !self.core.has_requests() {
            self.handle_input(input);
        }
        let Some(request) = self.take_request() else {
            self.core.io.needs_input = self.wants_input();
            return None;
        };
        Some(match request {
            Request::Channel(channel, request) => SessionRequest::Channel(channel, request),
            Request::Login {
                mechanism,
                credentials,
            } => SessionRequest::Authenticate(Box::new((mechanism, credentials))),
            Request::Open { vhost } => {
                SessionRequest::Open(Box::new((vhost, self.connection_info())))
            }
            // Only a token is replaced. As in RabbitMQ 4.3, every user's permissions are checked again.
            Request::UpdateSecret { secret } => SessionRequest::Renew(secret),
            Request::CloseConnection => SessionRequest::Release,
        })
    }

    #[inline]
    fn half_read(&mut self, input: &[u8]) -> HalfRead {
        let mut all = self.partial_bodies();
        all.received += input.len();
        all
    }

    fn authenticated(&mut self, user: Option<&Principal>) {
        self.answer(user.map_or(ConnectionAnswer::LoginRefused, |user| {
            ConnectionAnswer::LoggedIn {
                user: user.name().to_owned(),
                impersonator: user.may_impersonate(),
            }
        }));
    }

    fn logged_in(&mut self, result: Result<(), LoginFailure>) {
        match result {
            Ok(()) => self.answer(ConnectionAnswer::Opened),
            Err(failure) => self.login_failed(failure, String::new()),
        }
    }

    fn login_failed(&mut self, _: LoginFailure, text: String) {
        let error = BrokerError::new(ErrorCode::NotAllowed, text);
        self.answer(ConnectionAnswer::Failed(error.into()));
    }

    fn renewed(&mut self, result: Result<(), BrokerError>) {
        self.answer(match result {
            Ok(()) => ConnectionAnswer::Done,
            Err(error) => ConnectionAnswer::Failed(error.into()),
        });
    }

    #[inline]
    fn flush_output(&mut self) {
        self.flush_confirms();
    }

    fn task_done(&mut self, result: !) {
        match result {}
    }

    fn send_heartbeat(&mut self) {
        encode::heartbeat(&mut self.core.io.output.bytes);
    }

    fn timed_out(&mut self) {
        let seconds = self.heartbeat.0 / 1000;
        self.core.io.abandon(format!(
            "missed heartbeats from client, timeout: {seconds}s"
        ));
    }

    fn own_timer_expired(&mut self) {
        self.end_close_wait();
    }

    fn release_input(&mut self) {
        Session::release_input(self);
    }

    fn shrink_buffers(&mut self) {
        self.core.shrink_buffers();
    }

    fn stop(&mut self) {
        Session::stop(self);
    }

    fn log_close(&mut self, endpoints: String) {
        let (name, io) = (self.name(), &self.core.io);
        let reason = match &io.closed {
            Some((reason, _)) if io.socket_end == SocketEnd::Reset => reason,
            Some(_) => return tracing::info!(name, "closing AMQP connection ({endpoints})"),
            // Many clients close their socket instead of answering the broker's `connection.close`.
            None => self
                .close_reason()
                .unwrap_or("client unexpectedly closed TCP connection"),
        };
        tracing::warn!(name, "closing AMQP connection ({endpoints}): {reason}");
    }
}
