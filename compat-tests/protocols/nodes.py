"""Leveret and RabbitMQ nodes with the listeners of all protocols."""

import contextlib
import json
import os
import re
import shutil
from pathlib import Path

import brokers
from processes import DEADLINE, free_port, wait_for

# How many nodes the long fault tests kill, one after the other.
REPEATED_KILLS = int(os.environ.get("COMPAT_PROTOCOL_KILLS", "4"))

LISTENER_KEYS = {
    "mqtt": "mqtt.listeners.tcp.default",
    "stomp": "stomp.listeners.tcp.default",
    "web_mqtt": "web_mqtt.tcp.listener",
    "web_stomp": "web_stomp.tcp.listener",
    "stream": "stream.listeners.tcp.default",
    "web_amqp": "web_amqp.tcp.listener",
}


class ProtocolListeners:
    """Gives a node its listeners. `ports` has their ports by the names in `LISTENER_KEYS`."""

    LISTENERS = tuple(LISTENER_KEYS)

    def __init__(self, directory, settings=None, advanced="[]."):
        self.ports = {name: free_port() for name in self.LISTENERS}
        listeners = {LISTENER_KEYS[name]: f"127.0.0.1:{port}" for name, port in self.ports.items()}
        listeners |= {"stream.advertised_host": "127.0.0.1"}
        timeouts = {"mqtt.login_timeout": DEADLINE * 1000, "stomp.login_timeout": DEADLINE * 1000}
        super().__init__(directory, listeners | timeouts | (settings or {}), advanced)


class Leveret(ProtocolListeners, brokers.Leveret):
    pass


class RabbitMQ(ProtocolListeners, brokers.RabbitMQ):
    PLUGINS = "management mqtt stomp web_mqtt web_stomp stream stream_management"
    # Only the commercial edition has AMQP 1.0 over WebSocket.
    LISTENERS = tuple(name for name in LISTENER_KEYS if name != "web_amqp")


def peak_mib(node) -> int:
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1]) // 1024


def copy_files(source, target):
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.sock"), dirs_exist_ok=True)


def is_replicated(node, size):
    """Returns whether there is a broker set for each node, and every set is on all of its members."""
    status = json.loads(node.cli("cluster", "status", "--json")[1])
    groups = {(replica["set"], replica["node"]): replica["group"] for replica in status["replicas"] if replica["applied"]}
    members = {one["id"]: one["members"] for one in status["sets"]} | {0: [one["id"] for one in status["nodes"]]}
    is_planned = len(status["sets"]) == size and all(len(ids) >= min(size, 3) for ids in members.values())
    return is_planned and all(groups.get((number, member)) == ids for number, ids in members.items() for member in ids)


@contextlib.contextmanager
def cluster(directory, size, settings=None):
    """Yields the nodes of a new cluster. `node.stop()` kills one, and `node.start()` starts it again."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(size)]
    with contextlib.ExitStack() as stack:
        nodes = []
        for number, address in enumerate(addresses):
            own = {"leveret.cluster.secret": "a secret for tests only", "leveret.cluster.listener": address}
            own |= {"leveret.cluster.join": addresses[0]} if number else {}
            node = Leveret(directory / f"node{number}", own | (settings or {}))
            node.environment["RABBITMQ_NODENAME"] = f"node{number}@localhost"
            nodes.append(stack.enter_context(node.start()))
        wait_for(lambda: is_replicated(nodes[0], size), "every broker set to have its replicas")
        # A new replica is a learner at first.
        is_dispensable = "health/checks/node-is-quorum-critical"
        wait_for(lambda: size < 3 or nodes[0].request("GET", is_dispensable)[0] == 200, "the replicas to become voters")
        yield nodes
