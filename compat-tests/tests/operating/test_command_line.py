"""`leveret get`, `peek` and `ctl purge_queue` with messages that need an explanation."""

import pika
import pytest

from brokers import GUEST
from nodes import Leveret
from processes import DEADLINE


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Leveret(tmp_path_factory.mktemp("node")).start() as started:
        yield started


@pytest.mark.parametrize("command", ["get", "peek"])
def test_a_queue_with_only_delayed_messages_does_not_look_empty(node, command):
    channel = node.channel(*GUEST)
    channel.queue_declare(command, durable=True)
    assert "delayed" not in node.cli(command, command)[1]
    channel.basic_publish("", command, b"later", pika.BasicProperties(headers={"x-delay": 3_600_000}))
    status, text = node.cli(command, command)
    assert status != 0 and "it has delayed messages" in text, text


def test_purge_queue_deletes_delayed_messages_only_on_request(node):
    channel = node.channel(*GUEST)
    channel.queue_declare("reminders", durable=True)
    for delay in [0, 0, 3_600_000]:
        channel.basic_publish("", "reminders", b"", pika.BasicProperties(headers={"x-delay": delay}))
    held = channel.basic_get("reminders")[0]
    status, text = node.cli("ctl", "purge_queue", "reminders")
    assert status == 0 and "add --delayed" in text, text
    assert "no ready messages; it has delayed messages" in node.cli("get", "reminders")[1]
    assert node.cli("ctl", "purge_queue", "--delayed", "reminders")[0] == 0
    status, text = node.cli("ctl", "purge_queue", "reminders")
    assert status == 0 and "delayed" not in text, text
    channel.basic_reject(held.delivery_tag)
    assert next(channel.consume("reminders", inactivity_timeout=DEADLINE))[0].redelivered


def test_peek_and_get_print_an_amqp_1_0_string_without_its_encoding(node):
    channel = node.channel(*GUEST)
    channel.queue_declare("strings", durable=True)
    for body in [b"\x00\x53\x77\xa1\x05short", b"\x00\x53\x77\xb1\x00\x00\x00\x04long"]:
        channel.basic_publish("", "strings", body, pika.BasicProperties(type="amqp-1.0"))
    assert node.cli("peek", "strings")[1].splitlines()[1::2] == ["short", "long"]
    assert [node.cli("get", "strings")[1].strip() for _ in range(2)] == ["short", "long"]
