"""Bad input gets the stream protocol's own error, and disturbs no other client."""

import random
import re
from pathlib import Path

import pytest

from stream_wire import CODECS, FIRST, Code, Key, batch, batch_header, entry, frame, items, pairs, sized, text, u8, u16, u32, u64

pytest_plugins = ["stream_fixtures"]

HUGE = u32(2**31 - 1)
PUBLISH = u8(0) + u32(1) + u64(1)
MALFORMED = {
    "key": frame(999, u32(1)),
    "version": frame(Key.METADATA, u32(1), u32(0), version=9),
    "server-frame": frame(Key.DELIVER, u8(0)),
    "empty": u32(0),
    "no-version": sized(u16(Key.CREATE)),
    "short-text": frame(Key.DELETE, u32(1), u16(100), b"abc"),
    "short-credit": frame(Key.CREDIT, u8(0)),
    "offset-type": frame(Key.SUBSCRIBE, u32(1), u8(5), text("s"), u16(9), u16(1)),
    "huge-list": frame(Key.METADATA, u32(1), HUGE),
    "huge-map": frame(Key.CREATE, u32(1), text("s"), HUGE),
    "huge-partitions": frame(Key.CREATE_SUPER_STREAM, u32(1), text("s"), HUGE),
    "huge-entry": frame(Key.PUBLISH, PUBLISH, HUGE, b"a"),
    "huge-batch": frame(Key.PUBLISH, PUBLISH, batch_header(0, 1, 5), HUGE, b"a"),
    "no-entry": frame(Key.PUBLISH, PUBLISH),
}
RECORD = entry("a")
BAD_BATCHES = {
    "codec": batch_header(5, 1, len(RECORD)) + sized(RECORD),
    "no-records": batch_header(0, 0, 0) + sized(b""),
    "fewer-records": batch_header(0, 65_535, len(RECORD)) + sized(RECORD),
    "more-records": batch_header(0, 1, 2 * len(RECORD)) + sized(RECORD * 2),
    "announced-size": batch_header(1, 1, 64 * 2**20 + 1) + sized(CODECS["gzip"](RECORD)),
} | {f"garbage-{name}": batch_header(number, 1, 10) + sized(b"garbage" * 3) for number, name in enumerate(CODECS)}


@pytest.fixture
def bystander(streams):
    """A client of the stream `name`, which must still publish and consume after the test."""
    client = streams.create().subscribe(streams.name)
    yield client
    assert client.publish("undisturbed").bodies_until(b"undisturbed")


@pytest.mark.parametrize("kind", MALFORMED)
def test_a_malformed_frame_gets_close(streams, bystander, kind):
    client = streams.connect().publisher(streams.name)
    client.write(MALFORMED[kind])
    assert client.until_closed() == Code.UNKNOWN_FRAME


@pytest.mark.parametrize(("frame_max", "size"), [(4096, 2**24 + 1), (0, 2**24 + 1), (2**20, 2**32 - 1)])
def test_an_oversized_frame_gets_close_before_its_content_arrives(streams, bystander, frame_max, size):
    client = streams.connect(frame_max=frame_max)
    client.write(u32(size) + u16(Key.PUBLISH) + u16(1))
    assert client.until_closed() == Code.FRAME_TOO_LARGE


def test_a_frame_may_exceed_frame_max_up_to_the_size_of_a_message(streams):
    bodies = ["x" * 1000] * 3000 + ["end"]
    streams.create().publish(*bodies)
    assert len(streams.subscribe(credit=1000).bodies_until(b"end")) == len(bodies)


def test_frames_before_open_have_a_lower_limit(streams):
    client = streams.open()
    client.write(u32(100_000) + u16(Key.PEER_PROPERTIES) + u16(1))
    assert client.until_closed() == Code.FRAME_TOO_LARGE


@pytest.mark.parametrize("greeting", [b"AMQP\x00\x00\x09\x01", b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc"])
def test_another_protocols_greeting_ends_the_connection(leveret_streams, greeting):
    assert leveret_streams.open(preamble=greeting).until_closed() == Code.FRAME_TOO_LARGE


def test_a_connection_that_ends_inside_a_frame_stores_nothing_of_it(streams, bystander):
    client = streams.connect().publisher(streams.name).publish("whole")
    client.write(frame(Key.PUBLISH, u8(0), u32(2), u64(1), entry("a"), u64(2), entry("b"))[:-1])
    client.drop()
    assert streams.all_bodies() == [b"whole"]


def test_frames_may_arrive_one_byte_at_a_time(streams):
    client = streams.create()
    for byte in frame(Key.PUBLISH, PUBLISH, batch("ab", "gzip")) + frame(Key.HEARTBEAT):
        client.write(bytes([byte]))
    assert client.outcomes(1) == [(1, Code.OK)] and streams.all_bodies() == [b"a", b"b"]


@pytest.mark.parametrize("kind", BAD_BATCHES)
def test_a_bad_batch_is_refused_and_does_not_advance_the_sequence(streams, kind):
    client = streams.create(reference="writer")
    client.send_entries([(1, entry("before")), (2, BAD_BATCHES[kind])])
    assert client.outcomes(2) == [(1, Code.OK), (2, Code.PRECONDITION_FAILED)]
    client.publish_entries([(2, entry("after"))])
    assert streams.all_bodies() == [b"before", b"after"]


@pytest.mark.parametrize("codec", ["gzip", "lz4", "zstd"])
def test_a_batch_that_expands_far_beyond_its_announced_size_is_refused(leveret_streams, codec):
    client, data = leveret_streams.create(), bytes(CODECS[codec](sized(bytes(8 * 2**20))))
    client.send_entries([(1, batch_header(list(CODECS).index(codec), 1, 100) + sized(data))])
    assert client.outcomes(1) == [(1, Code.PRECONDITION_FAILED)] and leveret_streams.all_bodies() == []


@pytest.mark.long
def test_compressed_batches_are_expanded_only_as_fast_as_they_are_stored(start_streams):
    """The frame has 40 kB, which expand to 1 GB."""
    streams, compressed = start_streams(), batch([bytes(1_000_000)] * 40, "zstd")
    streams.create({"max-length-bytes": 1_000_000}).publish_entries([(number, compressed) for number in range(25)])
    peak_kb = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{streams.node.process.pid}/status").read_text())[1]
    assert int(peak_kb) < 700_000


def test_a_batch_with_a_message_that_is_too_large_stores_nothing(configured_streams):
    client = configured_streams.create()
    client.send_entries([(1, batch(["a", b"b" * 71_000, "c"], "gzip"))])
    assert client.outcomes(1) == [(1, Code.PRECONDITION_FAILED)] and configured_streams.all_bodies() == []


@pytest.mark.parametrize("value", [b"", b"\xff\xfe", b"v" * 300], ids=["empty", "binary", "long"])
def test_an_unusual_filter_value_is_accepted(streams, value):
    streams.create().publish_entries([(1, u16(len(value)) + value + entry("a"))], version=2)
    assert streams.all_bodies() == [b"a"]


@pytest.mark.long
def test_overlong_names_are_answered(leveret_streams):
    client, long = leveret_streams.create(), "n" * 32_767
    codes = [client.delete(long), client.try_subscribe(long), client.declare_publisher(long, publisher=1), client.partitions(long)[0]]
    assert codes == [Code.NO_STREAM] * 4 and client.metadata(long)[long][0] == Code.NO_STREAM
    client.subscribe(leveret_streams.name, properties={long: long, "filter.0": long})
    described = leveret_streams.connect(properties={long: "a", "connection_name": long[:1000]})
    assert leveret_streams.row_of(described) and leveret_streams.node.api("GET", "stream/consumers")


def test_a_tiny_frame_max_still_allows_deliveries(leveret_streams):
    leveret_streams.create().publish("a", "b", "end")
    assert leveret_streams.connect(frame_max=40).subscribe(leveret_streams.name).bodies_until(b"end") == [b"a", b"b", b"end"]


@pytest.mark.long
def test_damaged_frames_never_stop_the_broker(leveret_streams):
    generator, name, request = random.Random(1), text(leveret_streams.name), u32(1)
    bystander = leveret_streams.create().subscribe(leveret_streams.name)
    frames = [frame(Key.PUBLISH, PUBLISH, batch("abc", codec)) for codec in CODECS] + [
        frame(Key.PUBLISH, PUBLISH, text("red"), entry("a"), version=2),
        frame(Key.SUBSCRIBE, request, u8(0), name, FIRST, u16(1), pairs({"single-active-consumer": "true", "name": "g", "filter.0": "a"})),
        frame(Key.STORE_OFFSET, text("reader"), name, u64(1)),
        frame(Key.METADATA, request, items([leveret_streams.name])),
    ]
    for _ in range(60):
        with leveret_streams.connect().publisher(leveret_streams.name, "writer") as client:
            damaged = [bytearray(one) for one in generator.sample(frames, 3)]
            for one in damaged:
                one[generator.randrange(8, len(one))] = generator.choice([0, 1, 0x7F, 0x80, 0xFF])
            client.write(b"".join(damaged) + frame(Key.CLOSE, request, u16(1), text("")))
            client.until_closed()
    assert bystander.publish("undisturbed").chunk() and "panic" not in leveret_streams.node.log()
