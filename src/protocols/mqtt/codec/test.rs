use bytes::BytesMut;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::encode::OutgoingPublish;
use super::*;

fn decode(bytes: &[u8], version: Option<MqttVersion>) -> Result<Option<ClientPacket>, u8> {
    decode_packet(&mut BytesMut::from(bytes), version, 1000).map_err(|(code, _)| code)
}

#[test]
fn violations_get_their_reason_code() {
    let rows: [(&[u8], u8); 14] = [
        (b"\x10", reason::PROTOCOL_ERROR),
        (b"\x30\xff\xff\xff\xff", reason::MALFORMED_PACKET),
        (b"\x30\xe9\x07", reason::PACKET_TOO_LARGE),
        (b"\x36\x00", reason::MALFORMED_PACKET),
        (b"\x38\x04\x00\x01a\x00", reason::MALFORMED_PACKET),
        (b"\x30\x04\x00\x01\xff\x00", reason::MALFORMED_PACKET),
        (b"\x30\x04\x00\x01\x00\x00", reason::MALFORMED_PACKET),
        (b"\x32\x06\x00\x01a\x00\x00\x00", reason::PROTOCOL_ERROR),
        (
            b"\x30\x08\x00\x01a\x04\x01\x01\x01\x01",
            reason::PROTOCOL_ERROR,
        ),
        (b"\x30\x06\x00\x01a\x02\x0b\x01", reason::MALFORMED_PACKET),
        (b"\x82\x03\x00\x01\x00", reason::PROTOCOL_ERROR),
        (
            b"\x82\x07\x00\x01\x00\x00\x01a\x40",
            reason::MALFORMED_PACKET,
        ),
        (b"\x60\x02\x00\x01", reason::MALFORMED_PACKET),
        (b"\xc0\x01\x00", reason::MALFORMED_PACKET),
    ];
    for (bytes, code) in rows {
        assert_eq!(decode(bytes, Some(MqttVersion::V5)), Err(code), "{bytes:?}");
    }
    assert_eq!(
        decode(b"\x10\x07\x00\x04MQTT\x06", None),
        Err(reason::UNSUPPORTED_VERSION)
    );
    assert_eq!(decode(b"GET / HTTP/1.1", None), Err(reason::PROTOCOL_ERROR));
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn publish_is_decoded_only_when_it_is_complete(
        topic in "\\PC{0,20}", qos in 0..3u8, retain: bool, payload in prop::collection::vec(any::<u8>(), 0..300)
    ) {
        let properties = b"\x26\x00\x01k\x00\x01v\x01\x01";
        let publish = OutgoingPublish { topic: &topic, qos, retain, is_duplicate: true, properties: Some(properties), payload: &payload };
        let mut bytes = Vec::new();
        publish.encode(&mut bytes, 0x1234);
        prop_assert_eq!(bytes.len(), publish.size());
        prop_assert!(qos == 0 || bytes[publish.id_offset()..].starts_with(&[0x12, 0x34]));
        prop_assert!((0..bytes.len()).all(|end| decode(&bytes[..end], Some(MqttVersion::V5)) == Ok(None)));
        let Ok(Some(ClientPacket::Publish(decoded))) = decode(&bytes, Some(MqttVersion::V5)) else { panic!() };
        prop_assert_eq!((decoded.topic, decoded.qos, decoded.retain, &decoded.payload[..]), (topic, qos, retain, &payload[..]));
        prop_assert_eq!(&decoded.properties.unwrap().forwarded, properties);
    }

    #[test]
    fn complete_packet_is_always_decided(
        first: u8, body in prop::collection::vec(prop_oneof![0..4u8, any::<u8>()], 0..40), version in 0..4usize
    ) {
        let version = [None, Some(MqttVersion::V310), Some(MqttVersion::V311), Some(MqttVersion::V5)][version];
        prop_assert_ne!(decode(&[&[first, body.len() as u8], &body[..]].concat(), version), Ok(None));
    }
}
