//! The client API for protocols with connections.

use std::sync::Arc;

use tokio::time::Instant;

use leveret_base::{BrokerError, ChannelId, ConsumerId};
use leveret_client::{
    Body, ChannelAnswer, ChannelRequest, Frontend, LinkOptions, PublishRequest, Settlement,
    SourceSequence,
};
use leveret_control::LeaseStatus;
use leveret_topology::Principal;

use crate::connection::Connection;
use crate::node::Broker;
use crate::node::access::clients::{AcceptedConnection, ConnectionInfo, Endpoints};
use crate::node::limits::half_read::{HalfRead, UNRESERVED_BYTES};
use crate::publish::admission::{MessageOrigin, admit};
use crate::publish::message::Publication;
use crate::publish::publish_run::AppendToRun;
use crate::work::ClientIo;

/// One connection's access to the broker. The front end's task owns it, so the API adds no task, channel or copy to a message's path.
///
/// A front end logs the client in with [`Broker::login`], awaits [`Broker::await_vhost_decision`], calls [`Self::open`], and then repeats
/// these steps:
///
/// 1. [`Self::drain`] passes confirms, answers and deliveries to the [`Frontend`].
/// 2. Unless [`Self::is_backpressured`], the front end reads requests and passes them to [`Self::request`] or [`Self::publish`].
/// 3. [`Self::flush`] sends the resulting commands to the broker sets, and [`Self::report_statistics`] publishes the counters.
/// 4. The front end writes its output, and waits for its socket or for [`Self::ready`].
///
/// It ends with [`Self::close`]. A handle that is dropped without that, for example by a panic, still releases its resources.
pub struct ClientHandle<F: Frontend + 'static> {
    connection: Connection<F>,
    accepted: AcceptedConnection,
}

impl<F: Frontend + 'static> ClientHandle<F> {
    /// Creates the handle of a new connection. It is denied everything until [`Self::open`].
    pub fn new(accepted: AcceptedConnection, endpoints: Endpoints, frontend: F) -> Self {
        let connection = Connection::new(accepted.broker(), endpoints, frontend);
        let mut handle = Self {
            connection,
            accepted,
        };
        handle.core().update_blocked();
        handle
    }

    #[inline]
    fn core(&mut self) -> &mut Connection {
        &mut self.connection
    }

    /// Returns the front end's protocol state.
    #[inline]
    pub fn frontend(&mut self) -> &mut F {
        &mut self.connection.io.frontend
    }

    /// Returns the broker.
    pub fn broker(&self) -> &Arc<Broker> {
        self.accepted.broker()
    }

    /// Returns the connection's addresses.
    pub fn endpoints(&self) -> Endpoints {
        self.connection.registration.endpoints()
    }

    /// Returns the user. Its name is empty until [`Self::open`].
    pub fn user(&self) -> &Principal {
        &self.connection.io.context.caller.user
    }

    /// Returns the ID that identifies the connection in the cluster.
    pub fn session_id(&self) -> leveret_base::SessionId {
        self.connection.io.context.caller.session
    }

    /// Returns a client that acts for this connection in a task.
    pub fn direct(&self) -> crate::DirectClient {
        crate::DirectClient(self.connection.io.context.caller.clone())
    }

    /// Returns the vhost. It is empty until [`Self::open`].
    pub fn vhost(&self) -> &str {
        &self.connection.io.context.caller.vhost
    }

    /// Opens a vhost for a user who has logged in, and lists the connection in the management API.
    ///
    /// # Errors
    /// `NotAllowed` if the vhost does not exist, the user may not use it, or a connection limit is reached.
    pub fn open(
        &mut self,
        user: Principal,
        vhost: &str,
        info: ConnectionInfo,
    ) -> Result<(), BrokerError> {
        self.core().open(user, vhost, info)
    }

    /// Checks a new secret, such as a renewed token. Pass the resulting user to [`Self::reauthorize`].
    pub fn renew_login(
        &mut self,
        secret: bytes::Bytes,
    ) -> leveret_runtime::BoxedTask<Result<Principal, BrokerError>> {
        self.core().renew_login(secret)
    }

    /// Continues as `user`, and cancels the consumers of queues that the user may no longer read.
    ///
    /// # Errors
    /// `NotAllowed` if the user has lost access to the vhost.
    pub fn reauthorize(&mut self, user: Principal) -> Result<(), BrokerError> {
        self.core().reauthorize(user)
    }

    /// Starts a request: subscribe, cancel, fetch, settle, commit, or change the topology. [`Frontend::answer_channel`] receives the
    /// result.
    ///
    /// A [`PublishRequest`] passed here must have been checked with [`leveret_client::admission`]. [`Self::publish`] does both.
    #[inline]
    pub fn request(&mut self, channel: ChannelId, request: ChannelRequest) {
        let connection: &mut Connection = &mut self.connection;
        connection.request(self.accepted.broker(), channel, request);
    }

    /// Checks a message and publishes it. If `confirm` is given, the front end later receives a confirm or a nack with that number, which
    /// must be unique on the channel. Errors in routing are reported to [`Frontend::fail_channel`].
    ///
    /// # Errors
    /// `PreconditionFailed` if the message is too large or has invalid properties.
    pub fn publish(
        &mut self,
        channel: ChannelId,
        message: Publication,
        mandatory: bool,
        confirm: Option<u64>,
    ) -> Result<(), BrokerError> {
        self.publish_once(channel, message, mandatory, confirm, None)
    }

    /// Like [`Self::publish`]. A queue that has recently stored a message with this `sequence` confirms it without storing it again.
    ///
    /// # Errors
    /// The same as for [`Self::publish`].
    pub fn publish_once(
        &mut self,
        channel: ChannelId,
        message: Publication,
        mandatory: bool,
        confirm: Option<u64>,
        sequence: Option<SourceSequence>,
    ) -> Result<(), BrokerError> {
        let link = sequence.map(|_| {
            Box::new(LinkOptions {
                sequence,
                ..LinkOptions::default()
            })
        });
        self.admit_and_publish(
            channel,
            (message, MessageOrigin::Client),
            mandatory,
            confirm,
            link,
        )
    }

    /// Like [`Self::publish`]. With `link`, the message is one that another broker has accepted, so its size and `user_id` are not checked.
    ///
    /// # Errors
    /// The same as for [`Self::publish`].
    pub fn forward(
        &mut self,
        channel: ChannelId,
        message: Publication,
        mandatory: bool,
        confirm: Option<u64>,
        link: Option<Box<LinkOptions>>,
    ) -> Result<(), BrokerError> {
        let origin = if link.is_some() {
            MessageOrigin::Moved
        } else {
            MessageOrigin::Client
        };
        self.admit_and_publish(channel, (message, origin), mandatory, confirm, link)
    }

    /// Publishes further messages with the exchange and routing key of the last publish, at a lower cost. `offer` passes them to its second
    /// argument until one is refused. It must be brief, because the outbox is locked. Many routes do not allow this, and it is then not
    /// called at all. The front end passes the remaining messages to [`Self::publish`].
    pub fn continue_run(
        &mut self,
        channel: ChannelId,
        names: (&[u8], &[u8]),
        mut offer: impl FnMut(&mut F, &mut AppendToRun<'_>),
    ) {
        let ClientIo {
            node,
            context,
            frontend,
            ..
        } = &mut self.connection.io;
        let is_held_up = self.connection.gate.is_paused() || !self.connection.unrouted.is_empty();
        if !is_held_up && node.lease_status() == LeaseStatus::Held {
            context.continue_run(node, channel, names, &mut |append| offer(frontend, append));
        }
    }

    /// Commits a transaction whose messages have not been checked. Answer: as for [`ChannelRequest::Commit`]. The commit fails if a message
    /// is invalid or not allowed, or has the flag `true` and no queue.
    pub fn commit(
        &mut self,
        channel: ChannelId,
        messages: Vec<(Publication, bool)>,
        settlements: Vec<Settlement>,
    ) {
        let admitted = messages.into_iter().map(|(message, mandatory)| {
            self.admit((message, MessageOrigin::Client), mandatory, None, None)
        });
        match admitted.collect() {
            Ok(publishes) => self.request(
                channel,
                ChannelRequest::Commit {
                    publishes,
                    settlements,
                },
            ),
            Err(error) => self
                .connection
                .io
                .frontend
                .answer_channel(channel, ChannelAnswer::Failed(error)),
        }
    }

    fn admit_and_publish(
        &mut self,
        channel: ChannelId,
        message: (Publication, MessageOrigin),
        mandatory: bool,
        confirm: Option<u64>,
        link: Option<Box<LinkOptions>>,
    ) -> Result<(), BrokerError> {
        let publish = self.admit(message, mandatory, confirm, link)?;
        self.request(channel, ChannelRequest::Publish(publish));
        Ok(())
    }

    fn admit(
        &self,
        (message, origin): (Publication, MessageOrigin),
        mandatory: bool,
        confirm: Option<u64>,
        link: Option<Box<LinkOptions>>,
    ) -> Result<PublishRequest, BrokerError> {
        let size = message.body.len();
        let caller = &self.connection.io.context.caller;
        let (admitted, properties) = admit(caller, origin, &message.properties, size)?;
        let publish = PublishRequest {
            properties: properties.into_owned(),
            exchange: message.exchange,
            routing_key: message.routing_key,
            extra_keys: admitted.extra_keys,
            bcc_count: admitted.bcc_count,
            mandatory,
            body: Body {
                parts: [message.body].into(),
                size,
            },
            ttl_ms: admitted.ttl_ms,
            confirm,
            link,
        };
        Ok(publish)
    }

    /// Allows `count` more deliveries to a consumer that subscribed with [`leveret_client::ConsumeRequest::credit`]. They are sent by the
    /// next [`Self::drain`] or [`Self::flush`].
    pub fn grant_credit(&mut self, consumer: ConsumerId, count: u32) {
        let Connection { receivers, io, .. } = self.core();
        receivers.consumers.grant_credit(io, consumer, count);
    }

    /// Makes a stream consumer continue at another position. Deliveries that have not reached the front end are dropped. A member
    /// of a `group` reads only while it is its turn.
    pub fn seek(&mut self, consumer: ConsumerId, start: crate::StreamStart, group: Option<String>) {
        let Connection { receivers, io, .. } = self.core();
        receivers
            .consumers
            .seek(&mut io.work, consumer, start, group);
    }

    /// Returns whether a request waits for its queue to move or for a permission. Further requests would only be queued behind it.
    #[inline]
    pub fn is_paused(&self) -> bool {
        self.connection.gate.is_paused()
    }

    /// If the connection waits for the topology's lease, returns the time from which it must end once its client has left. `is_waiting`
    /// says that the front end has stopped reading for a reason of its own, such as a lookup.
    #[inline]
    pub fn abandonable_at(&self, is_waiting: bool) -> Option<Instant> {
        let node = self.broker();
        let lacks_lease = || is_waiting && node.lease_status() != LeaseStatus::Held;
        let of_front_end =
            || lacks_lease().then(|| node.cluster.lease_service().lease_overdue_at());
        self.connection.gate.abandonable_at().or_else(of_front_end)
    }

    /// Returns whether the front end must stop reading, because it [is paused](Self::is_paused) or has filled an outbox. If so,
    /// [`Self::ready`] completes when that has ended.
    #[inline]
    pub fn is_backpressured(&mut self) -> bool {
        self.core().is_backpressured()
    }

    /// Reports the incomplete messages of a front end that needs more input, or `None` if it needs none. Returns whether the node has
    /// memory for the rest. If not, [`Self::ready`] completes when it has.
    #[inline]
    pub fn reserve_input(&mut self, input: Option<HalfRead>) -> bool {
        let ticket = &mut self.connection.half_read;
        ticket.take_if(|ticket| input.is_some_and(|input| ticket.has_ended(input)));
        if let Some(ticket) = ticket {
            ticket.is_unwanted = input.is_none();
        }
        let large = input.filter(|input| input.received >= UNRESERVED_BYTES);
        large.is_none_or(|input| self.core().reserve_input(input))
    }

    /// Returns whether the front end may publish: there is no back-pressure, and no alarm or operator blocks it.
    pub fn can_publish(&mut self) -> bool {
        !self.is_backpressured() && !self.connection.gate.is_blocked()
    }

    /// Returns the number of publishes since the connection last received confirms.
    #[inline]
    pub fn recent_publishes(&self) -> u64 {
        self.connection.io.context.publisher.recent()
    }

    /// Returns whether deliveries or answers wait only for [`Frontend::has_room`].
    #[inline]
    pub fn has_pending_output(&self) -> bool {
        self.connection.io.work.has_output() && self.connection.suspension.is_none()
    }

    /// Passes pending confirms, answers and deliveries to the front end, as far as it has room.
    #[inline]
    pub fn drain(&mut self) {
        self.core().drain();
    }

    /// Sends the commands of earlier requests to their broker sets. This may already produce events for the front end.
    #[inline]
    pub fn flush(&mut self) {
        self.core().flush();
    }

    /// Waits until [`Self::drain`] may have something to do. This is cancel-safe.
    #[inline]
    pub fn ready(&mut self) -> impl Future<Output = ()> + Send {
        self.core().ready()
    }

    /// Returns whether the node is shutting down, so that the front end must close the connection. [`Self::ready`] completes when it
    /// begins.
    #[inline]
    pub fn is_stopping(&self) -> bool {
        self.connection.signals.is_stopping()
    }

    /// Counts one read from the client's socket. Also applies a changed alarm, so that a publish in these bytes cannot overtake it.
    #[inline]
    pub fn record_read(&mut self, bytes: usize) {
        self.core().apply_alarms();
        let tally = &mut self.connection.io.context.tally;
        tally.bytes_in += bytes as u64;
        tally.reads += 1;
    }

    /// Counts writes to the client's socket, of `bytes` in total.
    #[inline]
    pub fn count_writes(&mut self, writes: u64, bytes: usize) {
        let tally = &mut self.connection.io.context.tally;
        tally.bytes_out += bytes as u64;
        tally.writes += writes;
    }

    /// Adds the connection's activity since the last call to the node's metrics.
    #[inline]
    pub fn report_statistics(&mut self) {
        let Connection {
            registration, io, ..
        } = self.core();
        registration.flush_stats(io);
    }

    /// Frees memory that an idle connection does not need.
    pub fn shrink_buffers(&mut self) {
        self.connection.io.tasks.reap();
        self.connection.io.work.shrink();
    }

    /// Stops all deliveries, because the client can no longer receive them. Its remaining requests are still served.
    pub fn stop_deliveries(&mut self) {
        self.connection.io.is_client_gone = true;
    }

    /// Cancels all consumers, requeues their messages and deletes exclusive queues. [`Frontend::released`] reports the end, so that a
    /// protocol can acknowledge a close only after it has taken effect.
    pub fn release(&mut self) {
        self.core().close_all();
    }

    /// Ends the connection: lets requests in progress finish briefly, and releases everything that it still holds.
    pub async fn close(mut self) {
        self.core().clean_up().await;
    }
}

impl<F: Frontend + 'static> Drop for ClientHandle<F> {
    fn drop(&mut self) {
        self.core().release_after_failure();
    }
}
