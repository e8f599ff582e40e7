"""Beyond RabbitMQ: chosen messages of a queue are deleted, moved, copied or dead-lettered, wherever they stand."""
import pytest

from conftest import drained, ours_only, put, take
from management import URL as API, call, done, eventually, get

pytestmark = [ours_only, pytest.mark.skipif(not API, reason="no management API to ask")]


def shown(queue, state="ready"):
    return get(f"leveret/queues/%2F/{queue}/messages?state={state}&count=1000")["items"]


def act(queue, action, messages, **more):
    body = {"action": action, "messages": messages, **more}
    return done("POST", f"leveret/queues/%2F/{queue}/messages", 200, body=body).json


@pytest.fixture
def other(channel, name):
    channel.queue_declare(f"{name}-other", durable=True)
    yield f"{name}-other"
    done("DELETE", f"queues/%2F/{name}-other")


def test_chosen_messages_are_deleted_and_the_others_keep_their_order(channel, queue):
    put(channel, queue, *[b"%d" % number for number in range(6)])
    messages = shown(queue)
    chosen = [messages[4], messages[1]["position"]]
    assert act(queue, "delete", chosen) == {"done": 2, "missing": [], "kept": []}
    assert act(queue, "delete", chosen) == {"done": 0, "missing": chosen, "kept": []}
    assert [message["payload"] for message in shown(queue)] == ["0", "2", "3", "5"]
    assert drained(channel, queue) == [b"0", b"2", b"3", b"5"]


def test_what_is_moved_leaves_and_what_is_copied_stays(channel, queue, other):
    put(channel, queue, b"a", b"b", b"c", b"d")
    messages = shown(queue)
    assert act(queue, "copy", messages[1:3], routing_key=other)["done"] == 2
    assert drained(channel, other) == [b"b", b"c"]
    assert [message["payload"] for message in shown(queue)] == ["a", "b", "c", "d"]
    assert act(queue, "move", messages[2:], exchange="amq.default", routing_key=other)["done"] == 2
    assert drained(channel, other) == [b"c", b"d"]
    assert drained(channel, queue) == [b"a", b"b"]


def test_what_nobody_takes_stays(channel, queue):
    put(channel, queue, b"a")
    answer = act(queue, "move", shown(queue), routing_key="no-such-queue")
    assert answer["done"] == 0 and "did not route" in answer["kept"][0]["reason"], answer
    assert drained(channel, queue) == [b"a"]


def test_what_a_consumer_has_is_not_touched(channel, queue):
    put(channel, queue, b"held")
    messages = shown(queue)
    held, _, _ = take(channel, queue)
    assert act(queue, "delete", messages)["missing"] == messages
    channel.basic_nack(held.delivery_tag)
    eventually(lambda: act(queue, "delete", messages)["done"] == 1)


def test_chosen_messages_are_dead_lettered_where_that_is_possible(channel, queue, other, name):
    put(channel, queue, b"a")
    answer = call("POST", f"leveret/queues/%2F/{queue}/messages", body={"action": "dead-letter", "messages": shown(queue)})
    assert answer.status == 400 and "dead-letter" in answer.json["reason"], answer.body
    dying = f"{name}-dying"
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": other}
    channel.queue_declare(dying, durable=True, arguments=arguments)
    try:
        put(channel, dying, b"a", b"b")
        assert act(dying, "dead-letter", shown(dying)[1:])["done"] == 1
        eventually(lambda: [message["payload"] for message in shown(other)] == ["b"])
        assert drained(channel, dying) == [b"a"]
    finally:
        done("DELETE", f"queues/%2F/{dying}")


@pytest.mark.parametrize("body", [
    {"action": "burn", "messages": []}, {"action": "delete"}, {"action": "delete", "messages": "1.0"},
    {"action": "delete", "messages": ["1"]}, {"action": "delete", "messages": [{"position": "1.9999999"}]},
    {"action": "delete", "messages": [{"position": "1.0", "set": 77}]}, {"action": "move", "messages": [], "routing_key": "k" * 256},
])
def test_nonsense_is_refused(queue, body):
    answer = call("POST", f"leveret/queues/%2F/{queue}/messages", body=body)
    assert answer.status == 400, (body, answer.status, answer.body)


def test_it_takes_the_right_to_read_and_to_publish(channel, queue, other, name):
    put(channel, queue, b"a")
    messages = shown(queue)
    done("PUT", f"users/{name}", body={"password": name, "tags": "management"})
    path = f"leveret/queues/%2F/{queue}/messages"
    try:
        done("PUT", f"permissions/%2F/{name}", body={"configure": ".*", "write": ".*", "read": "^$"})
        assert call("POST", path, body={"action": "delete", "messages": messages}, user=name).status == 401
        done("PUT", f"permissions/%2F/{name}", body={"configure": ".*", "write": "^$", "read": ".*"})
        move = {"action": "move", "messages": messages, "routing_key": other}
        assert call("POST", path, body=move, user=name).status in (400, 401)
        assert len(shown(queue)) == 1
    finally:
        done("DELETE", f"users/{name}")
