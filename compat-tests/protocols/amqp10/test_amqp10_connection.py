"""The handshake, transports, limits and bad input of AMQP 1.0."""

import os
import random
import struct
import time

import pytest

from amqp10_fixtures import ALL
from amqp10_types import ANNOTATIONS, APPLICATION_PROPERTIES, DATA, VALUE, Composite, Described, Raw, Symbol, compound, encode, symbol_keys
from amqp10_wire import AMQP_HEADER, SASL_HEADER, Ended, Management, ended, frame, message, section
from stomp_wire import BINARY, TEXT, websocket_frame
from tokens import token

pytest_plugins = ["amqp10_fixtures"]


def assert_works(connection, body=b"works"):
    session = connection.session()
    link = session.receiver(source={"dynamic": True, "capabilities": ["temporary-queue"]})
    sender = session.sender(link.attached.source.address)
    assert sender.outcome(sender.send(message(body), part=8000)).kind == "accepted"
    assert link.get().body == body


def test_the_brokers_open_describes_it(amqp):
    opened = amqp.connect().opened
    assert (opened.max_frame_size, opened.channel_max, opened.idle_time_out) == (131072, 63, 30000)
    assert opened.offered_capabilities == ["LINK_PAIR_V1_0", "ANONYMOUS-RELAY"]
    assert opened.properties.keys() >= {"node", "cluster_name", "copyright", "information", "platform", "product", "version"}
    assert {(type(key), type(value)) for key, value in opened.properties.items()} == {(Symbol, str)}
    assert (opened.properties["product"], opened.properties["version"][:2]) == ("RabbitMQ", "4.")
    assert opened.container_id == opened.properties["cluster_name"] == amqp.node.api("GET", "cluster-name")["name"]


def test_channel_max_does_not_exceed_the_clients(amqp):
    assert amqp.connect(channel_max=3).opened.channel_max == 3


@pytest.mark.parametrize("header", [AMQP_HEADER, b"AMQP\2\1\0\0"], ids=["plain", "tls"])
def test_sasl_is_mandatory(amqp, header):
    connection = amqp.socket()
    connection.stream.write(header)
    assert connection.read_bytes(8) == SASL_HEADER
    with ended("drop"):
        connection.read_bytes(1)


AMQPLAIN = b"\x05LOGINS\0\0\0\x05guest\x08PASSWORDS\0\0\0\x05guest"


@pytest.mark.parametrize("mechanism", ["PLAIN", "AMQPLAIN", "ANONYMOUS"])
def test_each_default_mechanism_logs_in(amqp, mechanism):
    assert mechanism in amqp.socket().mechanisms()
    connection = amqp.socket()
    assert connection.authenticate(mechanism=mechanism, response={"AMQPLAIN": AMQPLAIN, "ANONYMOUS": b""}.get(mechanism)) == 0
    assert_works(connection.open())


def test_a_bad_password_gets_outcome_1_and_no_connection(amqp):
    connection = amqp.socket()
    assert connection.authenticate(password="wrong") == 1
    with ended("drop"):
        connection.open()


def test_a_mechanism_that_is_not_offered_gets_outcome_1(amqp):
    assert amqp.socket().authenticate(mechanism="EXTERNAL") == 1


def test_anonymous_logins_can_be_disabled(configured_amqp):
    with pytest.raises(Ended):
        connection = configured_amqp.socket()
        connection.authenticate(mechanism="ANONYMOUS", response=b"")
        connection.open()


@pytest.mark.parametrize("part", [1, 1000], ids=["bytewise", "at-once"])
def test_the_handshake_can_be_pipelined(amqp, part):
    connection, init = amqp.socket(), Composite("sasl_init", mechanism="PLAIN", initial_response=b"\0guest\0guest")
    begin = Composite("begin", next_outgoing_id=0, incoming_window=1, outgoing_window=1)
    data = SASL_HEADER + frame(encode(init), is_sasl=True) + AMQP_HEADER + frame(encode(Composite("open", container_id="c")))
    data += frame(encode(begin))
    for start in range(0, len(data), part):
        connection.stream.write(data[start : start + part])
    assert (connection.read_bytes(8), connection.expect("sasl_outcome").code, connection.read_bytes(8)) == (SASL_HEADER, 0, AMQP_HEADER)
    connection.frame_max = 4096
    assert connection.expect("begin").remote_channel == 0


def test_the_hostname_selects_a_vhost_only_with_its_prefix(amqp):
    vhost = f"{amqp.name}%41"
    amqp.node.api("PUT", f"vhosts/{amqp.name}%2541", {})
    amqp.node.api("PUT", f"permissions/{amqp.name}%2541/guest", ALL)
    for hostname, expected in [(f"vhost:{vhost}", vhost), (vhost, "/")]:
        assert Management(amqp.connect(hostname=hostname).session()).request("PUT", f"/queues/{amqp.name}", {})[1]["vhost"] == expected


@pytest.mark.parametrize("exists", [False, True], ids=["unknown", "forbidden"])
def test_a_refused_vhost_gets_no_open(amqp, exists):
    amqp.user()
    if exists:
        amqp.node.api("PUT", f"vhosts/{amqp.name}", {})
    with ended("drop"):
        amqp.connect(amqp.name, "secret", hostname=f"vhost:{amqp.name}")


def test_the_broker_sends_empty_frames_if_the_client_has_an_idle_timeout(amqp):
    connection = amqp.connect(idle_time_out=1000)
    connection.read_frame()
    assert connection.heartbeats == 1


@pytest.mark.parametrize("fields", [{"idle_time_out": 999}, {"max_frame_size": 511}], ids=["idle-time-out", "max-frame-size"])
def test_an_open_below_the_minimums_is_refused(amqp, fields):
    with pytest.raises(Ended):
        amqp.connect(**fields).session()


def test_symbolic_descriptors_extended_headers_and_empty_frames_are_accepted(amqp):
    connection = amqp.connect()
    begin = encode(
        Described("amqp:begin:list", Composite("begin", next_outgoing_id=0, incoming_window=1, outgoing_window=1).described().value)
    )
    connection.stream.write(frame(b"") + struct.pack(">IBBH", len(begin) + 12, 3, 0, 5) + bytes(4) + begin)
    assert connection.expect("begin").remote_channel == 5


def test_tls_with_a_password_or_a_client_certificate(configured_amqp):
    amqp = configured_amqp
    amqp.user()
    for certificate, login in [(None, {}), (amqp.name, {"mechanism": "EXTERNAL", "response": b""})]:
        connection = amqp.socket("tls", tls=amqp.node.authority.client_context(certificate))
        assert connection.authenticate(**login) == 0
        assert_works(connection.open())
        assert (amqp.row_of(connection)["user"], amqp.row_of(connection)["ssl"]) == (certificate or "guest", True)


def test_websocket_carries_frames_in_binary_messages(leveret_amqp):
    connection = leveret_amqp.connect(listener="web_amqp")
    assert_works(connection, os.urandom(100_000))
    assert leveret_amqp.row_of(connection)["protocol"] == "Web AMQP 1-0"
    assert (connection.stream.headers["Sec-WebSocket-Protocol"], {code for code, _ in connection.stream.received}) == ("amqp", {BINARY})
    connection.close()
    assert (connection.stream.read(), connection.stream.close_code) == (b"", 1000)


def test_websocket_sends_each_protocol_header_in_a_message_of_its_own(leveret_amqp):
    """The WebSocket binding of AMQP requires this, and clients such as AMQP.Net Lite read the header as one message."""
    messages = [payload for _, payload in leveret_amqp.connect(listener="web_amqp").stream.received]
    assert [payload for payload in messages if payload.startswith(b"AMQP")] == [SASL_HEADER, AMQP_HEADER]


def test_websocket_over_tls(configured_leveret_amqp):
    amqp = configured_leveret_amqp
    connection = amqp.socket("web_amqp_tls", tls=amqp.node.authority.client_context())
    assert connection.authenticate() == 0
    assert_works(connection.open())


def test_websocket_needs_its_path_its_subprotocol_and_binary_messages(leveret_amqp):
    assert leveret_amqp.socket("web_amqp", path="/other").stream.status == 404
    assert leveret_amqp.socket("web_amqp", headers={"Sec-WebSocket-Protocol": "mqtt"}).stream.status == 400
    stream = leveret_amqp.socket("web_amqp").stream
    stream.write_raw(websocket_frame(TEXT, SASL_HEADER))
    assert (stream.read(), stream.close_code) == (b"", 1003)


def test_the_limit_of_sessions_applies(configured_amqp):
    connection = configured_amqp.connect()
    assert (connection.opened.channel_max, connection.session().channel, connection.session().channel) == (1, 0, 1)
    with ended("close", "connection:framing-error"):
        connection.session()


def test_the_limit_of_links_applies(configured_amqp):
    session = configured_amqp.session
    assert (session.begun.handle_max, session.sender(handle=3).handle) == (3, 3)
    with ended("close", "connection:framing-error"):
        session.sender(handle=4)


def test_the_limit_of_frames_applies(configured_amqp):
    link = configured_amqp.session.sender("/exchanges/amq.fanout")
    assert link.outcome(link.send(message(bytes(8100)))).kind == "released"
    with ended("close", "connection:framing-error"):
        link.publish(bytes(8192))


def test_the_limit_of_messages_applies(configured_amqp):
    link, overhead = configured_amqp.session.sender("/exchanges/amq.fanout"), len(message())
    assert link.attached.max_message_size == 20_000
    assert link.outcome(link.send(message(bytes(20_000 - overhead)), part=8000)).kind == "released"
    with ended("end", "link:message-size-exceeded"):
        link.outcome(link.send(message(bytes(20_001 - overhead)), part=8000))


def test_a_message_above_the_consumers_limit_ends_the_session_and_stays_in_the_queue(amqp):
    address = amqp.queue(bodies=[bytes(2000)])
    with ended("end", "link:message-size-exceeded"):
        amqp.session.receiver(address, max_message_size=1000).get()
    assert amqp.connect().session().receiver(address).get().body == bytes(2000)


def test_a_vhosts_connection_limit_applies(amqp):
    amqp.node.api("PUT", f"vhosts/{amqp.name}", {})
    amqp.node.api("PUT", f"vhost-limits/{amqp.name}/max-connections", {"value": 0})
    with ended("drop"):
        amqp.connect(hostname=f"vhost:{amqp.name}")


def test_refreshing_a_token_does_nothing_for_an_internal_user(amqp):
    assert amqp.management.request("PUT", "/auth/tokens", b"anything") == (204, None)
    assert amqp.queue()


def test_a_refreshed_token_brings_its_permissions(configured_amqp):
    amqp, connection = configured_amqp, configured_amqp.connect("", token("read:*/*"))
    management = Management(connection.session())
    assert management.status("PUT", "/auth/tokens", token().encode()) == 204
    assert management.declare(amqp.name)


@pytest.mark.parametrize("renewed", [lambda: "nonsense", lambda: token("read:other/*")], ids=["invalid", "other-vhost"])
def test_a_bad_token_closes_the_connection(configured_amqp, renewed):
    connection = configured_amqp.connect("", token())
    with ended("close", "unauthorized-access"):
        Management(connection.session()).request("PUT", "/auth/tokens", renewed().encode())
        connection.expect()


@pytest.mark.parametrize(("role", "kept"), [("receiver", "write"), ("sender", "read")])
def test_a_link_that_loses_its_permission_with_a_new_token_ends_its_session(configured_amqp, role, kept):
    connection = configured_amqp.connect("", token())
    link = getattr(connection.session(), role)(configured_amqp.queue())
    Management(connection.session()).request("PUT", "/auth/tokens", token(f"{kept}:*/*").encode())
    with ended("end", "unauthorized-access"):
        link.expect() if role == "receiver" else link.publish()


@pytest.mark.long
@pytest.mark.idle_host
def test_an_expired_token_closes_the_connection_unless_it_was_refreshed(configured_amqp):
    expiring, refreshed = [configured_amqp.connect("", token(exp=int(time.time()) + seconds)) for seconds in [4, 3]]
    Management(refreshed.session()).request("PUT", "/auth/tokens", token().encode())
    with ended("close", "unauthorized-access", "credential expired"):
        expiring.expect()
    assert_works(refreshed)


def nested(depth):
    value = b"\x40"
    for _ in range(depth):
        value = compound(0xD0, 1, value)
    return value


BAD_VALUES = {
    "deep-lists": nested(5000),
    "deep-descriptors": b"\0" * 50_000 + b"\x40" * 50_001,
    "huge-list": compound(0xD0, 2**32 - 1, b"\x40"),
    "huge-array-of-nulls": compound(0xF0, 2**32 - 1, b"\x40"),
    "arrays-of-arrays-of-nulls": compound(0xF0, 5000, b"\xf0" + compound(0xF0, 99_999, b"\x40")[1:] * 5000),
    "huge-string": b"\xb1\xff\xff\xff\xffabc",
    "truncated-number": b"\x81\0\0",
    "odd-map": compound(0xD1, 1, b"\x40"),
    "unknown-code": b"\x57\0",
    "invalid-utf-8": b"\xa1\x02\xff\xfe",
}
BAD_FRAMES = {
    "oversized": struct.pack(">IBBH", 2**32 - 1, 2, 0, 0),
    "undersized": struct.pack(">IBBH", 4, 2, 0, 0),
    "small-offset": struct.pack(">IBBH", 8, 1, 0, 0),
    "large-offset": struct.pack(">IBBH", 8, 200, 0, 0),
    "unknown-type": struct.pack(">IBBH", 8, 2, 7, 0),
    "no-session": frame(encode(Composite("detach", handle=0)), channel=9),
    "unknown-performative": frame(section(0x19, [])),
    "second-open": frame(encode(Composite("open", container_id="again"))),
    "second-begin": frame(encode(Composite("begin", next_outgoing_id=0, incoming_window=1, outgoing_window=1))),
    "late-sasl": frame(encode(Composite("sasl_init", mechanism="PLAIN")), is_sasl=True),
}
BAD_MESSAGES = {
    "empty": b"",
    "no-body": encode(Composite("properties", subject="s")),
    "no-section": b"plain text",
    "truncated": message(b"body")[:-1],
    "out-of-order": message(b"body") + encode(Composite("header")),
    "two-values": section(VALUE, 1) * 2,
    "mixed-body": section(DATA, b"") + section(VALUE, 1),
    "text-as-data": section(DATA, "text"),
    "list-as-annotations": section(ANNOTATIONS, [1]) + message(),
}


@pytest.mark.parametrize("case", BAD_FRAMES)
def test_a_malformed_frame_closes_only_its_connection(leveret_amqp, case):
    other, session = leveret_amqp.connect(), leveret_amqp.session
    session.connection.stream.write(BAD_FRAMES[case])
    with ended("close", "connection:framing-error"):
        session.expect()
    assert_works(other)


@pytest.mark.parametrize("case", BAD_VALUES)
def test_a_malformed_value_is_a_decode_error_in_a_frame_and_in_a_message(leveret_amqp, case):
    session, value = leveret_amqp.session, Raw(BAD_VALUES[case])
    with ended("detach", "decode-error"):
        session.sender("/exchanges/amq.fanout").publish(application={"key": value})
    with ended("close", "decode-error"):
        session.sender(properties={"key": value})
    early = leveret_amqp.socket()
    with pytest.raises(Ended):
        early.authenticate(response=value)
    assert_works(leveret_amqp.connect())


@pytest.mark.parametrize("case", BAD_MESSAGES)
def test_a_malformed_message_detaches_only_its_link(amqp, case):
    bad, good = [amqp.session.sender(amqp.queue()) for _ in range(2)]
    with ended("detach", "decode-error"):
        bad.outcome(bad.send(BAD_MESSAGES[case]))
    assert good.publish(b"good") == "accepted"
    assert amqp.session.receiver(amqp.queue()).get().body == b"good"


def test_a_large_frame_before_the_login_is_refused(amqp):
    connection = amqp.socket()
    connection.mechanisms()
    connection.stream.write(struct.pack(">IBBH", 2**20, 2, 1, 0))
    with pytest.raises(Ended):
        connection.expect()


@pytest.mark.parametrize("kind", ["transfer", "flow", "detach"])
def test_an_unattached_handle_ends_only_its_session(amqp, kind):
    session = amqp.session
    session.flow(handle=3, link_credit=1) if kind == "flow" else session.send(kind, handle=3)
    with ended("end", "session:unattached-handle"):
        session.expect()
    assert_works(session.connection)


def test_a_handle_in_use_ends_the_session(amqp):
    amqp.session.sender(handle=1)
    with ended("end", "session:handle-in-use"):
        amqp.session.sender(handle=1, name="other")


def test_a_flow_that_is_ahead_of_the_transfers_ends_the_session(amqp):
    amqp.session.flow(next_incoming_id=5)
    with ended("end", "session:window-violation"):
        amqp.session.expect()


def test_mutated_frames_never_crash_the_broker(leveret_amqp):
    amqp, chance = leveret_amqp, random.Random(1)
    address, other = amqp.queue("quorum", [b"x"] * 20), amqp.connect()
    head = section(ANNOTATIONS, symbol_keys({"x-a": [1, {"b": 2.5}]})) + section(APPLICATION_PROPERTIES, {"k": "v"})
    performatives = [
        Composite("attach", name="in", handle=0, role=False, target=Composite("target", address=address), initial_delivery_count=0),
        Composite("attach", name="out", handle=1, role=True, source=Composite("source", address=address)),
        Composite(
            "flow", next_incoming_id=0, incoming_window=9, next_outgoing_id=0, outgoing_window=9, handle=1, link_credit=2, drain=True
        ),
        Composite("transfer", handle=0, delivery_id=0, delivery_tag=b"t", message_format=0),
        Composite("disposition", role=True, first=0, last=1, settled=False, state=Composite("modified", delivery_failed=False)),
        Composite("detach", handle=1, closed=True),
    ]
    for _ in range(150):
        parts = [bytearray(encode(one) + (head + message(b"body") if one.kind == "transfer" else b"")) for one in performatives]
        for part in chance.choices(parts, k=2):
            part[chance.randrange(len(part))] = chance.choice([0, 1, 0x40, 0x41, 0x7F, 0x80, 0xFF, chance.randrange(256)])
        with amqp.connect() as connection:
            connection.session()
            connection.stream.write(b"".join(frame(bytes(part)) for part in parts) + frame(encode(Composite("close"))))
            connection.expect("close")
    assert_works(other)
    assert "panicked" not in amqp.node.log()
