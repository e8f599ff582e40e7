"""AMQP 1.0 through nodes that have no replica of a queue, and on a cluster whose nodes are killed."""

import collections
import contextlib
import itertools
import threading
import time

import pytest

from amqp10_fixtures import Amqp10Clients
from amqp10_types import Described
from amqp10_wire import ACCEPTED, RELEASED, SETTLED, Coordinator, Ended, bodies, message, modified, within
from nodes import REPEATED_KILLS, cluster, is_replicated
from processes import wait_for

FIRST = {"filter": {"offset": Described("rabbitmq:stream-offset-spec", "first")}}
DURABLE = {"durable": True}
FIVE = [b"0", b"1", b"2", b"3", b"4"]
BATCH = 10


@pytest.fixture(scope="module")
def five_nodes(tmp_path_factory):
    # The test's client sends no empty frames.
    with cluster(tmp_path_factory.mktemp("cluster"), 5, {"heartbeat": 0}) as nodes:
        yield nodes


@pytest.fixture
def sites(five_nodes):
    """The clients of each node, with one name."""
    restore(five_nodes)
    with contextlib.ExitStack() as stack:
        sites = [stack.enter_context(Amqp10Clients(node)) for node in five_nodes]
        for site in sites:
            site.name = sites[0].name
        yield sites


def restore(nodes):
    """Starts the nodes that were killed."""
    if [node.start() for node in nodes if node.process.poll() is not None]:
        wait_for(lambda: is_replicated(nodes[0], len(nodes)), "every node to be back")


def placement(sites, address):
    """Returns the site of a queue's leader, and the sites that have no replica of it."""
    named = {site.node.environment["RABBITMQ_NODENAME"]: site for site in sites}

    def find():
        with Amqp10Clients(sites[0].node) as clients:
            info = clients.management.request("GET", address)[1]
        return "leader" in info and (named[info["leader"]], [site for name, site in named.items() if name not in info["replicas"]])

    return wait_for(find, "the queue's leader")


@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_credit_and_drain_work_through_a_node_without_a_replica(sites, kind):
    address = sites[0].queue(kind, FIVE)
    reader, writer = placement(sites, address)[1][:2]
    link, sender = reader.session.receiver(address), writer.session.sender(address)
    assert (bodies(link.drain(2)), bodies(link.drain(10)), link.drain(10), link.count) == (FIVE[:2], FIVE[2:], [], 22)
    for number in range(20):
        assert sender.publish(number) == "accepted"
        assert bodies(link.drain()) == [number]
    link.flow(100)
    assert link.flow(0, echo=True).until_flow() == []
    sender.fill([message(bytes(10_000))] * 300)
    assert len(link.drain(1000)) == 300


def test_a_stream_is_read_through_a_node_without_a_replica(sites):
    """Unlike the drain of a queue, the drain of a stream may miss a message that another node has just accepted."""
    address = sites[0].queue("stream", FIVE)
    link = placement(sites, address)[1][0].session.receiver(address, FIRST)
    assert (bodies(link.take(2)), bodies(link.take(3)), link.drain(10), link.count) == (FIVE[:2], FIVE[2:], [], 15)


def test_outcomes_and_transactions_work_through_a_node_without_a_replica(sites):
    address = sites[0].queue("quorum", FIVE)
    session = placement(sites, address)[1][0].session
    coordinator, link, sender = Coordinator(session), session.receiver(address), session.sender(address)
    link.get().settle(modified(True, annotations={"x-opt-attempt": 1}), settled=False)
    session.expect("disposition", lambda one: not one.role)
    for end, count in [(coordinator.roll_back, 1), (coordinator.commit, 2)]:
        transaction, delivery = coordinator.declare(), link.get()
        assert (delivery.body, delivery.header.delivery_count, delivery.annotations["x-opt-attempt"]) == (b"0", count, 1)
        delivery.settle(within(transaction, ACCEPTED))
        sender.send(message(count), settled=True, state=within(transaction))
        assert end(transaction).kind == "accepted"
    assert bodies(link.drain()) == [*FIVE[1:], 2]


def test_a_new_queue_and_a_reply_address_can_be_used_on_other_nodes_at_once(sites):
    for number, (maker, user) in enumerate(itertools.permutations(sites, 2)):
        assert user.session.sender(maker.queue(suffix=str(number))).publish() == "accepted"
        for capability in ["temporary-queue", "rabbitmq:volatile-queue"]:
            link = maker.session.receiver(source={"dynamic": True, "capabilities": [capability]}, mode=SETTLED)
            link.flow(1, echo=True).until_flow()
            assert user.session.sender(link.attached.source.address).publish(number) == "accepted"
            assert link.receive().body == number


def test_links_keep_their_credit_and_finish_a_drain_when_the_leader_is_killed(sites):
    address = sites[0].queue("quorum", FIVE)
    leader, (reader, writer) = placement(sites, address)
    link, sender = reader.session.receiver(address), writer.session.sender(address)
    held = link.take(2)
    held[0].settle(modified(annotations={"x-opt-kept": True}), settled=False)
    link.session.expect("disposition")
    leader.node.stop()
    deliveries = link.drain()
    assert (bodies(deliveries), deliveries[0].annotations["x-opt-kept"]) == ([b"0", *FIVE[2:]], True)
    held[1].settle(RELEASED)
    assert (link.get().body, sender.publish(b"5"), link.get().body) == (b"1", "accepted", b"5")


class Worker(threading.Thread):
    """Runs `work` on a session, and again on the next node whenever its node is lost."""

    def __init__(self, nodes, position, work):
        super().__init__(daemon=True)
        self.nodes, self.work, self.node, self.failure, self.is_stopped = nodes[position:] + nodes[:position], work, None, None, False

    def run(self):
        try:
            for self.node in itertools.takewhile(lambda _: not self.is_stopped, itertools.cycle(self.nodes)):  # noqa: B020
                try:
                    with contextlib.suppress(ConnectionError), Amqp10Clients(self.node) as clients:
                        return self.work(clients.session)
                except Ended as ended:
                    assert ended.scope == "drop", ended
        except BaseException as failure:
            self.failure = failure


class Pipeline:
    """A publisher feeds a queue and a stream. Transactions move the queue's messages to a second queue, which a consumer empties."""

    def __init__(self, site):
        self.input, self.output = site.queue("quorum", delivery_limit=-1), site.queue("quorum", suffix="out", delivery_limit=-1)
        self.stream, self.exchange = site.queue("stream", suffix="stream"), f"/exchanges/amq.direct/{site.name}"
        for suffix in ["", "stream"]:
            site.management.bind("amq.direct", site.name + suffix, site.name)
        self.ids, self.accepted, self.received, self.settled, self.streamed = itertools.count(), set(), set(), set(), []
        self.counts, self.is_finishing = collections.Counter(), False

    def publish(self, session):
        link = session.sender(self.exchange)
        while not self.is_finishing:
            sent = {number: link.send(message(number, DURABLE)) for number in itertools.islice(self.ids, BATCH)}
            for number, delivery in sent.items():
                self.counts[outcome := link.outcome(delivery).kind] += 1
                self.accepted.update([number] if outcome == "accepted" else [])
            # The publisher stays at most a few batches ahead.
            wait_for(lambda: len(self.accepted - self.received) < 10 * BATCH or self.is_finishing, "the consumer")

    def forward(self, session):
        coordinator, receiver, sender = Coordinator(session), session.receiver(self.input), session.sender(self.output)
        while True:
            transaction, deliveries = coordinator.declare(), [receiver.get(), *receiver.drain(BATCH)]
            for delivery in deliveries:
                delivery.settle(within(transaction, ACCEPTED))
                sender.send(message(delivery.body, DURABLE, message_id=str(next(self.ids))), settled=True, state=within(transaction))
            self.counts[f"commit {coordinator.commit(transaction).kind}"] += 1

    def consume(self, session):
        link = session.receiver(self.output)
        while True:
            deliveries = [link.get(), *link.drain(BATCH)]
            ids = {one.properties.message_id for one in deliveries}
            assert not ids & self.settled, "a message was delivered after the broker had confirmed its settlement"
            self.counts["delivered"] += len(deliveries)
            self.received.update(bodies(deliveries))
            session.dispose(deliveries[0].id, deliveries[-1].id, settled=False)
            session.expect("disposition")
            self.settled |= ids

    def read(self, session):
        link = session.receiver(self.stream, {"filter": {"offset": Described("rabbitmq:stream-offset-spec", len(self.streamed))}})
        while True:
            for delivery in [link.get(), *link.drain()]:
                assert delivery.annotations["x-stream-offset"] == len(self.streamed)
                self.streamed.append(delivery.body)


def run_through_kills(sites, kills):
    nodes, pipeline = [site.node for site in sites], Pipeline(sites[0])
    roles = [pipeline.publish, pipeline.forward, pipeline.consume, pipeline.read]
    publisher, forwarder, *_ = workers = [Worker(nodes, position, work) for position, work in enumerate(roles)]

    def wait_until(condition, description):
        wait_for(lambda: any(worker.failure for worker in workers) or condition(), description)
        for worker in workers:
            if worker.failure:
                raise worker.failure

    def wait_for_new_messages():
        newer = next(pipeline.ids)
        wait_until(lambda: min(max(pipeline.received, default=0), max(pipeline.streamed, default=0)) > newer, "new messages")

    start, longest_pause = time.monotonic(), 0
    try:
        for worker in workers:
            worker.start()
        for kill in range(kills):
            restore(nodes)
            leaders = [placement(sites, address)[0].node for address in [pipeline.output, pipeline.input, pipeline.stream]]
            wait_for_new_messages()
            [forwarder.node, *leaders, *(worker.node for worker in workers)][kill % 8].stop()
            killed = time.monotonic()
            wait_for_new_messages()
            longest_pause = max(longest_pause, time.monotonic() - killed)
        # The unsettled messages of a killed node's consumers are requeued when it is back.
        restore(nodes)
        pipeline.is_finishing = True
        wait_until(lambda: not publisher.is_alive(), "the last outcome")
        wait_until(lambda: pipeline.accepted <= pipeline.received & set(pipeline.streamed), "every accepted message")
    finally:
        pipeline.is_finishing = True
        for worker in workers:
            worker.is_stopped = True
        print(f"{kills} kills in {time.monotonic() - start:.0f} s: {dict(pipeline.counts)}, {len(pipeline.received)} distinct;", end=" ")
        print(f"{len(pipeline.streamed)} in the stream; new messages arrived at most {longest_pause:.1f} s after a kill")
    assert pipeline.streamed == sorted(set(pipeline.streamed))


def test_nothing_accepted_is_lost_through_a_kill(sites):
    run_through_kills(sites, 1)


@pytest.mark.long
def test_nothing_accepted_is_lost_through_repeated_kills(sites):
    run_through_kills(sites, REPEATED_KILLS)
