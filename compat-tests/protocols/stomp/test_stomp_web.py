"""Web STOMP, TLS, and the settings that change the protocol."""

import base64

import pytest

import nodes
from stomp_fixtures import StompClients
from stomp_wire import BINARY, CLOSE, CONTINUATION, PING, PONG, TEXT, encode, websocket_frame

pytest_plugins = ["stomp_fixtures"]

NO_LOGIN = {"login": None, "passcode": None}


def basic(user, password):
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}


def is_logged_in_as(client, queue, user):
    """The broker accepts only the sender's own name as `user-id`."""
    client.send("SEND", {"destination": queue, "user-id": user, "receipt": 1})
    return client.read().command == "RECEIPT"


@pytest.mark.parametrize(("offered", "chosen"), [("v10.stomp, v12.stomp, v11.stomp", "v12.stomp"), ("v10.stomp",) * 2, (None, None)])
def test_the_highest_subprotocol_is_chosen(stomp, offered, chosen):
    client = stomp.open("web_stomp", headers={"Sec-WebSocket-Protocol": offered}).connect()
    assert client.stream.headers["Sec-WebSocket-Protocol"] == chosen


@pytest.mark.parametrize(
    ("options", "status"),
    [
        pytest.param({"path": "/other"}, 404, id="path"),
        pytest.param({"path": "/ws?token=1"}, 101, id="query"),
        pytest.param({"headers": {"Upgrade": None}}, 426, id="plain"),
        pytest.param({"headers": {"Connection": "keep-alive, Upgrade", "Origin": "https://example.com"}}, 101, id="browser"),
        pytest.param({"headers": {"Sec-WebSocket-Version": 99}}, 426, id="version"),
        pytest.param({"headers": {"Bad Name": 1}}, 400, id="malformed"),
    ],
)
def test_an_upgrade_request_gets_its_status(stomp, options, status):
    assert stomp.open("web_stomp", **options).stream.status == status


@pytest.mark.parametrize("size", [10, 1000, 100_000])
def test_each_frame_is_one_text_message(stomp, queue, size):
    stomp.connect().publish(queue, *["é".encode() * size] * 3)
    client = stomp.connect(listener="web_stomp")
    client.send("SUBSCRIBE", {"destination": queue, "id": 1})
    assert [(TEXT, message.raw + b"\n") for message in client.take(3)] == client.stream.received[1:]


def test_a_frame_that_is_not_utf8_is_a_binary_message(stomp, queue):
    client = stomp.connect(listener="web_stomp").subscribe(queue)
    client.send("SEND", {"destination": queue}, b"\xff\xfe")
    assert (client.bodies(1), client.stream.received[-1][0]) == ([b"\xff\xfe"], BINARY)


def test_messages_are_a_byte_stream_with_pings_between_fragments(stomp, queue):
    client = stomp.connect(listener="web_stomp").subscribe(queue)
    data = b"".join(encode("SEND", {"destination": queue}, body) for body in [b"1", b"2", b"3"])
    frames = [websocket_frame(TEXT, data[:7], final=False), websocket_frame(PING, b"here"), websocket_frame(CONTINUATION, final=False)]
    frames += [websocket_frame(CONTINUATION, data[7:-3]), websocket_frame(PONG, b"unasked"), websocket_frame(BINARY, data[-3:])]
    for byte in b"".join(frames):
        client.stream.write_raw(bytes([byte]))
    assert client.bodies(3) == [b"1", b"2", b"3"]
    assert (PONG, b"here") in client.stream.received


CLOSING = {
    "close": (websocket_frame(CLOSE, b"\x03\xe8"), 1000),
    "disconnect": (websocket_frame(TEXT, b"DISCONNECT\n\n\0"), 1000),
    "unmasked": (websocket_frame(TEXT, b"\n", masked=False), 1002),
    "reserved-bit": (websocket_frame(0x40 | TEXT, b"\n"), 1002),
    "opcode": (websocket_frame(3), 1002),
    "continuation": (websocket_frame(CONTINUATION, b"\n"), 1002),
    "interleaved": (websocket_frame(TEXT, b"\n", final=False) + websocket_frame(TEXT, b"\n"), 1002),
    "long-ping": (websocket_frame(PING, b"x" * 126), 1002),
    "split-ping": (websocket_frame(PING, final=False), 1002),
    "stomp": (websocket_frame(TEXT, b"SEND\nheader\n\n\0"), 1007),
}


@pytest.mark.parametrize("kind", CLOSING)
def test_the_close_code_names_the_reason(stomp, kind):
    client, (data, code) = stomp.connect(listener="web_stomp"), CLOSING[kind]
    client.stream.write_raw(data)
    client.remaining()
    assert client.stream.close_code == code


def test_sends_before_a_close_message_are_not_lost(stomp, queue):
    client, bodies = stomp.connect(listener="web_stomp"), [b"1", b"2", b"3"]
    frames = [websocket_frame(TEXT, encode("SEND", {"destination": queue}, body)) for body in bodies]
    client.stream.write_raw(b"".join(frames) + websocket_frame(CLOSE, b"\x03\xe8"))
    client.remaining()
    assert stomp.connect().subscribe(queue).bodies(3) == bodies


def test_only_listed_origins_may_connect(tmp_path):
    settings = {"web_stomp.allow_origins.1": "https://shop.example.com", "web_stomp.hsts.policy": "max-age=60"}
    with nodes.Leveret(tmp_path, settings).start() as node, StompClients(node) as clients:
        origins = ["https://shop.example.com", None, "https://shop.example.com.example.org", "http://shop.example.com", "null"]
        streams = [clients.open("web_stomp", headers={"Origin": origin}).stream for origin in origins]
        assert [stream.status for stream in streams] == [101, 101, 403, 403, 403]
        assert streams[0].headers["Strict-Transport-Security"] == "max-age=60"


def test_a_client_that_does_not_log_in_is_closed(tmp_path):
    with nodes.Leveret(tmp_path, {"stomp.login_timeout": 200}).start() as node, StompClients(node) as clients:
        assert clients.open().remaining() == []


def test_an_idle_websocket_is_closed_normally(tmp_path):
    settings = {"web_stomp.ws_opts.idle_timeout": 200, "stomp.login_timeout": "infinity"}
    with nodes.Leveret(tmp_path, settings).start() as node, StompClients(node) as clients:
        client = clients.open("web_stomp")
        client.send_connect()
        client.remaining()
        assert client.stream.close_code == 1000


def test_the_defaults_for_user_vhost_and_topic_exchange_can_be_changed(configured_stomp, name, queue):
    client = configured_stomp.connect(NO_LOGIN).subscribe(f"/topic/{name}")
    assert is_logged_in_as(client, queue, "visitor") and "server" not in client.connected.headers
    assert configured_stomp.node.api("GET", f"queues/lobby/{name}")
    client.publish(f"/exchange/events/{name}", b"")
    assert (client.bodies(1), client.line_feeds) == ([b""], 0)


def test_messages_of_the_configured_topic_exchange_have_a_topic_destination(configured_stomp, name):
    client = configured_stomp.connect().subscribe(f"/topic/{name}")
    client.publish(f"/topic/{name}", b"")
    assert client.message()["destination"] == f"/topic/{name}"


def test_an_implicit_connect_runs_the_first_frame(configured_stomp, queue):
    assert is_logged_in_as(configured_stomp.open(), queue, "visitor")


def test_nack_can_discard_by_default(configured_stomp, queue):
    client = configured_stomp.connect().subscribe(queue, {"ack": "client-individual"})
    client.publish(queue, b"discarded", b"requeued")
    first, second = client.take(2)
    client.nack(first)
    client.nack(second, {"requeue": "true"})
    assert client.bodies(1) == [b"requeued"]


def test_the_frame_size_can_be_limited(configured_stomp, queue):
    client = configured_stomp.connect()
    client.publish(queue, b"x" * 1900)
    client.send("SEND", {"destination": queue, "receipt": 1}, b"x" * 2001)
    assert {frame.command for frame in client.remaining()} <= {"ERROR"}


@pytest.mark.parametrize(
    ("certificate", "headers", "user"),
    [("device", NO_LOGIN, "device"), ("device", {}, "guest"), (None, NO_LOGIN, "visitor")],
    ids=["certificate", "password", "default"],
)
def test_a_certificate_names_the_user_unless_there_is_a_login(configured_stomp, queue, certificate, headers, user):
    client = configured_stomp.connect(headers, "stomp_tls", tls=configured_stomp.node.authority.client_context(certificate))
    assert is_logged_in_as(client, queue, user)
    assert configured_stomp.row_of(client)["ssl"] is True


def test_a_certificate_of_an_unknown_user_is_refused(configured_stomp):
    client = configured_stomp.open("stomp_tls", tls=configured_stomp.node.authority.client_context("stranger"))
    error = client.refused("CONNECT")
    assert (error["message"], error.body) == ("Bad CONNECT", b"Access refused for user 'stranger'")


@pytest.mark.parametrize(("headers", "user"), [(basic("device", "welcome"), "device"), ({}, "visitor")], ids=["basic", "default"])
def test_http_credentials_replace_those_of_connect(configured_stomp, queue, headers, user):
    assert is_logged_in_as(configured_stomp.open("web_stomp", path="/stomp", headers=headers).connect(), queue, user)


def test_wrong_http_credentials_are_refused(configured_stomp):
    client = configured_stomp.open("web_stomp", path="/stomp", headers=basic("device", "wrong"))
    client.send_connect()
    assert client.expect("ERROR")["message"] == "Bad CONNECT"


def test_binary_messages_work_over_tls(configured_stomp, queue):
    client = configured_stomp.connect(None, "web_stomp_tls", path="/stomp", tls=configured_stomp.node.authority.client_context())
    assert client.subscribe(queue).drain(queue) == []
    assert {opcode for opcode, _ in client.stream.received} == {BINARY}
