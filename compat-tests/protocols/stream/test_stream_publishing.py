"""Creating and deleting streams, publishers, deduplication and sub-entry batches."""

import shutil

import pytest

import amqp10_wire
from stream_fixtures import group, numbers, output_of
from stream_wire import CODECS, RESPONSE, Code, Key, batch, entry, message, sized, u8

pytest_plugins = ["stream_fixtures"]

ARGUMENTS = {"max-length-bytes": 1_000_000, "max-age": "7D", "stream-max-segment-size-bytes": 100_000, "initial-cluster-size": 1}
ARGUMENTS |= {"queue-leader-locator": "balanced", "stream-filter-size-bytes": 32}
BAD_ARGUMENTS = [("max-age", "soon"), ("max-length-bytes", -1), ("queue-leader-locator", "nearest"), ("initial-cluster-size", 0)]
BAD_ARGUMENTS += [("stream-filter-size-bytes", 15), ("stream-filter-size-bytes", 256), ("max-length-bytes", "many")]


def test_create_makes_a_durable_stream_with_queue_arguments(streams):
    streams.create(ARGUMENTS | {"unknown": "ignored"})
    row = streams.node.api("GET", f"queues/%2F/{streams.name}")
    assert (row["type"], row["durable"]) == ("stream", True)
    assert row["arguments"] == {f"x-{key}": value for key, value in ARGUMENTS.items()} | {"x-queue-type": "stream"}


def test_creating_a_stream_again_tells_whether_it_is_equivalent(streams):
    client = streams.create({"max-age": "1h"})
    assert [client.create(streams.name, {"max-age": age}) for age in ["1h", "2h"]] == [Code.STREAM_EXISTS, Code.PRECONDITION_FAILED]
    client.publish("still usable")


@pytest.mark.parametrize(("key", "value"), BAD_ARGUMENTS)
def test_a_bad_argument_is_refused(streams, key, value):
    client = streams.connect()
    assert client.create(streams.name, {key: value}) == Code.PRECONDITION_FAILED
    assert client.create(streams.name) == Code.OK


@pytest.mark.parametrize("name", ["", "amq.stream", "n" * 256], ids=["empty", "reserved", "long"])
def test_a_bad_name_is_refused(streams, name):
    assert streams.connect().create(name) == Code.PRECONDITION_FAILED


def test_a_name_may_have_any_characters(streams):
    streams.name += " grüße/100%"
    streams.create().publish("a")
    assert streams.all_bodies() == [b"a"]


@pytest.mark.parametrize("kind", ["missing", "classic", "quorum"])
def test_other_queues_count_as_absent(streams, kind):
    client, name = streams.connect(), streams.name
    if kind != "missing":
        streams.amqp().queue_declare(name, durable=True, arguments={"x-queue-type": kind})
        assert client.create(name) == Code.PRECONDITION_FAILED
    codes = [client.declare_publisher(name), client.try_subscribe(name), client.delete(name), client.stats(name)[0]]
    codes += [client.query(key, "reference", name)[0] for key in [Key.QUERY_OFFSET, Key.QUERY_SEQUENCE]]
    assert codes == [Code.NO_STREAM] * 6
    assert client.metadata(name) == {name: (Code.NO_STREAM, None, [])}


def test_metadata_names_the_leader_of_each_stream(streams):
    found = streams.create().metadata(streams.name, "missing")
    assert found == {streams.name: (Code.OK, ("127.0.0.1", streams.node.ports["stream"]), []), "missing": (Code.NO_STREAM, None, [])}


def test_stats_give_the_first_and_the_last_chunk(streams):
    client = streams.create()

    def stats():
        return [client.stats(streams.name)[1][f"{key}_chunk_id"] for key in ["first", "last", "committed"]]

    assert stats() == [-1, -1, -1]
    client.publish("a", "b", "c").publish("the last one")
    streams.wait_until_equal(stats, [0, 3, 3])


@pytest.mark.parametrize("deleter", ["same", "other", "http"])
def test_deleting_a_stream_drops_its_publishers_and_subscriptions_with_one_update(streams, deleter):
    client = streams.create().publisher(streams.name, "named", 1).subscribe(streams.name).subscribe(streams.name, subscription=1)
    if deleter == "http":
        streams.node.api("DELETE", f"queues/%2F/{streams.name}")
    else:
        assert (client if deleter == "same" else streams.connect()).delete(streams.name) == Code.OK
    assert client.metadata_update() == (Code.UNAVAILABLE, streams.name)
    client.send_entries([(1, entry("late"))])
    assert client.outcomes(1) == [(1, Code.NO_PUBLISHER)] and client.unsubscribe(1) == Code.NO_SUBSCRIPTION
    assert client.create(streams.name) == Code.OK
    assert client.publisher(streams.name).subscribe(streams.name).publish("new").read_until(b"new") == [(0, b"new")]
    assert not client.unread()


def test_every_user_of_a_deleted_stream_is_told_and_no_other(streams):
    owner, other = streams.create(), f"{streams.name}-other"
    users = [streams.connect().publisher(streams.name), streams.subscribe(credit=0)]
    users += [streams.subscribe(properties=group()) for _ in range(2)]
    former = streams.subscribe().publisher(streams.name)
    assert former.unsubscribe() == former.request(Key.DELETE_PUBLISHER, u8(0)).code == former.create(other) == Code.OK
    former.publisher(other)
    assert owner.delete(streams.name) == Code.OK
    assert [user.metadata_update() for user in users] == [(Code.UNAVAILABLE, streams.name)] * 4
    assert not former.publish("unaffected").unread()


def test_a_stream_that_is_created_again_has_no_offsets_or_sequences(streams):
    client = streams.create(reference="writer").publish("a", "b")
    client.store_offset("reader", streams.name, 1)
    assert client.delete(streams.name) == Code.OK
    client = streams.create(reference="writer")
    assert client.query(Key.QUERY_OFFSET, "reader", streams.name)[0] == Code.NO_OFFSET
    client.publish("again")
    assert streams.all_bodies() == [b"again"]


def test_a_publisher_id_and_a_reference_are_used_once_on_a_connection(streams):
    client, name = streams.create(reference="writer"), streams.name
    refused = [client.declare_publisher(name), client.declare_publisher(name, "writer", 1), client.declare_publisher(name, "r" * 256, 1)]
    assert refused == [Code.PRECONDITION_FAILED] * 3
    assert [client.request(Key.DELETE_PUBLISHER, u8(0)).code for _ in range(2)] == [Code.OK, Code.NO_PUBLISHER]
    client.publisher(name, "writer").publisher(name, "r" * 255, 1).publisher(name, "", 2).publisher(name, "", 255)


def test_publishing_with_an_unknown_publisher_fails_each_entry(streams):
    client = streams.create()
    client.send_entries([(4, entry("a")), (5, batch("bc"))], publisher=9)
    assert client.outcomes(2, publisher=9) == [(4, Code.NO_PUBLISHER), (5, Code.NO_PUBLISHER)]
    assert streams.all_bodies() == []


def test_the_publishers_of_a_connection_get_their_own_confirms(streams):
    client = streams.create().publisher(streams.name, "named", 1)
    for number in range(20):
        client.send_entries([(number, entry(number))], publisher=number % 2)
    assert [[number for number, _ in client.outcomes(10, one)] for one in range(2)] == [list(range(0, 20, 2)), list(range(1, 20, 2))]
    assert streams.all_bodies() == numbers(20)


def test_entries_are_stored_byte_for_byte(streams):
    header, annotations = b"\x00\x53\x70\xc0\x02\x01\x41", b"\x00\x53\x72\xc1\x09\x02\xa3\x03x-a\xa1\x01b"
    records = [b"not AMQP", b"", b"\x00\x53\x77\xa1\x05value", header + annotations + message("a"), message("a") + message("b")]
    records += [b"\x00\x53\x75\xb0\x00\x00\x00\x01a", b"\x00\x53\x71\xc1\x01\x00" + message("a"), message(b"\xff" * 300_000)[:-1]]
    client, found = streams.create().publish_entries(list(enumerate(map(sized, records)))).subscribe(streams.name), []
    while len(found) < len(records):
        found += client.chunk().records
    assert found == records


@pytest.mark.parametrize(
    "parts",
    [
        {"header": {"ttl": 0, "priority": 200}},
        {"user_id": b"another user"},
        {"reply_to": "amq.rabbitmq.reply-to"},
        {"annotations": {"x-delay": 3_600_000, "x-deliver-at": "never"}},
        {"annotations": {"x-publisher-id": "p", "x-publisher-sequence": 1, "x-deduplication-id": "same"}},
        {"annotations": {"x-cc": 7, "x-trace": True}, "application": {"CC": "text", "BCC": 1}},
    ],
    ids=["ttl", "user-id", "reply-to", "delay", "deduplication", "cc"],
)
def test_the_content_of_an_entry_does_not_affect_its_storage(streams, parts):
    record = amqp10_wire.message(b"a", **parts)
    client, found = streams.create().publish_entries([(1, sized(record)), (2, sized(record))]).publish("end").subscribe(streams.name), []
    while message("end") not in found:
        found += client.chunk().records
    assert found == [record, record, message("end")]


def test_an_entry_reaches_only_its_publishers_stream(streams):
    other, record = f"{streams.name}-other", amqp10_wire.message(b"copy", annotations={"x-cc": [streams.name]})
    assert streams.create().create(other) == Code.OK
    streams.connect(*streams.user(write=f"^{other}$")).publisher(other).publish_entries([(1, sized(record))])
    assert streams.all_bodies() == []


def test_a_publisher_without_a_reference_is_not_deduplicated(streams):
    streams.create().publish_entries([(5, entry("a"))]).publish_entries([(5, entry("b")), (1, entry("c"))])
    assert streams.all_bodies() == [b"a", b"b", b"c"]


def test_an_id_that_is_not_higher_is_dropped_and_confirmed(streams):
    client = streams.create(reference="writer")
    assert client.query(Key.QUERY_SEQUENCE, "writer", streams.name) == (Code.OK, 0)
    for ids in [[0], [0], [1, 2, 10], [2, 9, 10, 11], [20, 15, 21], [2**63, 2**64 - 1], [22]]:
        client.publish_entries([(number, entry(number)) for number in ids])
    assert streams.all_bodies() == [b"%d" % number for number in [0, 1, 2, 10, 11, 20, 21, 2**63, 2**64 - 1]]
    assert client.query(Key.QUERY_SEQUENCE, "writer", streams.name) == (Code.OK, 2**64 - 1)


def test_a_sequence_belongs_to_its_reference_and_stream_and_not_to_a_connection(streams):
    client, other = streams.create(reference="writer").publish("a", "b"), f"{streams.name}-other"
    streams.connect().publisher(streams.name, "writer").publish("duplicate", "duplicate", "c")
    streams.connect().publisher(streams.name, "another writer").publish("d")
    assert streams.all_bodies() == [b"a", b"b", b"c", b"d"]
    assert client.create(other) == Code.OK and client.query(Key.QUERY_SEQUENCE, "writer", other) == (Code.OK, 0)


def test_two_connections_that_race_with_one_reference_store_each_id_once(streams):
    clients = [streams.create(reference="writer"), streams.connect().publisher(streams.name, "writer")]
    for first in range(0, 500, 10):
        for client in clients:
            client.send_entries([(number, batch([2 * number, 2 * number + 1])) for number in range(first, first + 10)])
    assert [client.outcomes(500) for client in clients] == [[(number, Code.OK) for number in range(500)]] * 2
    assert streams.all_bodies() == numbers(1000)


@pytest.mark.parametrize("codec", CODECS)
def test_a_batch_has_one_id_and_an_offset_for_each_record(streams, codec):
    client, large = streams.create(reference="writer"), [b"%d" % number * 500 for number in range(300)]
    entries = [(1, entry("before")), (2, batch(large, codec)), (3, batch(["single"], codec)), (4, entry("after"))]
    client.publish_entries(entries[:2]).publish_entries(entries[1:])
    assert streams.subscribe().read_until(b"after") == list(enumerate([b"before", *large, b"single", b"after"]))
    assert client.query(Key.QUERY_SEQUENCE, "writer", streams.name) == (Code.OK, 4) and not client.unread()


@pytest.mark.long
def test_a_batch_may_have_more_records_than_may_be_unconfirmed(streams):
    streams.create().publish_entries([(1, batch(numbers(65_535), "gzip"))])
    assert streams.subscribe().bodies_until(b"65534") == numbers(65_535)


def test_a_resent_batch_of_another_size_is_a_duplicate(streams):
    streams.create(reference="writer").publish_entries([(1, batch("ab"))]).publish_entries([(1, batch("abcd")), (1, entry("e"))])
    assert streams.all_bodies() == [b"a", b"b"]


def test_requests_may_be_sent_without_waiting_for_responses(streams):
    client = streams.create(reference="writer")
    client.send_entries([(7, entry("a"))])
    client.send(Key.DELETE_PUBLISHER, b"\0\0\0\x63", u8(0))
    assert client.publisher(streams.name, "writer", 1).expect(Key.DELETE_PUBLISHER | RESPONSE).unpack("IH") == (0x63, Code.OK)
    streams.wait_until_equal(lambda: client.query(Key.QUERY_SEQUENCE, "writer", streams.name), (Code.OK, 7))


@pytest.mark.parametrize("snapshot_every", [None, "1MiB"], ids=["log", "snapshot"])
def test_sequences_and_offsets_survive_a_kill(start_streams, snapshot_every):
    streams = start_streams({"leveret.snapshot_every": snapshot_every} if snapshot_every else {})
    client = streams.create(reference="writer").publish_entries([(7, batch("ab"))])
    client.store_offset("reader", streams.name, 1)
    other, filler = streams.connect().publisher(streams.name, "other"), b"f" * 100_000
    for _ in range(40):
        other.publish(filler)
    assert client.query(Key.QUERY_OFFSET, "reader", streams.name) == (Code.OK, 1)
    streams.node.stop()
    streams.node.start()
    client = streams.connect().publisher(streams.name, "writer")
    assert client.query(Key.QUERY_SEQUENCE, "writer", streams.name) == (Code.OK, 7)
    assert client.query(Key.QUERY_OFFSET, "reader", streams.name) == (Code.OK, 1)
    client.publish_entries([(6, entry("old")), (7, batch("ab")), (8, entry("new"))])
    assert streams.all_bodies() == [b"a", b"b", *[filler] * 40, b"new"]
    assert streams.node.api("GET", f"stream/%2F/{streams.name}/tracking")["writers"] == {"writer": 8, "other": 39}


@pytest.mark.long
def test_a_backup_has_sequences_and_offsets(start_streams, tmp_path):
    streams = start_streams()
    client = streams.create(reference="writer").publish("a", "b")
    client.store_offset("reader", streams.name, 1)
    assert client.query(Key.QUERY_OFFSET, "reader", streams.name) == (Code.OK, 1)
    output_of(streams.node, "backup", tmp_path / "backup")
    streams.node.stop()
    shutil.rmtree(tmp_path / "data")
    output_of(streams.node, "restore", tmp_path / "backup")
    streams.node.start()
    client = streams.connect().publisher(streams.name, "writer").publish("duplicate", "duplicate", "c")
    assert client.query(Key.QUERY_OFFSET, "reader", streams.name) == (Code.OK, 1)
    assert streams.subscribe().read_until(b"c") == [(0, b"a"), (1, b"b"), (2, b"c")]
