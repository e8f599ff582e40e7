//! The order of stored state and output, which no test with sockets can observe.

use bytes::Bytes;

use leveret_amqp::{AMQPValue, RawProperties};
use leveret_client::{ChannelAnswer, Frontend, Lease, OutgoingMessage};

use super::*;
use crate::codec::PublishPacket;
use crate::message::stored_properties;
use crate::subscription::MqttSubscription;
use crate::tasks::OpenedSession;

/// A persistent session with a subscription to `t` at QoS 2.
struct Connected(MqttSession);

impl Connected {
    fn new(flows: Bytes) -> Self {
        let mut this = Self(MqttSession::new(Arc::default(), MqttPeer::default()));
        assert!(matches!(
            this.feed(b"\x10\x0d\x00\x04MQTT\x04\x00\x00\x00\x00\x01c")[..],
            [SessionRequest::Login(_)]
        ));
        this.0.logged_in(Ok(()));
        this.feed(b"");
        let subscriptions = vec![
            MqttSubscription::new(
                "t",
                SubscriptionOptions::from_byte(2, None),
                Default::default(),
            )
            .unwrap(),
        ];
        let opened = OpenedSession {
            is_resumed: true,
            has_queue: [false, true],
            subscriptions,
            flows,
        };
        this.0
            .task_done(MqttTaskResult::Step(Ok(Some(Box::new(opened)))));
        this.feed(b"");
        this.0.answer_channel(
            MAIN,
            ChannelAnswer::Consuming {
                consumer: ConsumerId(1),
                tag: String::new(),
                no_ack: false,
                token: None,
            },
        );
        assert_eq!(this.0.io.output.take(4), b"\x20\x02\x01\x00");
        this
    }

    fn feed(&mut self, bytes: &[u8]) -> Vec<MqttRequest> {
        let mut input = BytesMut::from(bytes);
        std::iter::from_fn(|| self.0.poll_request(&mut input)).collect()
    }

    /// Feeds bytes that must cause a save and nothing else. Completes the save, and returns what it stored.
    fn save(&mut self, bytes: &[u8]) -> Bytes {
        let Some(SessionRequest::Task(MqttTask::SaveFlows(flows, count))) =
            self.feed(bytes).into_iter().next()
        else {
            panic!("no save")
        };
        assert_eq!(self.output(), b"", "nothing is sent before the save");
        self.0.task_done(MqttTaskResult::Saved(Ok(count)));
        flows
    }

    fn output(&mut self) -> Vec<u8> {
        self.0.io.output.take(usize::MAX)
    }

    fn deliver(&mut self, redelivered: bool) {
        let stored: RawProperties = stored_properties(
            &PublishPacket {
                qos: 2,
                ..Default::default()
            },
            self.0.publisher_facts(),
            || None,
        );
        let properties = stored
            .with_headers_set(&[(
                deliver::SEQUENCE_HEADER,
                AMQPValue::ByteArray(vec![7; 24].into()),
            )])
            .0;
        let message = OutgoingMessage {
            exchange: b"",
            routing_key: b"t",
            properties: &properties,
            body: b"x",
            source: None,
        };
        assert!(self.0.deliver(
            MAIN,
            ConsumerId(1),
            Lease {
                consumer: ConsumerId(1),
                no: 1
            },
            redelivered,
            message
        ));
    }

    fn published_serial(&mut self, bytes: &[u8]) -> u64 {
        let Some(SessionRequest::Publish(_, publish)) = self.feed(bytes).pop() else {
            panic!("no publish")
        };
        publish.sequence.unwrap().number
    }
}

const PUBLISH: &[u8] = b"\x34\x06\x00\x01t\x00\x01x";

#[test]
fn message_from_the_client_keeps_its_serial_number_until_it_is_released() {
    let mut first = Connected::new(Bytes::new());
    let flows = first.save(PUBLISH);
    let serial = first.published_serial(b"");

    let mut second = Connected::new(flows);
    assert_eq!(second.published_serial(PUBLISH), serial);
    assert!(
        second.feed(PUBLISH).is_empty() && second.output().is_empty(),
        "a repeat waits for the first attempt"
    );
    second.0.confirm(MAIN, 1..=1);
    assert_eq!(second.output(), b"\x50\x02\x00\x01\x50\x02\x00\x01");
    second.save(b"\x62\x02\x00\x01");
    assert_eq!(second.output(), b"\x70\x02\x00\x01");
    second.save(PUBLISH);
    assert_ne!(second.published_serial(b""), serial);
}

#[test]
fn message_to_the_client_is_resent_with_its_identifier_and_never_after_pubrec() {
    let mut first = Connected::new(Bytes::new());
    first.deliver(false);
    let sent = first.save(b"");
    assert_eq!(first.output(), PUBLISH);

    let mut second = Connected::new(sent);
    second.deliver(true);
    assert!(second.feed(b"").is_empty());
    assert_eq!(second.output(), [&[0x3c], &PUBLISH[1..]].concat());
    let received = second.save(b"\x50\x02\x00\x01");
    assert_eq!(second.output(), b"\x62\x02\x00\x01");

    let mut third = Connected::new(received);
    third.feed(b"\x70\x02\x00\x01");
    third.deliver(true);
    assert!(matches!(
        third.feed(b"")[..],
        [SessionRequest::Channel(
            COMMITS,
            ChannelRequest::SettleAndWait(_)
        )]
    ));
    assert_eq!(third.output(), b"\x62\x02\x00\x01");
}

#[test]
fn disconnect_waits_for_the_read_that_finds_no_retained_message() {
    let mut client = Connected::new(Bytes::new());
    let subscription = client.0.subscriptions.all()[0].clone();
    client.0.outbound.request_retained(&subscription, None);
    assert!(matches!(
        client.feed(b"")[..],
        [SessionRequest::Task(MqttTask::ReadRetained(..))]
    ));

    client.feed(b"\xe0\x00");
    assert!(client.0.io.closed.is_none());
    client
        .0
        .task_done(MqttTaskResult::Pages(vec![Default::default()]));
    client.feed(b"");
    assert!(client.0.io.closed.is_some());
    assert!(client.0.outbound.retained_positions().is_empty());
}

#[test]
fn filters_of_several_packets_are_bound_together_and_their_messages_follow_the_suback() {
    let mut client = Connected::new(Bytes::new());
    let requests = client.feed(b"\x82\x06\x00\x01\x00\x01u\x01\x82\x06\x00\x02\x00\x01t\x01");
    assert!(
        matches!(&requests[..], [SessionRequest::Task(MqttTask::Bind(changes))] if changes.len() == 2)
    );
    client.deliver(false);
    assert!(client.feed(b"").is_empty() && client.output().is_empty());
    client.0.task_done(MqttTaskResult::Bound(vec![Ok(()); 2]));
    assert!(
        client
            .output()
            .starts_with(b"\x90\x03\x00\x01\x01\x90\x03\x00\x02\x01\x32")
    );
}

#[test]
fn displaced_connection_retains_its_last_messages_together_and_discards_its_will() {
    let mut client = Connected::new(Bytes::new());
    let requests = client.feed(&b"\x31\x04\x00\x01tx".repeat(3));
    assert!(
        matches!(&requests[..], [SessionRequest::Task(MqttTask::Retain(messages))] if messages.len() == 3)
    );
    client
        .0
        .shut_down(&BrokerError::forced(TAKEN_OVER).caused_by(ErrorCause::SessionTakenOver));
    (0..3).for_each(|_| client.0.own_timer_expired());
    client
        .0
        .task_done(MqttTaskResult::Retained(Ok(crate::tasks::RetainOutcome {
            count: 3,
            is_within_limits: true,
            refusal: None,
        })));
    assert_eq!(client.feed(b"\xe0\x00").len(), 3);
    assert!(client.0.last_state().unwrap().discards_will);
}
