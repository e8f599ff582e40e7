//! Opens a connection, changes its user, and closes it or one of its channels.
//!
//! Consumers are detached, leases are released, and auto-delete and exclusive queues are deleted, all before close-ok is sent.

use std::time::Duration;

use leveret_amqp::value::as_text;
use leveret_base::{BrokerError, ChannelId};
use leveret_client::ChannelAnswer;
use leveret_control::PendingReply;
use leveret_queue::set::Reply;
use leveret_runtime::BoxedTask;
use leveret_topology::Principal;

use crate::connection::Connection;
use crate::connection::authorization::{AuthorizationState, ConsumedQueues};
use crate::connection::publisher::ChannelPublisher;
use crate::consume::ChannelScope;
use crate::node::access::clients::ConnectionInfo;
use crate::node::caller::Caller;
use crate::node::links::LINK_PRODUCT;
use crate::work::Posted;

/// Requests get this long to finish after their client has left, such as a queue.delete with no-wait just before the close.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits for the replies to a close, and removes the queues that it has auto-deleted from the topology.
async fn await_closed(caller: &Caller, replies: Vec<PendingReply>) {
    for reply in replies {
        let deleted = match caller.node.unless_unavailable(reply).await {
            Some(Reply::Closed { deleted }) => deleted,
            Some(Reply::Unsubscribed { deleted }) => deleted.into_iter().collect(),
            _ => Vec::new(),
        };
        caller.forget_queues(deleted).await;
    }
}

impl Connection {
    pub(super) fn open(
        &mut self,
        user: Principal,
        vhost: &str,
        info: ConnectionInfo,
    ) -> Result<(), BrokerError> {
        let product = info.properties.inner().get("product").and_then(as_text);
        self.publisher = ChannelPublisher::new(product == Some(LINK_PRODUCT));
        let (io, commands) = (&mut self.io, self.signals.command_sender());
        self.registration.open(io, (user, vhost), info, commands)?;
        io.context.routes.checks_queues = io.frontend.publishes_to_queues();
        self.on_user_changed();
        Ok(())
    }

    fn on_user_changed(&mut self) {
        self.io.context.routes.clear();
        self.authorization = AuthorizationState::new(&self.io.context.caller.user);
    }

    fn consumed_queues(&self) -> ConsumedQueues {
        ConsumedQueues::new(&self.io.context.caller, self.receivers.consumers.queues())
    }

    pub(super) fn renew_login(
        &self,
        secret: bytes::Bytes,
    ) -> BoxedTask<Result<Principal, BrokerError>> {
        let peer = self.registration.endpoints().peer;
        Box::pin(
            self.consumed_queues()
                .renew_login(self.io.caller(), secret, peer),
        )
    }

    pub(super) fn reauthorize(&mut self, user: Principal) -> Result<(), BrokerError> {
        let caller = &self.io.context.caller;
        if !caller
            .node
            .topology()
            .read(|topology| topology.access(&user).allows_vhost(&caller.vhost))
        {
            let text = format!(
                "access to vhost '{}' refused for user '{user}'",
                caller.vhost
            );
            return Err(BrokerError::new(leveret_base::ErrorCode::NotAllowed, text));
        }
        self.io.context.caller.user = user;
        self.on_user_changed();
        self.revoke_consumers();
        Ok(())
    }

    /// Follows a change of the topology's permissions. Those of a remote backend do not depend on it.
    pub(super) fn check_consumers(&mut self) {
        if self.io.context.caller.user.remote().is_none() {
            self.revoke_consumers();
        }
    }

    fn revoke_consumers(&mut self) {
        for (consumer, queue) in self.consumed_queues().revoked(&self.io.context.caller) {
            let user = self.io.context.caller.user.name();
            tracing::info!(
                user,
                queue,
                "cancelling a consumer, because its user may no longer read the queue"
            );
            self.io.frontend.revoke_consumer(consumer, &queue);
            match &mut self.suspension {
                Some(suspension) => suspension.revoked.push(consumer),
                None => self.receivers.consumers.stop(&mut self.io, consumer),
            }
        }
    }

    pub(super) fn close_channel(&mut self, channel: ChannelId) {
        self.io.context.publisher.forget(channel);
        self.transactions.forget(channel);
        let replies = self
            .receivers
            .begin_close(&mut self.io, ChannelScope::One(channel));
        if replies.is_empty() {
            return self.on_channel_closed(channel);
        }
        let caller = self.io.caller();
        self.io.tasks.spawn(async move {
            await_closed(&caller, replies).await;
            Some(Posted::ChannelClosed(channel))
        });
    }

    /// Completes the close of a channel, after which its number may be reused.
    pub(super) fn on_channel_closed(&mut self, channel: ChannelId) {
        self.receivers
            .forget(&mut self.io, ChannelScope::One(channel));
        self.registration.close_channel(&mut self.io, channel);
        self.io
            .frontend
            .answer_channel(channel, ChannelAnswer::Done);
    }

    /// Releases all of the session's resources. Its close or close-ok is sent afterwards.
    pub(super) fn close_all(&mut self) {
        if let Some(suspension) = &mut self.suspension {
            suspension.is_closing = true;
            return;
        }
        let node = (!self.exclusive.is_empty()).then(|| std::sync::Arc::clone(&self.io.node));
        let release = self.release();
        self.io.tasks.spawn(async move {
            release.await;
            if let Some(node) = node {
                node.await_visible_changes().await;
            }
            Some(Posted::AllClosed)
        });
    }

    /// Sends the commands that close the session in each set at once. The returned future does the remaining cleanup.
    fn release(&mut self) -> impl Future<Output = ()> + Send + 'static {
        // The client has no confirm for these.
        self.unrouted.take();
        self.transactions.forget_all();
        let replies = self.receivers.begin_close(&mut self.io, ChannelScope::All);
        let (caller, exclusive) = (self.io.caller(), std::mem::take(&mut self.exclusive));
        async move {
            await_closed(&caller, replies).await;
            for queue in exclusive {
                let dropped = caller.drop_contents(caller.node.cluster.local(), queue);
                if dropped.await.is_ok() {
                    caller.forget_queues(vec![queue]).await;
                }
            }
        }
    }

    /// Cleans up after the socket has closed. The requests in progress finish, unless they cannot do so soon.
    pub(super) async fn clean_up(&mut self) {
        self.half_read = None;
        Box::pin(self.await_end_of_suspension()).await;
        self.transactions.forget_all();
        let (cluster, context) = (&self.io.node.cluster, &mut self.io.context);
        for (set, seqs) in context.publisher.confirms().unconfirmed() {
            // The client has no confirm for these, so it will publish them again elsewhere.
            if let Some(handle) = cluster.set(set) {
                handle.outbox().abandon_if_fenced(seqs);
            }
        }
        // A node that was frozen or cut off may only now have read a request whose client left long ago.
        let is_current = cluster
            .sets()
            .all(|(set, _)| cluster.check_ins().leases_valid(set));
        let limit = if is_current {
            FINISH_TIMEOUT
        } else {
            Duration::ZERO
        };
        self.io.tasks.finish(limit).await;
        for posted in self.io.tasks.take_results() {
            if let Posted::Declared { exclusive, .. } = posted {
                self.exclusive.extend(exclusive);
            }
        }
        context.flush_commands();
        context.flush_deferred();
        self.release().await;
        self.unregister();
    }

    fn unregister(&mut self) {
        self.receivers.forget(&mut self.io, ChannelScope::All);
        self.registration.close(&mut self.io);
        self.cleaned_up = true;
    }

    /// Cleans up after a connection's task has panicked. Otherwise its resources would be held until the node stops.
    pub(super) fn release_after_failure(&mut self) {
        // A stopping node drops the connections that did not end in time.
        if self.cleaned_up || self.io.node.supervisor.is_stopping() {
            return;
        }
        let peer = self.registration.endpoints().peer;
        tracing::error!(%peer, "a connection ended because of an internal error");
        let release = self.release();
        self.io.node.supervisor.spawn("release", release);
        self.unregister();
    }
}
