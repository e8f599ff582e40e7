"""The stored form of AMQP 1.0 messages, and their conversion to and from other protocols."""

import datetime
import uuid

import pika
import pytest

import amqp10_types as types
from amqp10_fixtures import Amqp10Clients
from amqp10_types import Array, Composite, Described, Raw, Symbol, Timestamp, ULong, encode, symbol_keys, typed
from amqp10_wire import RELEASED, bodies, message, section
from mqtt_wire import Clients
from nodes import Leveret
from stomp_fixtures import StompClients

pytest_plugins = ["amqp10_fixtures"]

KINDS = ["classic", "quorum", "stream"]
FIRST = {"filter": {"offset": Described("rabbitmq:stream-offset-spec", "first")}}
ID = uuid.UUID(int=7)
TIME = datetime.datetime.fromtimestamp(1_700_000_000, datetime.UTC)
DECIMAL = Raw(b"\x74\x22\x50\0\1")
INTEGERS = {kind.__name__: kind(7) for kind in [types.Byte, types.UByte, types.Short, types.UShort, types.Int, types.UInt, int, ULong]}
SIMPLE = INTEGERS | {"text": "grüße", "symbol": Symbol("s"), "binary": b"\xff", "flag": True, "double": 2.0}
SIMPLE |= {"float": types.Float(4), "time": Timestamp(1_700_000_000_999)}
EVERY_TYPE = SIMPLE | {
    "null": None,
    "uuid": ID,
    "char": types.Char("ü"),
    "decimal": DECIMAL,
    "largest": ULong(2**64 - 1),
    "k" * 300: "long key",
}
PROPERTIES = {"message_id": ID, "user_id": b"guest", "to": "somewhere", "subject": "s", "reply_to": "/queues/a%2Fb", "group_id": "g"}
PROPERTIES |= {"correlation_id": ULong(9), "content_type": "text/plain", "content_encoding": "utf-8", "group_sequence": 1}
PROPERTIES |= {"absolute_expiry_time": 5, "creation_time": 1_700_000_000_999, "reply_to_group_id": "r"}
FOOTER = section(types.FOOTER, symbol_keys({"x-checksum": b"1234"}))
BARE_MESSAGES = [
    message(b"every field", application=EVERY_TYPE, **PROPERTIES) + FOOTER,
    message(b""),
    message(None),
    message({"nested": [1, Array([Symbol("a")]), Described("custom", {})]}),
    section(types.DATA, b"one") + section(types.DATA, b"") + b"\0\x53\x75\xa0\3two" + FOOTER,
    section(types.SEQUENCE, [1]) + section(types.SEQUENCE, ["two"]) + FOOTER,
    b"\0\x53\x73\x45\0\x53\x74\xc1\1\0\0\x53\x75\xa0\5short",
    message(b"same"),
    message(b"size"),
    message(b"large head", application={"text": "x" * 100_000}),
    message(bytes(range(256)) * 1000),
]


def publish_bare_messages(amqp, address):
    head = encode(Composite("header", durable=True)) + section(types.ANNOTATIONS, symbol_keys({"x-mine": 1}))
    amqp.session.sender(address).fill(head + bare for bare in BARE_MESSAGES)


def bare_messages(amqp, address):
    return [one.bare for one in amqp.session.receiver(address, FIRST).take(len(BARE_MESSAGES))]


def to_091(amqp, encoded):
    """Returns the properties and the body with which a 0-9-1 client gets a message."""
    amqp.session.sender(amqp.queue()).fill([encoded])
    return amqp.amqp091().basic_get(amqp.name, auto_ack=True)[1:]


def from_091(amqp, body=b"", **properties):
    link = amqp.session.receiver(amqp.queue())
    amqp.amqp091().basic_publish("", amqp.name, body, pika.BasicProperties(**properties))
    return link.get()


def present(fields):
    return {name: value for name, value in vars(fields).items() if value is not None and name != "kind"}


@pytest.mark.parametrize("kind", KINDS)
def test_a_consumer_gets_the_bare_message_byte_for_byte(amqp, kind):
    publish_bare_messages(amqp, address := amqp.queue(kind))
    assert bare_messages(amqp, address) == BARE_MESSAGES


@pytest.mark.parametrize("kind", KINDS[:2])
def test_a_redelivered_bare_message_is_unchanged(amqp, kind):
    publish_bare_messages(amqp, address := amqp.queue(kind))
    link = amqp.session.receiver(address)
    link.take(len(BARE_MESSAGES))
    link.detach()
    assert bare_messages(amqp, address) == BARE_MESSAGES


@pytest.mark.parametrize("kind", KINDS)
def test_a_dead_letters_bare_message_is_unchanged(amqp, kind):
    dead = amqp.queue(kind, suffix="dead")
    publish_bare_messages(amqp, amqp.queue(message_ttl=0, dead_letter_exchange="", dead_letter_routing_key=f"{amqp.name}dead"))
    assert bare_messages(amqp, dead) == BARE_MESSAGES


def test_a_bare_message_is_unchanged_by_cc_and_tracing(amqp):
    address, bare = amqp.queue(), BARE_MESSAGES[0]
    amqp.session.sender(address).fill([section(types.ANNOTATIONS, symbol_keys({"x-cc": ["other"], "x-trace": True})) + bare])
    assert amqp.session.receiver(address).get().bare == bare


def test_bare_messages_survive_a_kill(tmp_path):
    with Leveret(tmp_path).start() as node, Amqp10Clients(node) as before, Amqp10Clients(node) as after:
        addresses = [before.queue(kind, suffix=kind) for kind in KINDS]
        for address in addresses:
            publish_bare_messages(before, address)
        node.stop()
        node.start()
        assert [bare_messages(after, address) for address in addresses] == [BARE_MESSAGES] * 3


def test_sections_may_have_symbolic_descriptors(amqp):
    bare = section("amqp:properties:list", ["m1"]) + section("amqp:data:binary", b"body")
    amqp.session.sender(amqp.queue()).fill([section("amqp:header:list", [True]) + bare])
    assert amqp.session.receiver(amqp.queue(), credit=1).expect("transfer").payload.endswith(bare)


@pytest.mark.parametrize("kind", KINDS)
def test_the_header_is_written_anew_and_only_message_annotations_are_kept(amqp, kind):
    address, annotations = amqp.queue(kind), {f"x-{name}": value for name, value in (SIMPLE | {"uuid": ID, "map": {1: [2]}}).items()}
    header = Composite("header", durable=True, priority=7, ttl=600_000, first_acquirer=False, delivery_count=5)
    head = encode(header) + section(types.DELIVERY_ANNOTATIONS, symbol_keys({"x-hop": 1}))
    amqp.session.sender(address).fill([head + message(annotations=annotations | {"x-routing-key": "forged"}), message()])
    full, plain = amqp.session.receiver(address, FIRST).take(2)
    assert (full.header.durable, full.header.priority, full.header.ttl) == (True, 7, 600_000)
    assert (full.header.first_acquirer, full.header.delivery_count or 0, bool(plain.header.durable)) == (True, 0, False)
    assert [one.descriptor for one in full.sections] == [0x70, types.ANNOTATIONS, types.DATA]
    full.annotations.pop("x-stream-offset", None)
    assert typed(full.annotations) == typed(annotations | {"x-exchange": "", "x-routing-key": amqp.name})


def test_an_annotation_may_be_null(amqp):
    amqp.session.sender(address := amqp.queue()).publish(annotations={"x-null": None})
    assert amqp.session.receiver(address).get().annotations["x-null"] is None


def test_a_redelivery_keeps_the_types_of_its_annotations(amqp):
    annotations = {f"x-{name}": value for name, value in (SIMPLE | {"uuid": ID, "list": [ULong(1)], "infinite": float("inf")}).items()}
    amqp.session.sender(address := amqp.queue("quorum")).publish(annotations=annotations, application={"x-text": "another value"})
    link = amqp.session.receiver(address)
    assert typed(link.get().settle(RELEASED).annotations).items() <= typed(link.get().annotations).items()


def test_the_headers_priority_orders_a_priority_queue(amqp):
    address = amqp.queue(max_priority=9)
    amqp.session.sender(address).fill(message(priority, {"priority": priority}) for priority in [1, 9, 5])
    assert bodies(amqp.session.receiver(address).take(3)) == [9, 5, 1]


def without_group(headers):
    """Only Leveret converts `group-id` to a header, which test_groups_and_keys.py tests."""
    return {name: value for name, value in (headers or {}).items() if name != "x-group-id"}


def test_properties_convert_to_0_9_1(amqp):
    header, annotations = {"durable": True, "priority": 3, "ttl": 600_000}, {"x-basic-type": "greeting"}
    properties, body = to_091(amqp, message(b"one", header, annotations, **PROPERTIES) + section(types.DATA, b"two") + FOOTER)
    assert (body, without_group(properties.headers)) == (b"onetwo", {})
    assert present(properties) | {"headers": None} == {
        "headers": None,
        "delivery_mode": 2,
        "priority": 3,
        "expiration": "600000",
        "message_id": ID.urn,
        "correlation_id": "9",
        "user_id": "guest",
        "reply_to": "a/b",
        "content_type": "text/plain",
        "content_encoding": "utf-8",
        "timestamp": 1_700_000_000,
        "app_id": "g",
        "type": "greeting",
    }


def test_application_properties_and_annotations_become_headers(amqp):
    annotations = {"x-list": [1, "a"], "x-array": Array([1]), "x-map": {"a": 1}, "x-cc": ["other"], "x-routing-key": "forged"}
    headers = to_091(amqp, message(annotations=annotations, application=SIMPLE | {"null": None, "k" * 256: 1}))[0].headers
    assert headers == SIMPLE | {"null": None, "time": TIME, "x-list": [1, "a"], "x-array": [1], "x-map": {"a": 1}, "CC": ["other"]}


def test_a_uuid_or_char_becomes_text_and_a_decimal_is_dropped(amqp):
    headers = to_091(amqp, message(application={"uuid": ID, "char": types.Char("ü"), "decimal": DECIMAL}))[0].headers
    assert (headers.keys(), headers["char"]) == ({"uuid", "char"}, "ü") and headers["uuid"].endswith(str(ID))


def test_values_that_do_not_fit_0_9_1_properties_become_headers_or_are_dropped(amqp):
    long = "x" * 256
    properties = to_091(amqp, message(message_id=b"\xff\0", correlation_id=long, reply_to=long, group_id=long))[0]
    assert (properties.message_id, properties.correlation_id, properties.reply_to, properties.app_id) == (None,) * 4
    assert without_group(properties.headers) == {"x-message-id": b"\xff\0", "x-correlation-id": long}


@pytest.mark.parametrize("body", [b"\0\x53\x77\xa1\4text", b"\0\x53\x76\xc0\2\1\x41" * 2], ids=["value", "sequence"])
def test_an_encoded_body_passes_through_0_9_1(amqp, body):
    properties, received = to_091(amqp, body)
    assert (properties.type, received) == ("amqp-1.0", body)
    assert from_091(amqp, body, type="amqp-1.0").bare == body


def test_properties_convert_from_0_9_1(amqp):
    same = {"content_type": "text/plain", "content_encoding": "utf-8", "correlation_id": "c1"}
    others = {"message_id": ID.urn, "user_id": "guest", "reply_to": "a/b", "timestamp": 1_700_000_000, "app_id": "g", "type": "greeting"}
    delivery = from_091(amqp, b"body", delivery_mode=2, priority=3, expiration="600000", **same, **others)
    assert (delivery.body, delivery.header.durable, delivery.header.priority, delivery.header.ttl) == (b"body", True, 3, 600_000)
    assert delivery.annotations == {"x-exchange": "", "x-routing-key": amqp.name, "x-basic-type": "greeting"}
    assert typed(present(delivery.properties)) == {
        "message_id": ("UUID", ID),
        "user_id": ("bytes", b"guest"),
        "reply_to": ("str", "/queues/a%2Fb"),
        "correlation_id": ("str", "c1"),
        "content_type": ("Symbol", "text/plain"),
        "content_encoding": ("Symbol", "utf-8"),
        "creation_time": ("Timestamp", 1_700_000_000_000),
        "group_id": ("str", "g"),
    }


def test_headers_become_application_properties_and_annotations(amqp):
    same = {"text": "grüße", "long": 2**40, "flag": True, "null": None, "binary": b"\xff", "limit": "x" * 4096}
    headers = same | {"int": 7, "time": TIME, "nul": "a\0", "large": "x" * 4097, "table": {"a": 1}, "array": [1]}
    delivery = from_091(amqp, headers=headers | {"x-table": {"a": [1]}, "CC": ["other"]})
    converted = {"int": types.Int(7), "time": Timestamp(1_700_000_000_000), "nul": b"a\0", "large": b"x" * 4097}
    assert typed(delivery.application) == typed(same | converted)
    assert delivery.annotations == {"x-exchange": "", "x-routing-key": amqp.name, "x-table": {"a": [1]}, "x-cc": ["other"]}
    assert [type(key) for key in delivery.annotations["x-table"]] == [Symbol]


def test_a_body_that_only_claims_to_be_encoded_arrives_as_data(amqp):
    assert from_091(amqp, b"plain text", type="amqp-1.0").body == b"plain text"


def test_a_head_above_the_frame_size_does_not_break_a_0_9_1_consumer(leveret_amqp):
    assert to_091(leveret_amqp, message(b"body", application={"text": "x" * 200_000}))[1] == b"body"


def test_extreme_times_do_not_break_a_0_9_1_consumer(leveret_amqp):
    encoded = message(b"body", application={"time": Timestamp(-1000)}, creation_time=-1000)
    assert to_091(leveret_amqp, encoded)[1] == b"body"


@pytest.mark.parametrize(("match", "expected"), [("all", [b"property", b"both"]), ("all-with-x", [b"both"])])
def test_a_headers_exchange_sees_application_properties_and_annotations(amqp, match, expected):
    address = amqp.queue()
    amqp.management.bind("amq.headers", amqp.name, arguments={"x-match": match, "tenant": amqp.name, "x-zone": 1})
    link = amqp.session.sender("/exchanges/amq.headers")
    link.publish(b"neither", application={"tenant": "other"})
    link.publish(b"property", application={"tenant": amqp.name})
    link.publish(b"both", application={"tenant": amqp.name}, annotations={"x-zone": types.UByte(1)})
    assert bodies(amqp.session.receiver(address).drain()) == expected


def test_messages_cross_to_and_from_stomp(amqp):
    address = amqp.queue()
    with StompClients(amqp.node, amqp.timeout) as stomp:
        client = stomp.connect()
        client.publish(f"/amq/queue/{amqp.name}", b"ping", headers={"tenant": "a", "correlation-id": "c1", "content-type": "text/plain"})
        ping = amqp.session.receiver(address).get().settle()
        assert (ping.body, ping.application["tenant"], ping.properties.correlation_id) == (b"ping", "a", "c1")
        amqp.session.sender(address).fill([ping.bare])
        pong = client.subscribe(f"/amq/queue/{amqp.name}").message()
        assert (pong.body, pong["tenant"], pong["correlation-id"], pong["content-type"]) == (b"ping", "a", "c1", "text/plain")


def test_messages_cross_to_and_from_mqtt(amqp):
    link = amqp.session.receiver(f"/topic/{amqp.name}.in")
    with Clients(amqp.node, amqp.timeout) as mqtt:
        subscriber = mqtt.subscriber(f"{amqp.name}/out")
        mqtt.publish(f"{amqp.name}/in", "ping", content_type="text/plain", correlation_data="c1", user_properties=[("tenant", "a")])
        ping = link.get()
        assert (ping.body, ping.application, ping.properties.content_type) == (b"ping", {"tenant": "a"}, "text/plain")
        amqp.session.sender(f"/exchanges/amq.topic/{amqp.name}.out").fill([ping.bare])
        pong = subscriber.receive()
        assert (pong.payload, pong.properties["content_type"], pong.properties["user_properties"]) == (
            b"ping",
            "text/plain",
            [("tenant", "a")],
        )
        assert pong.properties["correlation_data"] == b"c1"
