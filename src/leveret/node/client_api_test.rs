//! The client API, used as a new protocol would use it: with its own front end and its own authenticator.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde_json::json;

use leveret_amqp::{AMQPValue, FieldTable, Properties};
use leveret_base::{BrokerError, ChannelId, ConsumerId, ErrorCode};
use leveret_client::{
    ChannelAnswer, ChannelRequest, ChannelState, ConsumeRequest, Credentials, ExchangeDeclaration,
    FailedOperation, Frontend, Lease, OutgoingMessage, QueueDeclaration, SettleOutcome, Settlement,
};
use leveret_core::{
    Authenticator, Broker, ClaimedIdentity, ClientHandle, ConnectionInfo, DirectClient, Endpoints,
    InternalAuthenticator, LoginError, LoginRequest, LoginTransport, Publication,
};
use leveret_topology::{Authorizer, Permission, Principal, Resource, TopicKey, Topology};

use super::test_node::TestNode;

const CHANNEL: ChannelId = ChannelId(1);
const TIMEOUT: Duration = Duration::from_secs(60);

/// Records what the core sends.
#[derive(Default)]
struct Recorder {
    answers: VecDeque<ChannelAnswer>,
    deliveries: Vec<(Lease, String)>,
    confirmed: Vec<u64>,
    returned: Vec<String>,
    failure: Option<BrokerError>,
}

fn body(message: OutgoingMessage<'_>) -> String {
    String::from_utf8(message.body.to_vec()).unwrap()
}

impl Frontend for Recorder {
    fn has_room(&mut self) -> bool {
        true
    }
    fn answer_channel(&mut self, _: ChannelId, answer: ChannelAnswer) {
        self.answers.push_back(answer);
    }
    fn deliver(
        &mut self,
        _: ChannelId,
        _: ConsumerId,
        lease: Lease,
        _: bool,
        message: OutgoingMessage<'_>,
    ) -> bool {
        self.deliveries.push((lease, body(message)));
        true
    }
    fn return_message(&mut self, _: ChannelId, _: Option<u64>, message: OutgoingMessage<'_>) {
        self.returned.push(body(message));
    }
    fn confirm(&mut self, _: ChannelId, numbers: RangeInclusive<u64>) {
        self.confirmed.extend(numbers);
    }
    fn nack_publish(&mut self, _: ChannelId, number: u64) {
        panic!("publish {number} was nacked");
    }
    fn cancel_consumer(&mut self, _: ChannelId, _: ConsumerId) {
        panic!("the consumer was cancelled");
    }
    fn fail_channel(&mut self, _: ChannelId, error: BrokerError, _: FailedOperation) {
        self.failure = Some(error);
    }
    fn set_blocked(&mut self, _: Option<&str>) {}
    fn shut_down(&mut self, BrokerError { text: reason, .. }: &BrokerError) {
        panic!("the connection was closed: {reason}");
    }
    fn is_blocked(&self) -> bool {
        false
    }
    fn channel_states(&self) -> Vec<ChannelState> {
        Vec::new()
    }
    fn outstanding_counts(&mut self, _: ChannelId) -> Option<[u64; 2]> {
        None
    }
    fn consumer_tag(&self, _: ChannelId, _: ConsumerId) -> Option<String> {
        None
    }
}

struct TestClient(ClientHandle<Recorder>);

impl TestClient {
    fn unopened(node: &TestNode) -> Self {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let endpoints = Endpoints {
            peer: address,
            local: address,
        };
        Self(ClientHandle::new(
            node.node().accept_connection(),
            endpoints,
            Recorder::default(),
        ))
    }

    async fn open(node: &TestNode, user: Principal) -> Self {
        let mut client = Self::unopened(node);
        client.0.open(user, "/", ConnectionInfo::default()).unwrap();
        client.call(ChannelRequest::Open).await.unwrap();
        client
    }

    /// Runs the front end's loop until `done`.
    async fn until(&mut self, done: impl Fn(&Recorder) -> bool) {
        let run = async {
            loop {
                self.0.drain();
                self.0.flush();
                if done(self.0.frontend()) {
                    return;
                }
                self.0.ready().await;
            }
        };
        tokio::time::timeout(TIMEOUT, run).await.unwrap();
    }

    async fn call(&mut self, request: ChannelRequest) -> Result<ChannelAnswer, BrokerError> {
        self.0.request(CHANNEL, request);
        self.until(|recorder| !recorder.answers.is_empty()).await;
        match self.0.frontend().answers.pop_front().unwrap() {
            ChannelAnswer::Failed(error) => Err(error),
            answer => Ok(answer),
        }
    }

    async fn declare(
        &mut self,
        queue: &str,
        arguments: FieldTable,
    ) -> Result<ChannelAnswer, BrokerError> {
        let declaration = QueueDeclaration {
            queue: queue.to_owned(),
            passive: false,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments,
        };
        self.call(ChannelRequest::DeclareQueue(declaration)).await
    }

    async fn subscribe(&mut self, queue: &str, credit: Option<u32>) -> ConsumerId {
        let request = ConsumeRequest {
            queue: queue.to_owned(),
            tag: String::new(),
            no_ack: false,
            sends_settled: false,
            exclusive: false,
            arguments: FieldTable::default(),
            prefetch: 10,
            channel_limited: false,
            credit,
        };
        match self.call(ChannelRequest::Consume(request)).await.unwrap() {
            ChannelAnswer::Consuming { consumer, .. } => consumer,
            other => panic!("{other:?}"),
        }
    }

    fn publish(&mut self, exchange: &str, key: &str, body: &str, number: u64) {
        let message = Publication {
            exchange: exchange.to_owned().into(),
            routing_key: key.to_owned().into(),
            properties: Properties::default().encode(),
            body: body.to_owned().into(),
        };
        self.0
            .publish(CHANNEL, message, true, Some(number))
            .unwrap();
    }

    fn bodies(&mut self) -> Vec<&str> {
        let deliveries = self.0.frontend().deliveries.iter();
        deliveries.map(|(_, body)| body.as_str()).collect()
    }
}

async fn login(
    node: &TestNode,
    user: &str,
    password: &str,
    peer: [u8; 4],
) -> Result<Principal, LoginError> {
    let credentials = Credentials::Password {
        user: user.to_owned(),
        password: password.to_owned().into(),
    };
    let request = LoginRequest {
        transport: LoginTransport::Request,
        mechanism: "test",
        credentials,
        peer: SocketAddr::from((peer, 1)),
        tls: None,
        vhost: None,
        client_id: None,
    };
    node.node().login(request).await
}

fn argument(name: &str, value: &str) -> FieldTable {
    let mut arguments = FieldTable::default();
    arguments.insert(name.into(), AMQPValue::LongString(value.into()));
    arguments
}

/// Accepts the password `token` for any user, and allows the resources and topics that start with the user's name.
#[derive(Debug)]
struct PrefixBackend;

impl Authenticator for PrefixBackend {
    fn authenticate<'a>(
        &'a self,
        _: &'a Broker,
        claim: &'a ClaimedIdentity,
    ) -> BoxFuture<'a, Result<Principal, LoginError>> {
        let accepted = claim.password.as_deref() == Some("token");
        let user = accepted.then(|| Principal::new(&claim.user, Vec::new(), Self));
        Box::pin(async { user.ok_or(LoginError::InvalidCredentials) })
    }
}

impl Authorizer for PrefixBackend {
    fn allows_vhost(&self, _: &Topology, _: &str, _: &str) -> bool {
        true
    }
    fn allows_resource(
        &self,
        _: &Topology,
        user: &str,
        _: &str,
        resource: Resource<'_>,
        _: Permission,
    ) -> bool {
        let (Resource::Exchange(name) | Resource::Queue(name)) = resource;
        name.starts_with(user) || name == "amq.topic"
    }
    fn allows_topic(
        &self,
        _: &Topology,
        user: &str,
        _: &str,
        topic: TopicKey<'_>,
        _: Permission,
    ) -> bool {
        topic.key.starts_with(user)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn link_credit_limits_deliveries_and_a_cancel_requeues_the_rest() {
    let node = TestNode::start(&[]).await;
    let guest = login(&node, "guest", "guest", [127, 0, 0, 1])
        .await
        .unwrap();
    let mut client = TestClient::open(&node, guest).await;
    client.declare("q", FieldTable::default()).await.unwrap();
    for (number, body) in (1..).zip(["a", "b", "c", "d", "e"]) {
        client.publish("", "q", body, number);
    }
    client.publish("", "missing", "returned", 6);
    client.until(|recorder| recorder.confirmed.len() == 6).await;
    assert_eq!(client.0.frontend().returned, ["returned"]);

    // All five are leased by the entry that subscribes, so a later request's answer follows whatever could be delivered.
    let consumer = client.subscribe("q", Some(1)).await;
    client.declare("q", FieldTable::default()).await.unwrap();
    assert_eq!(client.bodies(), ["a"]);
    client.0.grant_credit(consumer, 2);
    client.declare("q", FieldTable::default()).await.unwrap();
    assert_eq!(client.bodies(), ["a", "b", "c"]);

    let (first, last) = (
        client.0.frontend().deliveries[0].0.no,
        client.0.frontend().deliveries[2].0.no,
    );
    let settlement = Settlement {
        consumer,
        first,
        last,
        outcome: SettleOutcome::Ack,
    };
    client
        .0
        .request(CHANNEL, ChannelRequest::Settle(vec![settlement]));
    client
        .call(ChannelRequest::Cancel { consumer })
        .await
        .unwrap();
    client.subscribe("q", None).await;
    client
        .until(|recorder| recorder.deliveries.len() == 5)
        .await;
    assert_eq!(client.bodies(), ["a", "b", "c", "d", "e"]);
    client.0.close().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_authenticator_brings_its_own_permissions() {
    let node = TestNode::start(&[]).await;
    node.node().set_authenticators(vec![
        Box::new(InternalAuthenticator),
        Box::new(PrefixBackend),
    ]);
    let remote = [203, 0, 113, 7];
    let refusal = async |user, password| login(&node, user, password, remote).await.err();
    assert_eq!(
        refusal("ann", "wrong").await,
        Some(LoginError::InvalidCredentials)
    );
    assert_eq!(
        refusal("guest", "guest").await,
        Some(LoginError::LoopbackOnly)
    );
    assert_eq!(
        refusal("guest", "token").await,
        Some(LoginError::LoopbackOnly)
    );

    // The topology has no user `ann`, so the state machine could not have authorized these declarations.
    let ann = login(&node, "ann", "token", remote).await.unwrap();
    let mut client = TestClient::open(&node, ann).await;
    let dead_letters = |exchange| argument("x-dead-letter-exchange", exchange);
    client
        .declare("ann.own", dead_letters("ann.dead"))
        .await
        .unwrap();
    let denied = client
        .declare("ann.other", dead_letters("bob.dead"))
        .await
        .unwrap_err();
    assert_eq!(
        denied.text,
        "write access to exchange 'bob.dead' in vhost '/' refused for user 'ann'"
    );
    let exchange = |alternate| {
        ChannelRequest::DeclareExchange(ExchangeDeclaration {
            exchange: "ann.exchange".to_owned(),
            kind: "direct".to_owned(),
            passive: false,
            durable: true,
            auto_delete: false,
            internal: false,
            arguments: argument("alternate-exchange", alternate),
        })
    };
    assert_eq!(
        client.call(exchange("bob.rest")).await.unwrap_err().code,
        ErrorCode::AccessRefused
    );
    client.call(exchange("ann.rest")).await.unwrap();

    // Only creating a queue needs the permission on its dead-letter exchange.
    let operator = DirectClient::operator(node.node(), "/");
    operator
        .declare_queue(
            "ann.other".to_owned(),
            true,
            false,
            dead_letters("bob.dead"),
        )
        .await
        .unwrap();
    client
        .declare("ann.other", dead_letters("bob.dead"))
        .await
        .unwrap();

    client.publish("amq.topic", "ann.news", "allowed", 1);
    client.publish("amq.topic", "bob.news", "denied", 2);
    client.until(|recorder| recorder.failure.is_some()).await;
    assert_eq!(client.0.frontend().confirmed, [1]);
    assert_eq!(
        client.0.frontend().failure.take().unwrap().code,
        ErrorCode::AccessRefused
    );
    client.0.close().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_users_and_unopened_connections_are_denied_everything() {
    let node = TestNode::start(&[]).await;
    let unknown = Principal::internal("unknown", Vec::new());
    node.node().cluster.topology().read(|topology| {
        for permission in [Permission::Read, Permission::Write] {
            let checked =
                topology
                    .access(&unknown)
                    .check_topic("/", "amq.topic", permission, [&b"key"[..]]);
            assert_eq!(checked.unwrap_err().code, ErrorCode::AccessRefused);
        }
    });
    let mut client = TestClient::unopened(&node);
    let refused = client.0.open(unknown, "/", ConnectionInfo::default());
    assert_eq!(refused.unwrap_err().code, ErrorCode::NotAllowed);
    let refused = client.declare("q", FieldTable::default()).await;
    assert_eq!(refused.unwrap_err().code, ErrorCode::AccessRefused);
    client.0.close().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publish_without_a_connection_reaches_direct_reply_to_and_the_firehose() {
    let node = TestNode::start(&[]).await;
    let mut client = TestClient::open(&node, Principal::operator()).await;
    client
        .declare("copies", FieldTable::default())
        .await
        .unwrap();
    let binding = json!({"routing_key": "publish.#"});
    assert_eq!(
        node.api(
            "POST",
            "/bindings/%2f/e/amq.rabbitmq.trace/q/copies",
            &binding
        )
        .await
        .0,
        201
    );
    assert_eq!(
        node.api("PUT", "/vhosts/%2f", &json!({"tracing": true}))
            .await
            .0,
        204
    );
    let replies = ChannelRequest::ConsumeReplies { tag: String::new() };
    let Ok(ChannelAnswer::Consuming {
        token: Some(token), ..
    }) = client.call(replies).await
    else {
        panic!("there is no reply address");
    };

    let direct = DirectClient::operator(node.node(), "/");
    let (address, properties) = (
        format!("amq.rabbitmq.reply-to.{token}").into(),
        Properties::default().encode(),
    );
    assert!(
        direct
            .publish(&Bytes::new(), &address, &properties, "reply".into())
            .await
            .unwrap()
    );
    client
        .until(|recorder| !recorder.deliveries.is_empty())
        .await;
    assert_eq!(client.bodies(), ["reply"]);
    let copies = direct
        .get("copies", 1, SettleOutcome::Ack, usize::MAX)
        .await
        .unwrap();
    assert_eq!(copies[0].body, "reply");
    client.0.close().await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_does_not_call_a_message_gone_that_it_has_yet_to_apply() {
    let node = TestNode::start(&[]).await;
    let handle = node.node().cluster.set(leveret_base::SetId(1)).unwrap();
    let later = leveret_base::PositionRun::single(leveret_base::Position::new(1 << 30, 0));
    let read = handle.load_from_this_node(&[later]).await;
    assert!(
        matches!(read, Err(leveret_control::ReadError::Behind)),
        "{read:?}"
    );
    node.stop().await;
}
