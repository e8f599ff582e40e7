"""Filters, subscription options, shared subscriptions and retained messages as the MQTT standard defines them."""

import pytest

from mqtt_wire import MARKER, NO_LOCAL, NO_RETAINED, PUBLISH, RETAIN_AS_PUBLISHED, RETAINED_IF_NEW, V5, V311, payloads

both_versions = pytest.mark.parametrize("version", [V311, V5])
# The topics and filters follow a first level that is unique to the test.
TOPICS = ["", "/", "/a", "/a/", "/a/b", "/a/b/c", "//b", "/A", "/é 兔", "/$x", "x/a"]
MATCHES = {
    "/#": TOPICS[:-1],
    "/+": ["/", "/a", "/A", "/é 兔", "/$x"],
    "/a": ["/a"],
    "/a/#": ["/a", "/a/", "/a/b", "/a/b/c"],
    "/a/+": ["/a/", "/a/b"],
    "/+/b": ["/a/b", "//b"],
    "/+/+/#": ["/a/", "/a/b", "/a/b/c", "//b"],
    "/": ["/"],
}


@pytest.mark.parametrize("name", MATCHES)
def test_a_filter_matches_live_messages(mqtt, topic, name):
    subscriber, publisher = mqtt.subscriber(topic + name, f"marker/{topic}"), mqtt.connect()
    for rest in TOPICS:
        publisher.publish(topic + rest)
    assert [message.topic for message in mqtt.received(subscriber, f"marker/{topic}")] == [topic + rest for rest in MATCHES[name]]


def test_a_filter_matches_retained_messages(mqtt, topic):
    publisher = mqtt.connect()
    for rest in TOPICS:
        publisher.publish(topic + rest, "kept", retain=True)
    for name, expected in MATCHES.items():
        messages = mqtt.retained(topic + name, topic + expected[0], len(expected))
        assert sorted((message.topic, message.retain) for message in messages) == sorted((topic + rest, True) for rest in expected)


def test_a_leading_wildcard_does_not_match_a_dollar_topic(mqtt, topic):
    publisher = mqtt.connect()
    publisher.publish(f"$app/{topic}", "retained", retain=True)
    wildcard, explicit = mqtt.subscriber(f"+/{topic}"), mqtt.subscriber(f"$app/{topic}/#")
    publisher.publish(f"$app/{topic}", "live")
    assert mqtt.received(wildcard, f"app/{topic}") == []
    assert {explicit.receive().payload, explicit.receive().payload} >= {b"live"}


def test_a_topic_with_a_dot_or_an_asterisk_arrives_unchanged(mqtt, topic):
    subscriber = mqtt.subscriber(f"{topic}/#")
    for rest in ["v1.0/a", "*/b", "100%2E"]:
        mqtt.publish(f"{topic}/{rest}")
        assert subscriber.receive().topic == f"{topic}/{rest}"


@pytest.mark.parametrize("name", ["a/#/b", "a#", "a/b+", "", "$share/g", "$share//a", "$share/g+/a"])
def test_an_invalid_filter_is_refused(mqtt, name):
    try:
        assert mqtt.connect().subscribe(name) == [0x8F]
    except ConnectionError as error:
        assert "code=129" in str(error) or "code=130" in str(error)


@both_versions
def test_unsubscribing_ends_only_that_subscription(mqtt, topic, version):
    client = mqtt.subscriber(f"{topic}/a", f"{topic}/b", version=version)
    assert client.unsubscribe(f"{topic}/a", f"{topic}/+") == ([0x00, 0x11] if version == V5 else [])
    mqtt.publish(f"{topic}/a")
    assert mqtt.received(client, f"{topic}/b") == []


@both_versions
@pytest.mark.parametrize(("before", "after"), [(0, 1), (1, 0), (1, 1), (1, 2)])
def test_subscribing_again_replaces_the_subscription(mqtt, topic, version, before, after):
    client = mqtt.subscriber(topic, options=before, version=version)
    assert client.subscribe(topic, options=after) == [after]
    mqtt.publish(topic, "once", max(after, 1))
    assert [message.qos for message in mqtt.received(client, topic)] == [after]
    client.unsubscribe(topic)
    client.subscribe(f"{topic}/marker", options=before)
    mqtt.publish(topic, "never")
    assert mqtt.received(client, f"{topic}/marker") == []


def test_overlapping_filters_deliver_at_the_highest_qos_with_every_identifier(mqtt, topic):
    client = mqtt.connect()
    for name, qos, identifier in [("/#", 1, 1), ("/+", 2, 268_435_455), ("/other", 1, 3)]:
        client.subscribe(topic + name, options=qos, subscription_ids=identifier)
    mqtt.publish(f"{topic}/a", qos=2)
    copies = mqtt.received(client, topic)
    assert max(message.qos for message in copies) == 2
    assert sorted(identifier for message in copies for identifier in message.properties["subscription_ids"]) == [1, 268_435_455]


def test_a_retained_message_has_the_subscription_identifier(mqtt, topic):
    mqtt.publish(topic, "kept", retain=True)
    client = mqtt.connect()
    client.subscribe(topic, subscription_ids=200)
    assert client.receive().properties == {"subscription_ids": [200]}


@pytest.mark.parametrize("qos", [0, 1])
def test_no_local_suppresses_only_the_messages_of_the_same_client(mqtt, topic, qos):
    client, other = mqtt.subscriber(topic, options=qos | NO_LOCAL), mqtt.subscriber(topic)
    client.publish(topic, "own")
    other.publish(topic, "other")
    assert payloads(mqtt.received(client, topic)) == ["other"]
    assert payloads(other.until_marker()) == ["own", "other"]


def test_a_resumed_session_keeps_its_subscription_options(mqtt, topic):
    client = mqtt.resume(topic)
    client.subscribe(topic, options=1 | NO_LOCAL | RETAIN_AS_PUBLISHED, subscription_ids=9)
    client.disconnect()
    client = mqtt.resume(topic)
    client.publish(topic, "own")
    mqtt.publish(topic, "other", retain=True)
    [message] = mqtt.received(client, topic)
    assert (message.payload, message.retain, message.properties) == (b"other", True, {"subscription_ids": [9]})


def test_a_live_message_has_the_retain_flag_only_with_retain_as_published(mqtt, topic):
    plain, as_published = mqtt.subscriber(topic, options=1 | NO_RETAINED), mqtt.subscriber(topic, options=1 | RETAIN_AS_PUBLISHED)
    mqtt.publish(topic, "kept", retain=True)
    assert (plain.receive().retain, as_published.receive().retain) == (False, True)


@pytest.mark.parametrize(("handling", "counts"), [(0, [1, 1]), (RETAINED_IF_NEW, [1, 0]), (NO_RETAINED, [0, 0])], ids=["0", "1", "2"])
def test_retain_handling_decides_which_subscribe_gets_retained_messages(mqtt, topic, handling, counts):
    mqtt.publish(topic, "kept", retain=True)
    client = mqtt.connect()
    for count in counts:
        client.subscribe(topic, options=1 | handling)
        assert payloads([client.receive() for _ in range(count)] + mqtt.received(client, topic)) == ["kept"] * count


@both_versions
def test_the_latest_retained_message_is_kept_until_an_empty_one_clears_it(mqtt, topic, version):
    publisher = mqtt.connect(version=version)
    for payload, retain in [("first", True), ("second", True), ("live", False)]:
        publisher.publish(topic, payload, retain=retain)
    subscriber = mqtt.subscriber(topic, version=version)
    assert subscriber.receive().payload == b"second"
    publisher.publish(topic, "", retain=True)
    assert payloads(mqtt.received(subscriber, topic)) == [""]
    assert mqtt.retained(topic, topic) == []


@pytest.mark.parametrize(("published", "granted"), [(0, 1), (1, 0), (1, 1), (2, 2)])
def test_a_retained_message_is_delivered_at_the_lower_qos(mqtt, topic, published, granted):
    watcher = mqtt.subscriber(topic)
    mqtt.publish(topic, "kept", published, retain=True)
    watcher.receive()
    message = mqtt.subscriber(topic, options=granted).receive()
    assert (message.qos, message.retain) == (min(published, granted), True)


@pytest.mark.parametrize("qos", [0, 1])
def test_many_retained_messages_all_arrive_within_the_window(mqtt, topic, qos):
    publisher, count = mqtt.connect(), 600
    for number in range(count):
        publisher.publish(f"{topic}/{number}", number, qos=int(number == count - 1 or qos and number % 50 == 0), retain=True)
    subscriber, received = mqtt.subscriber(f"{topic}/+", options=qos, receive_maximum=1), []
    while len(received) < count:
        received.append(subscriber.expect(PUBLISH))
        if received[-1].qos:
            subscriber.ping()
            assert not any(message.qos for message in subscriber.skipped)
            subscriber.acknowledge(received[-1])
    assert sorted(map(int, payloads(received))) == list(range(count))


def test_an_unacknowledged_retained_message_is_resent_after_a_reconnect(mqtt, topic):
    mqtt.publish(topic, "kept", retain=True)
    client = mqtt.resume(topic)
    client.subscribe(topic)
    first = client.expect(PUBLISH)
    client.disconnect()
    assert [(message.id, message.payload, message.dup) for message in mqtt.received(mqtt.resume(topic), topic)] == [
        (first.id, b"kept", True)
    ]


@both_versions
@pytest.mark.parametrize("qos", [0, 1])
def test_each_group_of_a_shared_subscription_gets_a_message_once(mqtt, topic, version, qos):
    members = [mqtt.subscriber(f"$share/one/{topic}/+", options=qos, version=version) for _ in range(2)]
    alone, publisher = mqtt.subscriber(f"$share/two/{topic}/+", options=qos, version=version), mqtt.connect()
    for payload in [*range(8), *[MARKER] * 8]:
        publisher.publish(f"{topic}/a", payload)
    shares = [payloads(member.until_marker()) for member in members]
    assert all(shares) and sorted(shares[0] + shares[1]) == payloads(alone.until_marker()) == list("01234567")


def test_a_shared_subscription_gets_no_retained_messages(mqtt, topic):
    mqtt.publish(topic, "kept", retain=True)
    assert payloads(mqtt.received(mqtt.subscriber(f"$share/g/{topic}"), topic)) == []


def test_the_remaining_member_of_a_shared_subscription_gets_every_message(mqtt, topic):
    unsubscribing, disconnecting, staying = (mqtt.subscriber(f"$share/g/{topic}") for _ in range(3))
    assert unsubscribing.unsubscribe(f"$share/g/{topic}") == [0]
    disconnecting.disconnect()
    for number in range(4):
        mqtt.publish(topic, number)
    assert sorted(payloads(staying.receive() for _ in range(4))) == list("0123")


def test_a_shared_subscription_lasts_as_long_as_a_session_has_it(mqtt, topic):
    name = f"$share/g/{topic}"
    mqtt.subscriber(name, client_id=topic, session_expiry=3600).disconnect()
    mqtt.publish(topic, "kept")
    client = mqtt.resume(topic)
    assert client.receive().payload == b"kept"
    client.unsubscribe(name)
    mqtt.publish(topic, "lost")
    assert mqtt.received(mqtt.subscriber(name), topic) == []


def test_no_local_on_a_shared_subscription_is_a_protocol_error(mqtt, topic):
    with pytest.raises(ConnectionError, match="code=130"):
        mqtt.connect().subscribe(f"$share/g/{topic}", options=1 | NO_LOCAL)
