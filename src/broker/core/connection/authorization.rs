//! Follows a user's permissions over time: decisions from a remote backend, and the expiry of a token.
//!
//! A publish, consume or get that lacks a decision is paused like one whose queue is moving, so the connection's requests stay in order.
//! Other requests wait in their own tasks. Cached routes are dropped when a decision that they rest on ends.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use leveret_base::{BrokerError, Clock, ConsumerId, ErrorCode, QueueId, WallClock};
use leveret_runtime::BoxedTask;
use leveret_topology::{Permission, Principal, Resource};

use crate::node::caller::Caller;

/// The wall clock is read again after this time, in case it has been set.
const EXPIRY_CHECK_MAX: Duration = Duration::from_secs(60);

/// A connection's state for permissions that end.
#[derive(Default)]
pub(super) struct AuthorizationState {
    /// The user's misses when the connection last fetched decisions.
    misses_seen: u64,
    /// The next time at which the token's expiry is checked.
    token_check_at: Option<Instant>,
}

impl AuthorizationState {
    pub fn new(user: &Principal) -> Self {
        Self {
            misses_seen: 0,
            token_check_at: user.has_token().then(Instant::now),
        }
    }

    #[inline]
    pub fn deadline(&self) -> Option<Instant> {
        self.token_check_at
    }

    /// Returns the wait for the user's backend, if a request may have failed only because a decision was missing.
    #[cold]
    pub fn fetch_for(&mut self, user: &Principal, error: &BrokerError) -> Option<BoxedTask> {
        let misses = user
            .remote()
            .filter(|_| error.code == ErrorCode::AccessRefused)?
            .misses();
        let user =
            (std::mem::replace(&mut self.misses_seen, misses) != misses).then(|| user.clone())?;
        Some(Box::pin(async move {
            if let Some(remote) = user.remote() {
                remote.fetch().await;
            }
        }))
    }

    /// Checks the user's token if that is due, and returns whether it has expired.
    pub fn has_expired(&mut self, user: &Principal, now: Instant) -> bool {
        if self.token_check_at.is_none_or(|at| at > now) {
            return false;
        }
        let left = user
            .expires_at()
            .map(|at| Duration::from_millis(at.since(WallClock.now()).0));
        self.token_check_at = left
            .filter(|left| !left.is_zero())
            .map(|left| now + left.min(EXPIRY_CHECK_MAX));
        left.is_some_and(|left| left.is_zero())
    }
}

/// The open consumers of a connection, each with its queue's name.
pub(super) struct ConsumedQueues(Vec<(ConsumerId, String)>);

impl ConsumedQueues {
    pub fn new(caller: &Caller, consumers: impl Iterator<Item = (ConsumerId, QueueId)>) -> Self {
        Self(caller.node.topology().read(|topology| {
            let named = |(id, queue)| Some((id, topology.queue_by_id(queue)?.name.clone()));
            consumers.filter_map(named).collect()
        }))
    }

    /// Checks a new secret, and waits for the decisions that [`Self::revoked`] needs.
    pub async fn renew_login(
        self,
        caller: Caller,
        secret: Bytes,
        peer: SocketAddr,
    ) -> Result<Principal, BrokerError> {
        let queues: Vec<String> = self.0.into_iter().map(|(_, queue)| queue).collect();
        let user = caller
            .node
            .renew_login(caller.user.clone(), &secret, peer)
            .await?;
        caller
            .node
            .await_decisions(&user, &caller.vhost, &queues)
            .await;
        Ok(user)
    }

    /// Returns the consumers of the queues that the caller may not read.
    pub fn revoked(mut self, caller: &Caller) -> Vec<(ConsumerId, String)> {
        caller.node.topology().read(|topology| {
            let access = topology.access(&caller.user);
            self.0.retain(|(_, queue)| {
                access
                    .check_permission(&caller.vhost, Resource::Queue(queue), Permission::Read)
                    .is_err()
            });
        });
        self.0
    }
}
