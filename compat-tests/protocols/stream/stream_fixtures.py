"""Fixtures that run a test of the stream protocol against Leveret and, under the marker `peers`, against RabbitMQ.

A test in `stream_differences.DIFFERENCES` must fail against RabbitMQ, and every other test must pass.

Tests also import this module, so it has the marker PYTEST_DONT_REWRITE.
"""

import contextlib
import http.client
import uuid

import pytest

import nodes
from certificates import Authority
from processes import DEADLINE, free_port, wait_for
from stomp_fixtures import BROKERS, LeveretWithSqs
from stream_differences import DIFFERENCES
from stream_wire import Code, StreamClient
from tokens import public_pem

# A known difference often shows as a frame that never arrives. A refused login takes 3 seconds.
DIFFERENCE_DEADLINE = 5
SETTINGS = {"collect_statistics_interval": 500}


class StreamClients:
    """Opens the clients of one test, and closes them afterwards. `name` is a name that no other test uses."""

    def __init__(self, node, timeout=DEADLINE):
        self.node, self.timeout, self.stack, self.name = node, timeout, contextlib.ExitStack(), f"s{uuid.uuid4().hex[:12]}"

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stack.close()

    def open(self, listener="stream", node=None, **options):
        return self.stack.enter_context(StreamClient((node or self.node).ports[listener], self.timeout, **options))

    def connect(self, *login, node=None, **options):
        return self.open(node=node).connect(*login, **options)

    def create(self, arguments=None, reference="", **options):
        """Creates the stream `name`, and returns a client that has a publisher for it."""
        client = self.connect(**options)
        assert client.create(self.name, arguments) == Code.OK
        return client.publisher(self.name, reference)

    def create_super_stream(self, count):
        """Creates the super stream `name`, and returns its partitions."""
        keys = [str(number) for number in range(count)]
        partitions = [f"{self.name}-{key}" for key in keys]
        assert self.connect().create_super_stream(self.name, partitions, keys) == Code.OK
        return partitions

    def subscribe(self, *arguments, node=None, **options):
        return self.connect(node=node).subscribe(self.name, *arguments, **options)

    def all_bodies(self, node=None):
        """Returns the bodies in the stream `name`. It appends a message to find the end."""
        end = uuid.uuid4().hex.encode()
        return self.connect(node=node).publisher(self.name).publish(end).subscribe(self.name).bodies_until(end)[:-1]

    def user(self, **patterns):
        """Creates the user `name` or changes its permissions, and returns its login. A permission that is not named is denied."""
        if self.node.request("GET", f"users/{self.name}")[0] == 404:
            self.node.api("PUT", f"users/{self.name}", {"password": "secret", "tags": "management"})
        self.node.api("PUT", f"permissions/%2F/{self.name}", dict.fromkeys(["configure", "write", "read"], "^$") | patterns)
        return self.name, "secret"

    def amqp(self, node=None):
        channel = self.stack.enter_context((node or self.node).connect("guest", "guest")).channel()
        channel.confirm_delivery()
        return channel

    def wait_for(self, condition, description):
        return wait_for(condition, description, self.timeout)

    def wait_until_equal(self, read, expected):
        with contextlib.suppress(AssertionError):
            self.wait_for(lambda: read() == expected, "a value")
            return
        assert (found := read()) == expected, f"{found} is not {expected}"

    def row_of(self, client):
        """Waits until the API lists a client's connection, and returns its row."""

        def find():
            return next((row for row in self.node.api("GET", "connections") if row.get("peer_port") == client.port), None)

        return self.wait_for(find, "the connection to be listed")


def group(name="group", super_stream=None):
    """Returns the properties of a single active consumer."""
    return {"single-active-consumer": "true", "name": name} | ({"super-stream": super_stream} if super_stream else {})


def numbers(*bounds):
    return [b"%d" % number for number in range(*bounds)]


def output_of(node, *arguments):
    status, output = node.cli(*arguments)
    assert status == 0, output
    return output


def metrics(node):
    """Returns the global metrics of the stream protocol, each summed over its other labels."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", node.metrics_port, timeout=DEADLINE)) as client:
        client.request("GET", "/metrics")
        lines = client.getresponse().read().decode().splitlines()
    found = {}
    for line in lines:
        if line.startswith("rabbitmq_global_") and 'protocol="stream"' in line:
            name = line.removeprefix("rabbitmq_global_").split("{")[0]
            found[name] = found.get(name, 0) + float(line.split()[-1])
    return found


def clients_for(request, node):
    names = [request.node.name.replace("rabbitmq-", "").replace("[rabbitmq]", ""), request.node.originalname]
    differs = isinstance(node, nodes.RabbitMQ) and next(filter(None, map(DIFFERENCES.get, names)), None)
    if differs:
        request.applymarker(pytest.mark.xfail(reason=differs, strict=True))
    return StreamClients(node, DIFFERENCE_DEADLINE if differs else DEADLINE)


@pytest.fixture(scope="session")
def stream_leveret(tmp_path_factory):
    with LeveretWithSqs(tmp_path_factory.mktemp("stream"), SETTINGS).start() as node:
        yield node


@pytest.fixture(scope="session")
def stream_rabbitmq(tmp_path_factory):
    with nodes.RabbitMQ(tmp_path_factory.mktemp("stream"), SETTINGS).start() as node:
        yield node


@pytest.fixture(params=BROKERS)
def streams(request):
    """Clients of either broker with default settings."""
    with clients_for(request, request.getfixturevalue(f"stream_{request.param.__name__.lower()}")) as clients:
        yield clients


@pytest.fixture
def leveret_streams(stream_leveret):
    """Clients of Leveret with default settings."""
    with StreamClients(stream_leveret) as clients:
        yield clients


@pytest.fixture
def start_streams(tmp_path):
    """Starts a Leveret node that no other test uses, and returns its clients."""
    with contextlib.ExitStack() as stack:
        yield lambda settings=None: stack.enter_context(StreamClients(stack.enter_context(nodes.Leveret(tmp_path, settings).start())))


@pytest.fixture(scope="session", params=BROKERS)
def stream_configured_node(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("configured")
    authority, port = Authority(directory), free_port()
    settings = {
        "ssl_options.cacertfile": authority.file,
        "ssl_options.certfile": authority.server_certificate,
        "ssl_options.keyfile": authority.server_key,
        "ssl_options.verify": "verify_peer",
        "ssl_options.fail_if_no_peer_cert": "false",
        "ssl_cert_login_from": "common_name",
        "auth_mechanisms.1": "PLAIN",
        "auth_mechanisms.2": "EXTERNAL",
        "auth_backends.1": "internal",
        "auth_backends.2": "oauth2",
        "auth_oauth2.resource_server_id": "rabbitmq",
        "auth_oauth2.signing_keys.rsa": directory / "key.pem",
        "message_interceptors.incoming.set_header_timestamp.overwrite": "true",
        "max_message_size": 70_000,
        "mqtt.max_packet_size_authenticated": 70_000,
        "stream.listeners.ssl.default": f"127.0.0.1:{port}",
        "stream.advertised_host": "plain.example",
        "stream.advertised_port": 1111,
        "stream.advertised_tls_host": "tls.example",
        "stream.advertised_tls_port": 2222,
        "stream.frame_max": 100_000,
        "stream.heartbeat": 7,
    }
    (directory / "key.pem").write_bytes(public_pem("rsa"))
    node = request.param(directory, SETTINGS | settings)
    node.PLUGINS = f"{nodes.RabbitMQ.PLUGINS} auth_backend_oauth2 auth_mechanism_ssl"
    with node.start():
        node.authority, node.ports = authority, node.ports | {"stream_tls": port}
        yield node


@pytest.fixture
def configured_streams(request, stream_configured_node):
    """Clients of either broker with TLS, tokens, and with most stream settings changed."""
    with clients_for(request, stream_configured_node) as clients:
        yield clients
