"""The Java and JavaScript stream clients reach three nodes only through HAProxy, while one node after another is killed or stopped.

Each node advertises its own port, so a client reconnects until HAProxy gives it the node that it wants. `haproxy` must be on the path.
"""

import collections
import contextlib
import functools
import signal
import threading
import time

import pytest

from nodes import REPEATED_KILLS, cluster, is_replicated
from processes import DEADLINE, Server, free_port, wait_for
from stock_applications import JAVASCRIPT, Application, build, java
from stream_cluster import name_of, placement

pytestmark = pytest.mark.peers

CLIENTS = {"java": [*java("Stream"), "balanced"], "javascript": [*JAVASCRIPT, "balanced"]}
STREAM = "balanced"
PUBLISH_INTERVAL = 0.005
CONFIGURATION = """
global
    maxconn 400
    log stdout format raw daemon
listen streams
    bind 127.0.0.1:{port}
    mode tcp
    log global
    option tcplog
    option log-health-checks
    option redispatch 1
    balance roundrobin
    timeout connect 5s
    timeout client 10m
    timeout server 10m
"""


class HaProxy(Server):
    def start(self, nodes):
        self.port, file = free_port(), self.directory / "haproxy.cfg"
        servers = [f"    server node{number} 127.0.0.1:{node.ports['stream']} check inter 500ms\n" for number, node in enumerate(nodes)]
        file.write_text(CONFIGURATION.format(port=self.port) + "".join(servers))
        return self.launch(["haproxy", "-db", "-f", file], "Health check")


class Load(contextlib.AbstractContextManager):
    """Makes an application publish rising numbers at a steady rate."""

    def __init__(self, application):
        self.application, self.sent, self.stopped = application, 0, threading.Event()
        threading.Thread(target=self.publish, daemon=True).start()

    def publish(self):
        while not self.stopped.wait(PUBLISH_INTERVAL):
            self.sent += 1
            self.application.publish(self.sent)

    def wait_for_progress(self, occasion):
        """Waits until messages that are not yet published have been confirmed and received."""
        target, start = self.sent + 100, time.monotonic()
        for kind in ["confirmed", "received"]:
            wait_for(functools.partial(self.has_reached, kind, target), f"messages to be {kind} after {occasion}")
        print(f"Messages flow {time.monotonic() - start:.1f} s after {occasion}.")

    def has_reached(self, kind, target):
        return self.application.has_seen("ready") and max(numbers(self.application, kind), default=0) >= target

    def __exit__(self, *_):
        self.stopped.set()
        print(collections.Counter(event for event in self.application.events if not event.startswith(("confirmed", "received"))))


def numbers(application, kind):
    return {int(event.split()[1]) for event in application.events if event.startswith(kind)}


@pytest.mark.parametrize("signal_name", ["SIGKILL", "SIGTERM"])
@pytest.mark.parametrize("client", CLIENTS)
def test_a_client_recovers_behind_haproxy_and_loses_no_confirmed_message(tmp_path, client, signal_name):
    build()
    with cluster(tmp_path, 3) as nodes, HaProxy(tmp_path / "haproxy").start(nodes) as proxy:
        nodes[0].api("PUT", f"queues/%2F/{STREAM}", {"durable": True, "arguments": {"x-queue-type": "stream"}})
        with Application(tmp_path, CLIENTS[client], proxy.port, STREAM) as application:
            with Load(application) as load:
                load.wait_for_progress("the start")
                for number in range(REPEATED_KILLS):
                    # The stream's leader goes down first, and then every node in turn.
                    victim = nodes[number % 3] if number else placement(nodes, STREAM)[0]
                    victim.process.send_signal(signal.Signals[signal_name])
                    victim.process.wait(DEADLINE)
                    load.wait_for_progress(f"{signal_name} to {name_of(victim)}")
                    victim.start()
                    wait_for(functools.partial(is_replicated, victim, 3), "the node to rejoin")
                    load.wait_for_progress(f"the restart of {name_of(victim)}")
            confirmed = numbers(application, "confirmed")
            wait_for(lambda: confirmed <= numbers(application, "received"), "the consumer to receive every confirmed message")
        with Application(proxy.directory, CLIENTS[client], proxy.port, STREAM) as reader:
            wait_for(lambda: confirmed <= numbers(reader, "received"), "a new consumer to receive every confirmed message")
        print(f"{len(confirmed)} of {load.sent} messages were confirmed.")
