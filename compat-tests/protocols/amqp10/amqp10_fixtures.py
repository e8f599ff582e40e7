"""Fixtures that run a test against Leveret and, under the marker `peers`, against RabbitMQ.

A test in `amqp10_differences.DIFFERENCES` must fail against RabbitMQ, and one in `GAPS` must fail against Leveret.
Every other test must pass.

Tests also import this module, so it has the marker PYTEST_DONT_REWRITE.
"""

import contextlib
import functools
import re
import uuid

import pytest

import nodes
from amqp10_differences import DIFFERENCES, GAPS
from amqp10_wire import Connection, Management, message
from certificates import Authority
from processes import DEADLINE, free_port, wait_for
from stomp_wire import TcpStream, WebSocketStream
from tokens import public_pem

BROKERS = [pytest.param(nodes.Leveret, id="leveret"), pytest.param(nodes.RabbitMQ, id="rabbitmq", marks=pytest.mark.peers)]
# A known difference often shows as a frame that never arrives.
DIFFERENCE_DEADLINE = 5
ALL = dict.fromkeys(["configure", "write", "read"], ".*")
QUEUE_TYPES = ["classic", "quorum"]


class Amqp10Clients:
    """Opens the clients of one test, and closes them afterwards. `name` is a name that no other test uses."""

    def __init__(self, node, timeout=DEADLINE):
        self.node, self.timeout, self.stack, self.name = node, timeout, contextlib.ExitStack(), f"n{uuid.uuid4().hex[:12]}"

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stack.close()

    def socket(self, listener=None, **options):
        port = self.node.ports[listener] if listener else self.node.port
        if listener and listener.startswith("web"):
            stream = WebSocketStream(port, **{"headers": {"Sec-WebSocket-Protocol": "amqp"}, "timeout": self.timeout} | options)
        else:
            stream = TcpStream(port, timeout=self.timeout, **options)
        return self.stack.enter_context(Connection(stream))

    def connect(self, user="guest", password="guest", listener=None, **fields):
        connection = self.socket(listener)
        assert connection.authenticate(user, password) == 0
        return connection.open(**fields)

    @functools.cached_property
    def session(self):
        return self.connect().session()

    @functools.cached_property
    def management(self):
        return Management(self.connect().session())

    def queue(self, kind="classic", bodies=(), suffix="", **arguments):
        """Declares the queue `name`, publishes these bodies to it, and returns its address."""
        address = self.management.declare(self.name + suffix, kind, **arguments)
        if bodies:
            self.management.sender.session.sender(address).fill(message(body, {"durable": True}) for body in bodies)
        return address

    def user(self, **patterns):
        """Creates the user `name`, and returns a session of that user."""
        self.node.api("PUT", f"users/{self.name}", {"password": "secret", "tags": ""})
        self.node.api("PUT", f"permissions/%2F/{self.name}", ALL | patterns)
        return self.connect(self.name, "secret").session()

    def amqp091(self):
        channel = self.stack.enter_context(self.node.connect("guest", "guest")).channel()
        channel.confirm_delivery()
        return channel

    def wait_for(self, condition, description):
        return wait_for(condition, description, self.timeout)

    def wait_until_deleted(self, address):
        self.wait_for(lambda: self.management.status("GET", address) == 404, "the queue to be deleted")

    def row_of(self, connection):
        """Waits until the API lists a connection, and returns its row."""

        def find():
            return next((row for row in self.node.api("GET", "connections") if row.get("peer_port") == connection.stream.port), None)

        return self.wait_for(find, "the connection to be listed")


def clients_for(request, node):
    test = re.sub(r"(?<=\[)(leveret|rabbitmq)-|\[(leveret|rabbitmq)\]", "", request.node.name)
    table = DIFFERENCES if isinstance(node, nodes.RabbitMQ) else GAPS
    differs = table.get(test) or table.get(request.node.originalname)
    if differs:
        request.applymarker(pytest.mark.xfail(reason=differs, strict=True))
    return Amqp10Clients(node, DIFFERENCE_DEADLINE if differs else DEADLINE)


@pytest.fixture(scope="session")
def amqp10_rabbitmq(tmp_path_factory):
    with nodes.RabbitMQ(tmp_path_factory.mktemp("amqp10"), {"collect_statistics_interval": 500}).start() as node:
        yield node


@pytest.fixture(params=BROKERS)
def amqp(request):
    """Clients of either broker with default settings."""
    with clients_for(request, request.getfixturevalue("node" if request.param is nodes.Leveret else "amqp10_rabbitmq")) as clients:
        yield clients


@pytest.fixture
def leveret_amqp(node):
    """Clients of Leveret with default settings."""
    with Amqp10Clients(node) as clients:
        yield clients


@pytest.fixture(scope="session")
def amqp10_configured_nodes(tmp_path_factory):
    """Returns a function that starts a broker with TLS, OAuth 2 and low limits when it is first needed."""

    @functools.cache
    def start(broker):
        directory = tmp_path_factory.mktemp("configured")
        authority, ports = Authority(directory), {"tls": free_port(), "web_amqp_tls": free_port()}
        (directory / "key.pem").write_bytes(public_pem("rsa"))
        files = {"cacertfile": authority.file, "certfile": authority.server_certificate, "keyfile": authority.server_key}
        settings = {f"ssl_options.{key}": file for key, file in files.items()} | {
            "listeners.ssl.default": f"127.0.0.1:{ports['tls']}",
            "ssl_options.verify": "verify_peer",
            "ssl_options.fail_if_no_peer_cert": "false",
            "ssl_cert_login_from": "common_name",
            "auth_mechanisms.1": "PLAIN",
            "auth_mechanisms.2": "EXTERNAL",
            "auth_mechanisms.3": "ANONYMOUS",
            "anonymous_login_user": "none",
            "auth_backends.1": "internal",
            "auth_backends.2": "oauth2",
            "auth_oauth2.resource_server_id": "rabbitmq",
            "auth_oauth2.default_key": "rsa",
            "auth_oauth2.signing_keys.rsa": directory / "key.pem",
            "collect_statistics_interval": 500,
            "frame_max": 8192,
            "max_message_size": 20_000,
            "mqtt.max_packet_size_unauthenticated": 20_000,
            "mqtt.max_packet_size_authenticated": 20_000,
            "session_max_per_connection": 2,
            "link_max_per_session": 4,
        }
        if broker is nodes.Leveret:
            settings |= {f"web_amqp.ssl.{key}": file for key, file in files.items()}
            settings |= {"web_amqp.ssl.listener": f"127.0.0.1:{ports['web_amqp_tls']}"}
        node = broker(directory, settings)
        node.PLUGINS = "management auth_backend_oauth2 auth_mechanism_ssl mqtt stomp web_mqtt web_stomp stream"
        node.authority, node.ports = authority, node.ports | ports
        return stack.enter_context(node.start())

    with contextlib.ExitStack() as stack:
        yield start


@pytest.fixture(params=BROKERS)
def configured_amqp(request, amqp10_configured_nodes):
    """Clients of either broker with TLS, OAuth 2 and low limits."""
    with clients_for(request, amqp10_configured_nodes(request.param)) as clients:
        yield clients


@pytest.fixture
def configured_leveret_amqp(amqp10_configured_nodes):
    with Amqp10Clients(amqp10_configured_nodes(nodes.Leveret)) as clients:
        yield clients
