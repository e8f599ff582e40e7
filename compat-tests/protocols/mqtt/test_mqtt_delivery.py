"""QoS, flow control and message properties as the MQTT standard defines them."""

import concurrent.futures
import time

import pytest

from mqtt_wire import MARKER, PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL, V5, V31, V311, payloads, publish_packet, will
from processes import wait_for

both_versions = pytest.mark.parametrize("version", [V311, V5])
PROPERTIES = {
    "payload_format": 1,
    "content_type": "tëxt/plain",
    "response_topic": "answers/a.b",
    "correlation_data": b"\0\xff",
    "user_properties": [("b", "1"), ("a", "2"), ("b", "3"), ("", ""), ("n" * 300, "兔"), ("CC", "x")],
}


@pytest.mark.parametrize("version", [V31, V311, V5])
@pytest.mark.parametrize("granted", [0, 1, 2])
def test_a_message_is_delivered_at_the_lower_qos(mqtt, topic, version, granted):
    subscriber, publisher = mqtt.subscriber(topic, options=granted, version=version), mqtt.connect(version=version)
    for qos in range(max(granted, 1) + 1):
        assert not publisher.publish(topic, qos, qos)
        message = subscriber.receive()
        assert (message.topic, message.payload, message.qos, message.dup) == (topic, b"%d" % qos, min(qos, granted), False)


@pytest.mark.parametrize("size", [0, 127, 16_384, 3_000_000])
def test_a_binary_payload_arrives_unchanged(mqtt, topic, size):
    subscriber, payload = mqtt.subscriber(topic), (bytes(range(256)) * (size // 256 + 1))[:size]
    mqtt.publish(topic, payload)
    assert subscriber.receive().payload == payload


@pytest.mark.parametrize("qos", [1, 2])
def test_a_message_without_subscribers_is_acknowledged(mqtt, topic, qos):
    assert mqtt.publish(topic, qos=qos) in (0x00, 0x10)


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("expiry", [0, 3600], ids=["clean", "persistent"])
def test_pipelined_messages_are_acknowledged_and_delivered_in_order(mqtt, topic, qos, expiry):
    subscriber, publisher = mqtt.subscriber(topic, options=qos, session_expiry=expiry), mqtt.connect(session_expiry=expiry)
    for first in range(0, 60, 15):
        ids = [publisher.start_publish(topic if number % 3 else f"{topic}/unheard", number, qos) for number in range(first, first + 15)]
        assert [publisher.expect(PUBACK if qos == 1 else PUBREC).id for _ in ids] == ids
        for packet_id in ids if qos == 2 else []:
            assert publisher.release(packet_id) == 0
    assert payloads(mqtt.received(subscriber, topic)) == [str(number) for number in range(60) if number % 3]


def test_puback_reports_for_each_pipelined_message_whether_it_had_subscribers(mqtt, topic):
    mqtt.subscriber(topic, session_expiry=3600)
    publisher = mqtt.connect()
    publisher.send(b"".join(publish_packet(V5, topic + "/unheard" * (number % 2), "", 1, number + 1) for number in range(10)))
    assert [publisher.expect(PUBACK).code for _ in range(10)] == [0x00, 0x10] * 5


@both_versions
def test_a_repeated_qos_2_publish_is_delivered_once_until_it_is_released(mqtt, topic, version):
    subscriber, publisher = mqtt.subscriber(topic), mqtt.connect(version=version)
    for dup in [False, True, True]:
        publisher.start_publish(topic, "first", 2, packet_id=7, dup=dup)
        assert publisher.expect(PUBREC).id == 7
    assert publisher.release(7) == 0
    publisher.publish(topic, "second", 2, packet_id=7)
    assert payloads(mqtt.received(subscriber, topic)) == ["first", "second"]


@both_versions
def test_a_qos_2_publish_repeated_after_a_reconnect_is_delivered_once(mqtt, topic, version):
    subscriber, publisher = mqtt.subscriber(topic), mqtt.resume(topic, version)
    publisher.start_publish(topic, "first", 2, packet_id=7)
    publisher.expect(PUBREC)
    publisher.close()
    mqtt.resume(topic, version).publish(topic, "first", 2, packet_id=7, dup=True)
    mqtt.resume(topic, version).publish(topic, "second", 2, packet_id=7)
    assert payloads(mqtt.received(subscriber, topic)) == ["first", "second"]


def test_pubrel_for_an_unknown_identifier_is_answered(mqtt):
    assert mqtt.connect().release(9) == 0x92
    assert mqtt.connect(version=V311).release(9) == 0


@both_versions
@pytest.mark.parametrize("qos", [1, 2])
def test_unacknowledged_messages_are_resent_with_their_identifiers_and_dup(mqtt, topic, version, qos):
    client, publisher = mqtt.resume(topic, version), mqtt.connect()
    client.subscribe(topic, options=qos)
    for number in range(5):
        publisher.publish(topic, number, qos)
    first, *others = [client.expect(PUBLISH) for _ in range(5)]
    client.acknowledge(first)
    client.disconnect()
    for _ in range(2):
        client = mqtt.resume(topic, version)
        resent = [client.expect(PUBLISH) for _ in others]
        assert [(one.id, one.payload, one.qos, one.dup) for one in resent] == [(one.id, one.payload, qos, True) for one in others]
    for message in resent:
        client.acknowledge(message)
    client.disconnect()
    assert mqtt.received(mqtt.resume(topic, version), topic) == []


@both_versions
def test_a_reconnect_after_pubrec_resends_pubrel_and_not_the_message(mqtt, topic, version):
    client = mqtt.resume(topic, version)
    client.subscribe(topic, options=2)
    mqtt.publish(topic, "once", 2)
    message = client.expect(PUBLISH)
    client.answer(PUBREC, message.id)
    client.expect(PUBREL)
    client.close()
    client = mqtt.resume(topic, version)
    assert client.expect(PUBREL).id == message.id
    client.answer(PUBCOMP, message.id)
    assert mqtt.received(client, topic) == []


def test_a_message_that_was_never_sent_has_no_dup_flag(mqtt, topic):
    client, publisher = mqtt.resume(topic, receive_maximum=1), mqtt.connect()
    client.subscribe(topic)
    for number in range(3):
        publisher.publish(topic, number, dup=True)
    assert not client.expect(PUBLISH).dup
    client.disconnect()
    assert [message.dup for message in mqtt.received(mqtt.resume(topic), topic)] == [True, False, False]


@pytest.mark.parametrize("qos", [1, 2])
def test_a_message_that_the_client_refuses_is_not_resent(mqtt, topic, qos):
    client = mqtt.resume(topic, receive_maximum=1)
    client.subscribe(topic, options=qos)
    mqtt.publish(topic, "refused", qos)
    client.answer(PUBACK if qos == 1 else PUBREC, client.expect(PUBLISH).id, 0x80)
    assert mqtt.received(client, topic) == []
    client.disconnect()
    client = mqtt.resume(topic)
    assert mqtt.received(client, topic) == [] and not client.skipped


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("expiry", [0, 3600], ids=["clean", "persistent"])
def test_receive_maximum_limits_the_unacknowledged_messages(mqtt, topic, qos, expiry):
    client, publisher = mqtt.subscriber(topic, options=qos, receive_maximum=2, session_expiry=expiry), mqtt.connect()
    for number in range(6):
        publisher.publish(topic, number, qos)
    window = [client.expect(PUBLISH)]
    for number in range(5):
        window.append(client.expect(PUBLISH))
        client.ping()
        assert payloads(window) == [str(number), str(number + 1)] and not client.skipped
        client.acknowledge(window.pop(0))


def test_a_message_above_the_maximum_packet_size_of_the_client_is_skipped(mqtt, topic):
    client = mqtt.subscriber(topic, maximum_packet_size=100, receive_maximum=1)
    fitting = 100 - len(publish_packet(V5, topic, qos=1))
    for size in [fitting + 1, fitting, 1000]:
        mqtt.publish(topic, "x" * size)
    assert payloads(mqtt.received(client, topic)) == ["x" * fitting]


def test_a_fast_subscriber_gets_all_of_a_burst_at_qos_0(mqtt, topic):
    subscriber, publisher, count = mqtt.subscriber(topic, options=0), mqtt.connect(), 20_000
    burst = b"".join(publish_packet(V5, topic, payload) for payload in [*range(count), MARKER])
    with concurrent.futures.ThreadPoolExecutor() as threads:
        threads.submit(publisher.send, burst)
        received = payloads(subscriber.until_marker())
    assert len(received) == count
    assert received == [str(number) for number in range(count)]


@pytest.mark.parametrize("qos", [0, 1])
def test_properties_arrive_unchanged(mqtt, topic, qos):
    subscriber, older = mqtt.subscriber(topic, options=qos), mqtt.subscriber(topic, version=V311)
    mqtt.publish(topic, "text", qos, retain=True, **PROPERTIES)
    assert subscriber.receive().properties == PROPERTIES
    assert older.receive().payload == b"text"
    assert mqtt.subscriber(topic).receive().properties == PROPERTIES


def test_a_message_without_properties_gets_none(mqtt, topic):
    subscriber = mqtt.subscriber(topic)
    mqtt.connect(version=V311).publish(topic)
    mqtt.publish(topic)
    assert [message.properties for message in mqtt.received(subscriber, topic)] == [{}, {}]


def test_waiting_and_retained_messages_expire_and_report_their_remaining_time(mqtt, topic):
    mqtt.subscriber(f"{topic}/+", client_id=topic, session_expiry=3600).disconnect()
    mqtt.publish(f"{topic}/a", "short", retain=True, message_expiry=1)
    mqtt.publish(f"{topic}/b", "long", retain=True, message_expiry=3600)
    expired, queue = time.time() + 2, f"queues/%2F/mqtt-subscription-{topic}qos1"
    wait_for(lambda: time.time() > expired, "the expiry interval to pass")
    # Mosquitto has no HTTP API. It checks the expiry when it delivers.
    if hasattr(mqtt.broker, "api"):
        wait_for(lambda: mqtt.broker.api("GET", queue).get("messages") == 1, "the first message to expire")
    waiting, *others = mqtt.received(mqtt.resume(topic), f"{topic}/c")
    assert payloads(others) == []
    assert mqtt.retained(f"{topic}/a", f"{topic}/a") == []
    for message in [waiting, mqtt.subscriber(f"{topic}/b").receive()]:
        assert message.payload == b"long" and 3000 < message.properties["message_expiry"] < 3600


def test_the_largest_expiry_interval_is_accepted(mqtt, topic):
    subscriber, publisher = mqtt.subscriber(topic), mqtt.connect(will=will(topic, message_expiry=0xFFFF_FFFF))
    publisher.publish(topic, "live", message_expiry=0xFFFF_FFFF)
    publisher.close()
    assert payloads([subscriber.receive(), subscriber.receive()]) == ["live", "gone"]


def test_a_topic_alias_stands_for_its_latest_topic(mqtt, topic):
    subscriber, publisher = mqtt.subscriber(f"{topic}/+"), mqtt.connect()
    highest = publisher.connack.properties["topic_alias_maximum"]
    for name, alias in [(f"{topic}/a", 1), (f"{topic}/b", highest), ("", 1), (f"{topic}/c", 1), ("", 1), ("", highest)]:
        publisher.publish(name, topic_alias=alias)
    messages = mqtt.received(subscriber, f"{topic}/m")
    assert [(message.topic, message.properties) for message in messages] == [(f"{topic}/{level}", {}) for level in "abaccb"]


def test_a_topic_alias_ends_with_its_connection(mqtt, topic):
    mqtt.resume(topic).publish(topic, topic_alias=1)
    client = mqtt.resume(topic)
    client.start_publish("", topic_alias=1)
    assert client.close_reason() == 0x82
