"""The memory, disk and time that one client's input can take are bounded by its size or by a stated limit."""

import pytest

import amqp10_wire
from amqp10_types import Raw, compound
from amqp10_wire import Management, ended, message, modified
from mqtt_wire import connect_packet
from nodes import peak_mib
from stream_wire import RESPONSE, Code, Key, batch, batch_header, frame, sized, text, u32

pytest_plugins = ["amqp10_fixtures", "stream_fixtures"]

MIB = 2**20
ZSTD = 4
# More frames than a connection handles in one turn.
BURST = 5000


def zstd_zeros(mebibytes: int, head: bytes = b"") -> bytes:
    """Returns a zstd frame of `head` and then zeros. It takes 32 bytes for each MiB."""
    blocks = b"\x02\0\x10\0" * (8 * mebibytes - 1) + b"\x03\0\x10\0"
    return b"\x28\xb5\x2f\xfd\0\x38" + (len(head) << 3).to_bytes(3, "little") + head + blocks


def test_a_small_amqp10_frame_with_a_huge_array_is_refused(leveret_amqp):
    link = leveret_amqp.session.sender("/exchanges/amq.fanout")
    link.start(b"\0", more=True, state=Raw(compound(0xF0, 99_000, b"\0\xa3\xff" + b"d" * 255 + b"\x40")))
    with ended("close", "decode-error", "too many elements"):
        leveret_amqp.session.echo()


def test_answers_do_not_pile_up_behind_a_shut_amqp10_window(leveret_amqp):
    session = leveret_amqp.connect().session(window=0)
    management = Management(session)
    management.receiver.flow(1)
    management.sender.send(message(None, to="/queues/missing", subject="GET", reply_to="$me"), settled=True)
    with ended("end", "resource-limit-exceeded"):
        for _ in range(BURST):
            management.receiver.flow(1, echo=True)
        session.echo()


def test_one_disposition_cannot_annotate_any_number_of_messages(leveret_amqp):
    deliveries = leveret_amqp.session.receiver(leveret_amqp.queue(bodies=[b"a"] * 1100)).take(1100)
    leveret_amqp.session.dispose(deliveries[0].id, deliveries[-1].id, modified(annotations={"x-note": "n" * 16_000}))
    with ended("end", "resource-limit-exceeded", "16 MiB"):
        leveret_amqp.session.echo()


def test_the_batches_of_an_undeclared_publisher_are_not_expanded(start_streams):
    streams, bomb = start_streams(), batch_header(ZSTD, 1, 64 * MIB) + sized(zstd_zeros(64, u32(64 * MIB)))
    client = streams.create()
    before = peak_mib(streams.node)
    client.send_entries([(number, bomb) for number in range(5)], publisher=7)
    assert client.outcomes(5, publisher=7) == [(number, Code.NO_PUBLISHER) for number in range(5)]
    assert peak_mib(streams.node) - before < 32


def test_the_write_permission_is_checked_before_a_batch_is_expanded(leveret_streams):
    leveret_streams.create()
    client = leveret_streams.connect(*leveret_streams.user(write=".*")).publisher(leveret_streams.name)
    leveret_streams.user()
    # Only its expansion would show that this batch is invalid.
    client.send_entries([(1, batch_header(ZSTD, 1, MIB) + sized(zstd_zeros(1))), (2, batch("ab", "gzip"))])
    assert client.outcomes(2) == [(1, Code.ACCESS_REFUSED), (2, Code.ACCESS_REFUSED)]
    leveret_streams.user(write=".*")
    client.publish_entries([(3, batch("cd", "gzip"))])
    assert leveret_streams.all_bodies() == [b"c", b"d"]


def test_a_connection_that_keeps_sending_large_invalid_batches_is_closed(leveret_streams):
    client, lacks_a_record = leveret_streams.create(), batch_header(ZSTD, 2, 16 * MIB) + sized(zstd_zeros(15, u32(15 * MIB)))
    client.send_entries([(number, lacks_a_record) for number in range(10)])
    client.send(Key.METADATA, u32(1), u32(0))
    assert client.expect(Key.CLOSE, Key.METADATA | RESPONSE).key == Key.CLOSE
    assert client.outcomes(5) == [(number, Code.PRECONDITION_FAILED) for number in range(5)]


def test_requests_wait_while_their_responses_are_not_read(start_streams):
    streams, keys = start_streams(), [str(number) for number in range(40)]
    client = streams.connect()
    assert client.create_super_stream("s", [key.rjust(255, "p") for key in keys], keys) == Code.OK
    before = peak_mib(streams.node)
    # The heartbeats make the broker's reads grow. The responses have 50 MB.
    client.write(frame(Key.HEARTBEAT) * 100_000 + frame(Key.PARTITIONS, u32(1), text("s")) * BURST)
    client.input.peek(1)
    # The broker gives the first connection at least one turn for each of these round trips.
    other = streams.connect()
    for _ in range(BURST):
        other.sync()
    for _ in range(BURST):
        client.expect(Key.PARTITIONS | RESPONSE)
    assert peak_mib(streams.node) - before < 25


def test_a_burst_of_amqp10_frames_is_handled_without_further_input(leveret_amqp):
    session = leveret_amqp.session
    session.connection.stream.write(amqp10_wire.frame(b"") * 20 * BURST)
    assert session.sender(leveret_amqp.queue()).fill([message(b"after")])


def test_a_burst_of_mqtt_filters_is_handled_without_further_input(clients):
    client = clients.connect()
    client.unsubscribe(*map(str, range(BURST)))
    client.ping()


@pytest.mark.parametrize(("length", "code"), [(1024, 0), (1025, 0x85)])
def test_the_length_of_an_mqtt_client_id_is_limited(clients, length, code):
    client = clients.open()
    client.send(connect_packet("i" * length))
    assert client.read().code == code


@pytest.mark.parametrize(("tags", "expected"), [("management", 400), ("administrator", 201)])
def test_only_an_administrator_may_send_a_huge_number_of_json_values(node, topic, tags, expected):
    node.api("PUT", f"users/{topic}", {"password": "secret", "tags": tags})
    node.api("PUT", f"permissions/%2F/{topic}", dict.fromkeys(["configure", "write", "read"], ".*"))
    status, body = node.request("PUT", f"exchanges/%2F/{topic}", {"unused": [{}] * 100_000}, (topic, "secret"))
    assert (status, "JSON values" in str(body)) == (expected, expected == 400), body
