//! A source or destination of a shovel, a federation link or a migration: one connection, to this cluster or to another broker.
//!
//! - `local`, `local_channel`: a connection to this cluster, through the core's client API.
//! - `remote`: an AMQP 0-9-1 client. It uses the broker's own codec, so that properties and routing keys pass through byte for byte.
//! - `amqp10`: an AMQP 1.0 client, for shovels.
//! - `relay`: moves messages from one endpoint to another.
//! - `worker`: runs a relay, and connects again after a failure.
//!
//! An endpoint has no task of its own. It makes progress, sends heartbeats and answers the management API only while one of its methods is
//! awaited. Its user therefore waits for one endpoint inside [`Endpoint::serve_during`] of the other.

mod amqp10;
mod error;
mod inbox;
mod local;
mod local_channel;
mod message;
mod relay;
mod remote;
mod stream;
mod uri;
mod worker;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Waker};
use std::time::Duration;

use leveret_amqp::FieldTable;
use leveret_base::ConsumerId;
use leveret_client::{
    BindingRequest, ChannelAnswer, ChannelRequest, ConsumeRequest, QueueDeclaration,
};
use leveret_core::Broker;

pub use amqp10::Terminus;
pub use error::EndpointError;
pub use message::{Delivery, Outgoing};
pub use relay::{AckMode, Disposition, Relay, RelayEvent, Settled};
pub use remote::SharedConnection;
pub use uri::{BrokerUri, InvalidUri, UriTls};
pub use worker::{Link, run_link};

use amqp10::Amqp10Endpoint;
use inbox::{Confirms, Inbox};
use local::LocalEndpoint;
use message::{PublishOutcome, Settle};
use remote::RemoteEndpoint;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The time in which another broker must answer a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const UNEXPECTED_ANSWER: EndpointError =
    EndpointError::Other("the broker sent an unexpected answer");

/// The result of a queue declaration.
#[derive(Clone, Debug, Default)]
pub struct DeclaredQueue {
    /// Its name.
    pub name: String,
    /// The number of ready messages.
    pub ready: u64,
    /// The number of consumers.
    pub consumers: u64,
}

impl DeclaredQueue {
    /// Reads the answer to a declaration. Returns `None` for any other answer.
    #[must_use]
    pub fn from_answer(answer: ChannelAnswer) -> Option<Self> {
        match answer {
            ChannelAnswer::QueueDeclared {
                queue,
                messages,
                consumers,
            } => Some(Self {
                name: queue,
                ready: messages.into(),
                consumers: consumers.into(),
            }),
            _ => None,
        }
    }
}

/// Returns whether a destination is blocking publishes. Any task may call it.
pub type BlockedProbe = Box<dyn Fn() -> bool + Send>;

enum Transport {
    Local(Box<LocalEndpoint>),
    Remote(Box<RemoteEndpoint>),
    Amqp10(Box<Amqp10Endpoint>),
}

/// An open source or destination. Dropping it closes the connection in the background, which requeues its unsettled deliveries.
pub struct Endpoint {
    transport: Transport,
    /// The consumer that was started last, until [`Self::cancel`].
    consumer: Option<ConsumerId>,
    has_acknowledged: bool,
}

impl Endpoint {
    /// Connects to a broker. `end` is its role in error texts, and `name` the client-provided connection name.
    ///
    /// # Errors
    /// [`EndpointError::Unreachable`].
    pub async fn connect(
        node: &Arc<Broker>,
        end: &'static str,
        uri: &BrokerUri,
        name: &str,
    ) -> Result<Self, EndpointError> {
        let opening = async {
            Ok(match &uri.host {
                None => Transport::Local(Box::new(LocalEndpoint::open(node, uri, name).await?)),
                Some(_) => {
                    Transport::Remote(Box::new(RemoteEndpoint::open(node, uri, name).await?))
                }
            })
        };
        Self::open(end, uri, opening).await
    }

    /// Like [`Self::connect`], over AMQP 1.0. The endpoint can only consume from its address, or only publish to it.
    ///
    /// # Errors
    /// [`EndpointError::Unreachable`].
    pub async fn attach(
        node: &Broker,
        end: &'static str,
        uri: &BrokerUri,
        name: &str,
        terminus: Terminus,
    ) -> Result<Self, EndpointError> {
        let opening = async {
            Ok(Transport::Amqp10(Box::new(
                Amqp10Endpoint::open(node, uri, name, terminus).await?,
            )))
        };
        Self::open(end, uri, opening).await
    }

    /// Like [`Self::connect`], but opens only a channel. Any channel error ends this endpoint.
    ///
    /// # Errors
    /// [`EndpointError::Unreachable`].
    pub async fn open_channel(
        node: &Broker,
        end: &'static str,
        connection: &SharedConnection,
    ) -> Result<Self, EndpointError> {
        let opening = async {
            Ok(Transport::Remote(Box::new(
                RemoteEndpoint::open_on(node, connection).await?,
            )))
        };
        Self::open(end, &connection.uri, opening).await
    }

    async fn open(
        end: &'static str,
        uri: &BrokerUri,
        opening: impl Future<Output = Result<Transport, EndpointError>>,
    ) -> Result<Self, EndpointError> {
        let connecting = async {
            let mut endpoint = Self {
                transport: opening.await?,
                consumer: None,
                has_acknowledged: false,
            };
            endpoint.call(ChannelRequest::Open).await?;
            Ok(endpoint)
        };
        let limit = uri.connection_timeout.map(Duration::from_millis);
        let limit = limit.unwrap_or(CONNECT_TIMEOUT).min(CONNECT_TIMEOUT);
        let connected = tokio::time::timeout(limit, connecting).await;
        let connected = connected.unwrap_or(Err(EndpointError::Other("connection timed out")));
        connected.map_err(|cause| EndpointError::Unreachable {
            end,
            address: uri.redacted.clone(),
            cause: Box::new(cause),
        })
    }

    fn inbox(&mut self) -> &mut Inbox {
        match &mut self.transport {
            Transport::Local(local) => local.inbox(),
            Transport::Remote(remote) => &mut remote.inbox,
            Transport::Amqp10(link) => &mut link.inbox,
        }
    }

    /// Does all that can be done without waiting.
    fn step(&mut self) {
        match &mut self.transport {
            Transport::Local(local) => local.step(),
            Transport::Remote(remote) => _ = remote.poll(&mut Context::from_waker(Waker::noop())),
            Transport::Amqp10(link) => _ = link.poll(&mut Context::from_waker(Waker::noop())),
        }
    }

    /// Waits until [`Self::step`] may have something to do. This is cancel-safe.
    async fn ready(&mut self) {
        match &mut self.transport {
            Transport::Local(local) => local.ready().await,
            Transport::Remote(remote) => poll_fn(|cx| remote.poll(cx)).await,
            Transport::Amqp10(link) => poll_fn(|cx| link.poll(cx)).await,
        }
    }

    fn check(&mut self) -> Result<(), EndpointError> {
        self.inbox().failure.clone().map_or(Ok(()), Err)
    }

    /// Runs the connection until `poll` returns a value or the connection fails. This is cancel-safe.
    async fn run_until<T>(
        &mut self,
        mut poll: impl FnMut(&mut Self) -> Option<T>,
    ) -> Result<T, EndpointError> {
        loop {
            self.step();
            if let Some(value) = poll(self) {
                return Ok(value);
            }
            self.check()?;
            self.ready().await;
        }
    }

    /// Keeps the connection running, and returns only if it fails. This is cancel-safe.
    pub async fn serve(&mut self) -> EndpointError {
        let Err(error) = self.run_until(|_| None::<!>).await;
        error
    }

    /// Keeps the connection running until `work` is done.
    ///
    /// # Errors
    /// Those of `work`, or the failure of this connection.
    pub async fn serve_during<T>(
        &mut self,
        work: impl Future<Output = Result<T, EndpointError>>,
    ) -> Result<T, EndpointError> {
        tokio::select! {
            biased;
            result = work => result,
            error = self.serve() => Err(error),
        }
    }

    /// Returns the name of the broker's cluster.
    pub fn cluster_name(&mut self) -> String {
        match &mut self.transport {
            Transport::Local(local) => local.cluster_name(),
            Transport::Remote(remote) => remote.cluster_name().to_owned(),
            Transport::Amqp10(_) => String::new(),
        }
    }

    /// Returns whether the broker announces a capability. This cluster has all that matter.
    #[must_use]
    pub fn has_capability(&self, name: &str) -> bool {
        match &self.transport {
            Transport::Local(_) => true,
            Transport::Remote(remote) => remote.has_capability(name),
            Transport::Amqp10(_) => false,
        }
    }

    /// Changes how later requests reach another broker: on the consumer's channel rather than a second one, and bindings with no-wait.
    pub fn set_request_options(&mut self, single_channel: bool, bind_no_wait: bool) {
        if let Transport::Remote(remote) = &mut self.transport {
            (remote.single_channel, remote.bind_no_wait) = (single_channel, bind_no_wait);
        }
    }

    /// Returns the size of a frame, which limits a message's headers, if the connection uses AMQP 0-9-1.
    fn frame_max(&self) -> Option<u32> {
        match &self.transport {
            Transport::Local(_) | Transport::Amqp10(_) => None,
            Transport::Remote(remote) => Some(remote.frame_max()),
        }
    }

    /// Starts a request that declares, binds or deletes, after the earlier ones. Its answer becomes a [`RelayEvent`].
    pub fn send(&mut self, request: ChannelRequest) {
        self.inbox().requests += 1;
        match &mut self.transport {
            Transport::Local(local) => local.send(request),
            Transport::Remote(remote) => remote.send(request),
            Transport::Amqp10(link) => link.send(request),
        }
    }

    /// Waits for the answers to all requests, and takes the last.
    async fn last_answer(&mut self) -> Result<ChannelAnswer, EndpointError> {
        let is_remote = !matches!(self.transport, Transport::Local(_));
        self.inbox().is_calling = true;
        let timeout = self.inbox().request_timeout(REQUEST_TIMEOUT);
        let answer = tokio::select! {
            answer = self.run_until(|this| (this.inbox().requests == 0).then(|| this.inbox().answers.pop_back())) => answer,
            () = timeout, if is_remote => {
                Err(EndpointError::Other("the broker did not answer a request in time"))
            }
        };
        self.inbox().is_calling = false;
        answer?.unwrap_or(Err(UNEXPECTED_ANSWER))
    }

    /// Sends a request and waits for its answer.
    ///
    /// # Errors
    /// The broker refused it, or the connection failed. The endpoint stays usable after a channel error.
    pub async fn call(&mut self, request: ChannelRequest) -> Result<ChannelAnswer, EndpointError> {
        self.send(request);
        self.last_answer().await
    }

    /// Sends requests together, and waits for their answers. No earlier request may be in progress.
    ///
    /// # Errors
    /// The first error, as for [`Self::call`].
    pub async fn call_all(
        &mut self,
        requests: impl IntoIterator<Item = ChannelRequest>,
    ) -> Result<(), EndpointError> {
        requests.into_iter().for_each(|request| self.send(request));
        if self.inbox().requests == 0 && self.inbox().answers.is_empty() {
            return Ok(());
        }
        let last = self.last_answer().await;
        let earlier = std::mem::take(&mut self.inbox().answers);
        earlier
            .into_iter()
            .chain([last])
            .try_for_each(|answer| answer.map(drop))
    }

    /// Declares a queue.
    ///
    /// # Errors
    /// As for [`Self::call`].
    pub async fn declare_queue(
        &mut self,
        declaration: QueueDeclaration,
    ) -> Result<DeclaredQueue, EndpointError> {
        DeclaredQueue::from_answer(self.call(ChannelRequest::DeclareQueue(declaration)).await?)
            .ok_or(UNEXPECTED_ANSWER)
    }

    /// Returns the counts of an existing queue. Deliveries that the broker sent earlier have then arrived.
    ///
    /// # Errors
    /// As for [`Self::call`].
    pub async fn inspect_queue(&mut self, queue: &str) -> Result<DeclaredQueue, EndpointError> {
        if let Transport::Remote(remote) = &mut self.transport {
            remote.follows_deliveries = self.consumer.is_some();
        }
        self.declare_queue(passive_declaration(queue)).await
    }

    /// Starts a consumer, and then cancels the previous one. In the other order, an auto-delete queue would be deleted. The previous
    /// consumer's deliveries stay valid and in order. The broker chooses the tag if it is empty.
    ///
    /// # Errors
    /// The broker refused the consumer, or the connection failed.
    pub async fn consume(
        &mut self,
        queue: &str,
        tag: &str,
        prefetch: u16,
        arguments: &FieldTable,
    ) -> Result<(), EndpointError> {
        let request = ChannelRequest::Consume(ConsumeRequest {
            queue: queue.to_owned(),
            tag: tag.to_owned(),
            arguments: arguments.clone(),
            prefetch,
            ..ConsumeRequest::default()
        });
        let ChannelAnswer::Consuming { consumer, .. } = self.call(request).await? else {
            return Err(UNEXPECTED_ANSWER);
        };
        self.cancel().await?;
        self.consumer = Some(consumer);
        Ok(())
    }

    /// Returns whether a consumer was started and not cancelled by [`Self::cancel`].
    #[must_use]
    pub fn is_consuming(&self) -> bool {
        self.consumer.is_some()
    }

    /// Cancels the consumer.
    ///
    /// # Errors
    /// The connection failed.
    pub async fn cancel(&mut self) -> Result<(), EndpointError> {
        if let Some(consumer) = self
            .consumer
            .take()
            .filter(|consumer| self.inbox().has_consumer(*consumer))
        {
            // The consumer accepts deliveries until the answer, because requeueing them would change their order.
            self.call(ChannelRequest::Cancel { consumer }).await?;
            self.inbox().consumers.retain(|(id, _)| *id != consumer);
        }
        Ok(())
    }

    /// Returns whether the broker has cancelled the consumer.
    fn was_cancelled(&mut self) -> bool {
        self.consumer
            .is_some_and(|consumer| !self.inbox().has_consumer(consumer))
    }

    /// Returns the deliveries that have arrived, without taking them.
    pub fn arrived(&mut self) -> impl Iterator<Item = &Delivery> {
        self.inbox().deliveries()
    }

    /// Records a settlement. It is sent when the endpoint next runs.
    fn settle(&mut self, settle: Settle) {
        self.has_acknowledged |= settle.is_ack();
        match &mut self.transport {
            Transport::Local(local) => local.settle(settle),
            Transport::Remote(remote) => remote.settle(settle),
            Transport::Amqp10(link) => link.settle(settle),
        }
    }

    /// Prepares the endpoint for [`Self::publish`], with or without publisher confirms.
    fn start_publishing(&mut self, confirms: bool) {
        if let (Transport::Remote(remote), true) = (&mut self.transport, confirms) {
            remote.select_confirms();
        }
        self.inbox().confirms = confirms.then(Confirms::default);
    }

    /// Returns a function that says whether the broker blocks this endpoint's publishes.
    pub fn blocked_probe(&mut self) -> BlockedProbe {
        let blocked = Arc::clone(&self.inbox().blocked);
        Box::new(move || blocked.load(Ordering::Relaxed))
    }

    /// Publishes messages in order. Some may remain [unsent](Self::has_unsent).
    fn publish(&mut self, messages: impl IntoIterator<Item = Outgoing>) {
        match &mut self.transport {
            Transport::Local(local) => local.publish(messages),
            Transport::Amqp10(link) => messages
                .into_iter()
                .for_each(|one| link.publish(&one.message)),
            Transport::Remote(remote) => messages
                .into_iter()
                .for_each(|message| remote.publish(message)),
        }
        self.step();
    }

    /// Returns whether published messages are waiting for an alarm or back-pressure to end. The caller must not add more meanwhile.
    fn has_unsent(&self) -> bool {
        match &self.transport {
            Transport::Local(local) => local.has_unsent(),
            Transport::Remote(remote) => remote.has_unsent,
            Transport::Amqp10(link) => link.has_unsent,
        }
    }

    fn take_outcomes(&mut self) -> Vec<PublishOutcome> {
        self.inbox()
            .confirms
            .as_mut()
            .map(Confirms::take)
            .unwrap_or_default()
    }

    /// Closes the connection. When this returns, the broker has received all earlier settlements and publishes.
    ///
    /// # Errors
    /// The connection failed.
    pub async fn close(mut self) -> Result<(), EndpointError> {
        self.call(ChannelRequest::Close).await.map(drop)
    }
}

/// Returns the declaration of a queue without options or arguments.
#[must_use]
pub fn declaration(queue: &str) -> QueueDeclaration {
    QueueDeclaration {
        queue: queue.to_owned(),
        ..QueueDeclaration::default()
    }
}

/// Returns the declaration that only checks whether a queue exists.
#[must_use]
pub fn passive_declaration(queue: &str) -> QueueDeclaration {
    QueueDeclaration {
        passive: true,
        ..declaration(queue)
    }
}

/// Returns the request that binds a queue to an exchange, without arguments.
#[must_use]
pub fn bind_queue(queue: &str, exchange: &str, routing_key: &str) -> ChannelRequest {
    ChannelRequest::BindQueue(BindingRequest {
        source: exchange.to_owned(),
        destination: queue.to_owned(),
        routing_key: routing_key.to_owned(),
        arguments: FieldTable::default(),
    })
}
