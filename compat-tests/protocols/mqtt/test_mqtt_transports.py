"""WebSocket, TLS and the login with a certificate."""

import contextlib

import pytest
import websocket

from certificates import Authority
from mqtt_wire import CONNACK, PINGREQ, PINGRESP, V5, V311, Clients, connect_packet, frame, publish_packet, unique, will
from nodes import Leveret
from processes import DEADLINE, free_port


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="module")
def tls_node(tmp_path_factory, authority):
    ports = {"mqtts": free_port(), "wss": free_port()}
    files = {"cacertfile": authority.file, "certfile": authority.server_certificate, "keyfile": authority.server_key}
    settings = {f"{prefix}.{key}": file for prefix in ["ssl_options", "web_mqtt.ssl"] for key, file in files.items()}
    settings |= {"mqtt.listeners.ssl.default": f"127.0.0.1:{ports['mqtts']}", "web_mqtt.ssl.listener": f"127.0.0.1:{ports['wss']}"}
    settings |= {"ssl_options.verify": "verify_peer", "ssl_options.fail_if_no_peer_cert": "false", "ssl_cert_login_from": "common_name"}
    settings |= {"mqtt.ssl_cert_login": "true", "mqtt.allow_anonymous": "false", "web_mqtt.allow_origins.1": "https://app.example"}
    with Leveret(tmp_path_factory.mktemp("tls"), settings).start() as node:
        node.ports |= ports
        yield node


@pytest.fixture
def secure(tls_node):
    with Clients(tls_node) as clients:
        yield clients


def handshake(node, path="/ws", **options):
    url = f"ws://127.0.0.1:{node.ports['web_mqtt']}{path}"
    return contextlib.closing(websocket.create_connection(url, DEADLINE, http_no_proxy=["*"], **{"subprotocols": ["mqtt"]} | options))


def close_code(connection):
    while (received := connection.recv_frame()).opcode != websocket.ABNF.OPCODE_CLOSE:
        pass
    return int.from_bytes(received.data[:2])


@pytest.mark.parametrize(("listener", "web"), [("web_mqtt", True), ("mqtts", False), ("wss", True)])
def test_every_transport_carries_small_and_large_messages_and_a_will(secure, authority, topic, listener, web):
    login = {"user": "guest", "password": "guest"}
    transport = {"port": secure.broker.ports[listener], "web": web, "tls": None if listener == "web_mqtt" else authority.client_context()}
    subscriber, publisher = (
        secure.subscriber(topic, options=2, **login, **transport),
        secure.connect(will=will(topic), **login, **transport),
    )
    for qos, size in [(0, 1), (1, 200), (2, 70_000), (1, 1_000_000)]:
        publisher.publish(topic, "x" * size, qos)
        message = subscriber.receive()
        assert (message.qos, message.payload) == (qos, b"x" * size)
    publisher.close()
    assert subscriber.receive().payload == b"gone"


def test_websocket_messages_may_split_and_join_packets(clients, topic):
    subscriber, client = clients.subscriber(topic), clients.open(web=True)
    data = connect_packet(unique()) + publish_packet(V5, topic, "first") + publish_packet(V5, topic, "second")
    connection = client.stream.socket
    connection.send_binary(data[:1])
    connection.send_frame(websocket.ABNF.create_frame(data[1:5], websocket.ABNF.OPCODE_BINARY, fin=0))
    connection.ping("between fragments")
    connection.send_frame(websocket.ABNF.create_frame(data[5:] + frame(PINGREQ), websocket.ABNF.OPCODE_CONT))
    pong = connection.recv_frame()
    assert (pong.opcode, pong.data) == (websocket.ABNF.OPCODE_PONG, b"between fragments")
    assert [client.read().kind, client.read().kind] == [CONNACK, PINGRESP]
    assert [subscriber.receive().payload, subscriber.receive().payload] == [b"first", b"second"]


@pytest.mark.parametrize("name", ["mqtt", "mqttv3.1"])
def test_the_websocket_subprotocol_is_negotiated(node, name):
    with handshake(node, subprotocols=["other", name]) as connection:
        assert connection.subprotocol == name


@pytest.mark.parametrize(
    ("options", "status"),
    [
        ({"subprotocols": None}, 400),
        ({"subprotocols": ["v12.stomp"]}, 400),
        ({"path": "/other"}, 404),
        ({"origin": "https://other.example"}, 403),
    ],
)
def test_a_bad_websocket_handshake_is_refused(tls_node, options, status):
    with handshake(tls_node, origin="https://app.example"), pytest.raises(websocket.WebSocketBadStatusException) as refused:
        handshake(tls_node, **{"origin": "https://app.example"} | options)
    assert refused.value.status_code == status


@pytest.mark.parametrize(
    ("data", "code"),
    [(b"\x81\x81\0\0\0\0x", 1003), (b"\x82\x82\0\0\0\0\0\0", 1002), (b"\x82\x02\xc0\0", 1002), (b"\x88\x82\0\0\0\0\x03\xe8", 1000)],
    ids=["text", "malformed packet", "unmasked", "close"],
)
def test_a_websocket_closes_with_the_code_for_its_cause(node, data, code):
    with handshake(node) as connection:
        connection.send_binary(connect_packet(unique(), V311))
        connection.recv()
        connection.sock.sendall(data)
        assert close_code(connection) == code


def test_a_certificate_names_the_user_and_can_select_the_vhost(secure, authority):
    node, name = secure.broker, unique()
    transport = {"port": node.ports["mqtts"], "tls": authority.client_context(name)}
    assert secure.open(**transport).connect(unique()).code == 0x86
    node.add_user(name, "unused")
    node.api("PUT", f"vhosts/{name}")
    node.api("PUT", f"permissions/{name}/{name}", dict.fromkeys(["configure", "write", "read"], ".*"))
    secure.connect(**transport)
    node.api("PUT", "global-parameters/mqtt_default_vhosts", {"value": {name: name}})
    secure.connect(**transport)
    listed = [(one["vhost"], one["ssl"]) for one in node.api("GET", "connections") if one["user"] == name]
    assert sorted(listed) == [("/", True), (name, True)]


def test_a_client_without_certificate_or_password_is_refused(secure, authority):
    assert secure.open(port=secure.broker.ports["mqtts"], tls=authority.client_context()).connect(unique()).code == 0x86
    assert secure.open(V311).connect(unique()).code == 4


def test_a_certificate_of_another_authority_is_refused(secure, authority, tmp_path):
    context = authority.client_context()
    context.load_cert_chain(*Authority(tmp_path).issue("guest"))
    with pytest.raises(OSError) as refused:
        secure.open(port=secure.broker.ports["mqtts"], tls=context).connect(unique())
    assert not isinstance(refused.value, TimeoutError)
