"""Listings, metrics, alarms, tracing and shutdown of AMQP 1.0 connections."""

import json
from urllib.parse import quote

import pytest

from amqp10_fixtures import Amqp10Clients
from amqp10_types import Described
from amqp10_wire import ACCEPTED, RELEASED, SETTLED, UNSETTLED, Coordinator, bodies, ended, frame, message, within
from nodes import Leveret
from test_stomp_operations import ctl, metric

pytest_plugins = ["amqp10_fixtures"]


@pytest.fixture
def own(tmp_path):
    """Clients of a node that no other test uses."""
    with Leveret(tmp_path).start() as node, Amqp10Clients(node) as clients:
        yield clients


def test_the_api_lists_a_connection_and_its_consumer(amqp):
    connection = amqp.connect(container_id="shop", properties={"connection_name": "orders", "product": "tests"})
    connection.session()
    connection.session().receiver(amqp.queue(bodies=[b""]), handle=5).get()
    amqp.wait_for(lambda: amqp.row_of(connection).get("channels") == 2, "two sessions")
    row = amqp.row_of(connection)
    expected = {
        "protocol": "AMQP 1-0",
        "container_id": "shop",
        "user": "guest",
        "vhost": "/",
        "auth_mechanism": "PLAIN",
        "state": "running",
    }
    assert {key: row.get(key) for key in expected} == expected
    assert (row["client_properties"]["connection_name"], row["client_properties"]["product"]) == ("orders", "tests")
    [consumer] = amqp.wait_for(lambda: amqp.node.api("GET", f"queues/%2F/{amqp.name}").get("consumer_details"), "the consumer")
    assert (str(consumer["consumer_tag"]), consumer["ack_required"]) == ("5", True)


def test_the_api_lists_sessions_as_channels(amqp):
    name = amqp.row_of(amqp.session.connection)["name"]
    amqp.wait_for(lambda: name in [row["connection_details"].get("name") for row in amqp.node.api("GET", "channels")], "the channel")


def test_the_api_lists_sessions_and_links(amqp):
    address, session = amqp.queue("stream"), amqp.connect().session(window=100)
    session.sender(address, name="in", mode=UNSETTLED).fill([message()] * 3)
    source = {"filter": {"offset": Described("rabbitmq:stream-offset-spec", "first")}}
    session.receiver(address, source, name="out").take(2)
    [row] = amqp.node.api("GET", f"connections/{quote(amqp.row_of(session.connection)['name'])}/sessions")
    [incoming], [outgoing] = row.pop("incoming_links"), row.pop("outgoing_links")
    assert row.pop("incoming_window") > 0 and row.pop("remote_outgoing_window") > 0 and incoming.pop("credit") > 0
    counts = {"next_incoming_id": 3, "next_outgoing_id": 2, "remote_incoming_window": 98, "outgoing_unsettled_deliveries": 2}
    assert row == {"channel_number": 0, "handle_max": 255} | counts
    expected = {"handle": 0, "link_name": "in", "max_message_size": 2**24, "delivery_count": 3, "unconfirmed_messages": 0}
    assert incoming == expected | {"snd_settle_mode": "unsettled", "target_address": address}
    expected = {"handle": 1, "link_name": "out", "max_message_size": "unlimited", "delivery_count": 2, "credit": 0, "send_settled": False}
    filters = [{"name": "offset", "descriptor": "rabbitmq:stream-offset-spec", "value": "first"}]
    assert outgoing == expected | {"source_address": address, "queue_name": amqp.name, "filter": filters}


def test_an_operator_can_close_a_connection(amqp):
    amqp.node.api("DELETE", f"connections/{quote(amqp.row_of(amqp.session.connection)['name'])}")
    with ended("close", "internal-error", "Connection forced"):
        amqp.session.expect()


def test_deleting_its_user_closes_a_connection(amqp):
    session = amqp.user()
    amqp.row_of(session.connection)
    amqp.node.api("DELETE", f"users/{amqp.name}")
    with ended("close", "internal-error", "Connection forced"):
        session.expect()


def test_the_api_can_get_a_message(amqp):
    amqp.session.sender(amqp.queue()).publish(b"body", application={"tenant": "a"}, message_id="m1")
    [found] = amqp.node.api("POST", f"queues/%2F/{amqp.name}/get", {"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"})
    assert (found["payload"], found["properties"]["message_id"], found["properties"]["headers"]) == ("body", "m1", {"tenant": "a"})


def test_the_command_line_lists_connections_and_consumers(own):
    own.connect(container_id="shop").session().receiver(own.queue(), handle=5)
    rows = json.loads(ctl(own.node, "list_connections", "container_id", "channels", "--formatter", "json"))
    assert {"container_id": "shop", "channels": 1} in rows
    [row] = json.loads(ctl(own.node, "list_consumers", "queue_name", "consumer_tag", "--formatter", "json"))
    assert row == {"queue_name": own.name, "consumer_tag": "5"}


def test_metrics_and_rates_count_amqp_1_0(own):
    address, link = own.queue("quorum"), own.session.sender()
    assert [link.publish(to=to) for to in [address] * 3 + ["/exchanges/amq.fanout"]] == ["accepted"] * 3 + ["released"]
    receiver = own.session.receiver(address)
    for delivery in receiver.take(2):
        delivery.settle()
    expected = {"received": 4, "routed": 3, "unroutable_returned": 1, "delivered": 2, "acknowledged": 2}
    expected = {f"messages_{event}_total": count for event, count in expected.items()} | {"publishers": 1, "consumers": 1}

    def counts(protocol):
        return {name: metric(own.node, name, protocol) for name in expected}

    own.wait_for(lambda: counts("amqp10") == expected, f"the counts to be {expected}")
    assert not any(counts("amqp091").values())
    own.wait_for(lambda: own.node.api("GET", f"queues/%2F/{own.name}").get("message_stats", {}).get("publish") == 3, "the queue's rates")
    own.session.connection.close()
    own.wait_for(lambda: counts("amqp10") == expected | {"publishers": 0, "consumers": 0}, "the gauges to fall")


def test_an_alarm_shuts_the_window_but_lets_consumers_go_on(own):
    address, session = own.queue(bodies=[b"before"]), own.session
    sender = session.sender(address)
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1")
    session.expect("flow", lambda one: one.incoming_window == 0)
    assert own.connect().session().begun.incoming_window == 0
    in_flight = sender.send(message(b"in flight"))
    receiver = session.receiver(address)
    receiver.get().settle(settled=False)
    assert session.expect("disposition", lambda one: not one.role).settled
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1000GB")
    session.expect("flow", lambda one: one.incoming_window > 0)
    assert (sender.outcome(in_flight).kind, sender.publish(b"after")) == ("accepted", "accepted")
    assert bodies(receiver.take(2)) == [b"in flight", b"after"]


def test_a_half_read_message_is_finished_after_a_memory_alarm(own):
    sender, encoded = own.session.sender(own.queue()), message(b"half-read")
    number = sender.start(encoded[:2], more=True)
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1")
    own.session.expect("flow", lambda one: one.incoming_window == 0)
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1000GB")
    own.session.expect("flow", lambda one: one.incoming_window > 0)
    sender.transfer(encoded[2:])
    assert sender.outcome(number).kind == "accepted"


def test_an_alarm_takes_the_publishers_credit_in_a_session_with_transactions(own):
    address, session = own.queue(bodies=[b"job"]), own.session
    sender, coordinator = session.sender(address), Coordinator(session)
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1")
    assert session.expect("flow", lambda one: one.handle == sender.handle and one.link_credit == 0).incoming_window > 0
    transaction = coordinator.declare()
    session.receiver(address).get().settle(within(transaction, ACCEPTED))
    assert coordinator.commit(transaction).kind == "accepted"
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1000GB")
    assert sender.expect("flow").link_credit > 0


def test_a_publisher_that_ignores_an_alarm_loses_its_session(own):
    sender, window = own.session.sender(own.queue(), mode=SETTLED), own.session.begun.incoming_window
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1")
    own.session.expect("flow", lambda one: one.incoming_window == 0)
    sender.start(b"", more=True)
    own.session.connection.stream.write(frame(b"\0\x53\x14\xc0\7\6\x43\x40\x40\x40\x40\x41") * window)
    with ended("end", "session:window-violation"):
        sender.expect()


def test_a_trace_follows_a_message_from_transfer_to_acceptance(leveret_amqp):
    amqp = leveret_amqp
    amqp.node.api("PUT", f"policies/%2F/{amqp.name}", {"pattern": f"^{amqp.name}$", "definition": {"trace": True}})
    link = amqp.session.receiver(address := amqp.queue())
    amqp.session.sender(address).publish(message_id=amqp.name)
    link.get().settle(RELEASED)
    assert link.get().settle().bare == message(message_id=amqp.name)

    def events():
        found = amqp.node.api("GET", f"leveret/trace/%2F?message_id={amqp.name}")["items"]
        return len(found) >= 5 and found

    found = amqp.wait_for(events, "five events")
    assert sorted(event["event"] for event in found) == ["acked", "delivered", "delivered", "published", "requeued"]
    connections = {event["connection"] for event in found if event["event"] in ("published", "delivered")}
    assert connections == {amqp.row_of(amqp.session.connection)["name"]}


def test_a_stopping_node_tells_its_clients(own):
    connections = [own.connect(listener=listener) for listener in [None, "web_amqp"]]
    own.node.process.terminate()
    for connection in connections:
        with ended("close", "internal-error", "Connection forced"):
            connection.expect()


@pytest.mark.long
@pytest.mark.idle_host
def test_a_silent_client_is_closed_and_one_that_sends_empty_frames_is_not(tmp_path):
    with Leveret(tmp_path, {"heartbeat": 2}).start() as node, Amqp10Clients(node) as amqp:
        alive, silent = amqp.connect(idle_time_out=1000), amqp.connect()
        while alive.heartbeats < 8:
            alive.stream.write(frame(b""))
            alive.read_frame()
        assert alive.session()
        with ended("close", "resource-limit-exceeded"):
            silent.expect()
