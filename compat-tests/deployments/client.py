"""An application that publishes numbered messages throughout a test, and checks at the end that every confirmed one has arrived."""

import itertools
import threading
import time

import pika
from pika.exceptions import AMQPError

from machines import until

USER, PASSWORD, QUEUE = "admin", "change-me", "orders"


class Client:
    def __init__(self, addresses):
        self.addresses, self.confirmed, self.is_stopping = itertools.cycle(addresses), set(), False
        self.thread = threading.Thread(target=self.publish, daemon=True)
        self.thread.start()
        self.await_confirms()

    def connect(self):
        (host, port), credentials = next(self.addresses), pika.PlainCredentials(USER, PASSWORD)
        parameters = pika.ConnectionParameters(host, port, "/", credentials, heartbeat=5, socket_timeout=2, blocked_connection_timeout=5)
        return pika.BlockingConnection(parameters)

    def publish(self):
        """Each connection goes to the next address and is brief, so that every node gets messages."""
        numbers = itertools.count()
        while not self.is_stopping:
            try:
                with self.connect() as connection:
                    channel = connection.channel()
                    channel.queue_declare(QUEUE, durable=True)
                    channel.confirm_delivery()
                    for number in itertools.islice(numbers, 5):
                        channel.basic_publish("", QUEUE, str(number), pika.BasicProperties(delivery_mode=2), mandatory=True)
                        self.confirmed.add(number)
            except AMQPError, OSError:
                pass
            time.sleep(0.1)

    def await_confirms(self):
        count = len(self.confirmed) + 30
        until(lambda: len(self.confirmed) >= count, "messages are confirmed")

    def check(self):
        self.await_confirms()
        self.is_stopping = True
        self.thread.join(60)
        missing = set(self.confirmed)
        with self.connect() as connection:
            for method, _, body in connection.channel().consume(QUEUE, auto_ack=True, inactivity_timeout=30):
                assert method, f"{len(missing)} of {len(self.confirmed)} confirmed messages are lost: {sorted(missing)[:20]}"
                missing.discard(int(body))
                if not missing:
                    break
