"""Subscriptions, credit, chunks, retention, offset tracking and filtering."""

import time

import pika
import pytest

from stream_fixtures import numbers
from stream_wire import CODECS, FIRST, LAST, NEXT, RESPONSE, Code, Key, at_offset, at_time, batch, entry, sized, text, u8, u16

pytest_plugins = ["stream_fixtures"]

STARTS = {
    "first": (FIRST, 0),
    "last": (LAST, 4),
    "next": (NEXT, 5),
    "offset-0": (at_offset(0), 0),
    "offset-3": (at_offset(3), 3),
    "end": (at_offset(5), 5),
    "beyond": (at_offset(1000), 5),
    "highest": (at_offset(2**64 - 1), 5),
    "past": (at_time(1), 0),
    "negative": (at_time(-1), 0),
    "future": (at_time(2**62), 5),
}


def now():
    return time.time_ns() // 1_000_000


def amqp_messages(streams, count, arguments=None):
    """Returns the method, the properties and the body of the first messages that AMQP 0-9-1 reads from the stream."""
    channel = streams.amqp()
    channel.basic_qos(prefetch_count=1000)
    arguments = {"x-stream-offset": "first"} | (arguments or {})
    deliveries = channel.consume(streams.name, arguments=arguments, inactivity_timeout=streams.timeout)
    return [next(deliveries) for _ in range(count)]


@pytest.mark.parametrize("kind", STARTS)
def test_a_subscription_starts_where_it_asks(streams, kind):
    (start, first), publisher = STARTS[kind], streams.create()
    bodies = [b"a" * size for size in range(1, 7)]
    for body in bodies[:5]:
        publisher.publish(body)
    reader = streams.subscribe(start)
    publisher.publish(bodies[5])
    assert reader.read_until(bodies[5]) == list(enumerate(bodies))[first:]


@pytest.mark.parametrize("kind", STARTS)
def test_a_subscription_to_an_empty_stream_gets_everything(streams, kind):
    client = streams.create().subscribe(streams.name, STARTS[kind][0])
    assert client.publish("a").publish("bb").publish("end").read_until(b"end") == [(0, b"a"), (1, b"bb"), (2, b"end")]


@pytest.mark.parametrize("kind", ["last", "next", "beyond", "future"])
def test_the_start_is_fixed_when_a_subscription_without_credit_is_made(streams, kind):
    publisher = streams.create().publish("old").publish("the last")
    reader = streams.subscribe(STARTS[kind][0], credit=0)
    publisher.publish("a").publish("end")
    reader.credit(10)
    assert reader.bodies_until(b"end") == [b"the last"] * (kind == "last") + [b"a", b"end"]


def test_last_includes_the_whole_of_the_last_frame(streams):
    streams.create().publish("old").publish("a", "bb", "end")
    assert streams.subscribe(LAST).bodies_until(b"end")[-3:] == [b"a", b"bb", b"end"]


def test_a_timestamp_finds_the_first_chunk_written_at_or_after_it(streams):
    before, publisher, reader = now(), streams.create(), streams.subscribe()
    publisher.publish("old")
    old = reader.chunk().timestamp
    streams.wait_for(lambda: now() > old + 20, "the clock to advance")
    publisher.publish("new")
    new = reader.chunk().timestamp
    assert before - 1000 <= old < new <= now()
    found = [streams.subscribe(at_time(start)).bodies_until(b"new") for start in [old, old + 1, new]]
    assert found == [[b"old", b"new"], [b"new"], [b"new"]]


def test_an_offset_inside_a_frame_or_batch_is_in_the_first_chunk(streams):
    streams.create().publish(*numbers(10)).publish_entries([(10, batch(numbers(10, 20)))])
    for offset in [5, 15]:
        assert (offset, b"%d" % offset) in streams.subscribe(at_offset(offset)).chunk().messages()


def test_the_properties_of_subscribe_may_be_missing(streams):
    client = streams.create().publish("a")
    client.succeed(Key.SUBSCRIBE, u8(0), text(streams.name), FIRST, u16(1))
    assert client.chunk().messages() == [(0, b"a")]


def test_a_subscription_id_is_free_again_after_unsubscribing(streams):
    client = streams.create().publish("a").subscribe(streams.name)
    assert client.try_subscribe(streams.name) == Code.SUBSCRIPTION_EXISTS and client.bodies_until(b"a") == [b"a"]
    assert [client.unsubscribe(), client.unsubscribe()] == [Code.OK, Code.NO_SUBSCRIPTION]
    assert client.publish("unseen").subscribe(streams.name, NEXT).publish("b").read_until(b"b") == [(2, b"b")]


@pytest.mark.long
def test_a_connection_has_256_independent_subscriptions(streams):
    client = streams.create().publish("a")
    for number in range(256):
        client.subscribe(streams.name, NEXT if number % 2 else FIRST, subscription=number)
    client.publish("b")
    assert [client.bodies_until(b"b", number) for number in range(256)] == [[b"a", b"b"], [b"b"]] * 128


def test_credit_counts_chunks_and_adds_up(streams):
    client = streams.create().subscribe(streams.name, credit=0).subscribe(streams.name, credit=100, subscription=1)
    for number in range(6):
        client.publish(b"%d" % number * 300_000)
    client.publish("end").read_until(b"end", 1)
    for credits in [[], [1], [1, 2]]:
        for credit in credits:
            client.credit(credit)
        assert [len(client.chunk().records) for _ in range(sum(credits))] == [1] * sum(credits)
        assert not client.publish("end").sync().waiting[Key.DELIVER, 0]
    client.credit(30_000)
    client.credit(30_000)
    assert client.chunk().first == 4


def test_credit_for_an_unknown_subscription_is_answered(streams):
    client = streams.connect()
    client.credit(1, 9)
    assert client.expect(Key.CREDIT | RESPONSE).unpack("HB") == (Code.NO_SUBSCRIPTION, 9)


def test_one_credit_at_a_time_reads_messages_of_all_sizes(streams):
    publisher, bodies = streams.create(), [b"%d." % number * (number * 37 % 500) for number in range(1, 2000)]
    for first in range(0, len(bodies), 100):
        publisher.publish(*bodies[first : first + 100])
    assert streams.subscribe(credit=1).read_until(bodies[-1]) == list(enumerate(bodies))


def test_small_messages_of_different_sizes_share_a_chunk(streams):
    streams.create().publish(*(b"a" * (number % 7) for number in range(500)), "end")
    reader, count = streams.subscribe(credit=1000), 1
    while reader.chunk().messages()[-1][1] != b"end":
        count += 1
    assert count < 50


def test_a_chunk_fits_the_clients_frame_max_unless_it_is_one_message(streams):
    bodies = [b"a" * 100] * 200 + [b"b" * 5000] + [b"c" * 100] * 200
    streams.create().publish(*bodies)
    reader, found = streams.connect(frame_max=4096), []
    reader.exchange_versions()
    reader.subscribe(streams.name, credit=1000)
    while len(found) < len(bodies):
        chunk = reader.chunk()
        assert chunk.frame_size + 4 <= 4096 or len(chunk.records) == 1
        found += chunk.messages()
    assert found == list(enumerate(bodies))


def test_deliver_version_2_has_the_committed_chunk(streams):
    client = streams.create().publish(b"a" * 300_000).publish(b"b" * 300_001)
    assert client.subscribe(streams.name, credit=1).chunk().committed is None
    client.exchange_versions()
    client.subscribe(streams.name, subscription=1)
    assert [(chunk.first, chunk.committed) for chunk in [client.chunk(1), client.chunk(1)]] == [(0, 1), (1, 1)]


@pytest.mark.long
def test_a_reader_that_does_not_read_its_socket_disturbs_no_other(streams):
    publisher, stalled, reader = streams.create(), streams.subscribe(credit=65_535), streams.subscribe()
    for number in range(30):
        body = b"%02d" % number * 250_000
        publisher.publish(body)
        assert reader.bodies_until(body) == [body]
    assert [offset for offset, _ in stalled.read_until(body)] == list(range(30))


def test_a_reader_that_retention_overtakes_goes_on_at_the_first_offset(streams):
    publisher = streams.create({"max-length-bytes": 200_000, "stream-max-segment-size-bytes": 50_000}, "writer").publish(0)
    publisher.store_offset("reader", streams.name, 0)
    reader, padded = streams.subscribe(credit=1), [b"%d " % number + b"a" * 20_000 for number in range(1, 100)]
    assert reader.chunk().first == 0
    other = streams.connect().publisher(streams.name)
    for body in padded:
        other.publish(body)
    streams.wait_for(lambda: other.stats(streams.name)[1]["first_chunk_id"] > 50, "retention")
    reader.credit()
    for found in [reader.bodies_until(padded[-1]), streams.subscribe(at_offset(1)).bodies_until(padded[-1])]:
        assert len(found) < 70 and found[-5:] == padded[-5:] and found == sorted(set(found), key=padded.index)
    assert publisher.query(Key.QUERY_OFFSET, "reader", streams.name) == (Code.OK, 0)
    publisher.publish_entries([(0, entry("duplicate"))])
    assert b"duplicate" not in streams.all_bodies()


@pytest.mark.long
def test_max_age_empties_a_stream_whose_offsets_then_go_on(leveret_streams):
    client, name = leveret_streams.create({"max-age": "1s"}).publish("a", "b"), leveret_streams.name
    leveret_streams.wait_for(lambda: client.stats(name)[1]["first_chunk_id"] == -1, "retention")
    for number, start in enumerate([FIRST, LAST, at_offset(1), at_time(1)]):
        client.subscribe(name, start, subscription=number)
    client.publish("c")
    assert [client.read_until(b"c", number) for number in range(4)] == [[(2, b"c")]] * 4


def test_a_stored_offset_is_overwritten_and_seen_by_the_next_query(streams):
    client = streams.create()
    assert client.query(Key.QUERY_OFFSET, "reader", streams.name) == (Code.NO_OFFSET, 0)
    for offset in [0, 100, 7, 2**63]:
        client.store_offset("reader", streams.name, offset)
        assert client.query(Key.QUERY_OFFSET, "reader", streams.name) == (Code.OK, offset)
    assert streams.connect().query(Key.QUERY_OFFSET, "reader", streams.name) == (Code.OK, 2**63)
    assert client.query(Key.QUERY_OFFSET, "another", streams.name)[0] == Code.NO_OFFSET
    assert client.query(Key.QUERY_SEQUENCE, "reader", streams.name) == (Code.OK, 0)


def test_the_last_of_many_stored_offsets_counts(streams):
    client = streams.create()
    for offset in range(1000):
        client.store_offset(f"reader {offset % 2}", streams.name, offset)
    assert [client.query(Key.QUERY_OFFSET, f"reader {number}", streams.name)[1] for number in range(2)] == [998, 999]


def test_storing_an_offset_reports_no_failure(streams):
    client = streams.create()
    client.store_offset("reader", "missing", 1)
    client.store_offset("r" * 256, streams.name, 1)
    assert not client.publish("a").unread()


def test_stored_offsets_take_no_offsets_of_the_stream(streams):
    client = streams.create().publish("a")
    client.store_offset("reader", streams.name, 0)
    assert client.query(Key.QUERY_OFFSET, "reader", streams.name) == (Code.OK, 0)
    assert client.publish("b").subscribe(streams.name).read_until(b"b") == [(0, b"a"), (1, b"b")]


@pytest.mark.parametrize(
    ("properties", "expected"),
    [
        ({"filter.0": "red"}, [0, 3]),
        ({"filter.0": "red", "filter.1": "blue"}, [0, 1, 3]),
        ({"filter.0": "red", "match-unfiltered": "true"}, [0, 2, 3, 4]),
        ({"filter.0": "red", "match-unfiltered": "false"}, [0, 3]),
        ({}, [0, 1, 2, 3, 4]),
    ],
    ids=["one", "two", "unfiltered", "only-filtered", "none"],
)
def test_a_filter_skips_messages_and_keeps_offsets(streams, properties, expected):
    publisher = streams.create()
    for number, value in enumerate(["red", "blue", None, "red", ..., "red"]):
        publisher.publish(number, filter_value=value)
    found = streams.subscribe(credit=1, properties=properties).read_until(b"5")
    assert found == [(number, b"%d" % number) for number in [*expected, 5]]


def test_a_filter_finds_a_rare_value_among_many_in_one_frame(streams):
    entries = [(number, text("rare" if number % 1500 == 0 else "common") + entry(number)) for number in range(3001)]
    streams.create().publish_entries(entries, version=2)
    found = streams.subscribe(credit=1, properties={"filter.0": "rare"}).read_until(b"3000")
    assert {(0, b"0"), (1500, b"1500"), (3000, b"3000")} <= set(found)


def test_a_filter_value_does_not_change_the_message(streams):
    record = b"not AMQP"
    client = streams.create().publish_entries([(0, text("red") + sized(record)), (1, text("red") + entry("a"))], version=2)
    reader, found = client.subscribe(streams.name, properties={"filter.0": "red"}), []
    while len(found) < 2:
        found += reader.chunk().records
    assert found == [record, entry("a")[4:]]


def test_filter_values_from_amqp_apply_to_subscriptions(streams):
    streams.create()
    channel = streams.amqp()
    for value in ["blue", "red"]:
        channel.basic_publish("", streams.name, value, pika.BasicProperties(headers={"x-stream-filter-value": value}))
    assert streams.subscribe(properties={"filter.0": "red"}).read_until(b"red") == [(1, b"red")]


def test_filter_values_from_publishers_apply_to_amqp(streams):
    streams.create().publish("blue", filter_value="blue").publish("red", filter_value="red")
    [(_, properties, body)] = amqp_messages(streams, 1, {"x-stream-filter": "red"})
    assert (body, properties.headers["x-stream-offset"]) == (b"red", 1)


@pytest.mark.parametrize("codec", CODECS)
def test_amqp_reads_the_records_of_a_batch(streams, codec):
    streams.create().publish_entries([(1, batch("ab", codec)), (2, entry("c"))])
    found = [(one.exchange, one.routing_key, values.headers["x-stream-offset"], body) for one, values, body in amqp_messages(streams, 3)]
    assert found == [("", streams.name, offset, body) for offset, body in enumerate([b"a", b"b", b"c"])]


def test_amqp_reads_an_entry_that_is_not_a_message_as_its_body(streams):
    streams.create().publish_entries([(1, sized(b"not AMQP")), (2, entry("next"))])
    assert [body for _, _, body in amqp_messages(streams, 2)] == [b"not AMQP", b"next"]


def test_a_message_from_amqp_has_its_exchange_and_routing_key(streams):
    client, channel = streams.create().subscribe(streams.name), streams.amqp()
    channel.queue_bind(streams.name, "amq.direct", streams.name)
    channel.basic_publish("amq.direct", streams.name, b"a")
    [record] = client.chunk().records
    assert b"x-exchange\xa1\x0aamq.direct" in record and b"x-routing-key\xa1\x0d" + streams.name.encode() in record


def test_every_chunk_id_of_the_statistics_is_delivered(leveret_streams):
    client, name = leveret_streams.create(), leveret_streams.name
    ids = [client.publish("a", "b").stats(name)[1]["committed_chunk_id"] for _ in range(3)]
    client.subscribe(name)
    starts = [client.chunk().messages()[0][0]]
    while starts[-1] < ids[-1]:
        starts.append(client.chunk().messages()[0][0])
    assert set(ids) <= set(starts)


def test_a_short_gap_between_filtered_messages_does_not_end_a_chunk(leveret_streams):
    entries = [(number, text(["red", "blue"][number % 2]) + entry(number)) for number in range(9)]
    leveret_streams.create().publish_entries(entries, version=2)
    assert len(leveret_streams.subscribe(credit=1, properties={"filter.0": "red"}).chunk().records) > 1


@pytest.mark.parametrize(("start", "offset"), [(FIRST, 0), (LAST, 2), (NEXT, 3), (at_offset(1), 1), (at_offset(9), 3), (at_time(0), 0)])
def test_an_offset_specification_can_be_resolved(leveret_streams, start, offset):
    client = leveret_streams.create().publish("a", "b").publish("c")
    fields = client.request(Key.RESOLVE_OFFSET, text(leveret_streams.name), start, bytes(4))
    assert (fields.code, fields.number("H"), fields.number("Q")) == (Code.OK, 4, offset)
