//! Handles login and `connection.open`. Passwords are checked outside the connection's task, and secrets are never logged.
//!
//! Once a source address has more than [`UNTHROTTLED_FAILURES`] recent failures, the reply to each further failed login is delayed, which
//! slows down password guessing. Successful logins from that address are not delayed. The session separately delays clients that do not
//! support `authentication_failure_close`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use leveret_amqp::{ProtocolError, ReplyCode};
use leveret_base::{Clock, SystemClock};
use leveret_session::admission::IMPERSONATOR_TAG;
use leveret_session::{ConnectionAnswer, Credentials};
use leveret_topology::{OPERATOR, Permission, Resource, display_user_name};

use super::connection::{Connection, Posted};
use super::consumer::HolderKind;
use super::node::{AccessConfig, Broker};
use leveret_net::wire::TlsView;

/// The number of recent failures per source address that are answered without delay.
pub const UNTHROTTLED_FAILURES: u32 = 10;
const THROTTLE_DELAY: Duration = Duration::from_secs(3);

/// A successful login, or the reason for its failure. The reason is logged and never sent to the client.
type LoginResult = Result<ConnectionAnswer, &'static str>;

impl Connection {
    pub(super) fn login(&mut self, mechanism: String, credentials: Credentials) {
        if self.trusted {
            return self.session.answer(ConnectionAnswer::LoggedIn {
                user: OPERATOR.to_owned(),
                impersonator: true,
            });
        }
        let node = Arc::clone(&self.node);
        let (peer, tls) = (self.peer, self.tls.clone());
        self.spawn_task(async move {
            node.stats.auth_attempts.inc();
            let access = node.access.load_full();
            let claim = claimed_identity(credentials, &access, tls.as_deref());
            let result = match &claim {
                Ok(claim) => authenticate(&node, claim, access.loopback_users.contains(&claim.user), peer.ip()),
                Err(reason) => Err(*reason),
            };
            let answer = match result {
                Ok(answer) => {
                    node.stats.auth_attempts_succeeded.inc();
                    answer
                }
                Err(reason) => {
                    node.stats.auth_attempts_failed.inc();
                    let user = claim.map_or_else(|_| String::new(), |claim| claim.user);
                    tracing::warn!(%peer, "{mechanism} login refused: user '{}' - {reason}", truncate_for_log(&user));
                    let now = SystemClock.now();
                    node.login_failures.record_failure(peer.ip(), now);
                    if node.login_failures.count(peer.ip(), now) > UNTHROTTLED_FAILURES {
                        tokio::select! {
                            () = tokio::time::sleep(THROTTLE_DELAY) => {}
                            () = node.supervisor.stopping() => {}
                        }
                    }
                    ConnectionAnswer::LoginRefused
                }
            };
            Some(Posted::Connection(answer))
        });
    }

    /// Handles `connection.open`. Checks the node's connection limit first, and then vhost access and the vhost and user limits.
    pub(super) fn open(&mut self, vhost: String) {
        let user = self.session.user().unwrap_or_default().to_owned();
        let refuse = |text: String| {
            ConnectionAnswer::Failed(ProtocolError::new(ReplyCode::NotAllowed, text))
        };
        let limit = self.node.access.load().connections_max;
        let answer = if limit.is_some_and(|limit| self.node.connection_count() > limit) {
            let limit = limit.unwrap_or_default();
            refuse(format!(
                "connection refused: node connection limit ({limit}) is reached"
            ))
        } else {
            match self.register(&user, &vhost) {
                Ok(()) => ConnectionAnswer::Opened,
                Err(text) => refuse(text),
            }
        };
        if matches!(answer, ConnectionAnswer::Opened) {
            let user_shown = display_user_name(&user);
            let (peer, local) = (self.peer, self.local);
            if let Some(name) = self.session.name() {
                tracing::info!("connection {peer} -> {local} has a client-provided name: {name}");
            }
            tracing::info!(
                "connection {peer} -> {local}: user '{user_shown}' authenticated and granted access to vhost '{vhost}'"
            );
            self.user = Arc::from(user);
            self.vhost = Arc::from(vhost);
        }
        self.session.answer(answer);
    }

    /// Handles `connection.update-secret`. Internal users keep their password. As in RabbitMQ 4.3, permissions are checked again: the
    /// connection is closed if the user has lost access to the vhost, and consumers are cancelled on queues that the user may no longer
    /// read.
    pub(super) fn update_secret(&mut self) {
        let topology = Arc::clone(&self.node.cluster.topology);
        let revoked = topology.read(|topology| {
            if !topology.vhost_access(&self.user, &self.vhost) {
                return None;
            }
            let open = self
                .consumers
                .all
                .iter()
                .filter(|(_, c)| c.kind == HolderKind::Open);
            let revoked = open.filter(|(_, consumer)| {
                topology.queue_by_id(consumer.queue).is_some_and(|record| {
                    let queue = Resource::Queue(&record.name);
                    let read = Permission::Read;
                    let permitted = topology.check_permission(&self.user, &self.vhost, queue, read);
                    permitted.is_err()
                })
            });
            Some(revoked.map(|(id, _)| *id).collect::<Vec<_>>())
        });
        let Some(revoked) = revoked else {
            let (vhost, user) = (&self.vhost, &self.user);
            let text = format!("access to vhost '{vhost}' refused for user '{user}'");
            let error = ProtocolError::new(ReplyCode::NotAllowed, text);
            return self.session.answer(ConnectionAnswer::Failed(error));
        };
        for consumer in revoked {
            self.stop_consumer(consumer);
        }
        self.session.answer(ConnectionAnswer::Done);
    }

    pub(super) fn connection_answer(&mut self, answer: ConnectionAnswer) {
        self.session.answer(answer);
    }
}

/// The identity that a client claims, before it is verified.
struct ClaimedIdentity {
    user: String,
    /// `None` if the client authenticates with its certificate.
    password: Option<String>,
}

fn claimed_identity(
    credentials: Credentials,
    access: &AccessConfig,
    tls: Option<&TlsView>,
) -> Result<ClaimedIdentity, &'static str> {
    match credentials {
        Credentials::Password { user, password } => Ok(ClaimedIdentity {
            user,
            password: Some(String::from_utf8_lossy(&password).into_owned()),
        }),
        Credentials::Certificate => {
            let peer = tls.and_then(|tls| tls.peer.as_ref());
            let peer = peer.ok_or("the client has shown no certificate")?;
            let user = peer.user.clone();
            let user = user.ok_or("the certificate has no name of the configured kind")?;
            let password = None;
            Ok(ClaimedIdentity { user, password })
        }
        Credentials::Anonymous => {
            let anonymous = access.anonymous.clone();
            let (user, password) = anonymous.ok_or("there is no anonymous user")?;
            let password = Some(password);
            Ok(ClaimedIdentity { user, password })
        }
    }
}

fn authenticate(
    node: &Broker,
    claim: &ClaimedIdentity,
    loopback_only: bool,
    peer: IpAddr,
) -> LoginResult {
    let found = node.cluster.topology.read(|topology| {
        let user = match &claim.password {
            Some(password) => topology.authenticate(&claim.user, password),
            None => topology.user(&claim.user),
        };
        user.map(|user| user.tags.iter().any(|tag| tag == IMPERSONATOR_TAG))
    });
    let impersonator = found.ok_or("invalid credentials")?;
    if loopback_only && !peer.to_canonical().is_loopback() {
        return Err("user can only connect via localhost");
    }
    Ok(ConnectionAnswer::LoggedIn {
        user: claim.user.clone(),
        impersonator,
    })
}

/// Truncates a client-supplied user name for the log.
fn truncate_for_log(user: &str) -> String {
    user.chars().take(64).collect()
}
