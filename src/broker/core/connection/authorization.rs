//! The parts of a connection that follow its user's permissions over time: decisions from a remote backend, and the expiry of a token.
//!
//! A publish, consume or get that lacks a decision is paused like one whose queue is moving, so the connection's requests stay in order.
//! Other requests wait in their own tasks. Cached routes are dropped when a decision that they rest on ends.

use std::time::Duration;

use tokio::time::Instant;

use leveret_base::{BrokerError, Clock, ErrorCode, WallClock};
use leveret_runtime::BoxedTask;
use leveret_topology::{Permission, Principal, Resource};

use crate::connection::Connection;
use crate::connection::consume::consumer::HolderKind;

/// The wall clock is read again after this time, in case it has been set.
const EXPIRY_CHECK_MAX: Duration = Duration::from_secs(60);

/// A connection's state for permissions that end.
#[derive(Default)]
pub(crate) struct AuthorizationState {
    /// The user's misses when the connection last fetched decisions.
    misses_seen: u64,
    /// The next time at which the token's expiry is checked.
    pub token_check_at: Option<Instant>,
}

impl Connection {
    /// Returns the wait for the user's backend, if a request may have failed only because a decision was missing.
    #[cold]
    pub(super) fn fetch_for(&mut self, error: &BrokerError) -> Option<BoxedTask> {
        let user = &self.context.caller.user;
        let misses = user
            .remote()
            .filter(|_| error.code == ErrorCode::AccessRefused)?
            .misses();
        let user = (std::mem::replace(&mut self.authorization.misses_seen, misses) != misses)
            .then(|| user.clone())?;
        Some(Box::pin(async move {
            if let Some(remote) = user.remote() {
                remote.fetch().await;
            }
        }))
    }

    pub(super) fn set_user(&mut self, user: Principal) {
        self.context.caller.user = user;
        self.context.publisher.routes.clear();
        self.authorization = AuthorizationState::default();
        self.authorization.token_check_at = self.context.caller.user.has_token().then(Instant::now);
    }

    /// Closes the connection if its token has expired.
    pub(super) fn check_token(&mut self) {
        let user = &self.context.caller.user;
        let left = user
            .expires_at()
            .map(|at| Duration::from_millis(at.since(WallClock.now()).0));
        self.authorization.token_check_at = left
            .filter(|left| !left.is_zero())
            .map(|left| Instant::now() + left.min(EXPIRY_CHECK_MAX));
        if left.is_some_and(|left| left.is_zero()) {
            tracing::warn!(peer = %self.endpoints.peer, "closing a connection, because the token of user '{user}' has expired");
            self.frontend.shut_down(CREDENTIAL_EXPIRED);
        }
    }

    fn consumed_queues(&self) -> Vec<(leveret_base::ConsumerId, String)> {
        self.node.cluster.topology.read(|topology| {
            let open = self
                .consumers
                .all
                .iter()
                .filter(|(_, consumer)| consumer.kind == HolderKind::Open);
            open.filter_map(|(id, consumer)| {
                Some((*id, topology.queue_by_id(consumer.queue)?.name.clone()))
            })
            .collect()
        })
    }

    /// Checks a new secret, and waits for the decisions that [`Self::reauthorize`] needs.
    pub(crate) fn renew_login(
        &self,
        secret: bytes::Bytes,
    ) -> BoxedTask<Result<Principal, BrokerError>> {
        let (caller, peer) = (self.caller(), self.endpoints.peer);
        let queues: Vec<_> = self
            .consumed_queues()
            .into_iter()
            .map(|(_, queue)| queue)
            .collect();
        Box::pin(async move {
            let user = caller
                .node
                .renew_login(caller.user.clone(), &secret, peer)
                .await?;
            caller
                .node
                .await_decisions(&user, &caller.vhost, &queues)
                .await;
            Ok(user)
        })
    }

    /// Continues as `user`. Fails if the user has lost access to the vhost, and cancels the consumers of queues that the user may no longer
    /// read.
    pub(super) fn reauthorize(&mut self, user: Principal) -> Result<(), BrokerError> {
        let (vhost, mut revoked) = (&self.context.caller.vhost, self.consumed_queues());
        let has_access = self.node.cluster.topology.read(|topology| {
            revoked.retain(|(_, queue)| {
                topology
                    .check_permission(&user, vhost, Resource::Queue(queue), Permission::Read)
                    .is_err()
            });
            topology.vhost_access(&user, vhost)
        });
        if !has_access {
            return Err(BrokerError::new(
                ErrorCode::NotAllowed,
                format!("access to vhost '{vhost}' refused for user '{user}'"),
            ));
        }
        self.set_user(user);
        for (consumer, queue) in revoked {
            self.frontend.revoke_consumer(consumer, &queue);
            self.stop_consumer(consumer);
        }
        Ok(())
    }
}

/// The reason that [`leveret_client::Frontend::shut_down`] gets when the user's token expires.
pub const CREDENTIAL_EXPIRED: &str = "credential expired";
