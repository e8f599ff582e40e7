"""One message crosses from each protocol to each protocol with its body, content type, correlation ID and an application header.

Most senders publish to a topic. Those of the stream protocol and of SQS name a queue, and a shovel connects that queue to the topic if the
receiver cannot read it.
"""

import io
import itertools

import pika
import pytest

import amqp10_wire
from amqp10_types import APPLICATION_PROPERTIES, DATA, Composite, Described, decode
from mqtt_wire import Clients
from nodes import RabbitMQ
from stomp_fixtures import StompClients
from stomp_wire import TcpStream
from stream_wire import sized
from test_conversion import queue_url, sqs

pytest_plugins = ["stream_fixtures"]

BODY, CONTENT_TYPE, CORRELATION_ID, TENANT = "grüße".encode(), "text/plain", "c1", "a"
AMQP_10_MESSAGE = amqp10_wire.message(BODY, application={"tenant": TENANT}, content_type=CONTENT_TYPE, correlation_id=CORRELATION_ID)


class Protocol:
    """`send` publishes to the topic `name`, or else to `queue`. `listen` returns a function that waits for the message's four values."""

    def __init__(self, clients):
        self.clients, self.node, self.name, self.enter = clients, clients.node, clients.name, clients.stack.enter_context


class Amqp091(Protocol):
    def send(self, queue):
        properties = pika.BasicProperties(CONTENT_TYPE, headers={"tenant": TENANT}, correlation_id=CORRELATION_ID)
        self.clients.amqp().basic_publish("amq.topic", self.name, BODY, properties)

    def listen(self, is_stream):
        def receive():
            channel, arguments = self.clients.amqp(), {"x-stream-offset": "first"} if is_stream else None
            channel.basic_qos(prefetch_count=1)
            _, properties, body = next(channel.consume(self.name, arguments=arguments, inactivity_timeout=self.clients.timeout))
            return body, properties.content_type, properties.correlation_id, properties.headers.get("tenant")

        return receive


def amqp_10_values(encoded):
    stream, sections = io.BytesIO(encoded), {"properties": Composite("properties")}
    while stream.tell() < len(encoded):
        section = decode(stream)
        sections |= {section.kind: section} if isinstance(section, Composite) else {section.descriptor: section.value}
    properties = sections["properties"]
    return sections[DATA], properties.content_type, properties.correlation_id, sections.get(APPLICATION_PROPERTIES, {}).get("tenant")


class Amqp10(Protocol):
    def session(self):
        connection = self.enter(amqp10_wire.Connection(TcpStream(self.node.port)))
        assert connection.authenticate() == 0
        return connection.open().session()

    def send(self, queue):
        self.session().sender(f"/exchanges/amq.topic/{self.name}").fill([AMQP_10_MESSAGE])

    def listen(self, is_stream):
        source = {"filter": {"offset": Described("rabbitmq:stream-offset-spec", "first")}} if is_stream else None
        return lambda: amqp_10_values(self.session().receiver(f"/queues/{self.name}", source).get().raw)


class Stream(Protocol):
    def send(self, queue):
        self.clients.connect().publisher(queue).publish_entries([(1, sized(AMQP_10_MESSAGE))])

    def listen(self, is_stream):
        return lambda: amqp_10_values(self.clients.subscribe().chunk().records[0])


class Mqtt(Protocol):
    def send(self, queue):
        properties = {"content_type": CONTENT_TYPE, "correlation_data": CORRELATION_ID, "user_properties": [("tenant", TENANT)]}
        self.enter(Clients(self.node)).publish(self.name, BODY, **properties)

    def listen(self, is_stream):
        subscriber = self.enter(Clients(self.node)).subscriber(self.name)

        def receive():
            body, values = (message := subscriber.receive()).payload, message.properties
            return body, values.get("content_type"), values.get("correlation_data"), dict(values.get("user_properties", [])).get("tenant")

        return receive


class Stomp(Protocol):
    def send(self, queue):
        headers = {"content-type": CONTENT_TYPE, "correlation-id": CORRELATION_ID, "tenant": TENANT}
        self.enter(StompClients(self.node)).connect().publish(f"/topic/{self.name}", BODY, headers=headers)

    def listen(self, is_stream):
        def receive():
            headers = {"ack": "client", "prefetch-count": 1} | ({"x-stream-offset": "first"} if is_stream else {})
            message = self.enter(StompClients(self.node)).connect().subscribe(f"/amq/queue/{self.name}", headers).message()
            return message.body, *map(message.headers.get, ["content-type", "correlation-id", "tenant"])

        return receive


class Sqs(Protocol):
    """SQS has no content type and no correlation ID, but a receiver may ask for those of other protocols as attributes."""

    ATTRIBUTES = ("amqp.content-type", "amqp.correlation-id", "tenant")

    def send(self, queue):
        attributes = {"tenant": {"DataType": "String", "StringValue": TENANT}}
        assert sqs(self.node, "SendMessage", QueueUrl=queue_url(self.node, queue), MessageBody=BODY.decode(), MessageAttributes=attributes)

    def listen(self, is_stream):
        def receive():
            request = {"QueueUrl": queue_url(self.node, self.name), "MessageAttributeNames": self.ATTRIBUTES, "WaitTimeSeconds": 5}
            [message] = self.clients.wait_for(lambda: sqs(self.node, "ReceiveMessage", **request).get("Messages"), "a message")
            return message["Body"].encode(), *(message["MessageAttributes"].get(key, {}).get("StringValue") for key in self.ATTRIBUTES)

        return receive


PROTOCOLS = [Amqp091, Amqp10, Stream, Mqtt, Stomp, Sqs]
NEED_SHOVEL = [(Stream, Mqtt), (Stream, Sqs), (Sqs, Mqtt), (Sqs, Stream)]


def declare(channel, name, is_stream):
    channel.queue_declare(name, durable=True, arguments={"x-queue-type": "stream" if is_stream else "classic"})


@pytest.mark.parametrize(("source", "target"), list(itertools.product(PROTOCOLS, PROTOCOLS)), ids=lambda kind: kind.__name__.lower())
def test_a_message_keeps_the_values_that_both_protocols_have(streams, source, target):
    channel, name, needs_shovel = streams.amqp(), streams.name, (source, target) in NEED_SHOVEL
    if isinstance(streams.node, RabbitMQ) and (needs_shovel or Sqs in (source, target)):
        pytest.skip("RabbitMQ has no SQS, and this node has no shovel plugin")
    queue, is_stream = f"{name}-source" if needs_shovel else name, target is Stream or (source is Stream and not needs_shovel)
    declare(channel, name, is_stream)
    channel.queue_bind(name, "amq.topic", name)
    receive = target(streams).listen(is_stream)
    if needs_shovel:
        declare(channel, queue, source is Stream)
        shovel = {"src-uri": "amqp://", "src-queue": queue, "dest-uri": "amqp://", "dest-exchange": "amq.topic", "dest-exchange-key": name}
        shovel |= {"src-consumer-args": {"x-stream-offset": "first"}} if source is Stream else {}
        streams.node.api("PUT", f"parameters/shovel/%2F/{name}", {"value": shovel})
        streams.stack.callback(streams.node.api, "DELETE", f"parameters/shovel/%2F/{name}")
    source(streams).send(queue)
    correlation_id = CORRELATION_ID.encode() if target is Mqtt else CORRELATION_ID
    assert receive() == ((BODY, None, None, TENANT) if source is Sqs else (BODY, CONTENT_TYPE, correlation_id, TENANT))
