"""Applications see the same events on Leveret as on RabbitMQ when something goes wrong, except as `unhappy_differences.py` allows.

All clients take a path together. If `UNHAPPY_RECORDS` names a directory, the events are saved there, and later runs reuse RabbitMQ's.
"""

import contextlib
import functools
import json
import os
import re
import subprocess
import time
from pathlib import Path
from urllib.parse import quote

import pytest

from nodes import Leveret, RabbitMQ
from processes import DEADLINE, wait_for
from stock_applications import JAVASCRIPT, PYTHON, Application, build, java
from unhappy_differences import without_accepted_differences

pytestmark = pytest.mark.peers

# A name begins with the client's listener.
CLIENTS = {
    "amqp10-proton": [*PYTHON, "proton"],
    "amqp10-rabbitmq-python": [*PYTHON, "rabbitmq"],
    "amqp10-rhea": [*JAVASCRIPT, "rhea"],
    "amqp10-qpid-jms": [*java("Amqp"), "jms"],
    "amqp10-rabbitmq-java": [*java("Amqp"), "rabbitmq"],
    "amqp10-go-amqp": ["./amqp10", "go-amqp"],
    "amqp10-rabbitmq-go": ["./amqp10", "rabbitmq"],
    "stream-python": [*PYTHON, "stream"],
    "stream-javascript": [*JAVASCRIPT, "stream"],
    "stream-java": [*java("Stream"), "stream"],
    "stream-go": ["./stream", "stream"],
    "mqtt-3-python": [*PYTHON, "mqtt3"],
    "mqtt-5-python": [*PYTHON, "mqtt5"],
    "mqtt-3-javascript": [*JAVASCRIPT, "mqtt3"],
    "mqtt-5-javascript": [*JAVASCRIPT, "mqtt5"],
    "mqtt-3-java": [*java("Mqtt3"), "mqtt3"],
    "mqtt-5-java": [*java("Mqtt5"), "mqtt5"],
    "stomp-python": [*PYTHON, "stomp"],
    "stomp-java": [*java("Stomp"), "stomp"],
    "web_stomp-javascript": [*JAVASCRIPT, "stomp"],
}
# A client may never react, so a step ends when no application has seen anything new for this long.
QUIET_SECONDS = 8
# The Java stream client waits several times for 5 seconds while it recovers.
RECOVERY_SECONDS = 18
# The command of each alarm, and the limits that raise and clear it.
MEMORY, DISK = ("set_vm_memory_high_watermark absolute", "1", "1000GB"), ("set_disk_free_limit", "100000GB", "1MB")
VARIABLE_TEXT = r"127\.0\.0\.1(:|', )\d+|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|0x[0-9a-f]{6,}"


class Run(contextlib.ExitStack):
    """The applications of one path on one node. `record` has each client's distinct events, with the step in which they occurred."""

    def __init__(self, node, name):
        super().__init__()
        self.node, self.name, self.applications, self.record = node, name, {}, {client: [] for client in CLIENTS}

    def launch(self, **login):
        for client, command in CLIENTS.items():
            port = self.node.ports.get(client.split("-")[0], self.node.port)
            self.applications[client] = self.enter_context(Application(self.node.directory, command, port, self.queue(client), **login))

    def queue(self, client):
        return f"{self.name}-{client}"

    def connect(self, queue_type="classic"):
        """Starts the applications, and waits until each has published and received a message."""
        for client in [client for client in CLIENTS if not client.startswith("mqtt")]:
            arguments = {"x-queue-type": "stream" if client.startswith("stream") else queue_type}
            self.node.api("PUT", f"queues/%2F/{self.queue(client)}", {"durable": True, "arguments": arguments})
        self.launch()
        self.publish("first")
        for client, application in self.applications.items():
            wait_for(functools.partial(application.has_seen, "confirmed first", "received first"), f"the first message of {client}")
        wait_for(self.has_no_unacknowledged_messages, "the acknowledgements")
        for application in self.applications.values():
            application.events.clear()

    def queues(self):
        return [queue for queue in self.node.api("GET", "queues") if self.name in queue["name"]]

    def has_no_unacknowledged_messages(self):
        return all(queue.get("messages_unacknowledged") == 0 for queue in self.queues() if queue["type"] != "stream")

    def publish(self, body):
        for application in self.applications.values():
            application.publish(body)

    def observe(self, step, quiet_seconds=QUIET_SECONDS):
        last_change = time.monotonic()

        def is_quiet():
            nonlocal last_change
            for client, application in self.applications.items():
                while application.events:
                    event = f"{step}: " + re.sub(VARIABLE_TEXT, "*", application.events.pop(0).replace(application.queue, "QUEUE"))
                    if event not in self.record[client]:
                        self.record[client].append(event)
                        last_change = time.monotonic()
            return time.monotonic() - last_change > quiet_seconds

        wait_for(is_quiet, "the applications to settle")

    def observe_and_publish(self, quiet_seconds=QUIET_SECONDS):
        self.observe("idle", quiet_seconds)
        self.publish("second")
        self.observe("publishing")


def refused_login(run, **login):
    run.launch(**login)
    # The Java applications are the slowest to start.
    slowest = [application for client, application in run.applications.items() if CLIENTS[client][0] == "java"]
    wait_for(lambda: all(application.events for application in slowest), "the Java applications to start")
    run.observe("login")


def deleted_queue(run, queue_type):
    run.connect(queue_type)
    for queue in run.queues():
        run.node.api("DELETE", f"queues/%2F/{queue['name']}")
    run.observe_and_publish()


def operator_close(run):
    run.connect()
    # RabbitMQ lists new connections late. Once it lists this one, it also lists the earlier ones.
    run.node.add_user("last", "last")
    with run.node.connect("last", "last"):
        wait_for(lambda: any(one.get("user") == "last" for one in run.node.api("GET", "connections")), "the connections to be listed")
    for connection in run.node.api("GET", "connections"):
        # A client may close its other connections when it loses one.
        assert run.node.request("DELETE", f"connections/{quote(connection['name'])}")[0] in (204, 404)
    run.observe_and_publish(RECOVERY_SECONDS)


def set_alarm(node, resource, is_raised):
    setter, raising, clearing = resource
    arguments = [*setter.split(), raising if is_raised else clearing]
    if isinstance(node, Leveret):
        command, environment = node.command("ctl", *arguments), node.environment
    else:
        programs = Path(os.environ["RABBITMQ_SERVER"]).parent
        command = [programs / "rabbitmqctl", "-n", node.api("GET", "overview")["node"], *arguments]
        environment = {"HOME": node.directory, "PATH": f"{programs}:{os.environ['PATH']}", "ERL_EPMD_PORT": node.epmd.args[-1]}
    subprocess.run(command, env=environment, check=True, capture_output=True, timeout=DEADLINE)
    wait_for(lambda: (node.request("GET", "health/checks/alarms")[0] == 503) == is_raised, "the alarm to change")


def alarm(run, resource):
    run.connect()
    set_alarm(run.node, resource, is_raised=True)
    try:
        # A broker may block a connection only after its first message.
        for body in ["second", "third"]:
            run.publish(body)
            run.observe("raised")
    finally:
        set_alarm(run.node, resource, is_raised=False)
    run.observe("cleared")


def node_stop(run):
    run.connect()
    run.node.process.terminate()
    run.node.process.wait(DEADLINE)
    run.observe_and_publish()


# The paths share a node, so the one that stops it comes last.
PATHS = {
    "wrong_vhost": functools.partial(refused_login, vhost="mistyped"),
    "wrong_password": functools.partial(refused_login, password="mistyped"),
    "deleted_classic_queue": functools.partial(deleted_queue, queue_type="classic"),
    "deleted_quorum_queue": functools.partial(deleted_queue, queue_type="quorum"),
    "operator_close": operator_close,
    "memory_alarm": functools.partial(alarm, resource=MEMORY),
    "disk_alarm": functools.partial(alarm, resource=DISK),
    "node_stop": node_stop,
}


@pytest.fixture(scope="module")
def node_of(tmp_path_factory):
    """Returns a broker's node, which starts at the first call."""
    build()
    settings = {"collect_statistics_interval": 500}
    with contextlib.ExitStack() as stack:
        yield functools.cache(lambda broker: stack.enter_context(broker(tmp_path_factory.mktemp(broker.__name__), settings).start()))


@pytest.fixture(scope="module", params=PATHS)
def path(request):
    return request.param


@pytest.fixture(scope="module")
def records(path, node_of, tmp_path_factory):
    """The records of RabbitMQ and Leveret."""
    directory = Path(os.environ.get("UNHAPPY_RECORDS") or tmp_path_factory.mktemp("records"))
    directory.mkdir(parents=True, exist_ok=True)
    files = {broker: directory / f"{path}-{broker.__name__}.json" for broker in [RabbitMQ, Leveret]}
    for broker, file in files.items():
        if broker is Leveret or not file.exists():
            with Run(node_of(broker), path) as run:
                PATHS[path](run)
            file.write_text(json.dumps(run.record, indent=2))
    return [json.loads(file.read_text()) for file in files.values()]


@pytest.mark.parametrize("client", CLIENTS)
def test_an_application_sees_the_same_on_both_brokers(path, records, client):
    rabbitmq, leveret = (without_accepted_differences(f"{path}-{client}", record[client]) for record in records)
    lines = [f"only RabbitMQ: {event}" for event in sorted(rabbitmq - leveret)]
    lines += [f"only Leveret:  {event}" for event in sorted(leveret - rabbitmq)]
    if lines:
        pytest.fail("\n".join(lines), pytrace=False)
