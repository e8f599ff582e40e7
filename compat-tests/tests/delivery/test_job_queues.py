"""Delivery limits, messages by key, and RabbitMQ's deduplication plugin."""

import contextlib
import time
import uuid

import pika
import pytest

from nodes import cluster
from processes import DEADLINE, wait_for

HOUR = 3_600_000
CACHE = {"x-cache-size": 100}


class Jobs:
    def __init__(self, node, arguments=None):
        self.node, self.name = node, uuid.uuid4().hex
        self.channel = node.connect("guest", "guest").channel()
        self.channel.confirm_delivery()
        self.channel.queue_declare(self.name, durable=True, arguments=arguments)

    def publish(self, body, exchange="", **headers):
        headers = {"x-" + name.replace("_", "-"): value for name, value in headers.items()}
        self.channel.basic_publish(exchange, self.name, body, pika.BasicProperties(headers=headers))

    def take(self):
        """Returns the messages that can be leased now."""
        return [body.decode() for body in iter(lambda: self.channel.basic_get(self.name)[2], None)]

    def change(self, action, key, **headers):
        with contextlib.suppress(pika.exceptions.NackError):
            self.publish("", "amq.message-keys", action=action, message_key=key, **headers)
            return True
        return False

    def policy(self, definition, kind="policies"):
        body = {"pattern": self.name, "apply-to": "queues", "definition": definition}
        return self.node.request("PUT", f"{kind}/%2F/{self.name}", body=body)

    def await_limit(self, name):
        wait_for(lambda: self.node.request("GET", f"queues/%2F/{self.name}")[1]["limited_by"] == name, f"the limit {name}")

    def exchange(self, arguments, kind="x-message-deduplication", name=None):
        name = name or uuid.uuid4().hex
        self.channel.exchange_declare(name, kind, durable=True, arguments=arguments)
        self.channel.queue_bind(self.name, name)
        return name


def test_a_window_of_one_keeps_the_order_through_a_requeue(node):
    jobs = Jobs(node, {"x-max-in-flight": 1})
    for body in "abc":
        jobs.publish(body)
    assert jobs.take() == ["a"]
    jobs.await_limit("max-in-flight")
    jobs.channel.basic_nack(1)
    assert jobs.take() == ["a"]
    jobs.channel.basic_ack(2)
    assert jobs.take() == ["b"]


def test_a_policy_limits_the_groups_of_an_existing_backlog_and_changes_at_once(node):
    jobs = Jobs(node)
    for body in ["a1", "a2", "a3", "b1", "b2"]:
        jobs.publish(body, group_id=body[0])
    jobs.policy({"max-in-flight-per-group": 1})
    jobs.channel.basic_get(jobs.name)
    jobs.await_limit("group-limit")
    assert jobs.take() == ["b1"]
    jobs.policy({"max-in-flight-per-group": 2})
    assert wait_for(jobs.take, "the higher limit") == ["a2", "b2"]


def test_a_rate_allows_its_burst_and_an_operator_can_only_lower_it(node):
    jobs = Jobs(node, {"x-max-delivery-rate": 500})
    jobs.policy({"max-delivery-rate": "1/h", "delivery-burst": 2})
    jobs.policy({"max-delivery-rate": 1000, "delivery-burst": 1000}, "operator-policies")
    for body in "abc":
        jobs.publish(body)
    assert jobs.take() == ["a", "b"]
    jobs.await_limit("max-delivery-rate")


@pytest.mark.parametrize("scope", ["", "-per-group"])
def test_a_waiting_consumer_gets_all_messages_no_faster_than_the_rate(node, scope):
    jobs, start = Jobs(node, {f"x-max-delivery-rate{scope}": 10}), time.monotonic()
    for body in "abcdef":
        jobs.publish(body, group_id="tenant")
    deliveries = jobs.channel.consume(jobs.name, auto_ack=True, inactivity_timeout=DEADLINE)
    assert b"".join(next(deliveries)[2] for _ in range(6)) == b"abcdef"
    assert time.monotonic() - start > 0.49


@pytest.mark.parametrize(
    ("key", "value", "allowed"),
    [
        ("max-in-flight", 0, "from 1 to 1000000000"),
        ("max-delivery-rate-per-group", "5/week", "from 1ms to 1d"),
        ("delivery-burst", 5, "max-delivery-rate"),
        ("message-keys", True, "keep-first, keep-latest or keep-all"),
    ],
)
def test_an_invalid_value_is_refused_with_the_allowed_ones(node, key, value, allowed):
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match=f"406.*{allowed}"):
        Jobs(node, {f"x-{key}": value})
    status, error = Jobs(node).policy({key: value})
    assert status == 400 and allowed in str(error)


@pytest.mark.parametrize(("mode", "kept"), [("keep-first", "ab"), ("keep-latest", "bc"), ("keep-all", "abc")])
def test_the_mode_decides_which_message_of_a_key_stays(node, mode, kept):
    jobs = Jobs(node, {"x-message-keys": mode})
    for body, key in zip("abc", [1, 2, "1"], strict=True):
        jobs.publish(body, message_key=key)
    assert jobs.take() == list(kept)


def test_a_message_is_cancelled_and_rescheduled_until_it_is_too_late(node):
    jobs = Jobs(node, {"x-message-keys": "keep-first"})
    for key in "abcd":
        jobs.publish(key, message_key=key, delay=HOUR * (key != "d"))
    assert [jobs.change("cancel", "a"), jobs.change("cancel", "a"), jobs.change("reschedule", "d", delay=HOUR)] == [True, False, True]
    assert node.cli("cancel", jobs.name, "b")[0] == 0
    assert node.cli("reschedule", jobs.name, "c", "--delay", "0s")[0] == 0
    assert wait_for(jobs.take, "the rescheduled message") == ["c"]
    assert not jobs.change("cancel", "c")
    assert "too late" in node.cli("cancel", jobs.name, "c")[1]
    assert [node.request("POST", f"queues/%2F/{jobs.name}/cancel", body={"key": key})[0] for key in "bcd"] == [410, 409, 200]
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="has no message keys"):
        Jobs(node).change("cancel", "a")


def test_a_dead_letter_is_no_duplicate_in_an_exchange_or_a_queue(node):
    target = Jobs(node, {"x-message-keys": "keep-first"})
    exchange = target.exchange(CACHE)
    target.publish("a", exchange, deduplication_header="key")
    assert target.take() == ["a"]
    Jobs(node, {"x-message-ttl": 0, "x-dead-letter-exchange": exchange}).publish("b", deduplication_header="key")
    assert wait_for(target.take, "the dead letter") == ["b"]


def test_a_delayed_exchange_deduplicates_and_its_messages_have_keys(node):
    jobs = Jobs(node)
    exchange = jobs.exchange(CACHE | {"x-delayed-type": "x-message-deduplication"}, "x-delayed-message")
    for body, key in ["ak", "bk", "cl"]:
        jobs.publish(body, exchange, deduplication_header=key, delay=HOUR)
    for key in "kl":
        assert node.cli("reschedule", f"amq.delayed.{exchange}", key, "--delay", "0s")[0] == 0
    deliveries = jobs.channel.consume(jobs.name, inactivity_timeout=DEADLINE)
    assert [next(deliveries)[2] for _ in range(2)] == [b"a", b"c"]


def test_the_plugins_queue_refuses_duplicates_until_the_acknowledgement(node):
    jobs = Jobs(node, {"x-message-deduplication": True})
    jobs.publish("a", deduplication_header="key")
    for expected in [["a"], []]:
        with pytest.raises(pika.exceptions.NackError):
            jobs.publish("b", deduplication_header="key")
        assert jobs.take() == expected
    jobs.channel.basic_ack(1)
    jobs.publish("c", deduplication_header="key")
    jobs.policy({"message-keys": "keep-first"})
    jobs.publish("confirmed and dropped", deduplication_header="key")
    assert jobs.take() == ["c"]


def test_the_plugins_exchange_filters_only_the_queues_behind_it(node):
    behind, beside = Jobs(node), Jobs(node)
    source = beside.exchange({}, "fanout")
    behind.channel.exchange_bind(behind.exchange(CACHE), source)
    for body in "ab":
        behind.publish(body, source, deduplication_header="key")
    behind.publish("c", source)
    assert (behind.take(), beside.take()) == (["a", "c"], ["a", "b", "c"])


def test_the_plugins_cache_ends_with_its_size_its_ttl_and_its_exchange(node):
    jobs = Jobs(node)
    for _ in range(2):
        exchange = jobs.exchange({"x-cache-size": "1"}, name=jobs.name)
        for key in "aaba":
            jobs.publish(key, exchange, deduplication_header=key)
        assert jobs.take() == list("aba")
        jobs.channel.exchange_delete(exchange)
    exchange = jobs.exchange(CACHE | {"x-cache-ttl": HOUR})
    for _ in range(2):
        wait_for(lambda: jobs.publish("a", exchange, deduplication_header="a", cache_ttl=20) or jobs.take(), "the key to expire")
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="x-cache-size"):
        jobs.exchange({})


def test_the_plugins_policy_overrides_the_arguments_of_an_exchange(node):
    jobs = Jobs(node)
    exchange = jobs.exchange(CACHE)
    definition = {"x-cache-size": 1, "x-cache-ttl": HOUR, "x-cache-persistence": "memory"}
    node.api("PUT", f"policies/%2F/{exchange}", {"pattern": exchange, "apply-to": "exchanges", "definition": definition})
    for key in "aaba":
        jobs.publish(key, exchange, deduplication_header=key)
    assert jobs.take() == list("aba")


def test_one_request_reschedules_all_messages_of_a_key(node):
    jobs = Jobs(node, {"x-message-keys": "keep-all"})
    channel = jobs.channel.connection.channel()
    channel.tx_select()
    for _ in range(2500):
        channel.basic_publish("", jobs.name, "", pika.BasicProperties(headers={"x-message-key": "campaign"}))
    channel.tx_commit()
    assert node.request("POST", f"queues/%2F/{jobs.name}/reschedule", body={"key": "campaign", "delay": HOUR}) == (200, {"messages": 2500})
    assert jobs.take() == []


def test_doctor_and_get_name_a_limit_that_the_same_deliveries_fill(node):
    jobs = Jobs(node, {"x-max-in-flight": 1})
    for body in "ab":
        jobs.publish(body)
    assert jobs.take() == ["a"]
    assert "max-in-flight holds them back; the same deliveries have filled that limit" in node.cli("get", jobs.name)[1]

    def problems():
        findings = node.request("GET", "leveret/doctor?threshold=0")[1]["findings"]
        return [finding["problem"] for finding in findings if jobs.name in finding["subject"]]

    assert "the same deliveries have filled its max-in-flight" in wait_for(problems, "the finding")[0]


@pytest.mark.parametrize("scope", ["", "-per-group"])
def test_limits_do_not_apply_to_an_operators_move(node, scope):
    jobs, parked = Jobs(node, {f"x-max-in-flight{scope}": 2, f"x-max-delivery-rate{scope}": "1/h"}), Jobs(node)
    for number in range(20):
        jobs.publish(str(number), group_id="tenant", order=str(number))
    shovel = {"src-uri": "amqp://", "src-queue": jobs.name, "dest-uri": "amqp://", "dest-queue": parked.name}
    shovel |= {"src-delete-after": "queue-length", "filter": {"header": "x-order=17"}}
    node.api("PUT", f"parameters/shovel/%2F/{jobs.name}", {"value": shovel})
    assert wait_for(parked.take, "the moved message") == ["17"]
    assert wait_for(jobs.take, "the end of the move") == ["0"]


def test_an_ordinary_user_cannot_ignore_a_limit(node):
    jobs = Jobs(node, {"x-max-in-flight": 1})
    node.api("PUT", f"users/{jobs.name}", {"password": "secret", "tags": ""})
    node.api("PUT", f"permissions/%2F/{jobs.name}", {"configure": ".*", "write": ".*", "read": ".*"})
    for body in "abc":
        jobs.publish(body)
    channel = node.connect(jobs.name, "secret").channel()
    channel.basic_consume(jobs.name, lambda *_: None, arguments={"x-ignore-limits": True})
    assert channel.queue_declare(jobs.name, passive=True).method.message_count == 2


@pytest.mark.parametrize(("queue_type", "is_transacted"), [("classic", False), ("quorum", True)])
def test_a_consumer_timeout_closes_the_channel_of_a_classic_queue_or_a_transaction(node, queue_type, is_transacted):
    jobs = Jobs(node, {"x-queue-type": queue_type, "x-consumer-timeout": 200})
    jobs.publish("slow")
    worker = jobs.channel.connection.channel()
    if is_transacted:
        worker.tx_select()
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="406.*timed out"):
        for _, _, body in worker.consume(jobs.name, inactivity_timeout=DEADLINE):
            assert body == b"slow"


@pytest.mark.long
def test_limits_and_keys_survive_a_move_and_work_in_partitions(tmp_path):
    with cluster(tmp_path, 3) as nodes:
        jobs = Jobs(nodes[0], {"x-max-delivery-rate-per-group": "1/h", "x-message-keys": "keep-first"})
        for target in "123":
            for body in ["a1", "a2", target]:
                jobs.publish(body, group_id=body[0], message_key=body)
            wait_for(lambda target=target: nodes[0].cli("cluster", "move", jobs.name, target)[0] == 0, "the move")
            assert jobs.take() == ["a1"] * (target == "1") + [target]
        assert nodes[1].request("POST", f"queues/%2F/{jobs.name}/cancel", body={"key": "a2"}) == (200, {"messages": 1})
        spread = Jobs(nodes[0], {"x-parts": 3, "x-message-keys": "keep-first"})
        for key in "abcdef" * 2:
            spread.publish(key, message_key=key)
        assert [spread.change("cancel", key) for key in "abcda"] == [True] * 4 + [False]
        assert sorted(spread.take()) == ["e", "f"]


def test_a_queue_without_an_unusable_limit_can_be_declared_with_it(node):
    jobs = Jobs(node)
    jobs.channel.queue_declare(jobs.name, durable=True, arguments={"x-max-in-flight": 0})
    with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="inequivalent"):
        jobs.channel.queue_declare(jobs.name, durable=True, arguments={"x-max-in-flight": 1})
