//! Runs a permission check, and waits for the decisions that a remote backend has yet to make.

use leveret_base::BrokerError;
use leveret_control::LeaseStatus;
use leveret_topology::{Permission, Principal, Resource, Topology};

use crate::node::Broker;
use crate::node::caller::Caller;

impl Broker {
    /// Runs a permission check under the topology's lock. If the user's backend is remote, first waits for the decisions that it needs.
    /// The check waits for the [topology's lease](crate::node::visibility), except that it may succeed while the topology has no quorum.
    ///
    /// # Errors
    /// The error of `check`, or [`Self::no_lease_error`] if the node stops first.
    pub async fn authorized<T>(
        &self,
        user: &Principal,
        check: impl Fn(&Topology) -> Result<T, BrokerError>,
    ) -> Result<T, BrokerError> {
        loop {
            let (lease, is_stopping) = (self.lease_status(), self.supervisor.is_stopping());
            if lease.allows_service() {
                let result = user
                    .with_decisions(
                        || std::future::ready(self.cluster.topology().read(&check)),
                        Result::is_err,
                    )
                    .await;
                if result.is_ok() || lease == LeaseStatus::Held {
                    return result;
                }
            }
            if is_stopping {
                return Err(self.no_lease_error());
            }
            Box::pin(self.await_better_lease(lease)).await;
        }
    }

    /// Like [`Self::authorized`], before a change of the topology. This always waits for the lease, because an outdated permission would
    /// otherwise take effect when the quorum returns.
    ///
    /// # Errors
    /// As for [`Self::authorized`].
    pub async fn authorized_change<T>(
        &self,
        user: &Principal,
        check: impl Fn(&Topology) -> Result<T, BrokerError>,
    ) -> Result<T, BrokerError> {
        self.await_lease().await?;
        self.authorized(user, check).await
    }

    /// Waits until the user's backend has decided about a vhost. Call it before [`crate::ClientHandle::open`].
    pub async fn await_vhost_decision(&self, user: &Principal, vhost: &str) {
        self.await_decisions(user, vhost, &[]).await;
    }

    pub(crate) async fn await_decisions(&self, user: &Principal, vhost: &str, queues: &[String]) {
        let check = |topology: &Topology| {
            let readable = |queue: &&String| {
                topology
                    .access(user)
                    .check_permission(vhost, Resource::Queue(queue), Permission::Read)
                    .is_ok()
            };
            (
                topology.access(user).allows_vhost(vhost),
                queues.iter().filter(readable).count(),
            )
        };
        if user.remote().is_some() {
            user.with_decisions(
                || std::future::ready(self.cluster.topology().read(check)),
                |_| true,
            )
            .await;
        }
    }
}

impl Caller {
    /// See [`Broker::authorized_change`].
    pub(crate) async fn authorized_change<T>(
        &self,
        check: impl Fn(&Topology) -> Result<T, BrokerError>,
    ) -> Result<T, BrokerError> {
        self.node.authorized_change(&self.user, check).await
    }

    /// Runs the permission check of a declaration or binding. Returns the result of `find_repeated` if the request would change nothing,
    /// and so needs neither the topology's log nor its quorum. Otherwise this is [`Self::authorized_change`].
    pub(crate) async fn authorized_declaration<T>(
        &self,
        check: impl Fn(&Topology) -> Result<(), BrokerError>,
        find_repeated: impl Fn(&Topology) -> Option<T>,
    ) -> Result<Option<T>, BrokerError> {
        if let Some(found) = self
            .authorized(|topology| check(topology).map(|()| find_repeated(topology)))
            .await?
        {
            // Another client's change may have created the object just now, and not be visible on all nodes yet.
            crate::node::deadline::record_topology_change();
            return Ok(Some(found));
        }
        self.authorized_change(check).await.map(|()| None)
    }

    /// See [`Broker::authorized`].
    pub(crate) async fn authorized<T>(
        &self,
        check: impl Fn(&Topology) -> Result<T, BrokerError>,
    ) -> Result<T, BrokerError> {
        self.node.authorized(&self.user, check).await
    }
}
