//! Login, `connection.open` and `connection.update-secret`.

use std::pin::Pin;
use std::sync::Arc;

use leveret_base::BrokerError;
use leveret_core::{ConnectionInfo, LoginError, LoginRequest, LoginTransport, Principal};
use leveret_session::{ConnectionAnswer, Credentials};

use crate::connection::AmqpConnection;

pub(crate) type PendingLogin = Pin<Box<dyn Future<Output = Result<Principal, LoginError>> + Send>>;

/// Waits for the login in progress, or forever if there is none.
pub(crate) async fn pending_login(
    login: &mut Option<PendingLogin>,
) -> Result<Principal, LoginError> {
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
            };
            broker.login(request).await
        }));
    }

    pub(crate) fn finish_login(&mut self, result: Result<Principal, LoginError>) {
        self.login = None;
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

    pub(crate) fn open(&mut self, vhost: &str) {
        let (user, tls) = (self.user.take().unwrap_or_default(), self.tls.clone());
        let session = self.session();
        let info = ConnectionInfo {
            protocol: "AMQP 0-9-1",
            name: session.name().unwrap_or_default().to_owned(),
            tls,
            mechanism: session.mechanism().to_owned(),
            properties: Arc::clone(session.client_properties()),
            channel_max: session.channel_max(),
            frame_max: session.frame_max(),
            heartbeat_s: session.heartbeat().0 / 1000,
        };
        let result = self.client.open(user, vhost, info);
        self.answer(result, ConnectionAnswer::Opened);
    }

    /// Internal users keep their password. As in RabbitMQ 4.3, the user's permissions are checked again.
    pub(crate) fn update_secret(&mut self) {
        let result = self.client.reauthorize();
        self.answer(result, ConnectionAnswer::Done);
    }

    fn answer(&mut self, result: Result<(), BrokerError>, success: ConnectionAnswer) {
        let answer =
            result.map_or_else(|error| ConnectionAnswer::Failed(error.into()), |()| success);
        self.session().answer(answer);
    }
}
