//! A connection's login, in one step or in two, and the renewal of its token.

use std::sync::Arc;

use bytes::Bytes;

use leveret_base::{BrokerError, Millis};
use leveret_client::Credentials;
use leveret_core::{
    ConnectionInfo, Endpoints, LoginError, LoginRequest, LoginTransport, Principal,
};

use super::close::printable;
use super::{Completion, SessionConnection};
use crate::{LoginFailure, ProtocolSession, SessionLogin};

/// The result of a step that may wait for an authentication backend. The duration is the time that was left for the login before it.
pub(super) enum LoginStep {
    Authenticated(Result<Principal, LoginError>, Option<Millis>),
    MayOpen(
        Result<Principal, LoginError>,
        String,
        ConnectionInfo,
        Option<Millis>,
    ),
    Renewed(Result<Principal, BrokerError>),
}

impl<S: ProtocolSession, C: Send + 'static> SessionConnection<S, C> {
    fn start_step(&mut self, step: impl Future<Output = LoginStep> + Send + 'static) {
        self.is_logging_in = true;
        self.tasks
            .push(Box::pin(async { Completion::Login(Box::new(step.await)) }));
    }

    /// Stops the login timer, because the backends have their own time limits. Returns the time that was left.
    fn pause_login_timer(&mut self) -> Option<Millis> {
        self.session().io().timers.pause_login()
    }

    fn resume_login_timer(&mut self, time_left: Option<Millis>) {
        if !self.is_unwritable && !self.is_closing {
            self.session().io().timers.resume_login(time_left);
        }
    }

    /// Returns the check of credentials. `target` is the vhost and the client ID, if the protocol sends them with the credentials.
    fn authenticate(
        &self,
        mechanism: String,
        credentials: Credentials,
        target: (Option<String>, Option<String>),
    ) -> impl Future<Output = Result<Principal, LoginError>> + use<S, C> {
        let (broker, peer) = (
            Arc::clone(self.client.broker()),
            self.client.endpoints().peer,
        );
        let tls = self.tls.clone();
        async move {
            let (vhost, client_id, tls) =
                (target.0.as_deref(), target.1.as_deref(), tls.as_deref());
            broker
                .login(LoginRequest {
                    transport: LoginTransport::Connection,
                    mechanism: &mechanism,
                    credentials,
                    peer,
                    tls,
                    vhost,
                    client_id,
                })
                .await
        }
    }

    pub(super) fn start_login(
        &mut self,
        SessionLogin {
            credentials,
            vhost,
            client_id,
            info,
        }: SessionLogin,
    ) {
        let user = self.authenticate(
            S::NAME.to_owned(),
            credentials,
            (Some(vhost.clone()), client_id),
        );
        self.open_as(user, vhost, info);
    }

    pub(super) fn start_authentication(&mut self, mechanism: String, credentials: Credentials) {
        if let Some(trusted) = self.trusted_user.take() {
            let time_left = self.pause_login_timer();
            return self.finish_login_step(LoginStep::Authenticated(Ok(trusted), time_left));
        }
        let (user, time_left) = (
            self.authenticate(mechanism, credentials, (None, None)),
            self.pause_login_timer(),
        );
        self.start_step(async move { LoginStep::Authenticated(user.await, time_left) });
    }

    pub(super) fn start_open(&mut self, vhost: String, info: ConnectionInfo) {
        let user = self.user.take().ok_or(LoginError::InvalidCredentials);
        self.open_as(std::future::ready(user), vhost, info);
    }

    fn open_as(
        &mut self,
        user: impl Future<Output = Result<Principal, LoginError>> + Send + 'static,
        vhost: String,
        info: ConnectionInfo,
    ) {
        let (broker, time_left) = (Arc::clone(self.client.broker()), self.pause_login_timer());
        self.start_step(async move {
            let user = user.await;
            if let Ok(user) = &user {
                broker.await_vhost_decision(user, &vhost).await;
            }
            LoginStep::MayOpen(user, vhost, info, time_left)
        });
    }

    pub(super) fn start_renewal(&mut self, secret: Bytes) {
        let renewal = self.client.renew_login(secret);
        self.start_step(async { LoginStep::Renewed(renewal.await) });
    }

    pub(super) fn finish_login_step(&mut self, step: LoginStep) {
        self.is_logging_in = false;
        match step {
            LoginStep::Authenticated(user, time_left) => {
                self.resume_login_timer(time_left);
                self.user = user.ok();
                self.client.frontend().authenticated(self.user.as_ref());
            }
            LoginStep::MayOpen(user, vhost, info, time_left) => {
                let user = user.map_err(|error| (LoginFailure::Credentials(error), String::new()));
                let result = user.and_then(|user| self.open(&user, &vhost, info));
                self.resume_login_timer(time_left.filter(|_| result.is_err()));
                match result {
                    Ok(()) => self.session().logged_in(Ok(())),
                    Err((failure, text)) => self.session().login_failed(failure, text),
                }
            }
            LoginStep::Renewed(user) => {
                let result = user.and_then(|user| self.client.reauthorize(user));
                self.session().renewed(result);
            }
        }
    }

    /// Fails with the reason, and with RabbitMQ's text for it.
    fn open(
        &mut self,
        user: &Principal,
        vhost: &str,
        mut info: ConnectionInfo,
    ) -> Result<(), (LoginFailure, String)> {
        let (broker, Endpoints { peer, local }, name) = (
            Arc::clone(self.client.broker()),
            self.client.endpoints(),
            S::NAME,
        );
        info.tls.clone_from(&self.tls);
        self.client
            .open(user.clone(), vhost, info)
            .map_err(|error| {
                tracing::warn!(%peer, "{name} connection refused: {}", printable(&error.text));
                let failure = match broker.topology().read(|topology| {
                    (
                        topology.has_vhost(vhost),
                        topology.access(user).allows_vhost(vhost),
                    )
                }) {
                    (false, _) => LoginFailure::UnknownVhost,
                    (true, false) => LoginFailure::AccessRefused,
                    (true, true) => LoginFailure::Limit(error.text.clone()),
                };
                (failure, error.text)
            })?;
        let client_id = self.session().client_id();
        if !client_id.is_empty() {
            tracing::info!(
                "accepted {name} connection {peer} -> {local} for client ID '{:.100}'",
                printable(client_id)
            );
        }
        Ok(())
    }
}
