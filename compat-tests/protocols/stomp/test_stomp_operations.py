"""Listings, metrics, alarms, limits, tracing and the loss of a node."""

import contextlib
import http.client
import json
import select
from urllib.parse import quote

import pytest

import nodes
from processes import DEADLINE, wait_for
from stomp_fixtures import StompClients
from stomp_wire import encode

pytest_plugins = ["stomp_fixtures"]


def ctl(node, *arguments):
    status, output = node.cli("ctl", *arguments)
    assert status == 0, output
    return output


def metric(node, name, protocol):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", node.metrics_port, timeout=DEADLINE)) as client:
        client.request("GET", "/metrics")
        lines = client.getresponse().read().decode().splitlines()
    lines = [line for line in lines if line.startswith(f"rabbitmq_global_{name}{{") and f'protocol="{protocol}"' in line]
    return sum(float(line.split()[-1]) for line in lines)


@pytest.fixture
def own(tmp_path):
    """Clients of a node that no other test uses."""
    with nodes.Leveret(tmp_path).start() as node, StompClients(node) as clients:
        yield clients


@pytest.mark.parametrize(("listener", "version", "protocol"), [("stomp", "1.1", "STOMP 1.1"), ("web_stomp", "1.2", "Web STOMP 1.2")])
def test_the_api_lists_a_connection_with_its_channel_and_consumer(stomp, name, queue, listener, version, protocol):
    client = stomp.connect({"accept-version": version}, listener).subscribe(queue, {"id": "a", "ack": "client", "prefetch-count": 7})
    client.publish(queue, b"")
    client.message()
    row = stomp.row_of(client)
    assert (row["protocol"], row["user"], row["vhost"]) == (protocol, "guest", "/")
    path = f"connections/{quote(row['name'])}"

    def unacknowledged():
        return [channel.get("messages_unacknowledged") for channel in stomp.node.api("GET", f"{path}/channels")]

    wait_for(lambda: unacknowledged() == [1], "one channel with one unacknowledged message", stomp.timeout)
    [consumer] = wait_for(lambda: stomp.queue(name).get("consumer_details"), "the consumer to be listed", stomp.timeout)
    assert (consumer["consumer_tag"], consumer["prefetch_count"], consumer["ack_required"]) == ("T_a", 7, True)
    assert consumer["channel_details"]["connection_name"] == row["name"]
    stomp.node.api("DELETE", path)
    assert {frame.command for frame in client.remaining()} <= {"ERROR"}
    wait_for(lambda: stomp.node.request("GET", path)[0] == 404, "the connection to leave the list", stomp.timeout)


@pytest.mark.parametrize("kind", ["users", "vhosts"])
def test_deleting_its_user_or_vhost_closes_a_connection(stomp, name, kind):
    stomp.node.api("PUT", f"vhosts/{name}", {})
    stomp.node.add_user(name, "secret")
    client = stomp.connect({"host": name} if kind == "vhosts" else {"login": name, "passcode": "secret"})
    stomp.row_of(client)
    stomp.node.api("DELETE", f"{kind}/{name}")
    assert {frame.command for frame in client.remaining()} <= {"ERROR"}


def test_a_vhosts_connection_limit_applies(leveret_stomp, name):
    leveret_stomp.node.api("PUT", f"vhosts/{name}", {})
    leveret_stomp.node.api("PUT", f"vhost-limits/{name}/max-connections", {"value": 1})
    leveret_stomp.connect({"host": name})
    error = leveret_stomp.open().refused("CONNECT", {"host": name})
    assert error["message"] == "Bad CONNECT" and b"limit" in error.body


def test_the_command_line_lists_stomp_connections_apart_from_amqp(own):
    client = own.connect({"accept-version": "1.1"})
    [row] = json.loads(ctl(own.node, "list_stomp_connections", "--formatter", "json"))
    assert row == {"session_id": client.connected["session"], "conn_name": own.row_of(client)["name"]}
    expected = {"version": "1.1", "auth_login": "guest", "implicit_connect": False, "peer_port": client.stream.port, "ssl": False}
    assert json.loads(ctl(own.node, "list_stomp_connections", *expected, "--formatter", "json")) == [expected]
    assert json.loads(ctl(own.node, "list_connections", "--formatter", "json")) == []


def test_metrics_count_by_protocol_version(own, queue):
    client = own.connect({"accept-version": "1.1"}).subscribe(queue, {"ack": "client"})
    client.publish(queue, b"1", b"2", b"3")
    client.request("ACK", {"message-id": client.take(3)[1]["message-id"]})
    expected = {f"messages_{event}_total": 3 for event in ["received", "routed", "confirmed", "delivered"]}
    expected |= {"messages_acknowledged_total": 2, "publishers": 1, "consumers": 1}

    def counts(protocol):
        return {name: metric(own.node, name, protocol) for name in expected}

    wait_for(lambda: counts("STOMP 1.1") == expected, f"the counts to be {expected}")
    assert not any(counts("amqp091").values()) and not any(counts("STOMP 1.2").values())
    client.disconnect()
    wait_for(lambda: counts("STOMP 1.1") == expected | {"publishers": 0, "consumers": 0}, "the gauges to fall")


@pytest.mark.parametrize("listener", ["stomp", "web_stomp"])
def test_a_memory_alarm_blocks_senders_but_not_consumers(own, queue, listener):
    sender = own.connect(listener=listener)
    sender.publish(queue, b"before")
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1")

    def is_blocked():
        sender.send("SEND", {"destination": "/topic/unroutable"})
        return own.row_of(sender)["state"] == "blocked"

    wait_for(is_blocked, "the sender to be blocked")
    sender.send("SEND", {"destination": queue, "receipt": "held"}, b"during")
    consumer = own.connect().subscribe(queue, {"ack": "client"})
    consumer.ack(consumer.message())
    assert not consumer.messages
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1000GB")
    assert sender.expect("RECEIPT")["receipt-id"] == "held"
    assert consumer.bodies(1) == [b"during"]


def begin_message(own, queue, size, sent):
    """Returns a client whose message the node has read in part, and the rest of its frame."""
    sender, frame = own.connect(), encode("SEND", {"destination": queue, "receipt": "large", "content-length": str(size)}, b"x" * size)
    sender.stream.write(frame[:sent])
    wait_for(lambda: own.row_of(sender)["recv_oct"] >= sent, "the first part to be read")
    return sender, frame[sent:]


def test_half_read_messages_do_not_raise_the_memory_alarm(own, queue):
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1000GB")
    senders = [begin_message(own, queue, 4_000_000, 3_900_000) for _ in range(30)]
    # The node's other memory is 80 MB below this watermark. The command measures the memory again.
    memory = own.node.api("GET", "nodes")[0]["mem_used"]
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", str(memory - 37_000_000))
    assert own.node.request("GET", "health/checks/alarms")[0] == 200
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1000GB")
    for sender, rest in senders:
        sender.stream.write(rest)
        assert sender.expect("RECEIPT")["receipt-id"] == "large"


@pytest.mark.parametrize("rest", [b"SEN", b"SEND\na:1\nb", b"SEND\n\n" + b"x" * 70_000], ids=["bytes", "headers", "body"])
def test_the_start_of_a_frame_does_not_keep_the_buffer_of_the_one_before(own, rest):
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1000GB")
    before = own.node.api("GET", "nodes")[0]["mem_used"]
    frame = encode("SEND", {"destination": "/topic/nobody", "receipt": "sent", "content-length": "600000"}, b"x" * 600_000)
    senders = [own.connect() for _ in range(200)]
    for sender in senders:
        sender.stream.write(frame + rest)
        assert sender.expect("RECEIPT")["receipt-id"] == "sent"
    wait_for(lambda: own.node.api("GET", "nodes")[0]["mem_used"] < before + 70_000_000, "the 120 MB of buffers to be freed")


def test_a_half_read_message_waits_for_the_end_of_an_alarm(own, queue):
    sender, rest = begin_message(own, queue, 300_000, 200_000)
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1")
    wait_for(lambda: own.row_of(sender)["state"] == "blocked", "the sender to be blocked within its message")
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "1000GB")
    sender.stream.write(rest)
    assert sender.expect("RECEIPT")["receipt-id"] == "large"


def test_a_client_that_falls_silent_within_a_message_is_closed_when_another_needs_its_memory(own, queue):
    # Large messages may reserve an eighth of the watermark, which has room for 19 of these. The oldest needs none.
    ctl(own.node, "set_vm_memory_high_watermark", "absolute", "600MiB")
    silent = {client.stream.socket: client for client, _ in (begin_message(own, queue, 4_000_000, 3_990_000) for _ in range(20))}
    sender, rest = begin_message(own, queue, 4_000_000, 1000)
    sender.stream.write(rest)
    assert sender.expect("RECEIPT")["receipt-id"] == "large"
    closed, _, _ = select.select(list(silent), [], [], DEADLINE)
    [error] = silent[closed[0]].remaining()
    assert b"made no progress" in error.body


def test_a_trace_follows_a_message_from_send_to_acknowledgement(leveret_stomp, name, queue):
    leveret_stomp.node.api("PUT", f"policies/%2F/{name}", {"pattern": f"^{name}$", "definition": {"trace": True}})
    client = leveret_stomp.connect().subscribe(queue, {"id": "a", "ack": "client"})
    client.publish(queue, b"", headers={"amqp-message-id": name})
    client.nack(client.message())
    client.ack(client.message())

    def events():
        found = leveret_stomp.node.api("GET", f"leveret/trace/%2F?message_id={name}")["items"]
        return len(found) >= 5 and found

    found = wait_for(events, "five events")
    assert sorted(event["event"] for event in found) == ["acked", "delivered", "delivered", "published", "requeued"]
    connections = {event["connection"] for event in found if event["event"] in ("published", "delivered")}
    assert connections == {leveret_stomp.row_of(client)["name"]}
    assert {event["consumer_tag"] for event in found if event["event"] == "delivered"} == {"T_a"}


def test_a_header_enables_tracing_for_one_message(leveret_stomp, queue):
    client = leveret_stomp.connect().subscribe(queue)
    client.publish(queue, b"", headers={"x-trace": "true"})
    assert "x-message-uid" in client.message().headers


def test_a_stopping_node_tells_its_clients(own):
    clients = [own.connect(listener=listener) for listener in ["stomp", "web_stomp"]]
    own.node.process.terminate()
    assert [[frame["message"] for frame in client.remaining()] for client in clients] == [["connection_forced"]] * 2


def test_no_receipted_message_is_lost_with_its_node(tmp_path):
    destinations, durable = ["/queue/work", "/topic/news"], {"id": "news", "durable": "true", "auto-delete": "false"}
    with nodes.cluster(tmp_path, 3) as members, StompClients(members[0]) as doomed, StompClients(members[1]) as surviving:
        surviving.connect().subscribe(destinations[1], durable).disconnect()
        sender = doomed.connect()
        wait_for(lambda: members[0].api("GET", "exchanges/%2F/amq.topic/bindings/source"), "the binding to reach the node")
        headers = [{"destination": destinations[number % 2], "persistent": "true", "receipt": number} for number in range(1000)]
        sender.stream.write(b"".join(encode("SEND", one, b"%d" % one["receipt"]) for one in headers))
        receipts = [sender.expect("RECEIPT") for _ in range(100)]
        members[0].stop()
        missing = {frame["receipt-id"].encode() for frame in receipts + sender.remaining()}
        reader = surviving.connect().subscribe(destinations[0]).subscribe(destinations[1], durable)
        while missing:
            missing.discard(reader.message().body)
