"""Fixtures that run a test against Leveret and, under the marker `peers`, against RabbitMQ.

A test in `stomp_differences.DIFFERENCES` must fail against RabbitMQ, and every other test must pass.

Tests also import this module, so it has the marker PYTEST_DONT_REWRITE.
"""

import contextlib
import uuid
from urllib.parse import quote

import pytest

import nodes
from certificates import Authority
from processes import DEADLINE, free_port, wait_for
from stomp_differences import DIFFERENCES
from stomp_wire import StompClient, TcpStream, WebSocketStream

BROKERS = [pytest.param(nodes.Leveret, id="leveret"), pytest.param(nodes.RabbitMQ, id="rabbitmq", marks=pytest.mark.peers)]
ACCESS_KEY = "conversion"
# A known difference often shows as a frame that never arrives.
DIFFERENCE_DEADLINE = 3
ALL = dict.fromkeys(["configure", "write", "read"], ".*")


class StompClients:
    """Opens the clients of one test, and closes them afterwards."""

    def __init__(self, node, timeout=DEADLINE):
        self.node, self.timeout, self.stack = node, timeout, contextlib.ExitStack()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stack.close()

    def open(self, listener="stomp", **options):
        stream = WebSocketStream if listener.startswith("web") else TcpStream
        return self.stack.enter_context(StompClient(stream(self.node.ports[listener], timeout=self.timeout, **options)))

    def connect(self, headers=None, listener="stomp", **options):
        return self.open(listener, **options).connect(headers)

    def amqp(self):
        channel = self.stack.enter_context(self.node.connect("guest", "guest")).channel()
        channel.confirm_delivery()
        return channel

    def queue(self, name):
        """Returns a queue's row in the API, or None."""
        status, row = self.node.request("GET", f"queues/%2F/{quote(name, safe='')}")
        return row if status == 200 else None

    def row_of(self, client):
        """Waits until the API lists a client's connection, and returns its row."""

        def find():
            return next((row for row in self.node.api("GET", "connections") if row.get("peer_port") == client.stream.port), None)

        return wait_for(find, "the connection to be listed", self.timeout)


def clients_for(request, node):
    differs = isinstance(node, nodes.RabbitMQ) and DIFFERENCES.get(request.node.name.replace("rabbitmq-", "").replace("[rabbitmq]", ""))
    if differs:
        request.applymarker(pytest.mark.xfail(reason=differs, strict=True))
    return StompClients(node, DIFFERENCE_DEADLINE if differs else DEADLINE)


class LeveretWithSqs(nodes.Leveret):
    def serve_command(self):
        self.ports["sqs"] = free_port()
        self.environment |= dict.fromkeys(["LEVERET_DEFAULT_ACCESS_KEY_ID", "LEVERET_DEFAULT_SECRET_ACCESS_KEY"], ACCESS_KEY)
        return self.command("--prometheus", f"127.0.0.1:{self.metrics_port}", "--http", f"127.0.0.1:{self.ports['sqs']}")


@pytest.fixture(scope="session")
def stomp_leveret(tmp_path_factory):
    with LeveretWithSqs(tmp_path_factory.mktemp("stomp")).start() as node:
        yield node


@pytest.fixture(scope="session")
def stomp_rabbitmq(tmp_path_factory):
    with nodes.RabbitMQ(tmp_path_factory.mktemp("stomp"), {"collect_statistics_interval": 500}).start() as node:
        yield node


@pytest.fixture(params=BROKERS)
def stomp(request):
    """Clients of either broker with default settings."""
    with clients_for(request, request.getfixturevalue(f"stomp_{request.param.__name__.lower()}")) as clients:
        yield clients


@pytest.fixture
def leveret_stomp(stomp_leveret):
    """Clients of Leveret with default settings."""
    with StompClients(stomp_leveret) as clients:
        yield clients


@pytest.fixture(scope="session", params=BROKERS)
def stomp_configured_node(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("configured")
    authority, ports = Authority(directory), {"stomp_tls": free_port(), "web_stomp_tls": free_port()}
    files = {"cacertfile": authority.file, "certfile": authority.server_certificate, "keyfile": authority.server_key}
    settings = {f"{prefix}.{key}": file for prefix in ["ssl_options", "web_stomp.ssl"] for key, file in files.items()}
    settings |= {
        "ssl_options.verify": "verify_peer",
        "ssl_options.fail_if_no_peer_cert": "false",
        "ssl_cert_login_from": "common_name",
        "collect_statistics_interval": 500,
        "stomp.listeners.ssl.default": f"127.0.0.1:{ports['stomp_tls']}",
        "stomp.ssl_cert_login": "true",
        "stomp.default_user": "visitor",
        "stomp.default_pass": "welcome",
        "stomp.default_vhost": "lobby",
        "stomp.default_topic_exchange": "events",
        "stomp.implicit_connect": "true",
        "stomp.default_nack_requeue": "false",
        "stomp.hide_server_info": "true",
        "stomp.max_frame_size": 2000,
        "web_stomp.ssl.listener": f"127.0.0.1:{ports['web_stomp_tls']}",
        "web_stomp.ws_path": "/stomp",
        "web_stomp.ws_frame": "binary",
        "web_stomp.use_http_auth": "true",
    }
    with request.param(directory, settings, "[{rabbitmq_stomp, [{trailing_lf, false}]}].").start() as node:
        node.authority, node.ports = authority, node.ports | ports
        node.api("PUT", "vhosts/lobby", {})
        for user in ["visitor", "device"]:
            node.add_user(user, "welcome")
        for user in ["visitor", "device", "guest"]:
            node.api("PUT", f"permissions/lobby/{user}", ALL)
        node.api("PUT", "exchanges/lobby/events", {"type": "topic"})
        yield node


@pytest.fixture
def configured_stomp(request, stomp_configured_node):
    """Clients of either broker with TLS, and with most STOMP settings changed."""
    with clients_for(request, stomp_configured_node) as clients:
        yield clients


@pytest.fixture
def name():
    """A name that no other test uses."""
    return f"n{uuid.uuid4().hex[:12]}"


@pytest.fixture
def queue(name):
    """The destination of the queue `name`."""
    return f"/queue/{name}"
