"""Connections, sessions and wills as the MQTT standard defines them."""

import time

import pytest

from mqtt_wire import (
    CONNACK,
    NO_RETAINED,
    PINGREQ,
    PUBLISH,
    SUBACK,
    SUBSCRIBE,
    V5,
    V31,
    V311,
    connect_packet,
    frame,
    payloads,
    publish_packet,
    sized,
    unique,
    will,
)

every_version = pytest.mark.parametrize("version", [V31, V311, V5])
both_versions = pytest.mark.parametrize("version", [V311, V5])


@every_version
def test_a_client_connects_pings_and_disconnects(mqtt, version):
    client = mqtt.connect(version=version)
    assert not client.connack.session_present
    client.ping()
    assert client.disconnect() is None


def test_connack_announces_no_missing_feature(mqtt):
    properties = mqtt.connect().connack.properties
    assert "maximum_qos" not in properties
    for feature in ["retain", "wildcards", "subscription_ids", "shared"]:
        assert properties.get(f"{feature}_available", 1) == 1


def test_an_unknown_protocol_level_is_refused_with_connack(mqtt):
    client = mqtt.open(V311)
    client.send(connect_packet(unique(), 6))
    assert client.take(4)[3] in (0x01, 0x84)
    client.until_closed()


def test_an_empty_client_id_is_replaced_by_one_that_resumes_the_session(mqtt, topic):
    client = mqtt.subscriber(topic, client_id="", session_expiry=3600)
    assigned = client.connack.properties["assigned_client_id"]
    assert assigned != mqtt.connect("").connack.properties["assigned_client_id"]
    client.disconnect()
    assert mqtt.resume(assigned).connack.session_present


def test_an_empty_client_id_needs_a_clean_session_before_version_5(mqtt):
    mqtt.connect("", V311).ping()
    client = mqtt.open(V311)
    assert client.connect("", clean=False).code == 2
    assert client.until_closed() == []


@pytest.mark.parametrize("client_id", ["é/+#. 兔", "x" * 200, "y" * 1000], ids=["symbols", "200", "1000"])
def test_an_unusual_client_id_has_a_working_session(mqtt, topic, client_id):
    client = mqtt.resume(client_id + topic)
    assert client.subscribe(topic) == [1]
    client.disconnect()
    mqtt.publish(topic, "kept")
    assert mqtt.resume(client_id + topic).receive().payload == b"kept"


def test_an_unknown_authentication_method_is_refused(mqtt):
    assert mqtt.open().connect(unique(), authentication_method="SCRAM-SHA-1").code == 0x8C


def test_packets_may_follow_connect_without_waiting_for_connack(mqtt, topic):
    client = mqtt.open(V311)
    subscribe = frame(SUBSCRIBE, b"\0\1" + sized(topic) + b"\0", 2)
    client.send(connect_packet(unique(), V311) + subscribe + publish_packet(V311, topic, "early"))
    assert client.read().kind == CONNACK
    assert client.expect(SUBACK).codes == [0]
    assert client.receive().payload == b"early"


def test_packets_may_arrive_byte_by_byte(mqtt, topic):
    subscriber, client = mqtt.subscriber(topic), mqtt.open()
    for byte in connect_packet(unique()) + publish_packet(V5, topic, "x" * 200):
        client.send(bytes([byte]))
    assert subscriber.receive().payload == b"x" * 200


@both_versions
def test_messages_before_disconnect_are_published(mqtt, topic, version):
    subscriber, client = mqtt.subscriber(topic, options=1 | NO_RETAINED), mqtt.connect(version=version)
    client.send(b"".join(publish_packet(version, topic, number, retain=number == 5) for number in range(50)) + b"\xe0\0")
    client.close()
    assert payloads(subscriber.receive() for _ in range(50)) == [str(number) for number in range(50)]


@every_version
def test_a_persistent_session_collects_messages_while_it_is_offline(mqtt, topic, version):
    client = mqtt.resume(topic, version)
    assert not client.connack.session_present
    client.subscribe(f"{topic}/+")
    client.disconnect()
    publisher = mqtt.connect()
    for number in range(25):
        publisher.publish(f"{topic}/a", number)
    client = mqtt.resume(topic, version)
    assert version == V31 or client.connack.session_present
    assert payloads(mqtt.received(client, f"{topic}/b")) == [str(number) for number in range(25)]


def test_version_3_1_has_no_session_present_flag(mqtt, topic):
    mqtt.subscriber(topic, client_id=topic, version=V31, clean=False).disconnect()
    assert not mqtt.resume(topic, V31).connack.session_present


@both_versions
def test_a_session_without_subscriptions_is_present(mqtt, topic, version):
    mqtt.resume(topic, version).disconnect()
    assert mqtt.resume(topic, version).connack.session_present


@both_versions
def test_a_clean_start_discards_subscriptions_and_messages(mqtt, topic, version):
    mqtt.subscriber(f"{topic}/old", client_id=topic, version=version, clean=False, session_expiry=3600).disconnect()
    mqtt.publish(f"{topic}/old", "offline")
    client = mqtt.subscriber(f"{topic}/new", client_id=topic, version=version)
    assert not client.connack.session_present
    mqtt.publish(f"{topic}/old", "online")
    assert mqtt.received(client, f"{topic}/new") == []
    client.disconnect()
    assert not mqtt.resume(topic, version).connack.session_present


@pytest.mark.parametrize(("first", "second"), [(V311, V5), (V5, V311)])
def test_a_session_resumes_with_another_protocol_version(mqtt, topic, first, second):
    mqtt.subscriber(f"{topic}/a", f"{topic}/b", client_id=topic, version=first, clean=False, session_expiry=3600).disconnect()
    client = mqtt.resume(topic, second)
    mqtt.publish(f"{topic}/a", "subscribed")
    client.unsubscribe(f"{topic}/a")
    mqtt.publish(f"{topic}/a", "unsubscribed")
    assert payloads(mqtt.received(client, f"{topic}/b")) == ["subscribed"]


def test_a_session_ends_after_its_expiry_interval_and_publishes_its_delayed_will(mqtt, topic):
    watcher = mqtt.subscriber(f"{topic}/will")
    client = mqtt.resume(topic, session_expiry=1, will=will(f"{topic}/will", will_delay=3600))
    client.subscribe(topic)
    client.close()
    assert watcher.receive().payload == b"gone"
    assert not mqtt.resume(topic).connack.session_present


def test_disconnect_can_end_a_persistent_session(mqtt, topic):
    mqtt.subscriber(topic, client_id=topic, session_expiry=3600).disconnect(session_expiry=0)
    assert not mqtt.resume(topic).connack.session_present


def test_disconnect_cannot_raise_an_expiry_interval_of_zero(mqtt):
    assert mqtt.connect().disconnect(session_expiry=60) == 0x82


def test_a_session_resumed_without_an_expiry_interval_ends_with_that_connection(mqtt, topic):
    mqtt.subscriber(topic, client_id=topic, session_expiry=3600).disconnect()
    mqtt.publish(topic, "kept")
    client = mqtt.connect(topic, clean=False)
    assert client.connack.session_present and client.receive().payload == b"kept"
    client.disconnect()
    assert not mqtt.resume(topic).connack.session_present


@both_versions
@pytest.mark.parametrize("clean", [True, False], ids=["clean", "persistent"])
def test_a_second_connection_takes_the_client_id_over(mqtt, topic, version, clean):
    options = {"client_id": topic, "version": version, "clean": clean, "session_expiry": 0 if clean else 3600}
    first = mqtt.subscriber(topic, **options)
    for number in range(5):
        second = mqtt.subscriber(topic, **options)
        first.until_closed()
        mqtt.publish(topic, number)
        assert payloads(mqtt.received(second, topic))[-1:] == [str(number)]
        first = second


def test_a_displaced_connection_is_told_the_reason(mqtt, topic):
    first = mqtt.connect(topic)
    mqtt.connect(topic)
    assert first.close_reason() == 0x8E


def test_a_silent_client_is_closed_after_its_keep_alive_and_its_will_is_published(mqtt, topic):
    watcher, start = mqtt.subscriber(topic), time.monotonic()
    client = mqtt.connect(keep_alive=1, will=will(topic))
    assert client.close_reason() == 0x8D
    assert time.monotonic() - start >= 0.99
    assert watcher.receive().payload == b"gone"


@every_version
@pytest.mark.parametrize("qos", [0, 1, 2])
def test_the_will_is_published_when_the_socket_closes(mqtt, topic, version, qos):
    watcher = mqtt.subscriber(topic, options=max(qos, 1))
    mqtt.connect(version=version, will=will(topic, qos=qos)).close()
    message = watcher.receive()
    assert (message.topic, message.payload, message.qos, message.retain) == (topic, b"gone", qos, False)


@both_versions
def test_a_normal_disconnect_discards_the_will(mqtt, topic, version):
    watcher = mqtt.subscriber(topic)
    mqtt.connect(topic, version, will=will(topic, "discarded")).disconnect()
    mqtt.connect(topic, version, will=will(topic, "marker")).close()
    assert watcher.until_marker() == []


@pytest.mark.parametrize("ending", ["reason 4", "protocol error", "takeover"])
def test_the_will_is_published_at_an_abnormal_end(mqtt, topic, ending):
    watcher, client = mqtt.subscriber(topic), mqtt.connect(topic, will=will(topic))
    endings = {"reason 4": lambda: client.disconnect(4), "protocol error": lambda: client.send(frame(0) + frame(PINGREQ))}
    endings.get(ending, lambda: mqtt.connect(topic))()
    assert watcher.receive().payload == b"gone"


def test_a_will_keeps_its_properties(mqtt, topic):
    properties = {"payload_format": 1, "content_type": "text/plain", "response_topic": "a/b", "correlation_data": b"\0\xff"}
    properties["user_properties"] = [("b", "1"), ("a", "2"), ("b", "3")]
    watcher = mqtt.subscriber(topic)
    mqtt.connect(will=will(topic, message_expiry=3600, **properties)).close()
    received = watcher.receive().properties
    assert 3000 < received.pop("message_expiry") <= 3600
    assert received == properties


@pytest.mark.parametrize("delay", [0, 1])
def test_a_will_can_be_retained(mqtt, topic, delay):
    watcher = mqtt.subscriber(topic)
    mqtt.resume(topic, will=will(topic, retain=True, will_delay=delay)).close()
    watcher.receive()
    message = mqtt.subscriber(topic).expect(PUBLISH)
    assert (message.payload, message.retain) == (b"gone", True)


def test_a_delayed_will_waits_and_its_expiry_starts_when_it_is_published(mqtt, topic):
    watcher, client = mqtt.subscriber(topic), mqtt.resume(topic, will=will(topic, will_delay=2, message_expiry=3600))
    start = time.monotonic()
    client.close()
    assert watcher.receive().properties["message_expiry"] > 3000
    assert time.monotonic() - start >= 0.99


def test_resuming_the_session_cancels_a_delayed_will(mqtt, topic):
    watcher = mqtt.subscriber(topic)
    mqtt.resume(topic, will=will(topic, "cancelled", will_delay=3600)).disconnect(4)
    mqtt.resume(topic).disconnect(session_expiry=0)
    mqtt.connect(topic, will=will(topic, "marker")).close()
    assert watcher.until_marker() == []


def test_a_clean_start_publishes_the_delayed_will_of_the_session_that_it_ends(mqtt, topic):
    watcher = mqtt.subscriber(topic)
    mqtt.resume(topic, will=will(topic, will_delay=3600)).disconnect(4)
    mqtt.connect(topic)
    assert watcher.receive().payload == b"gone"
