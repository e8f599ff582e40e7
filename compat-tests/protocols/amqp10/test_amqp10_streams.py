"""Offsets and filters of AMQP 1.0 links to streams."""

import time
import uuid

import pika
import pytest

from amqp10_types import Described, Int, Symbol, Timestamp, UInt, ULong, symbol_keys
from amqp10_wire import MARKER, bodies, ended, message

pytest_plugins = ["amqp10_fixtures"]

PROPERTIES, APPLICATION, SQL = "amqp:properties-filter", "amqp:application-properties-filter", "amqp:sql-filter"
FIRST = {"offset": Described("rabbitmq:stream-offset-spec", "first")}
ID = uuid.UUID(int=7)
ORDERS = [
    message("a", {"priority": 9}, None, {"colour": "red", "size": Int(1), "new": True, "odd name]": 1}, subject="order.new", message_id=ID),
    message("b", None, None, {"colour": "blue", "size": 20.5, "raw": b"\x0a\xff"}, subject="order.paid", group_id="g", group_sequence=3),
    message("c", None, None, {"colour": "&it's 5%", "size": ULong(300)}, content_type="text/plain", creation_time=1000),
    message("d"),
]


def reader(amqp, address, filters):
    return amqp.session.receiver(address, {"filter": filters})


def at(offset):
    return {"offset": Described("rabbitmq:stream-offset-spec", offset)}


def selected(amqp, filters):
    """Returns the bodies of the `ORDERS` that the filters select, or None if the broker leaves a filter out."""
    amqp.session.sender(address := amqp.queue("stream")).fill(ORDERS)
    link = reader(amqp, address, FIRST | filters)
    return "".join(bodies(link.drain())) if link.attached.source.filter.keys() == (FIRST | filters).keys() else None


@pytest.mark.parametrize(
    ("offset", "start"),
    [
        ("first", 0),
        (Symbol("first"), 0),
        ("last", 2),
        ("next", 3),
        (None, 3),
        (ULong(1), 1),
        (1, 1),
        (Int(2), 2),
        ("1h", 0),
        (Timestamp(0), 0),
    ],
    ids=lambda value: f"{type(value).__name__}-{value}",
)
def test_a_reader_starts_at_its_offset(amqp, offset, start):
    sender = amqp.session.sender(address := amqp.queue("stream"))
    for number in range(3):
        sender.publish(number)
    link = reader(amqp, address, None if offset is None else at(offset))
    sender.fill([message(3), message(MARKER)])
    assert [(one.body, one.annotations["x-stream-offset"]) for one in link.until_marker()] == [(n, n) for n in range(start, 4)]


def test_a_timestamp_skips_earlier_messages(amqp):
    address, second = amqp.queue("stream", [b"early"]), int(time.time()) + 1
    amqp.wait_for(lambda: time.time() > second + 0.01, "the next second")
    amqp.queue("stream", [b"late"])
    assert reader(amqp, address, at(Timestamp(second * 1000 + 999))).get().body == b"late"


def test_a_link_to_a_stream_offers_filters_and_lists_only_the_valid_ones(amqp):
    link = reader(amqp, amqp.queue("stream"), FIRST | {"unknown": Described("vendor:unknown", 1)})
    assert link.attached.offered_capabilities == ["AMQP_FILTEX_PROP_V1_0", "AMQP_FILTEX_SQL_V1_0"]
    assert link.attached.source.filter == FIRST


def test_an_invalid_offset_is_left_out(amqp):
    assert not reader(amqp, amqp.queue("stream"), at("yesterday")).attached.source.filter


def test_a_jms_selector_is_refused(amqp):
    """Qpid JMS does not check the answering filters, so its consumer would take messages that are meant for others."""
    with ended("detach", "not-implemented"):
        reader(amqp, amqp.queue(), {"jms-selector": Described(0x0000468C00000004, "colour = 'red'")})


def test_a_queue_lists_no_filters_because_it_applies_none(amqp):
    link = reader(amqp, amqp.queue("quorum", [b"all"]), {"sql-filter": Described(SQL, "a = 1")})
    assert not link.attached.source.filter and link.get().body == b"all"


@pytest.mark.parametrize(
    ("wanted", "unfiltered", "expected"),
    [("a", False, ["a"]), (["a", "c"], False, ["a", "c"]), ("b", True, ["b", None, ""])],
    ids=["one", "list", "unfiltered"],
)
def test_filter_values_select_messages(amqp, wanted, unfiltered, expected):
    sender = amqp.session.sender(address := amqp.queue("stream"))
    for value in ["a", "b", None, "", "c"]:
        sender.publish(value, annotations={} if value is None else {"x-stream-filter-value": value})
    filters = {"values": Described("rabbitmq:stream-filter", wanted), "rest": Described("rabbitmq:stream-match-unfiltered", unfiltered)}
    assert bodies(reader(amqp, address, FIRST | filters).drain()) == expected


PROPERTY_FILTERS = {
    "equal": ({"subject": "order.new"}, "a"),
    "prefix": ({"subject": "&p:order."}, "ab"),
    "suffix": ({"subject": "&s:paid"}, "b"),
    "all-entries": ({"subject": "&p:order", "group-id": "g", "group-sequence": UInt(3)}, "b"),
    "uuid": ({"message-id": ID}, "a"),
    "symbol-and-time": ({"content-type": Symbol("text/plain"), "creation-time": Timestamp(1000)}, "c"),
    "unknown-modifier": ({"subject": "&x:order"}, None),
    "unknown-field": ({"colour": "red"}, None),
    "empty": ({}, None),
}
APPLICATION_FILTERS = {
    "equal": ({"colour": "red", "new": True}, "a"),
    "number-of-another-type": ({"size": Int(300)}, "c"),
    "null": ({"size": None}, "abc"),
    "escaped-ampersand": ({"colour": "&&it's 5%"}, "c"),
    "16-entries": (dict.fromkeys("abcdefghijklmnop", 1), ""),
    "17-entries": (dict.fromkeys("abcdefghijklmnopq", 1), None),
}
SQL_FILTERS = {
    "colour = 'red' OR size > 100 AND NOT colour = \"blue\"": "ac",
    "a.size >= 1.5 AND application_properties.size <= 3.0E2": "bc",
    "colour <> 'red' AND colour != 'blue'": "c",
    "NOT size < 10": "bc",
    "size IS NULL OR new": "ad",
    "p.subject IS NOT NULL AND properties.group_id = 'g'": "b",
    "h.priority = 4 AND header.priority < 9": "bcd",
    "p.subject LIKE 'order._e%'": "a",
    "colour LIKE '%''s 5!%' ESCAPE '!'": "c",
    "colour NOT LIKE 'r%'": "bc",
    "colour IN ('red', 'blue') AND size NOT IN (1, 1 + 1)": "b",
    "size % 7 = 6 OR -size * 2 + 3 = 1": "ac",
    "size / 2 = 0.5": "a",
    "size / 0 = 1 OR NOT size / 0 = 1": "",
    "colour < 'c'": "bc",
    "colour > 1": "",
    "raw = 0x0AFF": "b",
    "[odd name]]] = 1": "a",
    "p.creation_time < UTC() AND p.content_type = 'text/plain'": "c",
    "TRUE": "abcd",
    "size > 1 and size < 5": None,
    "size BETWEEN 1 AND 2": None,
    "upper = 1": None,
    "p.unknown = 1": None,
    "colour = 'open": None,
    "": None,
}


@pytest.mark.parametrize("case", PROPERTY_FILTERS)
def test_a_properties_filter(amqp, case):
    fields, expected = PROPERTY_FILTERS[case]
    assert selected(amqp, {"mine": Described(PROPERTIES, symbol_keys(fields))}) == expected


@pytest.mark.parametrize("case", APPLICATION_FILTERS)
def test_an_application_properties_filter(amqp, case):
    fields, expected = APPLICATION_FILTERS[case]
    assert selected(amqp, {"mine": Described(APPLICATION, fields)}) == expected


@pytest.mark.parametrize("expression", SQL_FILTERS)
def test_an_sql_filter(amqp, expression):
    assert selected(amqp, {"sql-filter": Described(SQL, expression)}) == SQL_FILTERS[expression]


@pytest.mark.parametrize(
    "expression", ["(" * 2000 + "TRUE" + ")" * 2000, " OR ".join(["TRUE"] * 101), f"a = '{'x' * 4091}'"], ids=["deep", "tokens", "long"]
)
def test_an_oversized_sql_filter_is_left_out(amqp, expression):
    assert selected(amqp, {"sql-filter": Described(SQL, expression)}) is None


def test_filters_have_numeric_descriptors_too(amqp):
    assert selected(amqp, {"p": Described(0x173, symbol_keys({"subject": "&p:o"})), "a": Described(0x174, {"colour": "blue"})}) == "b"
    assert bodies(reader(amqp, amqp.queue("stream"), FIRST | {"sql-filter": Described(0x120, "new")}).drain()) == ["a"]


def test_property_and_sql_filters_exclude_each_other(amqp):
    filters = {"sql-filter": Described(SQL, "TRUE"), "mine": Described(APPLICATION, {"a": 1})}
    assert len(reader(amqp, amqp.queue("stream"), filters).attached.source.filter) == 1


def test_messages_that_do_not_match_cost_no_credit(amqp):
    sender = amqp.session.sender(address := amqp.queue("stream"))
    for start in range(0, 1500, 150):
        sender.fill(message(number, application={"n": number}) for number in range(start, start + 150))
    link = reader(amqp, address, FIRST | {"sql-filter": Described(SQL, "n % 700 = 699")})
    assert (link.get().body, bodies(link.drain(2))) == (699, [1399])


def test_filters_read_messages_from_0_9_1(amqp):
    address, channel = amqp.queue("stream"), amqp.amqp091()
    for colour in ["red", "blue"]:
        channel.basic_publish("", amqp.name, colour, pika.BasicProperties(headers={"colour": colour}, correlation_id="c1"))
    link = reader(amqp, address, FIRST | {"sql-filter": Described(SQL, "colour = 'blue' AND p.correlation_id = 'c1'")})
    assert link.get().body == b"blue"


def test_a_stream_filter_needs_no_descriptor(amqp):
    source = {"filter": symbol_keys({"rabbitmq:stream-offset-spec": "first"})}
    assert amqp.session.receiver(amqp.queue("stream", [b"old"]), source).get().body == b"old"
