"""The habits of applications on classic queues. Each function prepares its clients, and then yields after every step."""

import itertools
import random
from collections.abc import Callable, Generator

import pika

BODIES = [bytes(size) for size in (260, 300, 340)]
PERSISTENT = pika.BasicProperties(delivery_mode=2)
DELIVERY_TIMEOUT_S = 10

Steps = Generator[None]


def connect(uri: str) -> pika.BlockingConnection:
    return pika.BlockingConnection(pika.URLParameters(uri))


def connection_for_each_message(uris: list[str], queue: str) -> Steps:
    for uri in itertools.cycle(uris):
        with connect(uri) as connection:
            channel = connection.channel()
            channel.exchange_declare("requests", durable=True)
            channel.queue_declare(queue, durable=True, arguments={"x-queue-type": "classic"})
            channel.queue_bind(queue, "requests")
            channel.basic_publish("requests", queue, random.choice(BODIES), PERSISTENT)
        yield


def reply_queue_for_each_call(uris: list[str], queue: str) -> Steps:
    with connect(uris[0]) as server_connection, connect(uris[-1]) as client_connection:
        server, client = server_connection.channel(), client_connection.channel()
        server.basic_qos(prefetch_count=10)
        requests = server.consume(queue, inactivity_timeout=DELIVERY_TIMEOUT_S)
        while True:
            reply_to = str(client.queue_declare("", exclusive=True, auto_delete=True).method.queue)
            client.basic_publish("", queue, random.choice(BODIES), pika.BasicProperties(reply_to=reply_to))
            delivery, properties, body = next(requests)
            if not (delivery and delivery.delivery_tag and properties and isinstance(properties.reply_to, str) and body):
                raise SystemExit("a request is missing")
            server.basic_publish("", properties.reply_to, body)
            server.basic_ack(delivery.delivery_tag)
            if next(client.consume(reply_to, auto_ack=True, inactivity_timeout=DELIVERY_TIMEOUT_S))[2] != body:
                raise SystemExit("a reply is missing")
            client.cancel()
            yield


def consumer_for_each_receive(uris: list[str], queue: str) -> Steps:
    with connect(uris[0]) as connection:
        while True:
            with connection.channel() as channel:
                channel.basic_qos(prefetch_count=1)
                channel.basic_cancel(channel.basic_consume(queue, print))
            yield


HABITS: dict[str, Callable[[list[str], str], Steps]] = {
    "classic: connection": connection_for_each_message,
    "classic: reply queue": reply_queue_for_each_call,
    "classic: consumer": consumer_for_each_receive,
}
