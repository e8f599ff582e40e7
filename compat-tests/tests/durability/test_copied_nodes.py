"""A copy of a member's data directory has its identity. Only one of them may act for that member."""

import contextlib
import shutil

import pytest

from nodes import Leveret, cluster, copy_files, is_replicated
from processes import DEADLINE, free_port, wait_for
from stream_cluster import LoadBalancer

pytestmark = pytest.mark.long

LISTENER = "leveret.cluster.listener"


def elsewhere(node, directory, port=None):
    """Returns a node with the same name, files and cluster settings, which listens on other ports."""
    settings = {key: value for key, value in node.settings.items() if key.startswith("leveret.cluster.")}
    copy = Leveret(directory, settings | {LISTENER: f"127.0.0.1:{port or free_port()}"})
    copy.environment["RABBITMQ_NODENAME"] = node.environment["RABBITMQ_NODENAME"]
    copy_files(node.directory / "data", directory / "data")
    return copy


def spawn(node):
    return node.launch(node.serve_command(), "", node.environment)


def await_note(node, line):
    """Waits until the node has noted a member: its ID, its incarnation, whether it votes, and its address."""
    note = node.directory / "data/sets/0/peers"
    wait_for(lambda: note.exists() and f"{line}\n".encode() in note.read_bytes(), f"the note {line}")


def publish(node, numbers):
    with node.connect("guest", "guest") as connection:
        channel = connection.channel()
        channel.queue_declare("orders", durable=True)
        channel.confirm_delivery()
        for number in numbers:
            channel.basic_publish("", "orders", b"%d" % number)


def assert_has(node, count):
    with node.connect("guest", "guest") as connection:
        deliveries = connection.channel().consume("orders", inactivity_timeout=DEADLINE)
        assert [next(deliveries)[2] for _ in range(count)] == [b"%d" % number for number in range(count)]


def test_copies_at_other_addresses_wait_and_do_not_disturb_their_originals(tmp_path):
    with cluster(tmp_path, 3) as nodes, contextlib.ExitStack() as stack:
        publish(nodes[0], range(20))
        for node in nodes:
            node.stop()
        copies = [stack.enter_context(spawn(elsewhere(node, tmp_path / f"copy{at}"))) for at, node in enumerate(nodes)]
        for node in nodes:
            spawn(node)
        wait_for(lambda: all("startup complete" in node.log() for node in nodes), "the originals to start")
        for at, node in enumerate(nodes):
            node.stop()
            publish(nodes[at - 1], range(20 * at + 20, 20 * at + 40))
            node.start()
        for node, copy in zip(nodes, copies, strict=True):
            cause = f"no member has reached this node at its recorded address, {node.settings[LISTENER]}"
            wait_for(lambda cause=cause, copy=copy: cause in copy.log(), "the copy to name the cause of its wait")
            assert "startup complete" not in copy.log() and "cannot rejoin" not in node.log()
        assert_has(nodes[0], 80)


def test_a_node_stops_when_a_copy_has_taken_over_its_address(tmp_path):
    with cluster(tmp_path, 2) as nodes, contextlib.closing(LoadBalancer()) as address:
        ports = [free_port(), free_port()]
        address.targets = ports[:1]
        settings = {key: value for key, value in nodes[1].settings.items() if key.startswith("leveret.cluster.")}
        settings |= {LISTENER: f"127.0.0.1:{ports[0]}", "leveret.cluster.address": f"127.0.0.1:{address.port}"}
        original = Leveret(tmp_path / "original", settings)
        original.environment["RABBITMQ_NODENAME"] = "third@localhost"
        with original.start(), contextlib.ExitStack() as stack:
            wait_for(lambda: is_replicated(nodes[0], 3), "every broker set to have its replicas")
            publish(original, range(20))
            with original.frozen():
                address.targets = ports[1:]
                copy = stack.enter_context(elsewhere(original, tmp_path / "copy", ports[1]).start())
                publish(copy, range(20, 40))
            assert original.process.wait(DEADLINE) == 1
            assert "this node must stop: a copy of its data directory" in original.log()
            assert_has(copy, 40)


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_the_first_node_rebuilds_an_outdated_directory_from_later_members(tmp_path, is_interrupted):
    with cluster(tmp_path, 3) as nodes:
        first, data = nodes[0], nodes[0].directory / "data"
        for number in (2, 3):
            await_note(first, f"{number} 1 true {nodes[number - 1].settings[LISTENER]}")
        first.stop()
        copy_files(data, tmp_path / "old")
        publish(first.start(), range(20))
        if is_interrupted:
            nodes[2].stop()

        def is_noticed():
            first.stop()
            shutil.rmtree(data)
            copy_files(tmp_path / "old", data)
            return "is an older copy" in first.launch(first.serve_command(), "member of a cluster", first.environment).log()

        # On a busy host, the peers may respond too late.
        wait_for(is_noticed, "the node to notice")
        if is_interrupted:
            first.stop()
            spawn(nodes[2])
            spawn(first)
        wait_for(lambda: first.log().count("was rebuilt from its peers") == 4, "the topology and three broker sets to be rebuilt")
        wait_for(lambda: "startup complete" in first.log(), "the node to start")
        assert_has(first, 20)


def test_a_peer_that_starts_later_keeps_an_outdated_directory_from_voting(tmp_path):
    with cluster(tmp_path, 3) as (holder, absent, outdated):
        publish(holder, range(10))
        await_note(outdated, f"3 1 true {outdated.settings[LISTENER]}")
        outdated.stop()
        copy_files(outdated.directory / "data", tmp_path / "old")
        outdated.start()
        await_note(absent, f"3 2 true {outdated.settings[LISTENER]}")
        absent.stop()
        publish(holder, range(10, 30))
        holder.stop()
        outdated.stop()
        shutil.rmtree(outdated.directory / "data")
        copy_files(tmp_path / "old", outdated.directory / "data")
        for _ in range(2):
            outdated.launch(outdated.serve_command(), "member of a cluster", outdated.environment).stop()
        spawn(outdated)
        spawn(absent)
        assert outdated.process.wait(DEADLINE) != 0 and "is an older copy" in outdated.log()

        rescued = elsewhere(outdated, tmp_path / "rescued")
        absent.stop()
        assert rescued.cli("rescue", "--force-new-cluster")[0] == 0
        with rescued.start():
            assert rescued.api("GET", "vhosts")

        spawn(absent)
        holder.start()
        assert_has(outdated.start(), 30)


def test_a_changed_address_survives_a_crash_of_all_nodes(tmp_path):
    with cluster(tmp_path, 2) as (first, second), contextlib.closing(LoadBalancer()) as new:
        publish(first, range(10))
        second.stop()
        old_port, port = int(second.settings[LISTENER].split(":")[1]), free_port()
        new.targets = [old_port, port]
        second.settings["leveret.cluster.address"] = address = f"127.0.0.1:{new.port}"
        second.config.write_text(f"{second.config.read_text()}leveret.cluster.address = {address}\n")
        for node in (second.start(), first):
            await_note(node, f"2 2 true {address}")
        first.stop()
        second.stop()
        with spawn(elsewhere(second, tmp_path / "moved", port)):
            assert_has(first.start(), 10)
