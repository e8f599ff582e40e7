"""A malformed packet closes its own connection, and a 5.0 client is told the reason."""

import pytest

from mqtt_wire import (
    AUTH,
    CONNACK,
    CONNECT,
    DISCONNECT,
    PINGREQ,
    PUBACK,
    PUBLISH,
    PUBREL,
    SUBSCRIBE,
    UNSUBSCRIBE,
    V5,
    V311,
    connect_packet,
    frame,
    publish_packet,
    sized,
    will,
)

# The standard often leaves the choice between Malformed Packet and Protocol Error open.
INVALID = {0x81, 0x82}


def connect_with_flags(flags, rest=b""):
    return frame(CONNECT, sized("MQTT") + bytes([V311, flags, 0, 0]) + sized("flags") + rest)


FIRST_PACKETS = {
    "not CONNECT": frame(PINGREQ),
    "HTTP": b"GET / HTTP/1.1\r\n" + b"Accept: */*\r\n" * 10,
    "protocol name": connect_packet("name", V311).replace(b"MQTT", b"MQXX"),
    "reserved flag": connect_with_flags(0x03),
    "will QoS without will": connect_with_flags(0x0A),
    "will retain without will": connect_with_flags(0x22),
    "will QoS 3": connect_packet("will", V311, will=will("a", qos=3)),
    "will topic with wildcard": connect_packet("will", will=will("a/#")),
    "missing user name": connect_with_flags(0x82),
    "trailing bytes": connect_with_flags(0x02, b"x"),
    "client ID not UTF-8": connect_packet(b"\xff"),
    "Receive Maximum 0": connect_packet("zero", receive_maximum=0),
    "Maximum Packet Size 0": connect_packet("zero", maximum_packet_size=0),
    "repeated property": connect_packet("twice", session_expiry=[1, 1]),
}
LATER_PACKETS = {
    "second CONNECT": (connect_packet("second"), INVALID),
    "packet type 0": (frame(0), INVALID),
    "CONNACK": (frame(CONNACK, b"\0\0\0"), INVALID),
    "AUTH": (frame(AUTH), INVALID),
    "five length bytes": (b"\x30\xff\xff\xff\xff\x01", INVALID),
    "PINGREQ flags": (frame(PINGREQ, flags=1), INVALID),
    "PUBREL flags": (frame(PUBREL, b"\0\1"), INVALID),
    "short PUBACK": (frame(PUBACK, b"\0"), INVALID),
    "QoS 3": (publish_packet(V5, "a", qos=3), INVALID),
    "DUP at QoS 0": (publish_packet(V5, "a", dup=True), INVALID),
    "packet identifier 0": (publish_packet(V5, "a", qos=1, packet_id=0), INVALID),
    "topic beyond packet": (frame(PUBLISH, b"\0\x09a"), INVALID),
    "empty topic": (publish_packet(V5, ""), INVALID | {0x90}),
    "topic with wildcard": (publish_packet(V5, "a/+"), INVALID | {0x90}),
    "topic with NUL": (publish_packet(V5, "a\0"), INVALID),
    "topic with surrogate": (publish_packet(V5, b"\xed\xa0\x80"), INVALID),
    "unknown property": (frame(PUBLISH, sized("a") + b"\2\x7f\0"), INVALID),
    "misplaced property": (publish_packet(V5, "a", session_expiry=1), INVALID),
    "repeated property": (publish_packet(V5, "a", content_type=["a", "b"]), INVALID),
    "payload format 2": (publish_packet(V5, "a", payload_format=2), INVALID),
    "response topic with wildcard": (publish_packet(V5, "a", response_topic="#"), INVALID),
    "published subscription identifier": (publish_packet(V5, "a", subscription_ids=1), INVALID),
    "topic alias 0": (publish_packet(V5, "a", topic_alias=0), {0x94}),
    "topic alias above maximum": (publish_packet(V5, "a", topic_alias=1000), {0x94}),
    "SUBSCRIBE flags": (frame(SUBSCRIBE, b"\0\1\0" + sized("a") + b"\0"), INVALID),
    "SUBSCRIBE without filter": (frame(SUBSCRIBE, b"\0\1\0", 2), INVALID),
    "SUBSCRIBE QoS 3": (frame(SUBSCRIBE, b"\0\1\0" + sized("a") + b"\3", 2), INVALID),
    "retain handling 3": (frame(SUBSCRIBE, b"\0\1\0" + sized("a") + b"\x30", 2), INVALID),
    "reserved option": (frame(SUBSCRIBE, b"\0\1\0" + sized("a") + b"\x40", 2), INVALID),
    "subscription identifier 0": (frame(SUBSCRIBE, b"\0\1\2\x0b\0" + sized("a") + b"\0", 2), INVALID),
    "UNSUBSCRIBE without filter": (frame(UNSUBSCRIBE, b"\0\1\0", 2), INVALID),
}


@pytest.mark.parametrize("name", FIRST_PACKETS)
def test_an_invalid_first_packet_is_not_accepted(mqtt, name):
    client = mqtt.open()
    client.send(FIRST_PACKETS[name])
    assert all(packet.kind in (CONNACK, DISCONNECT) and packet.code for packet in client.until_closed())


@pytest.mark.parametrize("name", LATER_PACKETS)
def test_an_invalid_packet_gets_its_reason_code(mqtt, name):
    bystander, client, (packet, codes) = mqtt.connect(), mqtt.connect(), LATER_PACKETS[name]
    client.send(packet)
    assert client.close_reason() in codes
    bystander.ping()


def test_an_invalid_packet_closes_an_earlier_version_without_an_answer(mqtt):
    client = mqtt.connect(version=V311)
    client.send(publish_packet(V311, "a/#", qos=1))
    assert client.until_closed() == []


def test_a_valid_message_before_an_invalid_packet_is_published(mqtt, topic):
    subscriber = mqtt.subscriber(topic)
    mqtt.connect().send(publish_packet(V5, topic, "valid") + frame(0))
    assert subscriber.receive().payload == b"valid"
