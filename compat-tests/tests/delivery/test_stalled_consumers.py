"""Consumers that do not read use a bounded amount of memory, delay no other consumer, and still get their messages intact."""

import contextlib
import os
import random
import socket
import time
from pathlib import Path

import pika
import pytest

from brokers import GUEST
from nodes import Leveret, peak_mib
from processes import DEADLINE, wait_for

pytestmark = pytest.mark.long

MIB = 2**20
LIMIT_MIB = int(os.environ.get("COMPAT_MEMORY_MIB", "256"))
CONSUMERS = int(os.environ.get("COMPAT_STALLED_CONSUMERS", "100"))
# More than the buffers of a socket hold.
BACKLOG_BYTES = 12 * MIB


def output_files(node) -> list[Path]:
    return list((node.directory / "data" / "unsent").glob("*"))


class Consumer:
    """Reads from its socket only during `receive`."""

    def __init__(self, node, queue, auto_ack):
        self.channel, self.bodies = node.connect(*GUEST).channel(), []
        self.channel.basic_consume(queue, lambda _channel, _method, _properties, body: self.bodies.append(body), auto_ack=auto_ack)

    def receive(self, count):
        deadline = time.monotonic() + DEADLINE
        while len(self.bodies) < count:
            assert time.monotonic() < deadline, f"{len(self.bodies)} of {count} messages have arrived"
            self.channel.connection.process_data_events(1)
        bodies, self.bodies = self.bodies, []
        return bodies


def stall_until_disconnected(node, queues):
    """Returns the consumers that have started. The node may disconnect one before it has read `consume-ok`."""
    consumers = []
    for queue in queues:
        with contextlib.suppress(pika.exceptions.StreamLostError):
            consumers.append(Consumer(node, queue, False))
    return consumers


def declare_queues(channel, count, durable=True):
    queues = [f"copy-{number}" for number in range(count)]
    for queue in queues:
        channel.queue_declare(queue, durable=durable)
        channel.queue_bind(queue, "amq.fanout")
    return queues


@pytest.mark.parametrize(
    ("size", "auto_ack", "durable", "has_backlog"),
    [(4 * MIB, False, True, True), (4 * MIB, True, True, False), (4 * MIB, True, False, False), (32 * 1024, False, True, True)],
)
def test_stalled_consumers_stay_within_the_memory_limit(tmp_path, size, auto_ack, durable, has_backlog):
    bodies = [random.randbytes(size) for _ in range(BACKLOG_BYTES // size)]
    with Leveret(tmp_path, {"total_memory_available_override_value": f"{LIMIT_MIB}MiB"}).start() as node:
        channel = node.channel(*GUEST)
        reading, *queues = declare_queues(channel, CONSUMERS + 1, durable)
        stalled = [] if has_backlog else [Consumer(node, queue, auto_ack) for queue in queues]
        for body in bodies:
            channel.basic_publish("amq.fanout", "", body)
        stalled = stalled or [Consumer(node, queue, auto_ack) for queue in queues]

        assert Consumer(node, reading, auto_ack).receive(len(bodies)) == bodies
        wait_for(lambda: output_files(node), "output to move to a file")
        for consumer in stalled[:10]:
            assert consumer.receive(len(bodies)) == bodies
        print(f"peak memory: {peak_mib(node)} MiB, with {len(output_files(node))} files")
        assert peak_mib(node) < LIMIT_MIB
        assert "memory resource limit alarm set" not in node.log()


def test_a_buffer_that_was_sent_in_part_counts_with_its_whole_size(tmp_path):
    """STOMP copies a whole message into its buffer, and the socket takes most of it."""
    with Leveret(tmp_path, {"total_memory_available_override_value": f"{LIMIT_MIB}MiB"}).start() as node:
        channel, stalled = node.channel(*GUEST), []
        queues = declare_queues(channel, CONSUMERS)
        for _ in range(3):
            channel.basic_publish("amq.fanout", "", random.randbytes(4 * MIB))
        for queue in queues:
            stalled.append(socket.create_connection(("127.0.0.1", node.ports["stomp"]), DEADLINE))
            stalled[-1].sendall(f"CONNECT\nlogin:guest\npasscode:guest\n\n\0SUBSCRIBE\ndestination:/amq/queue/{queue}\n\n\0".encode())
        wait_for(lambda: all(b"MESSAGE" in client.recv(4096, socket.MSG_PEEK) for client in stalled), "all deliveries to begin")
        assert peak_mib(node) < LIMIT_MIB * 3 // 4


def test_without_disk_space_only_the_stalled_consumers_beyond_the_limit_are_disconnected(tmp_path):
    body, refusal = random.randbytes(BACKLOG_BYTES), "the node has no room to keep them"
    with Leveret(tmp_path, {"total_memory_available_override_value": "256MiB"}).start() as node:
        channel = node.channel(*GUEST)
        patient, reading, *queues = declare_queues(channel, 12)
        for _ in range(2):
            channel.basic_publish("amq.fanout", "", body)
        assert node.cli("ctl", "set_disk_free_limit", "1000000GB")[0] == 0
        slow = Consumer(node, patient, False)
        assert Consumer(node, reading, False).receive(2) == [body] * 2
        assert slow.receive(2) == [body] * 2 and refusal not in node.log()

        _stalled = stall_until_disconnected(node, queues)
        wait_for(lambda: refusal in node.log(), "a consumer to be disconnected")
        assert not output_files(node)


def test_a_disconnected_consumer_frees_its_output_at_once(tmp_path):
    with Leveret(tmp_path, {"total_memory_available_override_value": "427MiB"}).start() as node:
        channel = node.channel(*GUEST)
        queues = declare_queues(channel, 60)
        channel.basic_publish("amq.fanout", "", random.randbytes(BACKLOG_BYTES))
        assert node.cli("ctl", "set_disk_free_limit", "1000000GB")[0] == 0
        _stalled = stall_until_disconnected(node, queues)
        wait_for(lambda: node.log().count("the node has no room to keep them") >= 45, "most consumers to be disconnected")
        assert peak_mib(node) < 427


def test_stream_consumers_that_only_withhold_credit_stay_connected(start_streams):
    streams = start_streams({"total_memory_available_override_value": "427MiB"})
    publisher = streams.create()
    for _ in range(6):
        publisher.publish(*[b"x" * 1000] * 900)
    clients = [streams.connect() for _ in range(40)]
    for client in clients:
        for subscription in range(12):
            client.subscribe(streams.name, credit=1, subscription=subscription).chunk(subscription)
    # A client counts as stalled after one second.
    time.sleep(3)
    for client in clients:
        client.sync()
