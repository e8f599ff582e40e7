"""Each protocol names a message's group and key in its own way. The CMQ suite has the test for that protocol."""

import pika
import pytest

import amqp10_wire
from mqtt_wire import Clients
from stomp_fixtures import StompClients
from test_conversion import queue_url, sqs
from test_protocol_pairs import Amqp10

pytest_plugins = ["stream_fixtures"]


def amqp_091(clients, body, group, key):
    properties = pika.BasicProperties(headers={"x-group-id": group, "x-message-key": key})
    clients.amqp().basic_publish("amq.topic", clients.name, body, properties)


def amqp_10(clients, body, group, key):
    message = amqp10_wire.message(body.encode(), application={"x-message-key": key}, group_id=group)
    Amqp10(clients).session().sender(f"/queues/{clients.name}").fill([message])


def mqtt_5(clients, body, group, key):
    properties = [("x-group-id", group), ("x-message-key", key)]
    clients.stack.enter_context(Clients(clients.node)).publish(clients.name, body.encode(), user_properties=properties)


def stomp(clients, body, group, key):
    connection = clients.stack.enter_context(StompClients(clients.node)).connect()
    connection.publish(f"/topic/{clients.name}", body.encode(), headers={"x-group-id": group, "x-message-key": key})


def amazon_sqs(clients, body, group, key):
    attributes = {"x-message-key": {"DataType": "String", "StringValue": key}}
    url = queue_url(clients.node, clients.name)
    assert sqs(clients.node, "SendMessage", QueueUrl=url, MessageBody=body, MessageGroupId=group, MessageAttributes=attributes)


@pytest.mark.parametrize("send", [amqp_091, amqp_10, mqtt_5, stomp, amazon_sqs])
def test_a_protocols_group_and_key_take_effect(leveret_streams, send):
    channel, name = leveret_streams.amqp(), leveret_streams.name
    channel.queue_declare(name, durable=True, arguments={"x-max-in-flight-per-group": 1, "x-message-keys": "keep-first"})
    channel.queue_bind(name, "amq.topic", name)
    for body, group, key in [("first", "a", "1"), ("waits", "a", "2"), ("duplicate", "b", "1"), ("last", "b", "3")]:
        send(leveret_streams, body, group, key)
    assert list(iter(lambda: channel.basic_get(name)[2], None)) == [b"first", b"last"]
    assert channel.queue_declare(name, passive=True).method.message_count == 1
