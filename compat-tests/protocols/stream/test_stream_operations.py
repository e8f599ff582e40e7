"""The HTTP API, the command line, metrics, alarms, limits and tracing of the stream protocol."""

import json
from urllib.parse import quote

import pytest

from stream_fixtures import group, metrics, output_of
from stream_wire import Code, Key, at_offset, entry, message, sized, text, u8, u32

pytest_plugins = ["stream_fixtures"]


def picked(row, expected):
    return {key: row.get(key) for key in expected}


def rows_of(streams, path):
    """Returns the publishers or consumers of the test's stream."""
    status, rows = streams.node.request("GET", f"stream/{path}")
    return [row for row in rows if row["queue"]["name"] == streams.name] if status == 200 else []


def wait_for_rows(streams, path, expected):
    streams.wait_until_equal(lambda: [picked(row, expected) for row in rows_of(streams, path)], [expected])


def listing(streams, *arguments):
    return json.loads(output_of(streams.node, "streams", *arguments, "--formatter", "json"))


def test_the_api_lists_a_connection_and_closes_it(streams):
    client = streams.connect(properties={"connection_name": streams.name, "product": "test"}, frame_max=65_536, heartbeat=600)
    streams.amqp()
    expected = {"protocol": "stream", "user": "guest", "vhost": "/", "frame_max": 65_536, "timeout": 600, "auth_mechanism": "PLAIN"}
    expected |= {"user_provided_name": streams.name, "client_properties": {"connection_name": streams.name, "product": "test"}}
    streams.wait_until_equal(lambda: picked(streams.row_of(client), expected), expected)
    name = streams.row_of(client)["name"]
    for path in ["stream/connections", "stream/connections/%2F"]:
        rows = streams.node.api("GET", path)
        assert name in [row["name"] for row in rows] and {row["protocol"] for row in rows} == {"stream"}
    assert streams.node.api("GET", f"stream/connections/%2F/{quote(name)}")["peer_port"] == client.port
    streams.node.api("DELETE", f"connections/{quote(name)}")
    client.until_closed()
    streams.wait_for(lambda: streams.node.request("GET", f"stream/connections/%2F/{quote(name)}")[0] == 404, "the connection to go")


def test_the_api_lists_publishers(streams):
    client = streams.create(reference="writer").publish("a", "b", "c")
    name = streams.row_of(client)["name"]
    expected = {"publisher_id": 0, "reference": "writer", "published": 3, "confirmed": 3, "errored": 0}
    expected["queue"] = {"name": streams.name, "vhost": "/"}
    for path in ["publishers", "publishers/%2F", f"publishers/%2F/{streams.name}", f"connections/%2F/{quote(name)}/publishers"]:
        wait_for_rows(streams, path, expected)
    details = {"name": name, "user": "guest", "peer_port": client.port}
    assert picked(rows_of(streams, "publishers")[0]["connection_details"], details) == details
    client.request(Key.DELETE_PUBLISHER, u8(0))
    streams.wait_until_equal(lambda: rows_of(streams, "publishers"), [])


def test_the_api_lists_consumers(streams):
    streams.create().publish("a", "b", "c")
    client = streams.subscribe(credit=5, properties={"tenant": "a"}, subscription=3)
    client.chunk(3)
    expected = {"subscription_id": 3, "credits": 4, "consumed": 3, "active": True, "activity_status": "up", "properties": {"tenant": "a"}}
    for path in ["consumers", "consumers/%2F", f"connections/%2F/{quote(streams.row_of(client)['name'])}/consumers"]:
        wait_for_rows(streams, path, expected)
    streams.wait_until_equal(lambda: streams.node.api("GET", f"queues/%2F/{streams.name}").get("consumers"), 1)
    [consumer] = streams.node.api("GET", f"queues/%2F/{streams.name}")["consumer_details"]
    assert consumer["consumer_tag"] == "stream.subid-3"


def test_the_lag_of_a_consumer_without_credit_grows_with_the_stream(streams):
    publisher = streams.create().publish("a")
    streams.subscribe(credit=1).chunk()
    for number in range(2, 12):
        publisher.publish(b"a" * number * 20_000)
    wait_for_rows(streams, "consumers", {"offset": 0, "offset_lag": 10})


def test_the_api_shows_which_member_of_a_group_is_active(streams):
    streams.create()
    streams.subscribe(properties=group()).take_turn()
    streams.subscribe(properties=group())

    def states(rows):
        return sorted((row["active"], row["activity_status"]) for row in rows)

    expected = [(False, "waiting"), (True, "single_active")]
    streams.wait_until_equal(lambda: states(rows_of(streams, "consumers")), expected)
    streams.wait_until_equal(lambda: states(streams.node.api("GET", f"queues/%2F/{streams.name}").get("consumer_details", [])), expected)


def test_the_api_shows_tracking(streams):
    client = streams.create(reference="writer").publish("a", "b").publisher(streams.name, "idle", 1)
    client.store_offset("reader", streams.name, 1)
    client.query(Key.QUERY_OFFSET, "reader", streams.name)
    assert streams.node.api("GET", f"stream/%2F/{streams.name}/tracking") == {"offsets": {"reader": 1}, "writers": {"writer": 1}}


@pytest.mark.parametrize(
    "path", ["connections/missing", "connections/%2F/missing", "publishers/missing", "consumers/missing", "%2F/missing/tracking"]
)
def test_the_api_answers_404_for_a_missing_object(streams, path):
    assert streams.node.request("GET", f"stream/{path}")[0] == 404


def test_an_ordinary_user_sees_only_their_own_connections(leveret_streams):
    streams = leveret_streams
    foreign, login = streams.create().subscribe(streams.name), streams.user(read=".*")
    own = streams.connect(*login).subscribe(streams.name)
    assert [row["peer_port"] for row in streams.node.api("GET", "stream/connections", login=login)] == [own.port]
    assert [row["connection_details"]["peer_port"] for row in streams.node.api("GET", "stream/consumers", login=login)] == [own.port]
    assert streams.node.api("GET", "stream/publishers", login=login) == []
    assert streams.node.request("GET", f"stream/connections/%2F/{quote(streams.row_of(foreign)['name'])}", login=login)[0] in (401, 404)


@pytest.mark.parametrize(("body", "keys"), [({"partitions": 2}, "01"), ({"binding-keys": "b, a"}, "ba")], ids=["count", "keys"])
def test_the_api_creates_a_super_stream(streams, body, keys):
    streams.node.api("PUT", f"stream/super-streams/%2F/{streams.name}", body)
    assert streams.connect().partitions(streams.name) == (Code.OK, [f"{streams.name}-{key}" for key in keys])


@pytest.mark.parametrize("body", [{"partitions": 0}, {"partitions": "many"}, {"partitions": 1, "binding-keys": "a"}], ids=str)
def test_the_api_refuses_an_invalid_super_stream(streams, body):
    assert streams.node.request("PUT", f"stream/super-streams/%2F/{streams.name}", body)[0] == 400


def test_the_api_needs_permissions_to_create_a_super_stream(streams):
    assert streams.node.request("PUT", f"stream/super-streams/%2F/{streams.name}", {"partitions": 1}, streams.user())[0] in (401, 403)
    assert streams.connect().partitions(streams.name)[0] == Code.NO_STREAM


def test_the_command_line_adds_and_deletes_a_super_stream(leveret_streams):
    node, name, client = leveret_streams.node, leveret_streams.name, leveret_streams.connect()
    options = ["--binding-keys", "eu,us", "--max-length-bytes", "20mb", "--max-age", "PT10M30S", "--leader-locator", "balanced"]
    assert "has been created" in output_of(node, "streams", "add_super_stream", name, *options)
    expected = {"x-queue-type": "stream", "x-max-length-bytes": 20_000_000, "x-max-age": "630s", "x-queue-leader-locator": "balanced"}
    assert node.api("GET", f"queues/%2F/{name}-us")["arguments"] == expected
    assert node.cli("streams", "add_super_stream", name)[0] != 0
    assert "has been deleted" in output_of(node, "streams", "delete_super_stream", name)
    assert node.cli("streams", "delete_super_stream", name)[0] != 0
    output_of(node, "streams", "add_super_stream", name)
    assert client.partitions(name) == (Code.OK, [f"{name}-{number}" for number in range(3)])


def test_the_command_line_lists_connections_publishers_consumers_and_groups(start_streams):
    streams = start_streams()
    partition = streams.create_super_stream(2)[1]
    client = streams.connect().publisher(partition, "writer").publish("a")
    client.subscribe(partition, properties=group(super_stream=streams.name)).take_turn().chunk()
    name = streams.row_of(client)["name"]
    assert {"conn_name": name} in listing(streams, "list_stream_connections")
    assert json.loads(output_of(streams.node, "ctl", "list_connections", "--formatter", "json")) == []
    publisher = {"stream": partition, "reference": "writer", "messages_published": 1, "messages_confirmed": 1}
    assert listing(streams, "list_stream_publishers", *publisher) == [publisher]
    consumer = {"stream": partition, "messages_consumed": 1, "offset_lag": 0, "credits": 9, "activity_status": "single_active"}
    assert listing(streams, "list_stream_consumers", *consumer) == [consumer]
    groups = [{"stream": partition, "reference": "group", "partition_index": 1, "consumers": 1}]
    assert listing(streams, "list_stream_consumer_groups") == groups
    [member] = listing(streams, "list_stream_group_consumers", "--stream", partition, "--reference", "group")
    assert member == {"subscription_id": 0, "connection_name": name, "state": "active (connected)"}
    assert streams.node.cli("streams", "list_stream_group_consumers", "--stream", partition, "--reference", "other")[0] != 0


def test_the_command_line_lists_and_resets_tracking(leveret_streams):
    streams, name = leveret_streams, leveret_streams.name
    client = streams.create(reference="writer").publish("a", "b")
    client.store_offset("a/reader", name, 7)
    client.query(Key.QUERY_OFFSET, "a/reader", name)
    rows = [{"type": "offset", "name": "a/reader", "tracking_value": 7}, {"type": "writer", "name": "writer", "tracking_value": 1}]
    found = [listing(streams, "list_stream_tracking", name, *options) for options in [[], ["--offset"], ["--writer"]]]
    assert found == [rows, rows[:1], rows[1:]]
    reset = ["streams", "reset_offset", "--stream", name, "--reference", "a/reader"]
    output_of(streams.node, *reset)
    assert client.query(Key.QUERY_OFFSET, "a/reader", name)[0] == Code.NO_OFFSET and streams.node.cli(*reset)[0] != 0


def test_metrics_count_messages_publishers_and_consumers(start_streams):
    streams = start_streams()
    client = streams.create().publisher(streams.name, "idle", 1).publish("a", "b", "c").subscribe(streams.name)
    client.bodies_until(b"c")
    expected = {f"messages_{event}_total": 3 for event in ["received", "confirmed", "delivered"]} | {"publishers": 2, "consumers": 1}
    streams.wait_until_equal(lambda: picked(metrics(streams.node), expected), expected)
    client.close()
    streams.wait_until_equal(lambda: picked(metrics(streams.node), expected), expected | {"publishers": 0, "consumers": 0})


def test_metrics_count_error_codes(leveret_streams):
    names = [f"stream_error_{name}_total" for name in ["stream_does_not_exist", "subscription_id_does_not_exist"]]
    client, before = leveret_streams.connect(), metrics(leveret_streams.node)
    assert (client.delete("missing"), client.unsubscribe()) == (Code.NO_STREAM, Code.NO_SUBSCRIPTION)
    assert picked(metrics(leveret_streams.node), names) == {name: before.get(name, 0) + 1 for name in names}


@pytest.mark.parametrize(
    ("command", "raised", "cleared"),
    [(["set_vm_memory_high_watermark", "absolute"], "1", "1000GB"), (["set_disk_free_limit"], "100000GB", "1MB")],
    ids=["memory", "disk"],
)
def test_an_alarm_blocks_publishers_but_not_consumers(start_streams, command, raised, cleared):
    streams = start_streams()
    publisher = streams.create().publish("before")
    output_of(streams.node, "ctl", *command, raised)

    def is_blocked():
        publisher.send_entries([(1, entry("probe"))], publisher=9)
        return streams.row_of(publisher)["state"] == "blocked"

    streams.wait_for(is_blocked, "the publisher to be blocked")
    publisher.send_entries([(5, entry("during"))])
    consumer = streams.subscribe()
    assert consumer.bodies_until(b"before") == [b"before"] and consumer.stats(streams.name)[1]["last_chunk_id"] == 0
    consumer.store_offset("reader", streams.name, 0)
    assert consumer.query(Key.QUERY_OFFSET, "reader", streams.name) == (Code.OK, 0)
    output_of(streams.node, "ctl", *command, cleared)
    assert publisher.outcomes(1) == [(5, Code.OK)] and consumer.bodies_until(b"during") == [b"during"]


@pytest.mark.long
@pytest.mark.idle_host
def test_a_blocked_publisher_is_not_dropped_for_its_unread_heartbeats(start_streams):
    streams = start_streams()
    publisher = streams.create(heartbeat=2)
    output_of(streams.node, "ctl", "set_vm_memory_high_watermark", "absolute", "1")
    for number in range(10):
        publisher.send_entries([(number, entry(number))])
        publisher.expect(Key.HEARTBEAT)
    assert streams.row_of(publisher)["state"] == "blocked"
    output_of(streams.node, "ctl", "set_vm_memory_high_watermark", "absolute", "1000GB")
    assert publisher.outcomes(10) == [(number, Code.OK) for number in range(10)]


@pytest.mark.parametrize("kind", ["vhost", "user"])
def test_a_connection_limit_applies(leveret_streams, kind):
    streams, name = leveret_streams, leveret_streams.name
    login = streams.user()
    streams.node.api("PUT", f"vhosts/{name}", {})
    streams.node.api("PUT", f"permissions/{name}/{name}", dict.fromkeys(["configure", "write", "read"], ".*"))
    streams.node.api("PUT", f"{kind}-limits/{name}/max-connections", {"value": 1})
    streams.connect(*login, vhost=name)
    assert streams.open().log_in(*login).request(Key.OPEN, text(name)).code == Code.VHOST_REFUSED


def test_a_queue_limit_applies_to_streams_and_super_streams(streams):
    name = streams.name
    streams.node.api("PUT", f"vhosts/{name}", {})
    streams.node.api("PUT", f"permissions/{name}/guest", dict.fromkeys(["configure", "write", "read"], ".*"))
    streams.node.api("PUT", f"vhost-limits/{name}/max-queues", {"value": 1})
    client = streams.connect(vhost=name)
    assert client.create_super_stream("super", ["a", "b"], ["a", "b"]) == Code.PRECONDITION_FAILED
    assert [client.create("first"), client.create("second")] == [Code.OK, Code.PRECONDITION_FAILED]


@pytest.mark.parametrize("kind", ["users", "vhosts"])
def test_deleting_its_user_or_vhost_closes_a_connection(streams, kind):
    streams.node.api("PUT", f"vhosts/{streams.name}", {})
    client = streams.connect(*streams.user()) if kind == "users" else streams.connect(vhost=streams.name)
    streams.row_of(client)
    streams.node.api("DELETE", f"{kind}/{streams.name}")
    client.until_closed()


@pytest.mark.long
def test_a_paused_stream_delivers_after_it_is_resumed(leveret_streams):
    streams = leveret_streams
    client = streams.create().subscribe(streams.name)
    output_of(streams.node, "pause", streams.name)
    late = streams.subscribe(at_offset(0))
    assert not client.publish("held").publish("end").sync().unread() and not late.sync().unread()
    output_of(streams.node, "resume", streams.name)
    assert [reader.bodies_until(b"end") for reader in [client, late]] == [[b"held", b"end"]] * 2


def test_a_trace_follows_a_message_from_publisher_to_consumer(leveret_streams):
    streams, name = leveret_streams, leveret_streams.name
    streams.node.api("PUT", f"policies/%2F/{name}", {"pattern": f"^{name}$", "definition": {"trace": True}})
    fields = b"\xa1" + u8(len(name)) + name.encode()
    record = b"\x00\x53\x73\xd0" + sized(u32(1) + fields) + message("traced")
    client = streams.create().publish_entries([(1, sized(record))]).subscribe(name)
    assert client.chunk().records == [record]

    def events():
        found = streams.node.api("GET", f"leveret/trace/%2F?message_id={name}")["items"]
        return {(event["event"], event["connection"]) for event in found if event["event"] != "acked"}

    streams.wait_until_equal(events, {(event, streams.row_of(client)["name"]) for event in ["published", "delivered"]})


def test_a_stopping_node_sends_no_close(start_streams):
    streams = start_streams()
    client = streams.create().subscribe(streams.name)
    streams.node.process.terminate()
    assert client.until_closed() is None
