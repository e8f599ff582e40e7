"""A publisher and a subscriber that keep their QoS 2 state across connections, as the standard requires of clients."""

import itertools
import random
import threading
import time

from mqtt_wire import DISCONNECT, PUBCOMP, PUBLISH, PUBREC, PUBREL, Client, Closed

WINDOW = 8
BACKLOG_MAX = 100


class RoamingClient(threading.Thread):
    """Resumes its session on a random node whenever its connection ends. `node` is the one that it is connected to."""

    def __init__(self, nodes, client_id, version):
        super().__init__(daemon=True)
        self.nodes, self.client_id, self.version = nodes, client_id, version
        self.node, self.client, self.connections, self.failure, self.is_stopped = None, None, 0, None, False

    def run(self):
        while not self.is_stopped and not self.failure:
            try:
                self.use(random.choice(self.nodes))
            except ConnectionError:
                time.sleep(0.02)
            except Exception as failure:
                self.failure = failure

    def use(self, node):
        self.client = Client(node.ports["mqtt"], self.version)
        try:
            connack = self.client.connect(self.client_id, clean=False, session_expiry=3600)
            if connack.code == 0:
                assert connack.session_present, f"the session of {self.client_id} is lost"
                self.node, self.connections = node, self.connections + 1
                self.exchange()
        finally:
            self.client.close()

    def read(self):
        if (packet := self.client.read()).kind == DISCONNECT:
            raise Closed(packet)
        return packet


class Publisher(RoamingClient):
    """Publishes 0, 1, 2 and so on until `is_finishing` is set, at a subscriber's pace. It reuses packet identifiers at once."""

    def __init__(self, nodes, client_id, version, topic, subscriber):
        super().__init__(nodes, client_id, version)
        self.topic, self.subscriber, self.count, self.resent, self.is_finishing = topic, subscriber, 0, 0, False
        # The number of each unfinished message by its packet identifier, or `None` after PUBREC.
        self.in_flight = {}

    def exchange(self):
        for packet_id, number in self.in_flight.items():
            self.resent += 1
            if number is None:
                self.client.answer(PUBREL, packet_id)
            else:
                self.client.start_publish(self.topic, number, 2, packet_id, dup=True)
        while not self.is_stopped:
            if not self.is_finishing and len(self.in_flight) < WINDOW and self.count < len(self.subscriber.numbers) + BACKLOG_MAX:
                packet_id = next(free for free in itertools.count(1) if free not in self.in_flight)
                self.in_flight[packet_id], self.count = self.count, self.count + 1
                self.client.start_publish(self.topic, self.count - 1, 2, packet_id)
            elif self.in_flight:
                self.handle(self.read())
            else:
                self.is_stopped |= self.is_finishing
                time.sleep(0.005)

    def handle(self, packet):
        if packet.kind == PUBREC:
            assert packet.code == 0, packet
            self.in_flight[packet.id] = None
            self.client.answer(PUBREL, packet.id)
        else:
            assert packet.kind == PUBCOMP and self.in_flight.pop(packet.id) is None, packet


class Subscriber(RoamingClient):
    """Accepts a message unless its packet identifier awaits PUBREL. It stops at the number -1."""

    def __init__(self, nodes, client_id, version):
        super().__init__(nodes, client_id, version)
        self.numbers, self.unreleased, self.repeats = [], set(), 0

    def exchange(self):
        while not self.is_stopped:
            packet = self.read()
            if packet.kind == PUBREL:
                self.unreleased.discard(packet.id)
                self.client.answer(PUBCOMP, packet.id)
                continue
            assert (packet.kind, packet.qos) == (PUBLISH, 2), packet
            if packet.id in self.unreleased:
                self.repeats += 1
            elif int(packet.payload) == -1:
                self.is_stopped = True
            else:
                self.numbers.append(int(packet.payload))
            self.unreleased.add(packet.id)
            self.client.answer(PUBREC, packet.id)
