//! Login, `connection.open` and `connection.update-secret`.

use std::pin::Pin;
use std::sync::Arc;

use leveret_base::{BrokerError, Clock, SystemClock};
use leveret_core::{ConnectionInfo, LoginError, LoginRequest, LoginTransport, Principal};
use leveret_session::{ConnectionAnswer, Credentials};

use crate::connection::AmqpConnection;

/// The result of a step that may wait for an authentication backend.
pub(crate) enum LoginOutcome {
    LoggedIn(Result<Principal, LoginError>),
    /// The backend has decided about this vhost.
    MayOpen(String),
    Renewed(Result<Principal, BrokerError>),
}

pub(crate) type PendingLogin = Pin<Box<dyn Future<Output = LoginOutcome> + Send>>;

/// Waits for the login in progress, or forever if there is none.
pub(crate) async fn pending_login(login: &mut Option<PendingLogin>) -> LoginOutcome {
    match login {
        Some(login) => login.await,
        None => std::future::pending().await,
    }
}

impl AmqpConnection {
    pub(crate) fn start_login(&mut self, mechanism: String, credentials: Credentials) {
        if let Some(user) = self.user.take() {
            return self.finish_login(Ok(user));
        }
        let broker = Arc::clone(self.client.broker());
        let (peer, tls) = (self.client.endpoints().peer, self.tls.clone());
        self.login = Some(Box::pin(async move {
            let request = LoginRequest {
                transport: LoginTransport::Connection,
                mechanism: &mechanism,
                credentials,
                peer,
                tls: tls.as_deref(),
                vhost: None,
                client_id: None,
            };
            LoginOutcome::LoggedIn(broker.login(request).await)
        }));
    }

    pub(crate) fn finish_login_step(&mut self, outcome: LoginOutcome) {
        self.login = None;
        self.session().note_time(SystemClock.now());
        match outcome {
            LoginOutcome::LoggedIn(result) => self.finish_login(result),
            LoginOutcome::MayOpen(vhost) => self.open(&vhost),
            LoginOutcome::Renewed(user) => {
                let result = user.and_then(|user| self.client.reauthorize(user));
                self.answer(result, ConnectionAnswer::Done);
            }
        }
    }

    fn finish_login(&mut self, result: Result<Principal, LoginError>) {
        self.user = result.ok();
        let answer = match &self.user {
            Some(user) => ConnectionAnswer::LoggedIn {
                user: user.name().to_owned(),
                impersonator: user.may_impersonate(),
            },
            None => ConnectionAnswer::LoginRefused,
        };
        self.session().answer(answer);
    }

    pub(crate) fn start_open(&mut self, vhost: String) {
        let Some(user) = self.user.clone().filter(|user| user.remote().is_some()) else {
            return self.open(&vhost);
        };
        let broker = Arc::clone(self.client.broker());
        self.login = Some(Box::pin(async move {
            broker.await_vhost_decision(&user, &vhost).await;
            LoginOutcome::MayOpen(vhost)
        }));
    }

    fn open(&mut self, vhost: &str) {
        let (user, tls) = (self.user.take().unwrap_or_default(), self.tls.clone());
        let session = self.session();
        let info = ConnectionInfo {
            protocol: "AMQP 0-9-1",
            name: session.name().unwrap_or_default().to_owned(),
            tls,
            mechanism: session.mechanism().to_owned(),
            properties: session.take_client_properties(),
            channel_max: session.channel_max(),
            frame_max: session.frame_max(),
            heartbeat_s: session.heartbeat().0 / 1000,
        };
        let result = self.client.open(user, vhost, info);
        self.answer(result, ConnectionAnswer::Opened);
    }

    /// Only a token is replaced. As in RabbitMQ 4.3, every user's permissions are checked again.
    pub(crate) fn update_secret(&mut self, secret: bytes::Bytes) {
        let renewal = self.client.renew_login(secret);
        self.login = Some(Box::pin(
            async move { LoginOutcome::Renewed(renewal.await) },
        ));
    }

    fn answer(&mut self, result: Result<(), BrokerError>, success: ConnectionAnswer) {
        let answer =
            result.map_or_else(|error| ConnectionAnswer::Failed(error.into()), |()| success);
        self.session().answer(answer);
    }
}
