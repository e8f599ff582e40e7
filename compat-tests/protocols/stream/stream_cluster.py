"""A cluster's replicas, a load balancer, and clients of the stream protocol that outlive their node."""

import contextlib
import itertools
import json
import selectors
import socket
import threading

from processes import free_port, wait_for
from stream_wire import FIRST, Code, StreamClient, at_offset, batch, entry

UNCONFIRMED_MAX = 15


def status_of(node):
    return json.loads(node.cli("cluster", "status", "--json")[1])


def name_of(node):
    return node.environment["RABBITMQ_NODENAME"]


def placement(nodes, stream):
    """Returns the stream's leader, its other members, and the nodes without a replica."""
    row = wait_for(lambda: (row := nodes[0].request("GET", f"queues/%2F/{stream}")[1]).get("leader") and row, "the stream's leader")
    [leader] = [node for node in nodes if name_of(node) == row["leader"]]
    followers = [node for node in nodes if name_of(node) in row["members"] and node is not leader]
    return leader, followers, [node for node in nodes if name_of(node) not in row["members"]]


def readable(sockets, timeout=None):
    """Returns the sockets that have input. Unlike `select.select`, it accepts descriptors above 1023."""
    with selectors.PollSelector() as selector:
        for one in sockets:
            selector.register(one, selectors.EVENT_READ)
        return [key.fileobj for key, _ in selector.select(timeout)]


def relay(client, server):
    """Copies bytes in both directions until one side closes."""
    while True:
        for source in readable([client, server]):
            if not (data := source.recv(65_536)):
                return
            (server if source is client else client).sendall(data)


class LoadBalancer:
    """Forwards each connection to the next of `targets` that accepts it. `used` has the ports that got a connection."""

    def __init__(self):
        self.port, self.targets, self.used, self.turns = free_port(), [], set(), itertools.count()
        self.listener = socket.create_server(("127.0.0.1", self.port))
        threading.Thread(target=self.accept, daemon=True).start()

    def close(self):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.forward, args=self.listener.accept()[:1], daemon=True).start()

    def connect(self):
        for _ in self.targets:
            port = self.targets[next(self.turns) % len(self.targets)]
            with contextlib.suppress(ConnectionError):
                server = socket.create_connection(("127.0.0.1", port))
                self.used.add(port)
                return server
        raise ConnectionRefusedError

    def forward(self, client):
        with client, contextlib.suppress(OSError), self.connect() as server:
            relay(client, server)


class ReconnectingClient(threading.Thread):
    """Runs `work` on one node after another until it returns. Any error but a lost connection becomes `failure`."""

    def __init__(self, nodes, stream):
        super().__init__(daemon=True)
        self.nodes, self.stream, self.node, self.connections, self.failure, self.is_stopped = nodes, stream, nodes[0], 0, None, False

    def run(self):
        try:
            for node in itertools.takewhile(lambda _: not self.is_stopped, itertools.cycle(self.nodes)):
                self.node = node
                with contextlib.suppress(ConnectionError), StreamClient(node.ports["stream"]) as client:
                    client.connect()
                    self.connections += 1
                    return self.work(client)
        except Exception as error:
            self.failure = error


def bodies_of(number):
    """Every third entry is a batch."""
    return [b"%d.%d" % (number, index) for index in range(1 if number % 3 else 4)]


class NamedPublisher(ReconnectingClient):
    """Publishes the IDs from 0 on, and sends the unconfirmed ones again on each connection. `confirmed` counts the confirmed IDs."""

    sent = confirmed = resent = 0
    is_finishing = False

    def work(self, client):
        def send(numbers):
            client.send_entries([(one, entry(*bodies_of(one)) if one % 3 else batch(bodies_of(one), "gzip")) for one in numbers])

        client.publisher(self.stream, "writer")
        self.resent += self.sent - self.confirmed
        send(range(self.confirmed, self.sent))
        while not self.is_stopped and not (self.is_finishing and self.confirmed == self.sent):
            while not self.is_finishing and self.sent - self.confirmed < UNCONFIRMED_MAX:
                self.sent += 5
                send(range(self.sent - 5, self.sent))
            for outcome in client.next_outcomes():
                assert outcome == (self.confirmed, Code.OK), f"{outcome} arrived instead of the confirm of {self.confirmed}"
                self.confirmed += 1


class ResumingReader(ReconnectingClient):
    """Reads until the body `end`, and resumes behind its last offset on each connection."""

    def __init__(self, nodes, stream):
        super().__init__(nodes, stream)
        self.messages = []

    def work(self, client):
        client.subscribe(self.stream, at_offset(self.messages[-1][0] + 1) if self.messages else FIRST, credit=2)
        while not self.is_stopped and not (self.messages and self.messages[-1][1] == b"end"):
            self.messages += client.chunk().messages()
            client.credit()
