use bytes::BytesMut;
use leveret_amqp::OutgoingMessage;
use leveret_amqp::{AMQPValue, Properties};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

fn outgoing(message: &IncomingMessage) -> OutgoingMessage<'_> {
    OutgoingMessage {
        exchange: b"x",
        routing_key: b"k",
        properties: &message.properties.0,
        body: &message.body,
        source: None,
    }
}

fn delivered(message: &IncomingMessage) -> BytesMut {
    MessageEncoder::default()
        .delivery(outgoing(message), DeliveryFacts::default())
        .concat()[..]
        .into()
}

const HEADER: &[u8] = b"\x00\x53\x70\xc0\x02\x01\x41\x00\x53\x72\xc1\x08\x02\xa3\x03x-a\x52\x07";
const PROPERTIES: &[u8] = b"\x00\xa3\x14amqp:properties:list\xc0\x06\x01\x70\x00\x00\x00\x01\x00\x53\x74\xc1\x05\x02\xa1\x01k\x41";
const BODIES: [(&[u8], &[u8]); 4] = [
    (b"\x00\x53\x75\xb0\x00\x00\x00\x02ab", b"ab"),
    (
        b"\x00\x53\x75\xa0\x01a\x00\x53\x75\xa0\x01b\x00\x53\x78\xc1\x01\x00",
        b"ab",
    ),
    (b"\x00\x53\x77\xa1\x02ab", b"\x00\x53\x77\xa1\x02ab"),
    (
        b"\x00\x53\x76\x45\x00\x53\x76\x45",
        b"\x00\x53\x76\x45\x00\x53\x76\x45",
    ),
];

#[test]
fn bare_message_is_delivered_byte_for_byte_after_the_broker_has_added_headers() {
    for (sections, body) in BODIES {
        let mut stored = MessageConverter::default()
            .convert(&[HEADER, PROPERTIES, sections].concat().into())
            .unwrap();
        stored.properties = stored
            .properties
            .with_headers_set(&[("x-added", AMQPValue::Boolean(true))]);
        assert_eq!(
            (&stored.body[..], stored.properties.header(b"k")),
            (body, Some(AMQPValue::Boolean(true)))
        );
        let out = delivered(&stored);
        assert!(out.ends_with(&[PROPERTIES, sections].concat()));
        let head = scan(&out).unwrap().head;
        let names: Vec<_> = head
            .annotations
            .entries()
            .iter()
            .filter_map(|(name, _)| name.text())
            .collect();
        assert_eq!(
            (names, head.header.field(0).is_true()),
            (vec!["x-exchange", "x-routing-key", "x-a", "x-added"], true)
        );
    }
}

#[test]
fn identifiers_and_reply_address_survive_the_way_through_amqp_0_9_1() {
    let text = |text: &'static str| Some(Bytes::from(text));
    let basic = Properties {
        message_id: text("urn:uuid:00000000-0000-0000-0000-0000000000ff"),
        reply_to: text("a/b c"),
        ..Properties::default()
    };
    let out = delivered(&IncomingMessage {
        properties: basic.encode(),
        body: "b".into(),
        to: Value::Null,
        subject: None,
    });
    let head = scan(&out).unwrap().head;
    assert_eq!(
        (head.properties.field(0), head.properties.field(4).text()),
        (
            &Value::Uuid(255u128.to_be_bytes()),
            Some("/queues/a%2Fb%20c")
        )
    );
    let back = MessageConverter::default()
        .convert(&out.freeze())
        .unwrap()
        .properties
        .decode();
    assert_eq!(
        (back.message_id, back.reply_to),
        (basic.message_id, basic.reply_to)
    );
}

#[test]
fn converter_does_not_keep_large_properties() {
    let large = Value::map(Value::String, [("k", Value::string("v".repeat(100_000)))]);
    let mut message = BytesMut::new();
    Value::described(descriptor::APPLICATION_PROPERTIES, large).encode(&mut message);
    message.extend_from_slice(BODIES[0].0);
    let mut converter = MessageConverter::default();
    converter.borrow(&message, MessageSource::Stream);
    assert!(converter.last.properties.0.len() < 1000);
    assert_eq!(converter.convert(&message.freeze()).unwrap().body, "ab");
    assert!(converter.last.properties.0.len() < 1000);
}

#[test]
fn publishers_own_x_death_header_does_not_grow_at_delivery() {
    let items = AMQPValue::FieldArray(vec![AMQPValue::Void; 10_000].into());
    let properties = Properties::default()
        .encode()
        .with_headers_set(&[("x-death", items)]);
    let message = IncomingMessage {
        properties,
        ..IncomingMessage::default()
    };
    assert!(delivered(&message).len() < message.properties.0.len());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 2000, ..ProptestConfig::default() })]

    #[test]
    fn any_stream_entry_comes_back_unchanged_and_is_valid_for_amqp(body in 0..4usize, at: prop::sample::Index, byte: u8) {
        let (mut converter, mut encoder) = (MessageConverter::default(), MessageEncoder::default());
        let mut entry = [HEADER, PROPERTIES, BODIES[body].0].concat();
        encoder.stream_entry(outgoing(&converter.convert_stream_entry(&entry.clone().into(), None)));
        *at.get_mut(&mut entry) = byte;
        let borrowed = converter.borrow(&entry, MessageSource::Stream).map(|content| [content.properties, content.body].concat());
        let stored = converter.convert_stream_entry(&entry.clone().into(), None);
        prop_assert!(borrowed.is_none_or(|bytes| bytes == [&stored.properties.0[..], &stored.body].concat()));
        prop_assert_eq!(encoder.stream_entry(outgoing(&stored)).concat(), entry);
        prop_assert!(scan(&delivered(&stored)).is_ok());
    }
}
