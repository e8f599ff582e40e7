//! amqprs against one node, or with `COMPAT_NODES=3` against a follower of three.

use std::time::Duration;

use amqprs::callbacks::ChannelCallback;
use amqprs::channel::{
    BasicAckArguments, BasicConsumeArguments, BasicGetArguments, BasicNackArguments,
    BasicPublishArguments, BasicQosArguments, BasicRejectArguments, Channel,
    ConfirmSelectArguments, ConsumerMessage, ExchangeDeclareArguments, QueueBindArguments,
    QueueDeclareArguments, QueueDeleteArguments,
};
use amqprs::connection::{Connection, OpenConnectionArguments};
use amqprs::{
    Ack, BasicProperties, Cancel, CloseChannel, DELIVERY_MODE_PERSISTENT, FieldTable, FieldValue,
    Nack, Return,
};
use compat_tests::{TestNode, external_broker_url};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(30);

fn arguments(node: &TestNode, password: &str) -> OpenConnectionArguments {
    let authority = node.url().rsplit('@').next().expect("host and port");
    let authority = authority.split('/').next().expect("host and port");
    let (host, port) = authority.split_once(':').expect("a port");
    OpenConnectionArguments::new(host, port.parse().expect("a number"), "guest", password)
}

async fn connect(node: &TestNode) -> Connection {
    let opening = Connection::open(&arguments(node, "guest")).await;
    opening.expect("a connection")
}

/// An asynchronous event that the broker sends on a channel.
#[derive(Debug, PartialEq)]
enum ChannelEvent {
    Ack(u64),
    Nack(u64),
    Returned(u16, String, Vec<u8>),
    Cancelled(String),
    Closed(u16),
}

struct EventForwarder(UnboundedSender<ChannelEvent>);

impl EventForwarder {
    fn forward(&self, event: ChannelEvent) {
        // The receiver is gone if the test has ended.
        drop(self.0.send(event));
    }
}

#[async_trait::async_trait]
impl ChannelCallback for EventForwarder {
    async fn close(
        &mut self,
        _: &Channel,
        close: CloseChannel,
    ) -> Result<(), amqprs::error::Error> {
        self.forward(ChannelEvent::Closed(close.reply_code()));
        Ok(())
    }

    async fn cancel(&mut self, _: &Channel, cancel: Cancel) -> Result<(), amqprs::error::Error> {
        self.forward(ChannelEvent::Cancelled(cancel.consumer_tag().to_string()));
        Ok(())
    }

    async fn flow(&mut self, _: &Channel, active: bool) -> Result<bool, amqprs::error::Error> {
        Ok(active)
    }

    async fn publish_ack(&mut self, _: &Channel, ack: Ack) {
        self.forward(ChannelEvent::Ack(ack.delivery_tag()));
    }

    async fn publish_nack(&mut self, _: &Channel, nack: Nack) {
        self.forward(ChannelEvent::Nack(nack.delivery_tag()));
    }

    async fn publish_return(
        &mut self,
        _: &Channel,
        ret: Return,
        _: BasicProperties,
        content: Vec<u8>,
    ) {
        let text = ret.reply_text().to_string();
        self.forward(ChannelEvent::Returned(ret.reply_code(), text, content));
    }
}

/// A channel in confirm mode, and the events that it receives.
struct Client {
    channel: Channel,
    events: UnboundedReceiver<ChannelEvent>,
}

impl Client {
    async fn new(connection: &Connection) -> Self {
        let channel = connection.open_channel(None).await.expect("a channel");
        let (sender, events) = unbounded_channel();
        let registered = channel.register_callback(EventForwarder(sender)).await;
        registered.expect("a callback");
        let confirm = ConfirmSelectArguments::default();
        channel.confirm_select(confirm).await.expect("confirm mode");
        Self { channel, events }
    }

    async fn next_event(&mut self) -> ChannelEvent {
        let next_event = timeout(TIMEOUT, self.events.recv()).await;
        next_event.expect("in time").expect("an open channel")
    }

    async fn declare(&self, name: &str, table: FieldTable) -> String {
        let mut declare = QueueDeclareArguments::durable_client_named(name);
        let declared = self
            .channel
            .queue_declare(declare.arguments(table).finish());
        declared.await.expect("declared").expect("an answer").0
    }

    /// Publishes and returns the next channel event, normally the confirm.
    async fn publish(
        &mut self,
        queue: &str,
        properties: BasicProperties,
        body: &[u8],
    ) -> ChannelEvent {
        let to = BasicPublishArguments::new("", queue);
        let sent = self.channel.basic_publish(properties, body.to_vec(), to);
        sent.await.expect("sent");
        self.next_event().await
    }

    async fn consume(&self, queue: &str, no_ack: bool) -> UnboundedReceiver<ConsumerMessage> {
        let mut arguments = BasicConsumeArguments::new(queue, "");
        arguments.manual_ack(!no_ack);
        let consuming = self.channel.basic_consume_rx(arguments.finish());
        consuming.await.expect("subscribed").1
    }
}

async fn next_delivery(
    from: &mut UnboundedReceiver<ConsumerMessage>,
) -> (u64, bool, BasicProperties, Vec<u8>) {
    let message = timeout(TIMEOUT, from.recv()).await.expect("in time");
    let message = message.expect("an open channel");
    let deliver = message.deliver.expect("a delivery");
    let properties = message.basic_properties.expect("properties");
    let body = message.content.expect("a body");
    (
        deliver.delivery_tag(),
        deliver.redelivered(),
        properties,
        body,
    )
}

fn table(pairs: Vec<(&str, FieldValue)>) -> FieldTable {
    let mut table = FieldTable::new();
    for (key, value) in pairs {
        table.insert(key.try_into().expect("a short key"), value);
    }
    table
}

fn text(value: &str) -> FieldValue {
    FieldValue::S(value.try_into().expect("a text"))
}

fn persistent() -> BasicProperties {
    let mut properties = BasicProperties::default();
    properties
        .with_delivery_mode(DELIVERY_MODE_PERSISTENT)
        .finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_needs_the_right_password_and_heartbeats_keep_it_open() {
    let node = TestNode::start(&[]);
    assert!(Connection::open(&arguments(&node, "wrong")).await.is_err());
    let mut elsewhere = arguments(&node, "guest");
    elsewhere.virtual_host("nowhere");
    assert!(Connection::open(&elsewhere).await.is_err());
    let mut beating = arguments(&node, "guest");
    let idle = Connection::open(beating.heartbeat(2)).await.expect("open");
    assert_eq!(idle.heartbeat(), 2);
    // Longer than the heartbeat timeout of either side.
    tokio::time::sleep(Duration::from_secs(8)).await;
    assert!(idle.is_open());
    idle.open_channel(None).await.expect("a channel");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_are_confirmed_refused_and_returned() {
    let node = TestNode::start(&[]);
    let connection = connect(&node).await;
    let mut client = Client::new(&connection).await;
    let full = table(vec![
        ("x-max-length", FieldValue::I(1)),
        ("x-overflow", text("reject-publish")),
    ]);
    let queue = client.declare("amqprs-full", full).await;
    assert_eq!(
        client.publish(&queue, persistent(), b"1").await,
        ChannelEvent::Ack(1)
    );
    assert_eq!(
        client.publish(&queue, persistent(), b"2").await,
        ChannelEvent::Nack(2)
    );
    let mut nowhere = BasicPublishArguments::new("", "amqprs-nowhere");
    let nowhere = nowhere.mandatory(true).finish();
    let sent = client
        .channel
        .basic_publish(persistent(), b"lost".to_vec(), nowhere);
    sent.await.expect("sent");
    let back = ChannelEvent::Returned(312, "NO_ROUTE".to_owned(), b"lost".to_vec());
    assert_eq!(client.next_event().await, back);
    assert_eq!(client.next_event().await, ChannelEvent::Ack(3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefetch_ack_nack_and_reject() {
    let node = TestNode::start(&[]);
    let connection = connect(&node).await;
    let mut client = Client::new(&connection).await;
    let dead = client.declare("amqprs-dead", FieldTable::new()).await;
    let dead_letter_args = table(vec![
        ("x-dead-letter-exchange", text("")),
        ("x-dead-letter-routing-key", text(&dead)),
    ]);
    let queue = client.declare("amqprs-work", dead_letter_args).await;
    for body in [b"a", b"b", b"c"] {
        client.publish(&queue, persistent(), body).await;
    }
    let qos = BasicQosArguments::new(0, 2, false);
    client.channel.basic_qos(qos).await.expect("qos");
    let mut arrivals = client.consume(&queue, false).await;
    let (first, ..) = next_delivery(&mut arrivals).await;
    let (second, redelivered, ..) = next_delivery(&mut arrivals).await;
    assert!(!redelivered);
    let early = timeout(Duration::from_millis(300), arrivals.recv()).await;
    assert!(early.is_err(), "a third message in spite of the prefetch");
    let ack = BasicAckArguments::new(first, false);
    client.channel.basic_ack(ack).await.expect("acked");
    let (third, _, _, body) = next_delivery(&mut arrivals).await;
    assert_eq!(body, b"c");
    let nack = BasicNackArguments::new(second, false, true);
    client.channel.basic_nack(nack).await.expect("nacked");
    let (second, redelivered, _, body) = next_delivery(&mut arrivals).await;
    assert!(redelivered && body == b"b");
    for tag in [third, second] {
        let reject = BasicRejectArguments::new(tag, false);
        client.channel.basic_reject(reject).await.expect("rejected");
    }
    let mut dead_letters = client.consume(&dead, true).await;
    for expected in [b"c", b"b"] {
        let (_, _, properties, body) = next_delivery(&mut dead_letters).await;
        assert_eq!(body, expected);
        let headers = properties.headers().expect("headers").clone();
        let reason = headers.get(&"x-first-death-reason".try_into().expect("a key"));
        assert_eq!(reason, Some(&text("rejected")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiry_priorities_and_direct_reply_to() {
    let node = TestNode::start(&[]);
    let connection = connect(&node).await;
    let mut client = Client::new(&connection).await;
    let dead = client.declare("amqprs-late", FieldTable::new()).await;
    let brief = table(vec![
        ("x-dead-letter-exchange", text("")),
        ("x-dead-letter-routing-key", text(&dead)),
        ("x-message-ttl", FieldValue::I(100)),
    ]);
    let source = client.declare("amqprs-brief", brief).await;
    client.publish(&source, persistent(), b"late").await;
    let mut late = client.consume(&dead, true).await;
    assert_eq!(next_delivery(&mut late).await.3, b"late");

    let ranked = table(vec![("x-max-priority", FieldValue::I(10))]);
    let queue = client.declare("amqprs-ranked", ranked).await;
    for priority in [1, 9, 5] {
        let properties = persistent().with_priority(priority).finish();
        client.publish(&queue, properties, &[priority]).await;
    }
    let mut arrivals = client.consume(&queue, true).await;
    for expected in [9, 5, 1] {
        assert_eq!(next_delivery(&mut arrivals).await.3, [expected]);
    }

    let calls = client.declare("amqprs-calls", FieldTable::new()).await;
    let mut replies = client.consume("amq.rabbitmq.reply-to", true).await;
    let mut call = BasicProperties::default();
    call.with_reply_to("amq.rabbitmq.reply-to")
        .with_correlation_id("one");
    client.publish(&calls, call.finish(), b"21").await;
    let get = BasicGetArguments::new(&calls).no_ack(true).finish();
    let request = client
        .channel
        .basic_get(get)
        .await
        .expect("basic.get succeeds");
    let (_, request, _) = request.expect("a call");
    let mut response = BasicProperties::default();
    response.with_correlation_id(request.correlation_id().expect("an id"));
    let to = request.reply_to().expect("an address").clone();
    client.publish(&to, response.finish(), b"42").await;
    let (_, _, reply, body) = next_delivery(&mut replies).await;
    assert_eq!(
        (body.as_slice(), reply.correlation_id()),
        (&b"42"[..], request.correlation_id())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_bodies_many_channels_unicode_names_and_headers_of_every_type() {
    let node = TestNode::start(&[("max_message_size", "16777216")]);
    let connection = connect(&node).await;
    let mut client = Client::new(&connection).await;
    let queue = client.declare("amqprs-очередь-兎", FieldTable::new()).await;
    let exchange = "amqprs-обмен-🐇";
    let declare = ExchangeDeclareArguments::new(exchange, "topic");
    client
        .channel
        .exchange_declare(declare)
        .await
        .expect("declared");
    let bind = QueueBindArguments::new(&queue, exchange, "ключ.*");
    client.channel.queue_bind(bind).await.expect("bound");
    let headers = table(vec![
        ("bool", FieldValue::t(true)),
        ("i8", FieldValue::b(-8)),
        ("u8", FieldValue::B(200)),
        ("i16", FieldValue::s(-16)),
        ("u16", FieldValue::u(65535)),
        ("i32", FieldValue::I(-32)),
        ("u32", FieldValue::i(u32::MAX)),
        ("i64", FieldValue::l(-64)),
        ("f32", FieldValue::f(0.5)),
        ("f64", FieldValue::d(0.25)),
        ("text", text("ü")),
        ("time", FieldValue::T(1_700_000_000)),
        ("none", FieldValue::V),
        (
            "table",
            FieldValue::F(table(vec![("deep", FieldValue::I(1))])),
        ),
    ]);
    let properties = BasicProperties::default()
        .with_headers(headers.clone())
        .finish();
    let body: Vec<u8> = (0_u32..16 << 20).map(|at| (at % 251) as u8).collect();
    let to = BasicPublishArguments::new(exchange, "ключ.é");
    let sent = client.channel.basic_publish(properties, body.clone(), to);
    sent.await.expect("sent");
    assert_eq!(client.next_event().await, ChannelEvent::Ack(1));
    let mut arrivals = client.consume(&queue, true).await;
    let (_, _, got, content) = next_delivery(&mut arrivals).await;
    assert!(content == body, "another body");
    assert_eq!(got.headers(), Some(&headers));
    for _ in 0..300 {
        let mut other = Client::new(&connection).await;
        assert_eq!(
            other.publish(&queue, persistent(), b"x").await,
            ChannelEvent::Ack(1)
        );
        next_delivery(&mut arrivals).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_queue_cancels_an_error_closes_the_channel_and_messages_survive_a_restart() {
    let node = TestNode::start(&[]);
    let connection = connect(&node).await;
    let mut client = Client::new(&connection).await;
    let queue = client.declare("amqprs-gone", FieldTable::new()).await;
    let mut arguments = BasicConsumeArguments::new(&queue, "its-tag");
    let consuming = client.channel.basic_consume_rx(arguments.finish());
    consuming.await.expect("subscribed");
    let other = Client::new(&connection).await;
    let delete = QueueDeleteArguments::new(&queue);
    other.channel.queue_delete(delete).await.expect("deleted");
    assert_eq!(
        client.next_event().await,
        ChannelEvent::Cancelled("its-tag".to_owned())
    );

    let mut nowhere = QueueDeclareArguments::new("amqprs-nowhere");
    let refused = client.channel.queue_declare(nowhere.passive(true).finish());
    assert!(refused.await.is_err());
    assert_eq!(client.next_event().await, ChannelEvent::Closed(404));

    if external_broker_url().is_some() {
        return;
    }
    let mut last = Client::new(&connection).await;
    let kept = last.declare("amqprs-kept", FieldTable::new()).await;
    last.publish(&kept, persistent(), b"kept").await;
    tokio::task::block_in_place(|| node.restart());
    let again = connect(&node).await;
    let client = Client::new(&again).await;
    let mut arrivals = client.consume(&kept, true).await;
    assert_eq!(next_delivery(&mut arrivals).await.3, b"kept");
}
