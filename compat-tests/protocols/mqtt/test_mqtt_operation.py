"""Leveret's MQTT settings, limits, commands, metrics, alarms and message trace."""

import contextlib
import http.client
import json

import pytest

from mqtt_wire import (
    MARKER,
    NO_RETAINED,
    PUBACK,
    PUBLISH,
    V5,
    V311,
    Clients,
    connect_packet,
    payloads,
    publish_packet,
    unique,
    variable,
    will,
)
from nodes import Leveret
from processes import DEADLINE, free_port, wait_for


@pytest.fixture
def start(tmp_path):
    """Starts a node with settings of its own, and returns its clients."""
    with contextlib.ExitStack() as stack:
        yield lambda settings=None: stack.enter_context(Clients(stack.enter_context(Leveret(tmp_path, settings).start())))


def metric(node, name, *labels):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", node.metrics_port, timeout=DEADLINE)) as client:
        client.request("GET", "/metrics")
        lines = client.getresponse().read().decode().splitlines()
    samples = [line for line in lines if line.startswith((f"{name} ", f"{name}{{")) and all(label in line for label in labels)]
    return sum(float(line.split()[-1]) for line in samples)


def output_of(node, *arguments):
    status, text = node.cli(*arguments)
    assert status == 0, text
    return text


def test_a_topic_or_filter_has_at_most_255_bytes(clients, topic):
    longest = topic.ljust(255, "x")
    client = clients.subscriber(longest)
    assert client.subscribe(longest + "x") == [0x8F]
    assert clients.received(client, longest) == []
    client.start_publish(longest + "x")
    assert client.close_reason() == 0x90


def test_the_properties_of_a_message_have_at_most_128_kib(clients, topic):
    client = clients.connect()
    client.start_publish(topic, user_properties=[("name", "x" * 50_000)] * 3)
    assert client.close_reason() == 0x95


def test_a_routing_key_that_is_no_valid_topic_is_made_one(clients, node, topic):
    subscriber, channel = clients.subscriber(f"{topic}/#"), node.channel("guest", "guest")
    with channel.connection:
        for word in [b"#", b"+", b"\0", b"\xff"]:
            channel.basic_publish("amq.topic", topic.encode() + b"." + word, b"")
    assert [message.topic for message in clients.received(subscriber, topic)] == [f"{topic}/{level}" for level in "___\ufffd"]


def test_a_stopping_node_tells_its_clients(start):
    clients = start()
    client = clients.connect()
    clients.broker.process.terminate()
    assert client.close_reason() == 0x8B


def test_a_shared_subscription_is_granted_at_most_qos_1(clients, topic):
    assert clients.connect().subscribe(f"$share/g/{topic}", options=2) == [1]


def test_the_message_of_a_lost_member_goes_to_another_member(clients, topic):
    lost = clients.subscriber(f"$share/g/{topic}")
    clients.publish(topic, "work")
    lost.expect(PUBLISH)
    other = clients.subscriber(f"$share/g/{topic}")
    lost.close()
    assert other.receive().payload == b"work"


def test_an_oversized_packet_is_refused_at_its_header(start, topic):
    clients = start({"mqtt.max_packet_size_authenticated": 1000, "mqtt.max_packet_size_unauthenticated": 100})
    client, refused = clients.connect(), clients.open()
    limit = client.connack.properties["maximum_packet_size"]
    assert limit == 1000
    assert client.publish(topic, "x" * (limit - 1 - len(publish_packet(V5, topic, qos=1)))) == 0x10
    client.send(b"\x30" + variable(1001))
    assert client.close_reason() == 0x95
    refused.send(connect_packet("x" * 101))
    assert all(packet.code for packet in refused.until_closed())


def test_a_client_that_sends_no_connect_is_closed(start):
    clients = start({"mqtt.login_timeout": 200})
    assert clients.open().until_closed() == []


@pytest.mark.parametrize("limit", [{"max_messages": 2}, {"max_size_bytes": 2900}], ids=["messages", "bytes"])
def test_a_message_beyond_the_retained_limit_is_only_routed(start, limit):
    clients = start({f"mqtt.retained_message_store.{key}": value for key, value in limit.items()})
    subscriber, publisher = clients.subscriber("+", options=1 | NO_RETAINED), clients.connect()
    for name, payload in [("a", "1"), ("b", "2"), ("c", "3"), ("b", "4"), ("a", ""), ("d", "5")]:
        assert publisher.publish(name, payload * 1000, retain=True) == 0
        assert subscriber.receive().topic == name
    assert [(message.topic, message.payload[:1]) for message in clients.retained("+", "m", 2)] == [("b", b"4"), ("d", b"5")]
    assert metric(clients.broker, "leveret_mqtt_retained_messages") == 2
    assert "not retained" in clients.broker.log()


def test_escaped_topics_keep_dots_and_asterisks_within_their_level(start):
    clients = start({"leveret.mqtt.escape_topics": "true"})
    expected = {"+": ["a.b", "*", "a%2Eb", "a"], "a/+": ["a/b"], "*": ["*"], "a.b": ["a.b"]}
    subscribers, publisher = {name: clients.subscriber(name, "m/m/m") for name in expected}, clients.connect()
    for name in ["a.b", "a/b", "*", "a%2Eb", "a"]:
        publisher.publish(name)
    publisher.publish("m/m/m", MARKER)
    assert {name: [message.topic for message in client.until_marker()] for name, client in subscribers.items()} == expected


def test_an_unauthorized_client_can_stay_connected(start):
    clients = start({"mqtt.disconnect_on_unauthorized": "false"})
    clients.broker.api("PUT", "topic-permissions/%2F/guest", {"exchange": "amq.topic", "write": "^yes", "read": "^yes"})
    client = clients.connect(session_expiry=3600)
    assert client.subscribe("no", "yes", "$share/g/no", "$share/g/yes/shared") == [0x87, 1, 0x87, 1]
    assert [client.publish("no", "refused", qos, retain=retain) for qos in (1, 2) for retain in (False, True)] == [0x87] * 4
    assert clients.connect(version=V311).publish("no", qos=2) == 0
    assert clients.received(client, "yes") == []
    assert metric(clients.broker, "leveret_mqtt_retained_messages") == 0


def test_the_port_selects_the_vhost_and_the_settings_select_the_exchange(start):
    port = free_port()
    clients = start({"mqtt.listeners.tcp.2": f"127.0.0.1:{port}", "mqtt.exchange": "devices", "mqtt.prefetch": 1})
    node = clients.broker
    node.api("PUT", "vhosts/plant")
    node.api("PUT", "permissions/plant/guest", dict.fromkeys(["configure", "write", "read"], ".*"))
    node.api("PUT", "exchanges/plant/devices", {"type": "topic"})
    node.api("PUT", "global-parameters/mqtt_port_to_vhost_mapping", {"value": {str(port): "plant"}})
    client = clients.subscriber("a/+", port=port)
    node.api(
        "POST", "exchanges/plant/devices/publish", {"routing_key": "a.b", "payload": "x", "payload_encoding": "string", "properties": {}}
    )
    assert client.receive().topic == "a/b"
    assert clients.connect().subscribe("a") == [0x80]


def test_deleting_a_vhost_deletes_its_sessions_and_retained_messages(start):
    clients = start()
    clients.resume("device", will=will("will", retain=True)).publish("a", "kept", retain=True)
    clients.broker.api("DELETE", "vhosts/%2F")
    assert [metric(clients.broker, f"leveret_mqtt_{name}") for name in ["sessions", "retained_messages", "retained_bytes"]] == [0, 0, 0]


def test_the_cli_lists_connections(clients, node):
    plain, web = unique(), unique()
    clients.resume(plain, V311)
    clients.connect(web, web=True)
    for command, client_id, other, protocol in [("mqtt", plain, web, "MQTT"), ("web_mqtt", web, plain, "Web MQTT")]:
        text = output_of(node, "ctl", f"list_{command}_connections")
        assert "client_id\tconn_name" in text and f"{client_id}\t127.0.0.1:" in text and other not in text
        columns = ["client_id", "user", "vhost", "clean_sess", "protocol"]
        rows = json.loads(output_of(node, "ctl", f"list_{command}_connections", *columns, "--formatter", "json"))
        [row] = [row for row in rows if row["client_id"] == client_id]
        assert (row["user"], row["vhost"], row["clean_sess"]) == ("guest", "/", client_id == web) and protocol in str(row["protocol"])
    assert f"port: {node.ports['mqtt']}, protocol: mqtt" in output_of(node, "diagnostics", "listeners")


def test_metrics_count_messages_by_protocol_version(start):
    clients = start()
    subscriber, publisher = clients.subscriber("a"), clients.connect(version=V311)
    publisher.publish("unheard", qos=0)
    for _ in range(3):
        publisher.publish("a", "text")
        subscriber.receive()
    expected = {("messages_received_total", "mqtt311"): 4, ("messages_confirmed_total", "mqtt311"): 3, ("publishers", "mqtt311"): 1}
    expected |= {("messages_unroutable_dropped_total", "mqtt311"): 1, ("messages_received_total", "amqp091"): 0}
    expected |= {("messages_delivered_total", "mqtt50"): 3, ("messages_acknowledged_total", "mqtt50"): 3, ("consumers", "mqtt50"): 1}
    for (name, protocol), value in expected.items():
        arguments = (clients.broker, f"rabbitmq_global_{name}", f'protocol="{protocol}"')
        wait_for(lambda arguments=arguments, value=value: metric(*arguments) == value, f"{name} of {protocol} to be {value}")
    assert metric(clients.broker, "leveret_mqtt_sessions") == 2
    assert metric(clients.broker, "rabbitmq_auth_attempts_succeeded_total", 'protocol="mqtt"') == 2


@pytest.mark.parametrize("retain", [False, True], ids=["live", "retained"])
def test_a_memory_alarm_blocks_publishers_but_not_subscribers(start, retain):
    clients = start()
    node, subscriber, publisher = clients.broker, clients.subscriber("a", receive_maximum=1), clients.connect("publisher")
    for payload in ["first", "second"]:
        publisher.publish("a", payload)
    output_of(node, "ctl", "set_vm_memory_high_watermark", "absolute", "1MiB")
    wait_for(lambda: node.request("GET", "health/checks/alarms")[0] == 503, "the alarm")
    publisher.start_publish("a", "blocked", retain=retain)
    wait_for(lambda: "blocked" in [one["state"] for one in node.api("GET", "connections")], "the publisher to be blocked")
    assert payloads([subscriber.receive(), subscriber.receive()]) == ["first", "second"]
    subscriber.ping()
    assert not subscriber.skipped and metric(node, "leveret_mqtt_retained_messages") == 0
    output_of(node, "ctl", "set_vm_memory_high_watermark", "0.9")
    assert publisher.expect(PUBACK).code == 0
    assert subscriber.receive().payload == b"blocked"


def test_a_subscriber_that_does_not_read_never_blocks_a_qos_0_publisher(clients, topic):
    stalled, publisher = clients.subscriber(topic, options=0), clients.connect()
    for _ in range(1500):
        publisher.publish(topic, b"x" * 20_000, qos=0)
    publisher.publish(topic, MARKER)
    assert 0 < len(stalled.until_marker()) < 1500


def test_the_trace_shows_the_history_of_an_mqtt_message(clients, node, topic):
    node.api("PUT", f"policies/%2F/{topic}", {"pattern": topic, "apply-to": "queues", "definition": {"trace": True}})
    subscriber = clients.subscriber(topic, client_id=topic, session_expiry=3600)
    clients.publish(topic, "traced", correlation_data=topic)
    subscriber.receive()

    def events():
        return [
            json.loads(line)["event"] for line in node.cli("trace", "--correlation-id", topic, "--json")[1].splitlines() if line[:1] == "{"
        ]

    wait_for(lambda: len(events()) >= 3, "three events")
    assert events() == ["published", "delivered", "acked"]
