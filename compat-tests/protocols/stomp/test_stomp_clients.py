"""Stock clients: stomp.py, and Spring's broker relay. stomp.js is tested in a browser, in `compat-tests/page`."""

import os
import queue as queues
import shutil
import subprocess
from pathlib import Path

import pytest
import stomp as stomp_py

from processes import DEADLINE

pytest_plugins = ["stomp_fixtures"]

CONNECTIONS = {
    "1.0": (stomp_py.Connection10, "stomp", {}),
    "1.1": (stomp_py.Connection11, "stomp", {}),
    "1.2": (stomp_py.Connection12, "stomp", {"vhost": "/"}),
    "websocket": (stomp_py.WSStompConnection, "web_stomp", {"vhost": "/", "ws_path": "/ws"}),
}


class Listener(stomp_py.ConnectionListener):
    def __init__(self):
        self.frames = queues.Queue()
        self.on_connected = self.on_message = self.on_error = self.frames.put

    def next(self):
        return self.frames.get(timeout=DEADLINE)


@pytest.mark.parametrize("kind", CONNECTIONS)
def test_stomp_py_sends_acknowledges_and_commits(stomp, queue, kind):
    (connection_class, port, options), listener = CONNECTIONS[kind], Listener()
    connection = connection_class([("127.0.0.1", stomp.node.ports[port])], **options)
    connection.set_listener("", listener)
    connection.connect("guest", "guest")
    try:
        assert listener.next().cmd == "CONNECTED"
        connection.subscribe(queue, id="1", ack="client-individual", headers={"prefetch-count": 1})
        for body, end in [("aborted", connection.abort), ("grüße", connection.commit)]:
            transaction = connection.begin()
            connection.send(queue, body, "text/plain", {"tenant": "a", "transaction": transaction})
            end(transaction)
        connection.send(queue, "last")
        first = listener.next()
        assert (first.body, first.headers["tenant"], first.headers["content-type"]) == ("grüße", "a", "text/plain")
        names = {"1.0": ["message-id"], "1.1": ["message-id", "subscription"]}.get(kind, ["ack"])
        connection.ack(*(first.headers[name] for name in names))
        assert listener.next().body == "last"
    finally:
        connection.disconnect()


@pytest.mark.long
def test_springs_broker_relay_serves_user_sessions_and_the_application(stomp, tmp_path):
    project = shutil.copytree(Path(__file__).with_name("clients") / "spring", tmp_path / "spring")
    environment = os.environ | {"STOMP_PORT": str(stomp.node.ports["stomp"])}
    done = subprocess.run(["mvn", "-B", "-ntp", "test"], cwd=project, env=environment, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0 and "Tests run: 1, Failures: 0, Errors: 0, Skipped: 0" in done.stdout, done.stdout + done.stderr
