"""Queues move with their messages between the broker sets of five nodes, and their clients notice nothing. Most also fail over."""

import contextlib
import itertools
import json
import uuid
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest

from amqp10_wire import Connection
from nodes import cluster, is_replicated
from processes import DEADLINE, wait_for
from stomp_wire import TcpStream

pytestmark = pytest.mark.long

FEATURES = {
    "length limit": {"x-max-length": 1_000_000},
    "priorities": {"x-max-priority": 5},
    "expiry": {"x-expires": 3_600_000},
    "message TTL": {"x-message-ttl": 3_600_000},
    "single active consumer": {"x-single-active-consumer": True},
    "deduplication": {"x-deduplication": 3_600_000},
    "groups": {"x-message-groups": True},
    "fair queuing": {"x-fair-queuing": True},
    "rewind": {"x-rewind": 3_600_000},
    "reject-publish": {"x-max-length-bytes": 1_000_000_000, "x-overflow": "reject-publish"},
    "dead-lettering": {"x-dead-letter-exchange": "amq.direct"},
    "delivery limit": {"x-queue-type": "quorum", "x-delivery-limit": 50},
    "delays": {},
    "auto-delete": {},
}
# A declaration refuses these pairs.
INVALID_PAIRS = [("priorities", "groups"), ("groups", "fair queuing"), ("groups", "rewind")]
INVALID_PAIRS += [("priorities", "delivery limit"), ("delivery limit", "auto-delete")]
PAIRS = [pair for pair in itertools.combinations(FEATURES, 2) if pair not in INVALID_PAIRS]


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    settings = {"leveret.snapshot_every": "1MiB", "leveret.cluster.move_rate": "2MiB", "leveret.cluster.failover_after": 0}
    with cluster(tmp_path_factory.mktemp("cluster"), 5, settings | {"leveret.cluster.balance": "off"}) as started:
        yield started


class MovingQueue:
    def __init__(self, node, arguments=None, auto_delete=False, headers=None):
        self.headers = headers or {}
        self.node, self.name, self.published = node, uuid.uuid4().hex, 0
        self.connection = node.connect("guest", "guest")
        self.channel = self.connection.channel()
        self.channel.confirm_delivery()
        self.channel.queue_declare(self.name, durable=True, auto_delete=auto_delete, arguments=arguments)

    def close(self):
        self.channel.queue_delete(self.name)
        self.connection.close()

    def publish(self, count, size=0, groups=1):
        for number in range(self.published, self.published + count):
            properties = pika.BasicProperties(message_id=str(number), headers={"x-group-id": str(number % groups)} | self.headers)
            self.channel.basic_publish("", self.name, b"%d" % number + b" " * size, properties)
            self.published += 1

    def details(self):
        return wait_for(lambda: (answer := self.node.request("GET", f"queues/%2F/{self.name}"))[0] == 200 and answer[1], "the queue")

    def sets(self):
        return [partition["set"] for partition in self.details()["partitions"]]

    def next_set(self):
        return (self.sets()[0] + 1) % 5 + 1

    def request_move(self, target, *options):
        return self.node.cli("cluster", "move", self.name, str(target), *options)

    def length(self):
        return self.channel.queue_declare(self.name, passive=True).method.message_count

    def try_publish(self):
        with contextlib.suppress(pika.exceptions.NackError):
            self.publish(1)
            return True
        return False

    def redirect(self, target):
        wait_for(lambda: self.request_move(target, "--leave-messages")[0] == 0, "the queue to move")

    def spread(self, count):
        wait_for(lambda: self.node.cli("cluster", "spread", self.name, str(count))[0] == 0, "the queue to spread")

    def move(self, target=None):
        target = target or self.next_set()
        wait_for(lambda: self.request_move(target)[0] == 0 and self.sets() == [target], "the queue to move")

    def move_partitions(self):
        """Moves each partition to a free set, so that most take the place of another."""
        for source in self.sets():
            expected = [min({1, 2, 3, 4, 5} - set(self.sets())) if one == source else one for one in self.sets()]
            request = (expected[self.sets().index(source)], "--from", str(source))
            wait_for(lambda request=request, expected=expected: self.request_move(*request) and self.sets() == expected, "the move")


def queue_with(node, pair):
    return MovingQueue(node, FEATURES[pair[0]] | FEATURES[pair[1]], "auto-delete" in pair, {"x-delay": 1} if "delays" in pair else {})


def expect(deliveries, number):
    method, _, body = next(deliveries)
    assert (body and int(body), method and method.redelivered) == (number, False)
    return method.delivery_tag


@pytest.mark.parametrize("pair", PAIRS, ids=" and ".join)
def test_every_pair_of_features_moves_with_a_backlog_and_an_unacknowledged_delivery(nodes, pair):
    with contextlib.closing(queue_with(nodes[0], pair)) as queue:
        queue.publish(3)
        queue.channel.basic_qos(prefetch_count=1)
        deliveries = queue.channel.consume(queue.name, inactivity_timeout=DEADLINE)
        held = expect(deliveries, 0)
        queue.move()
        queue.published -= "deduplication" in pair
        queue.publish(2)
        queue.channel.basic_ack(held)
        for number in range(1, queue.published):
            queue.channel.basic_ack(expect(deliveries, number))


def gets(channel, queue, auto_ack):
    while True:
        yield wait_for(lambda: (got := channel.basic_get(queue, auto_ack))[0] and got, "a message")


# The queue's arguments, the prefetch or None for basic.get, automatic acknowledgement, and the consumer's arguments.
RECEIVERS = {
    "prefetch 1": ({}, 1, False, {}),
    "prefetch 100": ({"x-queue-type": "quorum"}, 100, False, {}),
    "no prefetch": ({}, 0, False, {}),
    "no acknowledgements": ({}, 0, True, {}),
    "get": ({}, None, False, {}),
    "get without acknowledgements": ({}, None, True, {}),
    "stream": ({"x-queue-type": "stream"}, 10, False, {"x-stream-offset": "first"}),
    "reader": (FEATURES["rewind"], 10, False, {"x-rewind-to": "1h"}),
    "reader without acknowledgements": (FEATURES["rewind"], 0, True, {"x-rewind-to": "1h"}),
}


@pytest.mark.parametrize("receiver", RECEIVERS)
def test_every_message_arrives_once_and_in_order_while_the_queue_passes_through_all_sets(nodes, receiver):
    arguments, prefetch, auto_ack, consumer_arguments = RECEIVERS[receiver]

    def receive(connection):
        channel = connection.channel()
        channel.basic_qos(prefetch_count=prefetch or 0)
        consumed = channel.consume(queue.name, auto_ack, arguments=consumer_arguments, inactivity_timeout=DEADLINE)
        for number, (method, _, body) in enumerate(gets(channel, queue.name, auto_ack) if prefetch is None else consumed):
            assert (body, method and method.redelivered) in [(b"%d" % number, False), (b"end", False)]
            if not auto_ack:
                channel.basic_ack(method.delivery_tag)
            if body == b"end":
                return number
        return None

    with contextlib.closing(MovingQueue(nodes[0], arguments)) as queue, ThreadPoolExecutor() as threads:
        queue.publish(50)
        with nodes[3].connect("guest", "guest") as connection:
            received, moved = threads.submit(receive, connection), threads.submit(lambda: [queue.move() for _ in range(6)])
            while not moved.done():
                queue.publish(1)
            queue.channel.basic_publish("", queue.name, b"end")
            moved.result()
            assert received.result() == queue.published
        # The close would have requeued a message whose acknowledgement was lost.
        assert queue.length() == (queue.published + 1) * bool(consumer_arguments)


@pytest.mark.parametrize("auto_ack", [False, True])
def test_a_client_that_does_not_read_its_socket_misses_nothing(nodes, auto_ack):
    with contextlib.closing(MovingQueue(nodes[0])) as queue, nodes[2].connect("guest", "guest") as connection:
        queue.publish(1)
        deliveries = connection.channel().consume(queue.name, auto_ack, inactivity_timeout=DEADLINE)
        expect(deliveries, 0)
        queue.publish(60, 100_000)
        queue.move()
        for number in range(1, queue.published):
            expect(deliveries, number)


@pytest.mark.parametrize("auto_ack", [False, True])
def test_a_cancellation_that_waits_for_its_client_does_not_block_a_move(nodes, auto_ack):
    with contextlib.closing(MovingQueue(nodes[0])) as queue, nodes[2].connect("guest", "guest") as connection:
        received, cancelled, channel = [], [], connection.channel()
        tag = channel.basic_consume(queue.name, print, auto_ack)
        queue.publish(60, 100_000)
        # pika's own cancellation would read the socket, and reject the deliveries.
        channel._impl._consumers[tag] = lambda *delivery: received.append(int(delivery[3]))
        channel._impl.add_callback(lambda _: cancelled.append(len(received)), [pika.spec.Basic.CancelOk])
        connection._impl._transport._sock.send(pika.frame.Method(channel.channel_number, pika.spec.Basic.Cancel(tag)).marshal())
        wait_for(lambda: queue.details()["consumers"] == 0, "the cancellation")
        queue.move()
        wait_for(lambda: connection.process_data_events(0.1) or cancelled, "cancel-ok")
        rest = gets(queue.channel, queue.name, True)
        assert received + [int(next(rest)[2]) for _ in range(60 - cancelled[0])] == list(range(60))


def test_the_drain_of_a_slow_amqp_10_receiver_ends_after_all_its_messages(nodes):
    with contextlib.closing(MovingQueue(nodes[0])) as queue, contextlib.closing(Connection(TcpStream(nodes[2].port))) as connection:
        queue.publish(60, 100_000)
        connection.authenticate()
        receiver = connection.open().session().receiver(f"/queues/{queue.name}")
        receiver.flow(100, drain=True)
        wait_for(lambda: queue.length() < 60, "the first leases")
        queue.move()
        assert len(receiver.until_flow()) == 60


def test_a_moving_queue_keeps_its_count_and_misses_no_history(nodes):
    with contextlib.closing(MovingQueue(nodes[0])) as queue, ThreadPoolExecutor() as threads:
        queue.channel.exchange_declare(queue.name, "x-recent-history")
        queue.channel.basic_publish(queue.name, "", b"")
        queue.publish(1)
        # Counts come from any replica, and one that lags behind may never have heard of the queue.
        for _ in range(5):
            queue.move()
            wait_for(lambda: queue.details().get("messages"), "the count")
        moved, bindings = threads.submit(lambda: [queue.move() for _ in range(6)]), 0
        while not moved.done():
            details = queue.details()
            assert details["state"] != "running" or details["messages"] > 0
            queue.channel.queue_bind(queue.name, queue.name, str(bindings := bindings + 1))
        moved.result()
        wait_for(lambda: queue.length() == bindings + 1, "a copy for each binding")


def test_a_moving_queue_misses_no_firehose_copy(nodes):
    with contextlib.closing(MovingQueue(nodes[0])) as queue, ThreadPoolExecutor() as threads:
        queue.channel.queue_bind(queue.name, "amq.rabbitmq.trace", "publish.amq.fanout")
        assert nodes[0].request("PUT", "vhosts/%2F", {"tracing": True})[0] == 204
        moved, published = threads.submit(lambda: [queue.move() for _ in range(6)]), 0
        while not moved.done():
            queue.channel.basic_publish("amq.fanout", "", b"%d" % published)
            published += 1
            queue.connection.sleep(0.01)
        moved.result()
        assert nodes[0].request("PUT", "vhosts/%2F", {"tracing": False})[0] == 204
        deliveries = queue.channel.consume(queue.name, True, inactivity_timeout=DEADLINE)
        for number in range(published):
            expect(deliveries, number)


def test_delayed_messages_and_pending_dead_letters_move(nodes):
    target = uuid.uuid4().hex
    arguments = {"x-queue-type": "quorum", "x-dead-letter-exchange": "", "x-dead-letter-routing-key": target, "x-message-ttl": 0}
    arguments |= {"x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}
    with contextlib.closing(MovingQueue(nodes[0], arguments)) as queue:
        queue.publish(3)
        queue.channel.basic_publish("", queue.name, b"3", pika.BasicProperties(headers={"x-delay": 2000}))
        first = queue.sets()[0]
        queue.move()
        queue.move(first)
        queue.channel.queue_declare(target, durable=True)
        missing, letters = {0, 1, 2, 3}, gets(queue.channel, target, True)
        while missing:
            missing.discard(int(next(letters)[2]))


@pytest.mark.parametrize("interruption", ["cancellation", "source", "target", "topology"])
def test_an_interrupted_move_loses_nothing(nodes, interruption):
    def leader_of(number):
        replicas = (status := json.loads(nodes[0].cli("cluster", "status", "--json")[1]))["replicas"]
        leaders = [one["node"] for one in replicas if (one["set"], one["role"]) == (number, "leader")]
        names = [one["name"] for one in status["nodes"] if one["id"] in leaders]
        return next((node for node in nodes if node.environment["RABBITMQ_NODENAME"] in names), None)

    queue = MovingQueue(nodes[0])
    queue.publish(30, 400_000)
    queue.connection.close()
    [source], target = queue.sets(), queue.next_set()
    with ThreadPoolExecutor() as threads:
        request = threads.submit(queue.request_move, target)
        wait_for(lambda: request.done() or queue.details().get("move", {}).get("copied_bytes"), "the progress of the move")
        if interruption == "cancellation":
            target = source
        else:
            node = wait_for(lambda: leader_of({"source": source, "target": target, "topology": 0}[interruption]), "a leader")
            node.stop()
            node.start()
        queue.move(target)
    wait_for(lambda: is_replicated(nodes[0], 5), "every node to be back")
    with nodes[1].connect("guest", "guest") as connection:
        channel = connection.channel()
        assert channel.queue_declare(queue.name, passive=True).method.message_count == 30
        deliveries = channel.consume(queue.name, True, inactivity_timeout=DEADLINE)
        for number in range(30):
            expect(deliveries, number)


@pytest.mark.parametrize("overflow", ["drop-head", "reject-publish"])
def test_a_length_limit_counts_the_messages_that_were_left_behind(nodes, overflow):
    with contextlib.closing(MovingQueue(nodes[0], {"x-max-length": 10, "x-overflow": overflow})) as queue:
        queue.publish(8)
        queue.redirect(queue.next_set())
        assert [queue.try_publish() for _ in range(5)] == [True] * 2 + [overflow == "drop-head"] * 3
        wait_for(lambda: queue.length() == 10, "the limit to hold")
        messages = gets(queue.channel, queue.name, True)
        for number in range(queue.published - 10, queue.published):
            expect(messages, number)
        queue.publish(10)


def test_a_held_partition_drops_no_message_that_a_consumer_waits_for(nodes):
    with contextlib.closing(MovingQueue(nodes[0], {"x-max-length": 3, "x-single-active-consumer": True})) as queue:
        queue.publish(1)
        deliveries, target = queue.channel.consume(queue.name, inactivity_timeout=DEADLINE), queue.next_set()
        held = expect(deliveries, 0)
        queue.redirect(target)
        assert [queue.try_publish() for _ in range(4)] == [True, True, True, False]
        queue.channel.basic_ack(held)
        for number in range(1, 4):
            expect(deliveries, number)


@pytest.mark.parametrize("feature", ["length limit", "single active consumer", "deduplication", "fair queuing", "groups"])
def test_a_queue_returns_to_sets_that_hold_its_older_messages_and_keeps_its_order(nodes, feature):
    with contextlib.closing(MovingQueue(nodes[0], FEATURES[feature])) as queue:
        for target in [1, 2, 1, 3, 2, 1]:
            queue.redirect(target)
            queue.publish(3)
        assert queue.length() == 18
        deliveries = queue.channel.consume(queue.name, inactivity_timeout=DEADLINE)
        for number in range(18):
            queue.channel.basic_ack(expect(deliveries, number))


def test_a_receipt_finds_its_lease_after_the_queue_has_moved_and_spread_back(nodes):
    with contextlib.closing(MovingQueue(nodes[0], {"x-receipt-handle": True})) as queue:
        queue.publish(1)
        _, properties, _ = next(queue.channel.consume(queue.name, inactivity_timeout=DEADLINE))
        queue.move()
        queue.spread(5)
        queue.channel.basic_publish("amq.receipts", "ack", b"", properties)
        with pytest.raises(pika.exceptions.NackError):
            queue.channel.basic_publish("amq.receipts", "ack", b"", properties)


@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 4), (3, 1)])
def test_groups_keep_their_order_when_the_partitions_change_and_only_busy_ones_wait(nodes, before, after):
    def receive():
        method, _, body = next(deliveries)
        assert int(body) == expected[int(body) % 40]
        return method.delivery_tag, int(body) % 40

    def acknowledge(tag, group):
        expected[group] += 40
        queue.channel.basic_ack(tag)

    with contextlib.closing(MovingQueue(nodes[0], FEATURES["groups"] | {"x-parts": before})) as queue:
        expected, deliveries = list(range(40)), queue.channel.consume(queue.name, inactivity_timeout=DEADLINE)
        queue.publish(80, groups=40)
        first = [receive() for _ in range(40)]
        queue.spread(after)
        queue.publish(80, groups=40)
        for half in [first[::2], first[1::2]]:
            for delivery in half:
                acknowledge(*delivery)
            for _ in range(60):
                acknowledge(*receive())


@pytest.mark.parametrize("feature", ["expiry", "single active consumer", "groups"])
def test_draining_and_held_partitions_move_and_keep_their_order(nodes, feature):
    with contextlib.closing(MovingQueue(nodes[0], FEATURES[feature])) as queue:
        for _ in range(2):
            queue.publish(3)
            queue.redirect(max({1, 2, 3, 4, 5} - set(queue.sets())))
        queue.publish(3)
        queue.channel.basic_qos(prefetch_count=1)
        deliveries = queue.channel.consume(queue.name, inactivity_timeout=DEADLINE)
        held = expect(deliveries, 0)
        queue.move_partitions()
        queue.publish(3)
        queue.channel.basic_ack(held)
        for number in range(1, 12):
            queue.channel.basic_ack(expect(deliveries, number))


def test_groups_and_receipts_follow_their_partitions(nodes):
    with contextlib.closing(MovingQueue(nodes[0], FEATURES["groups"] | {"x-parts": 3, "x-receipt-handle": True})) as queue:
        queue.publish(20, groups=20)
        deliveries = queue.channel.consume(queue.name, inactivity_timeout=DEADLINE)
        held = [next(deliveries) for _ in range(20)]
        queue.move_partitions()
        queue.publish(20, groups=20)
        for _, properties, body in held:
            queue.channel.basic_publish("amq.receipts", "ack", b"", properties)
            expect(deliveries, int(body) + 20)


def test_a_dead_letter_is_not_repeated_for_a_target_that_had_it_before_the_move(nodes):
    key = uuid.uuid4().hex
    arguments = {"x-queue-type": "quorum", "x-dead-letter-exchange": "amq.direct", "x-dead-letter-routing-key": key, "x-message-ttl": 0}
    source = MovingQueue(nodes[0], arguments | {"x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"})
    roomy, full = MovingQueue(nodes[0]), MovingQueue(nodes[0], {"x-max-length": 1, "x-overflow": "reject-publish"})
    with contextlib.closing(source), contextlib.closing(roomy), contextlib.closing(full):
        for target in [roomy, full]:
            target.channel.queue_bind(target.name, "amq.direct", key)
        full.publish(1)
        source.publish(1)
        wait_for(roomy.length, "the dead letter")
        source.move()
        full.channel.basic_get(full.name, True)
        wait_for(full.length, "the retry")
        assert roomy.length() == 1


def test_every_pair_of_features_fails_over_unless_its_state_is_in_the_set(tmp_path):
    with cluster(tmp_path, 5, {"leveret.cluster.failover_after": 8, "leveret.cluster.balance": "off", "heartbeat": 0}) as nodes:
        queues = {pair: queue_with(nodes[4], pair) for pair in PAIRS}
        left_early, left_late = MovingQueue(nodes[4], auto_delete=True), MovingQueue(nodes[4], auto_delete=True)
        for queue in [*queues.values(), left_early, left_late]:
            queue.move(1)
            queue.publish(1)
        for queue in [left_early, left_late]:
            queue.channel.basic_consume(queue.name, print)
        status = json.loads(nodes[4].cli("cluster", "status", "--json")[1])
        names = [one["name"] for one in status["nodes"] if one["id"] in status["sets"][0]["members"]]
        lost = [node for node in nodes[:4] if node.environment["RABBITMQ_NODENAME"] in names][:2]
        continuing = [queue for pair, queue in queues.items() if not {"deduplication", "groups", "rewind"} & set(pair)]
        assert [queue for queue in queues.values() if queue.details()["failover"] == "ordered"] == continuing
        for node in lost:
            node.stop()
        left_early.connection._impl._transport._sock.close()
        for queue in [*continuing, left_early, left_late]:
            wait_for(lambda queue=queue: len(queue.sets()) > 1, "the failover")
        left_late.connection._impl._transport._sock.close()
        for queue in continuing:
            wait_for(queue.try_publish, "a confirm")
        for node in lost:
            node.start()
        for queue in queues.values():
            deliveries = queue.channel.consume(queue.name, inactivity_timeout=DEADLINE)
            for number in range(queue.published):
                queue.channel.basic_ack(expect(deliveries, number))
        for queue in [left_early, left_late]:
            wait_for(lambda queue=queue: nodes[4].request("GET", f"queues/%2F/{queue.name}")[0] == 404, "the automatic deletion")
