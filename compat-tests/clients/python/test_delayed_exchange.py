"""An x-delayed-message exchange keeps delayed messages in its holding queue, and routes them when their delay ends."""
import pika
import pytest

from conftest import channel_error, drained, ours_only, put, take
from management import URL as API, call, done, eventually, get
from test_management import allow, login

pytestmark = [ours_only, pytest.mark.skipif(not API, reason="needs the management API")]
HOUR = 3_600_000
TEN_YEARS = 3650 * 24 * HOUR
DEADLINE = 60


def declare_exchange(channel, name):
    channel.exchange_declare(name, "x-delayed-message", durable=True, arguments={"x-delayed-type": "direct"})


@pytest.fixture
def later(channel, name):
    declare_exchange(channel, name)
    yield name
    call("DELETE", f"exchanges/%2F/{name}")
    call("DELETE", f"queues/%2F/amq.delayed.{name}")


@pytest.fixture
def new_queue(channel, name):
    """Declares queues, each optionally bound to an exchange."""
    declared = []

    def declare(exchange=None, key="k", arguments=None):
        declared.append(f"{name}-{len(declared)}")
        channel.queue_declare(declared[-1], durable=True, arguments=arguments)
        if exchange:
            channel.queue_bind(declared[-1], exchange, key)
        return declared[-1]

    yield declare
    for queue in declared:
        call("DELETE", f"queues/%2F/{queue}")


def held(exchange, state="delayed"):
    return get(f"leveret/queues/%2F/amq.delayed.{exchange}/messages?state={state}&count=1000")["items"]


def payloads(exchange, state="delayed"):
    return [message["payload"] for message in held(exchange, state)]


def end_delays(exchange):
    """Makes the waiting messages due, so that a test need not race a delay."""
    body = {"action": "dead-letter", "messages": held(exchange)}
    done("POST", f"leveret/queues/%2F/amq.delayed.{exchange}/messages", 200, body=body)


def await_routed(exchange):
    eventually(lambda: not held(exchange) and not held(exchange, "dead"), DEADLINE)


def receive(channel, queue):
    return take(channel, queue, DEADLINE, auto_ack=True)


def test_a_message_reaches_the_queues_that_are_bound_when_its_delay_ends(channel, later, new_queue):
    unbound, deleted = new_queue(later), new_queue(later)
    put(channel, "k", b"before", exchange=later, headers={"x-delay": HOUR})
    channel.queue_unbind(unbound, later, "k")
    channel.queue_delete(deleted, if_empty=True)
    put(channel, "k", b"between", exchange=later, headers={"x-delay": HOUR + 1})
    assert payloads(later) == ["before", "between"]
    eventually(lambda: get(f"queues/%2F/amq.delayed.{later}").get("messages_delayed") == 2, DEADLINE)
    bound = new_queue(later)
    end_delays(later)
    await_routed(later)
    assert (drained(channel, bound), drained(channel, unbound)) == ([b"before", b"between"], [])


def test_a_message_keeps_its_exchange_keys_and_properties(channel, later, new_queue):
    queues = [new_queue(later, key) for key in ("k", "cc", "bcc")]
    headers = {"x-delay": 50, "CC": ["cc"], "BCC": ["bcc"]}
    put(channel, "k", b"m", exchange=later, headers=headers, expiration=str(HOUR), priority=3)
    for queue in queues:
        method, properties, _ = receive(channel, queue)
        assert (method.exchange, method.routing_key, method.redelivered) == (later, "k", False)
        assert properties.headers == {"x-delay": -50, "CC": ["cc"]}
        assert (properties.expiration, properties.priority) == (str(HOUR), 3)


def test_a_ttl_starts_when_the_delay_ends(channel, later, new_queue):
    expired = new_queue()
    queue = new_queue(later, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": expired})
    put(channel, "k", b"m", exchange=later, headers={"x-delay": 200}, expiration="1")
    deaths = receive(channel, expired)[1].headers["x-death"]
    assert [(death["queue"], death["reason"], death["exchange"]) for death in deaths] == [(queue, "expired", later)]


def test_a_mandatory_message_is_returned_by_the_bindings_at_publish_time(channel, later, new_queue):
    channel.confirm_delivery()
    delayed = pika.BasicProperties(headers={"x-delay": HOUR})
    with pytest.raises(pika.exceptions.UnroutableError):
        channel.basic_publish(later, "k", b"returned", delayed, mandatory=True)
    new_queue(later)
    channel.basic_publish(later, "k", b"held", delayed, mandatory=True)
    assert payloads(later) == ["held"]


def test_transactions_and_http_publishes_are_held_and_undelayed_messages_are_not(channel, later, new_queue):
    queue = new_queue(later)
    channel.tx_select()
    for body, headers in [(b"first", None), (b"tx", {"x-delay": HOUR}), (b"second", {"x-delay": 0})]:
        channel.basic_publish(later, "k", body, pika.BasicProperties(headers=headers))
    channel.tx_commit()
    message = {"routing_key": "k", "payload": "http", "payload_encoding": "string", "properties": {"headers": {"x-delay": 2 * HOUR}}}
    assert done("POST", f"exchanges/%2F/{later}/publish", 200, body=message).json == {"routed": True}
    assert (drained(channel, queue), payloads(later)) == ([b"first", b"second"], ["tx", "http"])


def test_exchange_bindings_and_the_alternate_exchange_apply(channel, later, new_queue):
    front, alternate = f"{later}-front", f"{later}-alternate"
    channel.exchange_delete(later)
    channel.exchange_declare(later, "x-delayed-message", arguments={"x-delayed-type": "direct", "alternate-exchange": alternate})
    channel.exchange_declare(front, "fanout", auto_delete=True)
    channel.exchange_declare(alternate, "fanout", auto_delete=True)
    channel.exchange_bind(later, front)
    unmatched = new_queue(alternate)
    put(channel, "k", b"bound later", exchange=front, headers={"x-delay": HOUR})
    put(channel, "other", b"never bound", exchange=front, headers={"x-delay": HOUR})
    queue = new_queue(later)
    end_delays(later)
    await_routed(later)
    assert receive(channel, queue)[0].exchange == front
    assert drained(channel, unmatched) == [b"never bound"]


def test_a_message_that_is_unroutable_when_due_is_dropped(channel, later):
    put(channel, "k", b"m", exchange=later, headers={"x-delay": 1})
    await_routed(later)


def test_a_full_queue_gets_the_message_later_and_other_queues_get_it_once(channel, later, new_queue):
    full = new_queue(later, arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    overflow, other = new_queue(), new_queue(later)
    arguments = {"x-max-length": 0, "x-overflow": "reject-publish-dlx", "x-dead-letter-exchange": "", "x-dead-letter-routing-key": overflow}
    new_queue(later, arguments=arguments)
    put(channel, "k", b"a", b"b", exchange=later, headers={"x-delay": 1})
    assert [receive(channel, other)[2] for _ in range(2)] == [b"a", b"b"]
    assert [receive(channel, full)[2] for _ in range(2)] == [b"a", b"b"]
    await_routed(later)
    assert [receive(channel, overflow)[2] for _ in range(2)] == [b"a", b"b"]
    assert (drained(channel, other), drained(channel, overflow)) == ([], [])


def test_many_messages_for_a_full_queue_do_not_hold_up_other_queues(channel, later, new_queue):
    new_queue(later, "full", {"x-max-length": 0, "x-overflow": "reject-publish"})
    other = new_queue(later)
    for key in ["full"] * 600 + ["k"]:
        channel.basic_publish(later, key, b"m", pika.BasicProperties(headers={"x-delay": 1}))
    assert receive(channel, other)[2] == b"m"
    assert len(held(later, "dead")) >= 600


def test_a_queue_deduplicates_delayed_messages(channel, later, new_queue):
    queue = new_queue(later, arguments={"x-deduplication": HOUR})
    put(channel, "k", b"original", b"duplicate", exchange=later, headers={"x-delay": 1}, message_id="id")
    await_routed(later)
    assert drained(channel, queue) == [b"original"]


def test_a_sequence_number_is_no_duplicate_because_a_later_one_overtook_it(channel, later, new_queue):
    queue = new_queue(later, arguments={"x-deduplication": HOUR})
    for number, delay in [(1, HOUR), (1, HOUR), (2, 0)]:
        put(channel, "k", b"%d" % number, exchange=later, headers={"x-delay": delay, "x-publisher-id": "p", "x-publisher-sequence": number})
    end_delays(later)
    await_routed(later)
    assert drained(channel, queue) == [b"2", b"1"]


def test_a_holding_queue_needs_the_permission_on_its_exchange_too(later):
    done("PUT", f"users/{later}", body={"password": later, "tags": ""})

    def purge_with(pattern):
        allow(later, read=pattern)
        with login(later) as connection:
            connection.channel().queue_purge(f"amq.delayed.{later}")

    code, text = channel_error(lambda: purge_with(r"^amq\."))
    assert code == 403 and f"exchange '{later}'" in text
    purge_with(rf"^(amq\.|{later}$)")
    done("DELETE", f"users/{later}")


def test_waiting_messages_outlive_their_exchange_and_an_empty_holding_queue_does_not(channel, later, new_queue):
    path = f"queues/%2F/amq.delayed.{later}"
    put(channel, "k", b"m", exchange=later, headers={"x-delay": HOUR})
    channel.exchange_delete(later)
    assert call("DELETE", f"{path}?if-empty=true").status == 400
    declare_exchange(channel, later)
    queue = new_queue(later)
    end_delays(later)
    assert receive(channel, queue)[2] == b"m"
    channel.exchange_delete(later)
    eventually(lambda: call("GET", path).status == 404, DEADLINE)


def test_a_holding_queue_can_only_be_browsed_and_purged(connection, channel, later):
    holding = f"amq.delayed.{later}"
    put(channel, "k", b"m", exchange=later, headers={"x-delay": HOUR})
    for operation in [
        lambda c: c.basic_consume(holding, print),
        lambda c: c.basic_get(holding),
        lambda c: c.queue_delete(holding),
        lambda c: c.queue_bind(holding, "amq.fanout"),
    ]:
        code, text = channel_error(lambda: operation(connection.channel()))
        assert code == 406 and "can only be browsed or purged" in text
    assert call("PUT", f"queues/%2F/{holding}/pause").status == 400
    put(channel, holding, b"past the exchange", headers={"x-delay": HOUR})
    assert payloads(later) == ["m"]
    assert channel.queue_purge(holding).method.message_count == 1
    assert held(later) == []


def test_definitions_have_the_exchange_but_not_its_holding_queue(name):
    done("PUT", f"vhosts/{name}")
    done("PUT", f"vhost-limits/{name}/max-queues", body={"value": 0})
    exchange = {"name": "later", "type": "x-delayed-message", "durable": True, "arguments": {"x-delayed-type": "topic"}}
    done("POST", f"definitions/{name}", body={"exchanges": [exchange]})
    assert [queue["name"] for queue in get(f"queues/{name}?holding_queues=true")] == ["amq.delayed.later"]
    assert get(f"definitions/{name}")["queues"] == []
    done("DELETE", f"vhosts/{name}")
    assert not [queue for queue in get("queues") if queue["vhost"] == name]


@pytest.mark.parametrize("partitions", [1, 2])
def test_a_queue_with_delayed_messages_is_not_empty(connection, channel, new_queue, partitions):
    queue = new_queue(arguments={"x-parts": partitions})
    put(channel, queue, b"m", headers={"x-delay": HOUR})
    code, text = channel_error(lambda: connection.channel().queue_delete(queue, if_empty=True))
    assert code == 406 and text.endswith("not empty")
    assert call("DELETE", f"queues/%2F/{queue}?if-empty=true").status == 400


def test_a_delay_of_more_than_ten_years_is_refused(connection, channel, later, new_queue):
    queue = new_queue(later)
    for exchange, key in [(later, "k"), ("", queue)]:
        put(channel, key, b"m", exchange=exchange, headers={"x-delay": TEN_YEARS})
        code, text = channel_error(lambda: put(connection.channel(), key, b"m", exchange=exchange, headers={"x-delay": TEN_YEARS + 1}))
        assert code == 406 and "ten years" in text
    assert [message["properties"]["headers"]["x-delay"] for message in held(later)] == [-TEN_YEARS]
