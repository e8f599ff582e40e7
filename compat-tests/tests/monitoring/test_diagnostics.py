"""The head message's timestamp, and reports of settings that have no effect."""

import urllib.request

import pika

from brokers import GUEST
from nodes import Leveret
from processes import DEADLINE, wait_for


def test_head_timestamp_includes_an_unacknowledged_message(node, topic):
    def wait_for_timestamp(expected):
        wait_for(lambda: node.api("GET", f"queues/%2F/{topic}")["head_message_timestamp"] == expected, f"the timestamp {expected}")

    channel = node.channel(*GUEST)
    channel.queue_declare(topic, durable=True)
    for timestamp in [1000, 2000]:
        channel.basic_publish("", topic, b"", pika.BasicProperties(timestamp=timestamp))
    first = channel.basic_get(topic)[0]
    wait_for_timestamp(1000)
    channel.basic_ack(first.delivery_tag)
    wait_for_timestamp(2000)
    with urllib.request.urlopen(f"http://127.0.0.1:{node.metrics_port}/metrics/per-object", timeout=DEADLINE) as response:
        assert f'rabbitmq_queue_head_message_timestamp{{vhost="/",queue="{topic}"}} 2000' in response.read().decode()
    channel.queue_purge(topic)
    wait_for_timestamp(None)
    channel.connection.close()


def test_unknown_arguments_and_stream_keys_are_reported(tmp_path):
    with Leveret(tmp_path, {"stream.hartbeat": 5}).start() as node:
        channel = node.channel(*GUEST)
        channel.queue_declare("orders", durable=True, arguments={"x-mesage-ttl": 5, "x-max-length": 5, "team": "shop"})
        channel.exchange_declare("events", arguments={"x-delayed-type": "topic"})
        names = ["`stream.hartbeat`", "`x-mesage-ttl`", "`x-delayed-type`"]
        wait_for(lambda: all(name in node.log() for name in names), "the warnings")
        report = node.cli("doctor")[1]
        assert [name for name in [*names, "`x-max-length`", "`team`"] if name in report] == names


def test_empty_definitions_file_gets_a_warning(tmp_path):
    (tmp_path / "empty.json").write_text("\n")
    with Leveret(tmp_path, {"load_definitions": tmp_path / "empty.json"}).start() as node:
        assert "no users" in node.log() and "no users" in node.cli("config", "check", node.config)[1]


def test_a_node_without_an_sqs_listener_does_not_suggest_an_access_key(tmp_path):
    with Leveret(tmp_path).start() as node:
        wait_for(lambda: "Server startup complete" in node.log(), "the end of the startup")
        assert "first access key" not in node.log()
