"""Streams on five nodes, two of which have no replica, and whose nodes are killed."""

import contextlib
import time

import pytest

import amqp10_wire
from amqp10_types import Described
from nodes import REPEATED_KILLS, cluster, is_replicated
from processes import wait_for
from stomp_wire import TcpStream
from stream_cluster import NamedPublisher, ResumingReader, bodies_of, name_of, placement, readable, status_of
from stream_fixtures import StreamClients, group, numbers, output_of
from stream_wire import NEXT, Code, Key, at_offset, entry

SETTINGS = {"leveret.snapshot_every": "1MiB"}


@pytest.fixture(scope="module")
def five_nodes(tmp_path_factory):
    with cluster(tmp_path_factory.mktemp("cluster"), 5, SETTINGS) as nodes:
        yield nodes


@pytest.fixture
def nodes(five_nodes):
    """Nodes that a test leaves stopped are started again."""
    yield five_nodes
    for node in five_nodes:
        if node.process.poll() is not None:
            node.start()
    wait_for(lambda: is_replicated(five_nodes[0], 5), "every node to be back")


@pytest.fixture
def streams(nodes):
    """Clients, and their stream."""
    with StreamClients(nodes[0]) as clients:
        clients.create()
        yield clients


@pytest.mark.long
def test_every_node_serves_a_new_stream_at_once(nodes, streams):
    clients = [streams.connect(node=node) for node in nodes]
    for number, creator in enumerate(clients):
        name = f"{streams.name}-{number}"
        assert creator.create(name) == Code.OK
        for index, client in enumerate(clients):
            assert client.metadata(name)[name][:2] == (Code.OK, ("127.0.0.1", nodes[index].ports["stream"]))
            client.subscribe(name, subscription=number).publisher(name, "writer", number).next_id = index
            client.publish(index, publisher=number)
        assert [client.bodies_until(b"4", number) for client in clients] == [numbers(5)] * 5
        assert creator.delete(name) == Code.OK
        assert [client.metadata_update() for client in clients] == [(Code.UNAVAILABLE, name)] * 5


def test_a_confirmed_message_and_a_stored_offset_are_known_on_every_node(nodes, streams):
    clients = [streams.connect(node=node) for node in nodes]
    publisher = streams.connect().publisher(streams.name, "writer")
    for number in range(1, 16):
        client, publisher.next_id = clients[number % 5], number
        publisher.publish(b"a" * number).store_offset("reader", streams.name, number)
        assert publisher.query(Key.QUERY_OFFSET, "reader", streams.name) == (Code.OK, number)
        assert client.query(Key.QUERY_OFFSET, "reader", streams.name) == (Code.OK, number)
        assert client.query(Key.QUERY_SEQUENCE, "writer", streams.name) == (Code.OK, number)
    readers = [client.subscribe(streams.name, NEXT) for client in clients]
    publisher.publish("end")
    assert [reader.read_until(b"end") for reader in readers] == [[(15, b"end")]] * 5
    assert len(nodes[4].api("GET", "stream/connections")) >= 7


@pytest.mark.long
def test_the_partitions_of_a_super_stream_are_spread_over_nodes(nodes, streams):
    streams.name += "-super"
    # This compares the members, because one node can lead several broker sets after an election.
    placements = [placement(nodes, partition) for partition in streams.create_super_stream(5)]
    assert len({frozenset([leader, *followers]) for leader, followers, _ in placements}) >= 3


def read_stream_protocol(streams, node, count):
    client = streams.connect(node=node, frame_max=1024).subscribe(streams.name, credit=1)
    assert len(client.read_until(b"%d" % (count - 1))) == count


def read_amqp_091(streams, node, count):
    channel = streams.amqp(node)
    channel.basic_qos(prefetch_count=10)
    deliveries = channel.consume(streams.name, arguments={"x-stream-offset": "first"}, inactivity_timeout=streams.timeout)
    for expected, (method, _, body) in zip(numbers(count), deliveries, strict=False):
        assert body == expected
        channel.basic_ack(method.delivery_tag)


def read_amqp_10(streams, node, count):
    connection = streams.stack.enter_context(amqp10_wire.Connection(TcpStream(node.port)))
    assert connection.authenticate() == 0
    first = {"offset": Described("rabbitmq:stream-offset-spec", "first")}
    link = connection.open().session().receiver(f"/queues/{streams.name}", {"filter": first})
    assert [one.settle().body for _ in range(count // 10) for one in link.take(10)] == numbers(count)


@pytest.mark.parametrize("read", [read_stream_protocol, read_amqp_091, read_amqp_10], ids=lambda read: read.__name__[5:])
def test_reading_a_stream_writes_nothing_to_the_log(nodes, streams, read):
    """Each reader needs at least 30 round trips, and attaching it takes a few entries."""
    count, (leader, followers, others) = 3000 if read is read_stream_protocol else 500, placement(nodes, streams.name)
    streams.connect().publisher(streams.name).publish(*numbers(count))

    def applied():
        replicas = status_of(leader)["replicas"]
        return sum(max(one["applied"] or 0 for one in replicas if one["set"] == number) for number in {one["set"] for one in replicas})

    before = applied()
    for node in [leader, followers[0], others[0]]:
        read(streams, node, count)
    print(f"{applied() - before} entries for {3 * count} messages")
    assert applied() - before < 30


@pytest.mark.long
@pytest.mark.parametrize("returns", [True, False], ids=["restarted", "lost"])
def test_a_group_across_nodes_outlives_the_node_of_its_active_member(nodes, streams, returns):
    leader, followers, others = placement(nodes, streams.name)
    active, second, third = [streams.subscribe(properties=group(), node=node) for node in [leader, others[0], followers[0]]]
    publisher = streams.connect(node=others[1]).publisher(streams.name).publish("a")
    assert active.take_turn().bodies_until(b"a") == [b"a"]
    active.store_offset("group", streams.name, 0)
    assert active.query(Key.QUERY_OFFSET, "group", streams.name) == (Code.OK, 0) and not second.sync().unread()
    leader.stop()
    killed = time.monotonic()
    publisher.publish("b")
    if returns:
        leader.start()
    correlation, *_ = second.consumer_update()
    print(f"the next member was told {time.monotonic() - killed:.1f} s after the kill")
    second.answer_update(correlation, at_offset(second.query(Key.QUERY_OFFSET, "group", streams.name)[1] + 1))
    assert second.bodies_until(b"b") == [b"b"] and not third.sync().unread() and not publisher.unread()
    second.close()
    assert third.take_turn().bodies_until(b"b") == [b"a", b"b"]


@pytest.mark.long
@pytest.mark.parametrize("role", ["leader", "no replica"])
def test_an_active_member_on_a_frozen_node_gets_no_messages_after_it_is_replaced(nodes, streams, role):
    leader, followers, others = placement(nodes, streams.name)
    node = leader if role == "leader" else others[0]
    former, new = [streams.subscribe(properties=group(), node=one) for one in [node, followers[0]]]
    former.take_turn()
    with node.frozen():
        new.take_turn().publisher(streams.name).publish("a").bodies_until(b"a")
    with contextlib.suppress(ConnectionError):
        told = former.expect(Key.METADATA_UPDATE, Key.CONSUMER_UPDATE, Key.CLOSE, (Key.DELIVER, 0))
        assert told.key != Key.DELIVER


@pytest.mark.long
def test_draining_the_leader_disturbs_no_publisher_or_subscription(nodes, streams):
    leader, _, others = placement(nodes, streams.name)
    clients = [streams.subscribe(node=node, properties=group(name_of(node))).take_turn() for node in nodes]
    publisher = streams.connect(node=others[0]).publisher(streams.name, "writer").publish(0)
    output_of(leader, "cluster", "drain", name_of(leader))
    try:
        streams.wait_for(lambda: publisher.publish(publisher.next_id) and leader in placement(nodes, streams.name)[2], "the drain")
        publisher.publish("end")
        assert [client.bodies_until(b"end")[:-1] for client in clients] == [numbers(publisher.next_id - 1)] * 5
        assert not any(client.sync().unread() for client in clients)
    finally:
        output_of(leader, "cluster", "undrain", name_of(leader))


@pytest.mark.long
@pytest.mark.idle_host
def test_nothing_is_confirmed_without_a_majority_and_nothing_is_lost_when_it_returns(nodes, streams):
    leader, followers, others = placement(nodes, streams.name)
    clients = [streams.subscribe(node=node).publisher(streams.name, name_of(node)) for node in [leader, *others]]
    clock = streams.connect(node=leader, heartbeat=2)
    for node in followers:
        node.stop()
    for number in range(20):
        for index, client in enumerate(clients):
            client.send_entries([(number, entry(f"{index} {number}"))])
        clock.expect(Key.HEARTBEAT)
        clock.send(Key.HEARTBEAT)
    assert readable([client.socket for client in clients], 0) == []
    followers[0].start()
    assert [client.outcomes(20) for client in clients] == [[(number, Code.OK) for number in range(20)]] * 3
    streams.connect(node=leader).publisher(streams.name).publish("end")
    first, *rest = [client.bodies_until(b"end")[:-1] for client in clients]
    assert rest == [first] * 2
    assert sorted(first, key=lambda body: body[0]) == [b"%d %d" % (index, number) for index in range(3) for number in range(20)]


@pytest.mark.long
def test_a_node_that_has_fallen_behind_starts_a_subscription_at_its_offset(nodes, streams):
    leader, followers, others = placement(nodes, streams.name)
    publisher = streams.connect(node=leader).publisher(streams.name, "writer")
    followers[0].stop()
    for _ in range(10):
        publisher.publish(*[b"a" * 10_000] * 50)
    publisher.publish("end")
    followers[0].start()
    for node in [followers[0], *others]:
        client = streams.connect(node=node)
        assert client.subscribe(streams.name, at_offset(500)).read_until(b"end") == [(500, b"end")]
        assert client.query(Key.QUERY_SEQUENCE, "writer", streams.name) == (Code.OK, 500)


def run_through_kills(nodes, streams, kills):
    leader, followers, others = placement(nodes, streams.name)
    order = [leader, others[0], followers[0], others[1], followers[1]]
    publisher, readers = NamedPublisher(order, streams.name), [ResumingReader(order[n:] + order[:n], streams.name) for n in range(3)]
    clients = [publisher, *readers]

    def wait_until(condition, description):
        wait_for(lambda: any(client.failure for client in clients) or condition(), description)
        for client in clients:
            if client.failure:
                raise client.failure

    def wait_for_new_messages():
        goal = 2 * publisher.sent + 100
        wait_until(lambda: all(len(reader.messages) >= goal for reader in readers), f"message {goal}")

    start, longest_pause = time.monotonic(), 0
    try:
        for client in clients:
            client.start()
        for kill in range(kills):
            wait_for_new_messages()
            victim = [placement(nodes, streams.name)[0], publisher.node, readers[kill % 3].node, nodes[kill // 4 % 5]][kill % 4]
            victim.stop()
            killed = time.monotonic()
            wait_for_new_messages()
            longest_pause = max(longest_pause, time.monotonic() - killed)
            victim.start()
            wait_until(lambda: is_replicated(nodes[0], 5), "the node to be back")
        publisher.is_finishing = True
        wait_until(lambda: not publisher.is_alive(), "the last confirm")
        streams.connect().publisher(streams.name).publish("end")
        wait_until(lambda: not any(reader.is_alive() for reader in readers), "the last message")
    finally:
        for client in clients:
            client.is_stopped = True
    expected = list(enumerate([*(body for number in range(publisher.confirmed) for body in bodies_of(number)), b"end"]))
    print(f"{kills} kills in {time.monotonic() - start:.0f} s: {len(expected) - 1} messages, {publisher.resent} entries sent again;")
    print(f"{[client.connections for client in clients]} connections; new messages arrived at most {longest_pause:.1f} s after a kill")
    for found in [*(reader.messages for reader in readers), streams.subscribe(node=others[0]).read_until(b"end")]:
        assert next((pair for pair in zip(found, expected, strict=False) if pair[0] != pair[1]), None) is None


def test_confirmed_messages_are_stored_once_and_in_order_through_the_leaders_kill(nodes, streams):
    run_through_kills(nodes, streams, 1)


@pytest.mark.long
def test_confirmed_messages_are_stored_once_and_in_order_through_repeated_kills(nodes, streams):
    run_through_kills(nodes, streams, REPEATED_KILLS)
