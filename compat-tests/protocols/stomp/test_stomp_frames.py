"""Connecting, framing, heartbeats and errors."""

import re
import time

import pytest

from stomp_wire import encode

pytest_plugins = ["stomp_fixtures"]


@pytest.mark.parametrize(("offered", "chosen"), [(None, "1.0"), ("1.0,1.1", "1.1"), ("1.2,1.0", "1.2"), ("1.1,2.0", "1.1")])
def test_the_highest_common_version_is_chosen(stomp, offered, chosen):
    assert stomp.connect({"accept-version": offered}).connected["version"] == chosen


@pytest.mark.parametrize("command", ["CONNECT", "STOMP"])
def test_a_login_without_credentials_uses_the_default_user(stomp, command):
    client = stomp.open()
    client.send(command, {"accept-version": "1.2"})
    pattern = rb"CONNECTED\nserver:RabbitMQ/[\d.]+\nsession:session-[\w-]{22}\nheart-beat:0,0\nversion:1.2\n\n\0"
    assert re.fullmatch(pattern, client.read().raw)


@pytest.mark.parametrize(
    ("headers", "message", "detail"),
    [
        pytest.param({"accept-version": "3.0"}, "Version mismatch", b"Supported versions are 1.0,1.1,1.2\n", id="version"),
        pytest.param({"passcode": "wrong"}, "Bad CONNECT", b"Access refused for user 'guest'", id="password"),
        pytest.param({"host": "example.com"}, "Bad CONNECT", b"Virtual host 'example.com' access denied", id="vhost"),
    ],
)
def test_a_refused_login_names_its_reason_and_grants_nothing(stomp, queue, headers, message, detail):
    client = stomp.open()
    client.send_connect(headers)
    error = client.expect("ERROR")
    assert (error["message"], error.body, error["version"], error["content-type"]) == (message, detail, "1.0,1.1,1.2", "text/plain")
    assert client.refused("SEND", {"destination": queue}).body == b"You must log in using CONNECT first"
    assert client.connect().subscribe(queue).drain(queue) == []


def test_a_second_connect_closes_the_connection(stomp):
    client = stomp.connect()
    client.send_connect()
    assert {frame.command for frame in client.remaining()} <= {"ERROR"}


def test_a_password_may_contain_colons_and_escapes(stomp, name):
    stomp.node.add_user(name, "a:b\\c")
    client = stomp.open()
    client.stream.write(f"CONNECT\naccept-version:1.2\nlogin:{name}\npasscode:a:b\\\\c\n\n\0".encode())
    client.expect("CONNECTED")


@pytest.mark.parametrize(("offered", "answer"), [("500,2500", "2000,1000"), ("0,10000", "10000,0"), ("60999,0", "0,60000")])
def test_heartbeats_are_swapped_and_rounded_to_seconds(stomp, offered, answer):
    assert stomp.connect({"heart-beat": offered}).connected["heart-beat"] == answer


def test_heartbeats_are_sent_and_only_a_client_that_promised_them_is_closed_for_silence(stomp):
    listening, started = stomp.connect({"heart-beat": "0,1000"}), time.monotonic()
    silent = [stomp.connect({"heart-beat": "1000,0"}, listener) for listener in ["stomp", "web_stomp"]]
    assert [client.remaining() for client in silent] == [[], []]
    assert time.monotonic() - started >= 2
    while len(listening.buffer) < 2:
        listening.buffer += listening.stream.read() or b"closed"
    assert set(listening.buffer) == set(b"\n")
    listening.ping()


def test_frames_may_be_split_and_joined_and_end_their_lines_with_crlf(stomp, queue):
    client = stomp.connect().subscribe(queue)
    for byte in f"\n\r\nSEND\r\ndestination:{queue}\r\ncontent-length:3\r\n\r\na\0b\0\n\n".encode():
        client.stream.write(bytes([byte]))
    client.stream.write(b"".join(encode("SEND", {"destination": queue}, body) for body in [b"\n\nc", b""]))
    first, second, empty = client.take(3)
    assert (first.body, second.body, empty.body) == (b"a\0b", b"\n\nc", b"")
    assert (second["content-length"], empty.headers.get("content-length")) == ("3", None)


def test_frames_may_follow_connect_without_waiting(stomp, queue):
    client = stomp.open()
    frames = [("CONNECT", {}), ("SUBSCRIBE", {"destination": queue}), ("SEND", {"destination": queue}, b"early")]
    client.stream.write(b"".join(encode(*frame) for frame in frames))
    client.expect("CONNECTED")
    assert client.bodies(1) == [b"early"]


@pytest.mark.parametrize("version", ["1.0", "1.1", "1.2"])
def test_headers_are_escaped_in_every_version(stomp, queue, version):
    client = stomp.connect({"accept-version": version}).subscribe(queue)
    client.stream.write(f"SEND\ndestination:{queue}\na\\cb:1\\n2\\r3\\\\4:5\ntwice:1\ntwice:2\npad: x \nnone:\nü:é\n\n\0".encode())
    message = client.message()
    assert b"\na\\cb:1\\n2\\r3\\\\4\\c5\n" in message.raw and b"twice:2" not in message.raw
    assert [message[header] for header in ["twice", "pad", "none", "ü"]] == ["1", "x " if version == "1.0" else " x ", "", "é"]


def test_a_large_binary_body_arrives_unchanged(stomp, queue):
    client, body = stomp.connect().subscribe(queue), bytes(range(256)) * 12_000
    client.publish(queue, body, headers={"content-length": len(body)})
    assert client.bodies(1) == [body]


MALFORMED = {
    "escape": b"a:\\t\n\n\0",
    "colon": b"header\n\n\0",
    "short-length": b"content-length:1\n\nabc\0",
    "text-length": b"content-length:abc\n\n\0",
    "negative-length": b"content-length:-1\n\n\0",
    "huge-length": b"content-length:99999999999999999999999\n\n\0",
    "headers": b"".join(b"h%d:v\n" % number for number in range(101)) + b"\n\0",
    "long-header": b"a:" + b"x" * 4_300_000 + b"\n\n\0",
    "long-body": b"\n" + b"x" * 4_300_000 + b"\0",
}


@pytest.mark.parametrize("kind", MALFORMED)
def test_a_malformed_frame_closes_only_its_connection(stomp, queue, kind):
    other, client = stomp.connect().subscribe(queue), stomp.connect()
    client.stream.write(f"SEND\ndestination:{queue}\nreceipt:1\n".encode() + MALFORMED[kind])
    assert {frame.command for frame in client.remaining()} <= {"ERROR"}
    assert other.drain(queue) == []


def test_a_malformed_frame_gets_an_error(stomp):
    client = stomp.connect()
    client.stream.write(b"SEND\nheader\n\n\0")
    assert [(frame["message"], frame.body) for frame in client.remaining()] == [("Invalid frame", b"a header has no colon\n")]


def test_frames_before_the_login_have_a_lower_limit(stomp):
    client = stomp.open()
    client.send_connect({"padding": "x" * 70_000})
    assert (frame := client.read()) is None or frame.command == "ERROR"
    assert client.remaining() == []


TYPES = "Valid destination types are: /temp-queue, /exchange, /topic, /queue, /amq/queue, /reply-queue/.\n"
ERRORS = {
    "command": ("FOO", {}, "Bad command", 'Could not interpret command "FOO"\n'),
    "send": ("SEND", {}, "Missing destination", "\"SEND\" must include a 'destination' header\n"),
    "subscribe": ("SUBSCRIBE", {"id": 1}, "Missing destination", "\"SUBSCRIBE\" must include a 'destination' header\n"),
    "unknown": ("SEND", {"destination": "/x/y"}, "Unknown destination", f"'/x/y' is not a valid destination.\n{TYPES}"),
    "topic": ("SEND", {"destination": "/topic/a/b"}, "Invalid destination", "'/a/b' is not a valid topic destination\n"),
    "queue": ("SEND", {"destination": "/queue/a/b"}, "Invalid destination", "'/a/b' is not a valid queue destination\n"),
    "exchange": ("SEND", {"destination": "/exchange/a/b/c"}, "Invalid destination", "'/a/b/c' is not a valid exchange destination\n"),
    "no-name": ("SEND", {"destination": "/queue"}, "Invalid destination", "'' is not a valid queue destination\n"),
    "blank": ("SUBSCRIBE", {"destination": "", "id": 1}, "Invalid destination", "Destination cannot be blank"),
    "temp": ("SEND", {"destination": "/temp-queue/a"}, "Invalid destination", "'/temp-queue/a' is not a valid destination for 'SEND'\n"),
    "message-id": ("SEND", {"destination": "/topic/a", "message-id": 1}, "Invalid header", "'message-id' is not allowed on 'SEND'.\n"),
    "no-ack-id": ("ACK", {}, "Missing header", '"ACK" must include the "id" header\n'),
    "bad-ack-id": ("NACK", {"id": "x"}, "Invalid header", '"NACK" must include a valid "id" header\n'),
    "other-ack-id": ("ACK", {"id": "T_1@@s@@1"}, "Subscription not found", 'Message with id "T_1@@s@@1" has no subscription'),
    "durable": (
        "SUBSCRIBE",
        {"destination": "/topic/a", "durable": "true"},
        "Missing Header",
        "Header 'id' is required for durable subscriptions",
    ),
    "unsubscribe": ("UNSUBSCRIBE", {}, "Missing destination or id", "UNSUBSCRIBE must include a 'destination' or 'id' header"),
    "no-subscription": (
        "UNSUBSCRIBE",
        {"id": 9},
        "No subscription found",
        "UNSUBSCRIBE must refer to an existing subscription.\nSubscription to \"id='9'\" not found.\n",
    ),
    "begin": ("BEGIN", {}, "Missing transaction", "\"BEGIN\" must include a 'transaction' header\n"),
    "commit": ("COMMIT", {"transaction": "t"}, "Bad transaction", 'Invalid transaction identifier: "t"\n'),
    "in-transaction": ("SEND", {"destination": "/topic/a", "transaction": "t"}, "Bad transaction", 'Invalid transaction identifier: "t"\n'),
}


@pytest.mark.parametrize("kind", ERRORS)
def test_a_mistaken_frame_gets_an_error_and_the_connection_stays_open(stomp, kind):
    command, headers, message, detail = ERRORS[kind]
    client = stomp.connect()
    error = client.refused(command, headers)
    assert (error["message"], error.body.decode()) == (message, detail)
    client.ping()


@pytest.mark.parametrize(
    ("command", "header"),
    [("SUBSCRIBE", "ack"), ("SUBSCRIBE", "prefetch-count"), ("SUBSCRIBE", "x-max-length"), ("SEND", "priority"), ("SEND", "timestamp")],
)
def test_an_unusable_header_value_is_a_processing_error(stomp, queue, command, header):
    client = stomp.connect()
    assert client.refused(command, {"destination": queue, "id": 1, header: "many"})["message"] == "Processing error"
    assert client.subscribe(queue).drain(queue) == []


@pytest.mark.parametrize("headers", [{"correlation-id": "x" * 256}, {"x" * 256: "value"}], ids=["value", "name"])
def test_a_header_that_amqp_cannot_carry_is_refused(stomp, queue, headers):
    client = stomp.connect().subscribe(queue)
    assert client.refused("SEND", {"destination": queue} | headers)["message"] == "Invalid header"
    assert client.drain(queue) == []


def test_an_error_names_the_receipt_of_its_frame(stomp, name):
    client = stomp.connect()
    assert client.refused("SEND", {"receipt": "first"})["receipt-id"] == "first"
    assert client.refused("SEND", {"destination": f"/exchange/{name}", "receipt": "second"})["receipt-id"] == "second"


def test_a_failed_subscription_gets_no_receipt(stomp, name):
    client = stomp.connect()
    client.send("SUBSCRIBE", {"destination": f"/amq/queue/{name}", "id": 1, "receipt": 1})
    assert [frame.command for frame in client.remaining()] == ["ERROR"]


def test_a_duplicate_subscription_id_closes_the_connection(stomp, queue):
    client = stomp.connect().subscribe(queue, {"id": 1})
    client.send("SUBSCRIBE", {"destination": queue, "id": 1})
    [error] = client.remaining()
    assert (error["message"], error.body) == ("Duplicated subscription identifier", b"A subscription identified by 'T_1' already exists.")


@pytest.mark.parametrize(("command", "prefix"), [("SEND", "/exchange"), ("SUBSCRIBE", "/exchange"), ("SUBSCRIBE", "/amq/queue")])
def test_a_missing_exchange_or_queue_closes_the_connection(stomp, name, command, prefix):
    client = stomp.connect()
    client.send(command, {"destination": f"{prefix}/{name}", "id": 1})
    [error] = client.remaining()
    kind = prefix.split("/")[-1]
    assert (error["message"], error.body.decode()) == ("not_found", f"NOT_FOUND - no {kind} '{name}' in vhost '/'")


def test_open_transactions_are_limited(leveret_stomp):
    client = leveret_stomp.connect()
    client.stream.write(b"".join(encode("BEGIN", {"transaction": number}) for number in range(1000)))
    client.request("BEGIN", {"transaction": 0})
    assert client.refused("BEGIN", {"transaction": "one more"})["message"] == "resource_error"
    assert client.remaining() == []
