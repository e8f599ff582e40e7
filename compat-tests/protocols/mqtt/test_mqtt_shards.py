"""MQTT's state in the broker sets: bursts, moves of shards, and the upgrade from the state in the topology."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from mqtt_wire import PUBLISH, V311, Clients, connect_packet, payloads, publish_packet, will
from nodes import Leveret, cluster
from processes import wait_for
from test_mqtt_faults import clients_of_cluster, start_all

SHARDS = [f"amq.mqtt.{number}" for number in range(8)]


def retain_numbers(client, topic, count):
    for number in range(count - 1):
        client.start_publish(f"{topic}/{number:04}", number, 0, retain=True)
    client.publish(f"{topic}/{count - 1:04}", count - 1, retain=True)


def assert_numbers(site, topic, count):
    reader = site.subscriber(f"{topic}/+", options=0)
    assert payloads(reader.receive() for _ in range(count)) == [str(number) for number in range(count)]


def test_a_wildcard_finds_every_retained_message_in_order_and_no_list_shows_a_shard(node, topic):
    with Clients(node) as site:
        retain_numbers(site.connect(), topic, 3000)
        assert_numbers(site, topic, 3000)
    assert "amq.mqtt." not in str([node.api("GET", path) for path in ["queues", "bindings", "definitions"]])


def test_broker_sets_do_not_count_shards_as_queues(tmp_path):
    with Leveret(tmp_path).start() as node, Clients(node) as site:
        site.publish("topic", "state", retain=True)
        node.api("PUT", "queues/%2F/counted", {"durable": True})
        assert sum(row["queues"] for row in node.api("GET", "leveret/sets")) == 1
        assert sum(row["queues"] for row in json.loads(node.cli("cluster", "status", "--json")[1])["sets"]) == 1


def test_a_plus_matches_a_level_with_dots_and_no_further_levels(node, topic):
    with Clients(node) as site:
        subscriber, publisher = site.subscriber(f"{topic}/+/a.b"), site.connect()
        for host in ["10/0/0/7", "10.0.0.7", "10/0/0/7", "10.0/0.7", "last"]:
            publisher.publish(f"{topic}/{host}/a.b", host)
        assert payloads([subscriber.receive(), subscriber.receive()]) == ["10.0.0.7", "last"]


def test_a_second_subscribe_gets_a_retained_message_that_has_arrived_live(node, topic):
    with Clients(node) as site:
        site.publish(f"{topic}/other", "unacknowledged", retain=True)
        hub = site.subscriber(topic, f"{topic}/other", session_expiry=60)
        hub.expect(PUBLISH)
        site.publish(topic, "state", retain=True)
        assert not hub.receive().retain
        hub.subscribe(topic)
        assert hub.receive().retain


def test_a_bridge_keeps_the_retain_flag_and_does_not_get_its_own_messages(node, topic):
    with Clients(node) as site:
        bridge = site.open(V311)
        bridge.send(connect_packet(topic, V311).replace(b"MQTT\x04", b"MQTT\x84"))
        bridge.read()
        bridge.subscribe(topic)
        bridge.send(publish_packet(V311, topic, "own"))
        bridge.publish(topic, "own")
        site.publish(topic, "other", retain=True)
        message = bridge.receive()
        assert (message.payload, message.retain) == (b"other", True)


@pytest.mark.long
def test_shards_move_with_their_state_and_serve_nodes_without_a_replica(tmp_path, topic):
    with clients_of_cluster(tmp_path, 4) as sites:
        device = sites[0].subscriber(topic, client_id=topic, session_expiry=3600, will=will(topic))
        retain_numbers(device, topic, 700)
        for shard in SHARDS:
            wait_for(lambda shard=shard: sites[0].broker.cli("cluster", "move", shard, "1")[0] == 0, "the shard to move")
        device.ping()
        for site in sites:
            assert_numbers(site, topic, 700)
        client = sites[3].resume(topic)
        assert client.connack.session_present and client.receive().payload == b"gone"


@pytest.mark.long
@pytest.mark.skipif("COMPAT_RELEASED" not in os.environ, reason="needs the binary of release 0.3.0")
def test_a_conversion_keeps_sessions_wills_and_retained_messages(tmp_path, topic, monkeypatch):
    old = tmp_path / "leveret"
    subprocess.run(["zstd", "-qd", Path(os.environ["COMPAT_RELEASED"]) / "a8fbceeb/leveret.zst", "-o", old], check=True)
    old.chmod(0o755)
    monkeypatch.setenv("LEVERET_BIN", str(old))
    with cluster(tmp_path, 3) as nodes, Clients(nodes[0]) as first, Clients(nodes[2]) as last:
        monkeypatch.undo()
        last.subscriber(topic, f"$share/g/{topic}", client_id=topic, session_expiry=3600).disconnect()
        device = first.connect(will=will(topic), session_expiry=3600)
        retain_numbers(device, topic, 1500)
        assert_numbers(last, topic, 1500)
        for node in nodes:
            node.process.kill()
        for node in nodes:
            node.stop()
        start_all(nodes)
        assert_numbers(last, topic, 1500)
        client = last.resume(topic)
        assert client.connack.session_present and payloads([client.receive(), client.receive()]) == ["gone"] * 2


@pytest.mark.long
def test_the_queues_of_sessions_that_a_recovery_has_lost_expire(tmp_path):
    with cluster(tmp_path, 3, {"mqtt.max_session_expiry_interval_seconds": 1}) as nodes, Clients(nodes[0]) as site:
        site.connect().disconnect()
        lost, imported = (f"queues/%2F/mqtt-subscription-{name}qos1" for name in ("lost", "imported"))
        nodes[0].api("PUT", lost, {"durable": True})
        nodes[0].api("PUT", imported, {"durable": True, "arguments": {"x-expires": 3_600_000}})
        nodes[1].stop()
        nodes[2].stop()

        def recover():
            outputs = (nodes[0].cli("cluster", "recover", number, "--confirm", "--lost", "2,3")[1] for number in "0123")
            return all("needs no recovery" in output for output in outputs)

        wait_for(lambda: recover() and nodes[0].request("GET", lost)[0] == 404, "the queue to expire")
        assert nodes[0].request("GET", imported)[0] == 200
