//! An endpoint in this cluster. It uses the core's client API from the shovel's own task, without a socket.

use std::collections::{BTreeSet, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use parking_lot::Mutex;

use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::{BrokerError, ConsumerId, ErrorCode};
use leveret_client::{
    BindingRequest, ChannelAnswer, ChannelRequest, ConsumeRequest, Credentials, Frontend,
    QueueDeclaration,
};
use leveret_core::{
    Broker, ClientHandle, ConnectionInfo, Endpoints, LoginRequest, LoginTransport, Principal,
    Publication,
};

use super::endpoint::{BlockedProbe, DeclaredQueue, Delivery, PublishOutcome, Settle};
use super::error::ShovelError;
use super::local_channel::{CHANNEL, Confirms, LocalChannel};
use super::uri::ShovelUri;

const MECHANISM: &str = "PLAIN";
const LOGIN_REFUSED: &str =
    "Login was refused using authentication mechanism PLAIN. For details see the broker logfile.";
const UNEXPECTED_ANSWER: ShovelError = ShovelError::Other("the broker sent an unexpected answer");

static PORTS_IN_USE: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// The port number that makes the name of a local connection unique: `127.0.0.1:PORT -> 127.0.0.1:0`. No socket is bound to it, and no
/// network connection has the server port 0.
struct NominalPort(u16);

impl NominalPort {
    /// Starts at a random number, so that a restarted shovel or one on another node rarely repeats a name.
    fn reserve() -> Option<Self> {
        let start = rand::random_range(1..=u16::MAX);
        let mut in_use = PORTS_IN_USE.lock();
        let mut ports = (start..=u16::MAX).chain(1..start);
        ports.find(|port| in_use.insert(*port)).map(Self)
    }

    fn endpoints(&self) -> Endpoints {
        Endpoints {
            peer: (Ipv4Addr::LOCALHOST, self.0).into(),
            local: (Ipv4Addr::LOCALHOST, 0).into(),
        }
    }
}

impl Drop for NominalPort {
    fn drop(&mut self) {
        PORTS_IN_USE.lock().remove(&self.0);
    }
}

/// A connection to this cluster. [`super::endpoint::Endpoint`] documents its methods.
pub(super) struct LocalEndpoint {
    /// `None` only while the endpoint is dropped.
    connection: Option<(ClientHandle<LocalChannel>, NominalPort)>,
    consumer: Option<ConsumerId>,
    /// Messages that wait until the core allows publishing, each with its `mandatory` flag.
    unsent: VecDeque<(Publication, bool)>,
}

/// Returns the user that the URI names, or the operator if it has no credentials.
async fn log_in(
    node: &Broker,
    uri: &ShovelUri,
    peer: SocketAddr,
) -> Result<Principal, BrokerError> {
    let Some((user, password)) = uri.login.clone() else {
        return Ok(Principal::operator());
    };
    let request = LoginRequest {
        transport: LoginTransport::Connection,
        mechanism: MECHANISM,
        credentials: Credentials::Password {
            user,
            password: password.into(),
        },
        peer,
        tls: None,
    };
    let user = node.login(request).await;
    user.map_err(|_| BrokerError::new(ErrorCode::AccessRefused, LOGIN_REFUSED))
}

fn connection_info(name: &str) -> ConnectionInfo {
    let mut properties = FieldTable::default();
    for (key, value) in [("connection_name", name), ("product", "Leveret")] {
        properties.insert(key.into(), AMQPValue::LongString(value.into()));
    }
    ConnectionInfo {
        protocol: "AMQP 0-9-1",
        name: name.to_owned(),
        mechanism: MECHANISM.to_owned(),
        properties: Arc::new(properties),
        ..ConnectionInfo::default()
    }
}

impl LocalEndpoint {
    pub(super) async fn open(
        node: &Arc<Broker>,
        uri: &ShovelUri,
        name: &str,
    ) -> Result<Self, ShovelError> {
        let port = NominalPort::reserve().ok_or(ShovelError::Other("too many local shovels"))?;
        let endpoints = port.endpoints();
        let user = log_in(node, uri, endpoints.peer).await?;
        let client =
            ClientHandle::new(node.accept_connection(), endpoints, LocalChannel::default());
        let mut endpoint = Self {
            connection: Some((client, port)),
            consumer: None,
            unsent: VecDeque::new(),
        };
        let info = connection_info(name);
        endpoint.client().open(user, &uri.vhost, info)?;
        endpoint.call(ChannelRequest::Open).await?;
        Ok(endpoint)
    }

    fn client(&mut self) -> &mut ClientHandle<LocalChannel> {
        match &mut self.connection {
            Some((client, _)) => client,
            None => unreachable!("only `drop` takes the connection"),
        }
    }

    fn channel(&mut self) -> &mut LocalChannel {
        self.client().frontend()
    }

    /// Does all that can be done without waiting.
    fn step(&mut self) {
        // A busy shovel may never wait, but it must still notice alarms and the commands of the management API.
        self.client().ready().now_or_never();
        self.client().drain();
        self.send_settlements();
        self.send_publishes();
        self.client().flush();
        self.client().report_statistics();
    }

    fn send_settlements(&mut self) {
        let settlements = std::mem::take(&mut self.channel().settlements);
        if !settlements.is_empty() {
            let request = ChannelRequest::Settle(settlements);
            self.client().request(CHANNEL, request);
        }
    }

    fn send_publishes(&mut self) {
        while self.client().can_publish()
            && self.channel().failure.is_none()
            && let Some((message, mandatory)) = self.unsent.pop_front()
        {
            let number = self.channel().confirms.as_mut().map(Confirms::add);
            if let Err(error) = self.client().publish(CHANNEL, message, mandatory, number) {
                self.channel().fail(error);
            }
        }
        let waiting = !self.unsent.is_empty();
        let channel = self.channel();
        let blocked = waiting && channel.publishing_forbidden;
        channel.blocked.store(blocked, Ordering::Relaxed);
    }

    /// Runs the connection until `poll` returns a value or the channel fails. This is cancel-safe.
    async fn run_until<T>(
        &mut self,
        mut poll: impl FnMut(&mut Self) -> Option<T>,
    ) -> Result<T, ShovelError> {
        loop {
            self.step();
            if let Some(value) = poll(self) {
                return Ok(value);
            }
            if let Some(error) = &self.channel().failure {
                return Err(error.clone().into());
            }
            self.client().ready().await;
        }
    }

    pub(super) async fn serve(&mut self) -> ShovelError {
        let Err(error) = self.run_until(|_| None::<std::convert::Infallible>).await;
        error
    }

    /// Starts a request after the earlier settlements, and waits for its answer.
    async fn call_with(
        &mut self,
        start: impl FnOnce(&mut ClientHandle<LocalChannel>),
    ) -> Result<ChannelAnswer, ShovelError> {
        self.send_settlements();
        self.channel().awaits_answer = true;
        start(self.client());
        match self.run_until(|this| this.channel().answer.take()).await? {
            ChannelAnswer::Failed(error) => Err(error.into()),
            answer => Ok(answer),
        }
    }

    async fn call(&mut self, request: ChannelRequest) -> Result<ChannelAnswer, ShovelError> {
        self.call_with(|client| client.request(CHANNEL, request))
            .await
    }

    pub(super) async fn declare_queue(
        &mut self,
        declaration: QueueDeclaration,
    ) -> Result<DeclaredQueue, ShovelError> {
        match self.call(ChannelRequest::DeclareQueue(declaration)).await? {
            ChannelAnswer::QueueDeclared {
                queue, messages, ..
            } => Ok(DeclaredQueue {
                name: queue,
                ready: messages.into(),
            }),
            _ => Err(UNEXPECTED_ANSWER),
        }
    }

    pub(super) async fn bind_queue(
        &mut self,
        queue: &str,
        exchange: &str,
        key: &str,
    ) -> Result<(), ShovelError> {
        let request = ChannelRequest::BindQueue(BindingRequest {
            source: exchange.to_owned(),
            destination: queue.to_owned(),
            routing_key: key.to_owned(),
            arguments: FieldTable::default(),
        });
        self.call(request).await.map(drop)
    }

    pub(super) async fn consume(
        &mut self,
        queue: &str,
        prefetch: u16,
        arguments: &FieldTable,
    ) -> Result<(), ShovelError> {
        self.channel().prefetch = prefetch;
        let request = ChannelRequest::Consume(ConsumeRequest {
            queue: queue.to_owned(),
            tag: String::new(),
            no_ack: false,
            exclusive: false,
            arguments: arguments.clone(),
            prefetch,
            channel_limited: false,
            credit: None,
        });
        let ChannelAnswer::Consuming { consumer, .. } = self.call(request).await? else {
            return Err(UNEXPECTED_ANSWER);
        };
        self.cancel().await?;
        self.consumer = Some(consumer);
        Ok(())
    }

    pub(super) async fn cancel(&mut self) -> Result<(), ShovelError> {
        if let Some(consumer) = self.active_consumer() {
            // The consumer accepts deliveries until the answer, because requeueing them would change their order.
            self.call(ChannelRequest::Cancel { consumer }).await?;
            self.channel().cancel_consumer(CHANNEL, consumer);
        }
        Ok(())
    }

    /// Returns the consumer, unless it has been cancelled.
    fn active_consumer(&mut self) -> Option<ConsumerId> {
        let consumer = self.consumer?;
        self.channel().has_consumer(consumer).then_some(consumer)
    }

    pub(super) async fn next_delivery(&mut self) -> Result<Delivery, ShovelError> {
        let next = self.run_until(|this| {
            if this.channel().failure.is_some() {
                return None;
            }
            let delivery = this.try_next_delivery();
            (delivery.is_some() || this.active_consumer().is_none()).then_some(delivery)
        });
        next.await?.ok_or(ShovelError::ConsumerCancelled)
    }

    pub(super) fn try_next_delivery(&mut self) -> Option<Delivery> {
        self.channel().take_delivery()
    }

    /// Records a settlement. The next step passes all recorded ones to the core together.
    pub(super) fn settle(&mut self, settle: Settle) {
        self.channel().settle(settle);
    }

    pub(super) fn start_publishing(&mut self, confirms: bool) -> BlockedProbe {
        let channel = self.channel();
        channel.confirms = confirms.then(Confirms::default);
        let blocked = Arc::clone(&channel.blocked);
        Box::new(move || blocked.load(Ordering::Relaxed))
    }

    pub(super) fn publish(&mut self, messages: Vec<Publication>, mandatory: bool) {
        let messages = messages.into_iter().map(|message| (message, mandatory));
        self.unsent.extend(messages);
        self.step();
    }

    pub(super) fn has_unsent(&self) -> bool {
        let connection = self.connection.as_ref();
        !self.unsent.is_empty() || connection.is_some_and(|(client, _)| client.is_paused())
    }

    pub(super) async fn next_outcomes(
        &mut self,
        until_sent: bool,
    ) -> Result<Vec<PublishOutcome>, ShovelError> {
        let next = self.run_until(|this| {
            let confirms = this.channel().confirms.as_mut();
            let outcomes = confirms.map(Confirms::take).unwrap_or_default();
            let sent = until_sent && !this.has_unsent() && this.channel().failure.is_none();
            (sent || !outcomes.is_empty()).then_some(outcomes)
        });
        next.await
    }

    pub(super) async fn close(mut self) -> Result<(), ShovelError> {
        self.call_with(ClientHandle::release).await.map(drop)
    }
}

impl Drop for LocalEndpoint {
    fn drop(&mut self) {
        // Without their acks, messages that the destination has confirmed would be forwarded again.
        self.send_settlements();
        let Some((client, port)) = self.connection.take() else {
            return;
        };
        let Endpoints { peer, local } = client.endpoints();
        let (vhost, user) = (client.vhost(), client.user());
        if !vhost.is_empty() {
            tracing::info!(
                "closing shovel connection ({peer} -> {local}, vhost: '{vhost}', user: '{user}')"
            );
        }
        // The cleanup waits for the broker sets, which must not delay the shovel's status or its restart.
        let node = Arc::clone(client.broker());
        node.supervisor.spawn("shovel close", async move {
            client.close().await;
            drop(port);
        });
    }
}
