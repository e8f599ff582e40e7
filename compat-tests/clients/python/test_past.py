"""Beyond RabbitMQ: rewind, retention, looking at messages, delays anywhere, publishing once, and who is blamed."""
import time

import pika
import pytest

from conftest import URL, channel_error, collect, connect, drained, ours_only, put, take, until
from management import URL as API, call, done, eventually, get, quote

pytestmark = [ours_only, pytest.mark.skipif(not API, reason="no management API to ask")]
HOUR = 3_600_000


@pytest.fixture
def keeping(connection, name):
    """A queue that keeps what was consumed for an hour."""
    connection.channel().queue_declare(name, durable=True, arguments={"x-rewind": HOUR})
    yield name
    done("DELETE", f"queues/%2F/{name}")


def seen(queue, **wanted):
    query = "&".join(f"{key}={quote(str(value))}" for key, value in wanted.items())
    return get(f"leveret/queues/%2F/{queue}/messages?{query}")


def payloads(page):
    return [item["payload"] for item in page["items"]]


def rewound(queue, **body):
    answer = done("POST", f"leveret/queues/%2F/{queue}/rewind", 200, body=body)
    return answer.json["messages"]


def test_what_was_consumed_comes_again_in_its_order(channel, keeping):
    put(channel, keeping, *[b"%d" % number for number in range(5)])
    assert drained(channel, keeping) == [b"0", b"1", b"2", b"3", b"4"]
    assert payloads(seen(keeping, state="consumed")) == ["0", "1", "2", "3", "4"]
    assert rewound(keeping, to="1h", dry_run=True) == 5
    assert drained(channel, keeping) == []
    assert rewound(keeping, to="1h") == 5
    put(channel, keeping, b"new")
    assert drained(channel, keeping) == [b"0", b"1", b"2", b"3", b"4", b"new"]


def test_what_a_consumer_has_does_not_come_twice(channel, keeping):
    put(channel, keeping, b"held", b"acked")
    held, _, _ = take(channel, keeping)
    take(channel, keeping, auto_ack=True)
    assert rewound(keeping, to=0) == 1
    assert drained(channel, keeping) == [b"acked"]
    channel.basic_ack(held.delivery_tag)
    eventually(lambda: rewound(keeping, to=0, dry_run=True) == 2, deadline=60)
    assert rewound(keeping, to=0) == 2


def test_a_rewind_can_be_undone(channel, keeping):
    put(channel, keeping, b"a", b"b", b"c")
    assert len(drained(channel, keeping)) == 3
    assert rewound(keeping, to=0) == 3
    assert take(channel, keeping, auto_ack=True)[2] == b"a"
    assert rewound(keeping, undo=True) == 2
    assert drained(channel, keeping) == []


def test_a_rewind_by_time_takes_only_what_came_since(channel, keeping):
    put(channel, keeping, b"early")
    drained(channel, keeping)
    published = seen(keeping, state="consumed")["items"][0]["published_at"]
    eventually(lambda: time.time() * 1000 > published + 2)
    put(channel, keeping, b"late")
    drained(channel, keeping)
    assert rewound(keeping, to=published + 1) == 1
    assert drained(channel, keeping) == [b"late"]


def test_a_queue_that_keeps_nothing_says_so(queue):
    answer = call("POST", f"leveret/queues/%2F/{queue}/rewind", body={"to": "1h"})
    assert answer.status == 400 and "x-rewind" in answer.json["reason"], answer.body


@pytest.mark.parametrize("body", [{}, {"to": "yesterday"}, {"to": []}, {"to": "1h", "undo": True}])
def test_a_rewind_needs_one_time(keeping, body):
    answer = call("POST", f"leveret/queues/%2F/{keeping}/rewind", body=body)
    assert answer.status == 400, answer.body


def test_a_policy_gives_a_queue_its_past(channel, queue):
    policy = {"pattern": f"^{queue}$", "definition": {"rewind": HOUR}, "apply-to": "queues"}
    done("PUT", f"policies/%2F/{queue}", body=policy)
    put(channel, queue, b"kept")
    drained(channel, queue)
    assert rewound(queue, to=0) == 1
    done("DELETE", f"policies/%2F/{queue}")
    eventually(lambda: call("POST", f"leveret/queues/%2F/{queue}/rewind", body={"to": 0}).status == 400)


@pytest.mark.parametrize("arguments,words", [
    ({"x-rewind": -1}, "x-rewind"), ({"x-retention": 59_999}, "x-retention"), ({"x-deduplication": 0}, "x-deduplication"),
    ({"x-retention": 60_000, "x-rewind": 60_001}, "x-rewind"), ({"x-rewind": 16 * 24 * HOUR}, "x-rewind")])
def test_a_wrong_time_is_refused(channel, name, arguments, words):
    code, text = channel_error(lambda: channel.queue_declare(name, durable=True, arguments=arguments))
    assert code == 406 and words in text, text


def test_messages_are_seen_in_every_state_and_stay_as_they_are(channel, queue):
    put(channel, queue, b"one", message_id="m1", headers={"order": 4711})
    put(channel, queue, b"two", b"three", message_id="m2")
    put(channel, queue, b"later", headers={"x-delay": HOUR})
    took, _, _ = take(channel, queue)
    for _ in range(2):
        ready = seen(queue)
        assert payloads(ready) == ["two", "three"] and ready["next"] is None
        assert [item["acquired_count"] for item in ready["items"]] == [0, 0]
    leased = seen(queue, state="leased")["items"]
    assert [item["payload"] for item in leased] == ["one"] and leased[0]["leased_until"] > time.time() * 1000
    delayed = seen(queue, state="delayed")["items"]
    assert [item["payload"] for item in delayed] == ["later"] and delayed[0]["visible_at"] > time.time() * 1000 + HOUR / 2
    channel.basic_nack(took.delivery_tag)
    eventually(lambda: payloads(seen(queue)) == ["one", "two", "three"])
    assert payloads(seen(queue, header="order=4711")) == ["one"]
    assert payloads(seen(queue, message_id="m2", text="thr")) == ["three"]
    assert payloads(seen(queue, routing_key="t-*.#")) == []
    assert payloads(seen(queue, since="1h")) == ["one", "two", "three"]
    assert payloads(seen(queue, since=int(time.time()) + 60)) == []
    _, properties, body = take(channel, queue)
    assert body == b"one"


def test_a_consumer_that_has_a_message_is_named(connection, channel, queue):
    got = []
    put(channel, queue, b"x")
    collect(channel, queue, got, consumer_tag="worker")
    until(connection, lambda: got)
    item, = seen(queue, state="leased")["items"]
    assert item["consumer"]["consumer_tag"] == "worker"


def test_a_long_queue_is_seen_page_by_page(channel, queue):
    put(channel, queue, *[b"%d" % number for number in range(250)])
    skip, found = 0, []
    while skip is not None:
        page = seen(queue, skip=skip, count=100)
        assert len(page["items"]) <= 100
        found += payloads(page)
        skip = page["next"]
    assert found == [str(number) for number in range(250)]
    assert payloads(seen(queue, text="249", count=1)) == ["249"]


@pytest.mark.parametrize("wanted", [{"state": "lost"}, {"skip": "x"}, {"since": "soon"}, {"header": "x"}, {"encoding": "x"}])
def test_a_question_that_makes_no_sense_is_refused(queue, wanted):
    query = "&".join(f"{key}={value}" for key, value in wanted.items())
    answer = call("GET", f"leveret/queues/%2F/{queue}/messages?{query}")
    assert answer.status == 400 and list(wanted)[0] in answer.json["reason"] or "time" in answer.json["reason"], answer.body


def test_who_may_read_may_look_and_who_may_configure_may_rewind(keeping, name):
    user = name + "-reader"
    done("PUT", f"users/{user}", body={"password": user, "tags": "management"})
    rights = {"configure": "^$", "write": "^$", "read": ".*"}
    done("PUT", f"permissions/%2F/{user}", body=rights)
    assert call("GET", f"leveret/queues/%2F/{keeping}/messages", user=user).status == 200
    assert call("POST", f"leveret/queues/%2F/{keeping}/rewind", body={"to": 0}, user=user).status == 401
    done("PUT", f"permissions/%2F/{user}", body={"configure": ".*", "write": "^$", "read": "^$"})
    assert call("GET", f"leveret/queues/%2F/{keeping}/messages", user=user).status == 401
    assert call("POST", f"leveret/queues/%2F/{keeping}/rewind", body={"to": 0}, user=user).status == 200
    done("DELETE", f"users/{user}")


def test_a_message_is_published_once(channel, name):
    channel.queue_declare(name, durable=True, arguments={"x-deduplication": HOUR})
    put(channel, name, b"first", message_id="m1")
    put(channel, name, b"repeated", message_id="m1")
    put(channel, name, b"second", message_id="m2")
    put(channel, name, b"without", b"an id")
    for number in (7, 8, 7):
        put(channel, name, b"%d" % number, headers={"x-publisher-id": "p", "x-publisher-sequence": number})
    assert drained(channel, name) == [b"first", b"second", b"without", b"an id", b"7", b"8"]
    channel.queue_delete(name)


def test_a_message_can_be_published_for_later_to_any_exchange(connection, channel, queue):
    put(channel, queue, b"much later", headers={"x-delay": HOUR})
    put(channel, queue, b"much later", headers={"x-deliver-at": int(time.time() * 1000) + HOUR})
    put(channel, queue, b"now")
    assert drained(channel, queue) == [b"now"]
    put(channel, queue, b"delayed", headers={"x-delay": 300})
    at = int(time.time() * 1000) + 300
    put(channel, queue, b"due", headers={"x-deliver-at": at})
    got = []
    collect(channel, queue, got, auto_ack=True)
    until(connection, lambda: len(got) == 2)
    assert time.time() * 1000 >= at
    assert sorted(body for _, _, body, _ in got) == [b"delayed", b"due"]


def test_only_the_message_a_dead_consumer_was_at_is_blamed(connection, channel, name):
    channel.queue_declare(name, durable=True, arguments={"x-queue-type": "quorum"})
    put(channel, name, *[b"%d" % number for number in range(4)])
    victim, got = connect(), []
    collect(victim.channel(), name, got)
    until(victim, lambda: len(got) == 4)
    victim.close()
    counts = []
    for _ in range(4):
        _, properties, _ = take(channel, name)
        counts.append((properties.headers or {}).get("x-delivery-count", 0))
    assert counts == [1, 0, 0, 0]
    channel.queue_delete(name)


def test_messages_live_no_longer_than_their_retention(channel, name):
    channel.queue_declare(name, durable=True, arguments={"x-retention": 60_000, "x-rewind": 60_000})
    put(channel, name, b"x")
    item, = seen(name)["items"]
    assert 0 < item["expires_at"] - item["published_at"] <= 60_000
    channel.queue_delete(name)
