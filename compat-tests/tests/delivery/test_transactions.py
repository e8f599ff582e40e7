"""Atomic transactions and the forwarder, with queues in different broker sets."""

import re
import uuid

import pika
import pytest

from nodes import cluster
from processes import wait_for

FULL_AT_TWO = {"x-max-length": 2, "x-overflow": "reject-publish"}
AT_LEAST_ONCE = {"x-queue-type": "quorum", "x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    with cluster(tmp_path_factory.mktemp("cluster"), 3, {"leveret.cluster.balance": "off"}) as started:
        yield started


class Client:
    def __init__(self, nodes):
        self.nodes, self.node, self.connection = nodes, nodes[0], nodes[0].connect("guest", "guest")
        self.channel = self.connection.channel()
        self.channel.confirm_delivery()

    def queue(self, set_number, arguments=None):
        """Declares a queue in a broker set, or an exclusive one."""
        name = uuid.uuid4().hex
        self.channel.queue_declare(name, durable=bool(set_number), exclusive=not set_number, arguments=arguments)
        if set_number:
            self.move(name, set_number)
        return name

    def move(self, queue, set_number):
        def has_moved():
            self.node.cli("cluster", "move", queue, str(set_number))
            return [partition["set"] for partition in self.node.api("GET", f"queues/%2F/{queue}")["partitions"]] == [set_number]

        wait_for(has_moved, "the move")

    def count(self, queue):
        return self.channel.queue_declare(queue, passive=True).method.message_count

    def take(self, queue, count):
        bodies = []
        wait_for(lambda: bodies.extend(iter(lambda: self.channel.basic_get(queue, True)[2], None)) or len(bodies) >= count, "the messages")
        return [body.decode() for body in bodies]

    def transaction(self, job_queue):
        """Returns a transactional channel that has acknowledged a new job."""
        self.channel.basic_publish("", job_queue, "job")
        channel = self.connection.channel()
        channel.tx_select()
        channel.basic_ack(channel.basic_get(job_queue)[0].delivery_tag)
        return channel

    def doctor_says(self, pattern):
        wait_for(lambda: re.search(pattern, " ".join(self.node.cli("doctor", "--threshold", "1")[1].split())), "the finding")


@pytest.fixture
def client(nodes):
    opened = Client(nodes)
    yield opened
    opened.connection.close()


def failure_of(channel):
    with pytest.raises(pika.exceptions.ChannelClosedByBroker) as closed:
        channel.tx_commit()
    assert closed.value.reply_code == 406
    return closed.value.reply_text


def test_a_commit_is_answered_when_every_queue_has_its_messages_in_order(client):
    jobs, *results = [client.queue(number) for number in (1, 1, 2, 3, None)]
    channel = client.transaction(jobs)
    for number in range(3):
        for queue in results:
            channel.basic_publish("", queue, str(number))
    channel.tx_commit()
    assert [client.count(queue) for queue in results] == [3] * 4
    channel.close()
    assert client.count(jobs) == 0
    assert [client.take(queue, 3) for queue in results] == [["0", "1", "2"]] * 4


@pytest.mark.parametrize("full_set", [1, 2, None])
def test_a_full_queue_fails_the_commit_and_nothing_is_published(client, full_set):
    jobs, limited, others = client.queue(1), client.queue(full_set, FULL_AT_TWO), [client.queue(1), client.queue(3)]
    channel = client.transaction(jobs)
    for queue in others + [limited] * 3:
        channel.basic_publish("", queue, "result")
    assert "partial tx completion" in failure_of(channel)
    assert client.take(jobs, 1) == ["job"]
    assert [client.count(queue) for queue in [limited, *others]] == [0, 0, 0]


@pytest.mark.parametrize("job_set", [1, None])
def test_a_commit_fails_after_its_lease_has_ended(client, job_set):
    jobs, results = client.queue(job_set, {"x-visibility-timeout": 1000}), client.queue(2)
    channel = client.transaction(jobs)
    channel.basic_publish("", results, "result")
    wait_for(lambda: client.count(jobs) == 1, "the end of the lease")
    assert f"the lease of a delivery from queue '{jobs}'" in failure_of(channel)
    assert client.count(results) == 0


@pytest.mark.parametrize("failure", [None, "the lease of a delivery", "partial tx completion"])
def test_acknowledgements_in_several_sets_take_effect_together(client, failure):
    results = client.queue(1, FULL_AT_TWO)
    jobs = [client.queue(1), client.queue(2), client.queue(3, {"x-visibility-timeout": 1000} if "lease" in (failure or "") else None)]
    channel = client.transaction(jobs[0])
    for queue in jobs[1:]:
        client.channel.basic_publish("", queue, "job")
        channel.basic_ack(channel.basic_get(queue)[0].delivery_tag)
    for _ in range(3 if failure == "partial tx completion" else 1):
        channel.basic_publish("", results, "result")
    if failure is None:
        channel.tx_commit()
        channel.close()
        assert [client.count(queue) for queue in [*jobs, results]] == [0, 0, 0, 1]
        return
    if "lease" in failure:
        wait_for(lambda: client.count(jobs[2]) == 1, "the end of the lease")
    assert failure in failure_of(channel)
    assert [client.take(queue, 1) for queue in jobs] == [["job"]] * 3
    assert client.count(results) == 0


def test_a_commit_succeeds_after_the_queue_of_its_job_was_deleted(client):
    jobs, results = client.queue(1), client.queue(2)
    client.channel.basic_publish("", jobs, "consumed")
    channel = client.connection.channel()
    channel.tx_select()
    channel.basic_ack(next(channel.consume(jobs))[0].delivery_tag)
    channel.basic_publish("", results, "result")
    client.channel.queue_delete(jobs)
    channel.tx_commit()
    assert client.count(results) == 1


def test_retries_keep_their_keys_in_every_set(client):
    queues = [client.queue(number, {"x-message-keys": "keep-first"}) for number in (1, 2)]
    channel, keyed = client.connection.channel(), pika.BasicProperties(headers={"x-message-key": "order"})
    channel.tx_select()
    for queue in queues:
        client.channel.basic_publish("", queue, "first", keyed)
        channel.basic_publish("", queue, "retry", keyed)
        channel.basic_ack(channel.basic_get(queue)[0].delivery_tag)
    channel.tx_commit()
    assert [client.take(queue, 1) for queue in queues] == [["retry"]] * 2


def test_a_transaction_may_span_many_entries(client):
    jobs, near, far = client.queue(1), client.queue(1), client.queue(2)
    channel = client.transaction(jobs)
    for queue in [near, far] * 20:
        channel.basic_publish("", queue, bytes(1 << 20))
    channel.tx_commit()
    assert [client.channel.queue_delete(queue).method.message_count for queue in (near, far)] == [20, 20]


def dead_letter_to_both(client, count):
    """Returns a source, its exchange, and its two targets, of which the second is full."""
    exchange, healthy, full = uuid.uuid4().hex, client.queue(2), client.queue(2, FULL_AT_TWO)
    client.channel.exchange_declare(exchange, "fanout")
    for queue in healthy, full:
        client.channel.queue_bind(queue, exchange)
    source = client.queue(1, AT_LEAST_ONCE | {"x-dead-letter-exchange": exchange, "x-message-ttl": 0})
    for number in range(count):
        client.channel.basic_publish("", source, str(number))
    return source, exchange, healthy, full


def await_waiting(client, source, count):
    wait_for(lambda: client.node.api("GET", f"queues/%2F/{source}")["messages_dlx"] == count, f"{count} waiting dead letters")


def test_a_full_target_holds_up_only_its_own_dead_letters_and_gets_each_once_after_moves(client):
    source, _, healthy, full = dead_letter_to_both(client, 100)
    numbers = [str(number) for number in range(100)]
    assert client.take(healthy, 100) == numbers
    await_waiting(client, source, 98)
    client.doctor_says(rf"queue '{source}'.* 98 dead letters waiting to be forwarded, because queue '{full}' in vhost '/' is full")
    client.move(source, 3)
    client.move(full, 1)
    assert client.take(full, 100) == numbers
    await_waiting(client, source, 0)
    assert [client.count(healthy), client.count(full)] == [0, 0]


def test_a_dead_letter_without_a_route_arrives_once_after_thousands_have_passed_it(client):
    exchange, target = uuid.uuid4().hex, client.queue(2)
    source = client.queue(1, AT_LEAST_ONCE | {"x-dead-letter-exchange": exchange, "x-message-ttl": 0})
    client.channel.exchange_declare(exchange, "direct")
    client.channel.exchange_declare(source, "fanout")
    client.channel.queue_bind(source, source)
    client.channel.queue_bind(target, exchange, "bound")
    channel = client.connection.channel()
    for key in ["late"] + ["bound"] * 6000:
        channel.basic_publish(source, key, key)
    wait_for(lambda: client.count(target) == 6000, "the routable dead letters")
    await_waiting(client, source, 1)
    client.channel.queue_bind(target, exchange, "late")
    await_waiting(client, source, 0)
    assert client.count(target) == 6001


def test_dead_letters_follow_the_replacement_of_their_only_target(client):
    target = client.queue(2, FULL_AT_TWO)
    source = client.queue(1, AT_LEAST_ONCE | {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": target, "x-message-ttl": 0})
    for number in range(5):
        client.channel.basic_publish("", source, str(number))
    await_waiting(client, source, 3)
    client.channel.queue_delete(target)
    client.channel.queue_declare(target, durable=True)
    assert sorted(client.take(target, 3)) == ["2", "3", "4"]


def test_dead_letters_follow_the_replacement_of_one_of_their_targets(client):
    source, exchange, healthy, full = dead_letter_to_both(client, 20)
    await_waiting(client, source, 18)
    # While the exchange routes to no queue, the dead letters may be retried at any moment.
    client.channel.queue_unbind(healthy, exchange)
    client.channel.queue_delete(full)
    client.channel.queue_declare(full, durable=True)
    for queue in full, healthy:
        client.channel.queue_bind(queue, exchange)
    assert client.take(full, 18) == [str(number) for number in range(2, 20)]
    await_waiting(client, source, 0)
    assert client.count(healthy) == 20


def test_an_unroutable_dead_letter_does_not_hold_up_the_others_for_its_former_target(client):
    exchange, target = uuid.uuid4().hex, client.queue(2, FULL_AT_TWO)
    source = client.queue(1, AT_LEAST_ONCE | {"x-dead-letter-exchange": exchange, "x-message-ttl": 0})
    client.channel.exchange_declare(exchange, "direct")
    client.channel.exchange_declare(source, "fanout")
    client.channel.queue_bind(source, source)
    for key in "kept", "unbound":
        client.channel.queue_bind(target, exchange, key)
    for key in "kept", "kept", "unbound", "kept":
        client.channel.basic_publish(source, key, key)
    await_waiting(client, source, 2)
    client.doctor_says(rf"queue '{source}'.* is full")
    client.channel.queue_unbind(target, exchange, "unbound")
    assert client.take(target, 3) == ["kept"] * 3
    await_waiting(client, source, 1)
    assert f"{source}\t1\t7" in client.node.cli("ctl", "list_queues", "name", "messages_dlx", "message_bytes_dlx")[1]


@pytest.mark.parametrize("unbound", [1, 2])
def test_dead_letters_for_two_full_queues_arrive_once_when_those_are_unbound(client, unbound):
    exchange, targets, spare = uuid.uuid4().hex, [client.queue(2, FULL_AT_TWO) for _ in range(2)], client.queue(3)
    client.channel.exchange_declare(exchange, "fanout")
    for queue in targets:
        client.channel.queue_bind(queue, exchange)
    source = client.queue(1, AT_LEAST_ONCE | {"x-dead-letter-exchange": exchange, "x-message-ttl": 0})
    numbers = [str(number) for number in range(10)]
    for number in numbers:
        client.channel.basic_publish("", source, number)
    await_waiting(client, source, 2 * 8)
    for queue in targets[:unbound]:
        client.channel.queue_unbind(queue, exchange)
    if unbound == 2:
        client.channel.queue_bind(spare, exchange)
    last, expected = (targets[1], numbers) if unbound == 1 else (spare, numbers[2:])
    assert sorted(client.take(last, len(expected))) == expected
    await_waiting(client, source, 0)
    assert client.count(last) == 0


def test_dead_letters_wait_in_order_for_the_end_of_a_disk_alarm_unless_their_target_is_deleted(client):
    target, unwanted = client.queue(2), client.queue(2)
    source, other = (client.queue(1, {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": key}) for key in (target, unwanted))
    for queue in source, other:
        client.channel.basic_publish("", queue, "dead")
    with client.node.connect("guest", "guest") as connection:
        channel = connection.channel()
        delivery = channel.basic_get(source)[0]
        try:
            for node in client.nodes:
                assert node.cli("ctl", "set_disk_free_limit", "1000000GB")[0] == 0
                wait_for(lambda node=node: node.request("GET", "health/checks/local-alarms")[0] == 503, "the alarm")
            channel.basic_reject(delivery.delivery_tag, requeue=False)
            client.doctor_says(rf"queue '{source}' .*because the broker set of queue '{target}' in vhost '/' has a disk alarm")
            assert channel.queue_declare(target, passive=True).method.message_count == 0
            channel.basic_reject(channel.basic_get(other)[0].delivery_tag, requeue=False)
            client.doctor_says(rf"queue '{other}' .*has a disk alarm")
            channel.queue_delete(unwanted)
            await_waiting(client, other, 0)
        finally:
            for node in client.nodes:
                node.cli("ctl", "set_disk_free_limit", "50MB")
    client.channel.basic_publish("", source, "later")
    client.channel.basic_reject(client.channel.basic_get(source)[0].delivery_tag, requeue=False)
    assert client.take(target, 2) == ["dead", "later"]


def test_lists_have_holding_queues_only_on_request(client):
    exchange = uuid.uuid4().hex
    client.channel.exchange_declare(exchange, "x-delayed-message", arguments={"x-delayed-type": "fanout"})
    client.channel.basic_publish(exchange, "", "later", pika.BasicProperties(headers={"x-delay": 3_600_000}))
    wait_for(lambda: client.node.api("GET", f"exchanges/%2F/{exchange}").get("messages_delayed") == 1, "the count")
    lists = [client.node.cli("ctl", "list_queues", *columns)[1] for columns in [["name"], ["name", "messages_delayed"]]]
    lists += [str(client.node.api("GET", f"queues{query}")) for query in ["", "?page=1&name=amq.delayed."]]
    assert [f"amq.delayed.{exchange}" in text for text in lists] == [False, True, False, True]
