"""Beyond RabbitMQ: what a shovel did is told when it is gone, and messages count how often they were moved."""
import pytest

from conftest import ours_only, put, take
from management import URL as API, call, done, eventually, get, quote
from test_management import user  # noqa: F401
from test_shovels import gone, queues, shovel  # noqa: F401

pytestmark = [ours_only, pytest.mark.skipif(not API, reason="no management API to ask")]


def ended(title):
    return [row for row in get("leveret/shovels/%2F") if row["name"] == title]


def test_a_shovel_that_is_gone_tells_how_many_messages_went_and_stayed(channel, shovel, queues):
    source, to = queues
    channel.queue_declare(to, durable=True)
    channel.confirm_delivery()
    for number in range(5):
        put(channel, source, b"%d" % number, headers={"odd": number % 2})
    title = shovel(src_queue=source, dest_queue=to, src_delete_after="queue-length", filter={"header": "odd=1"})
    gone(title)
    row, = ended(title)
    assert (row["forwarded"], row["skipped"], row["stopped"]) == (2, 3, False), row
    assert row["vhost"] == "/" and row["ended_at"] > 0


def test_one_that_is_stopped_tells_it_too(channel, shovel, queues):
    source, to = queues
    channel.queue_declare(to, durable=True)
    title = shovel(src_queue=source, dest_queue=to)
    eventually(lambda: any(row["name"] == title and row["state"] == "running" for row in get("shovels")), deadline=60)
    put(channel, source, b"x")
    eventually(lambda: get(f"queues/%2F/{to}")["messages"] == 1, deadline=60)
    eventually(lambda: any(row["name"] == title and row.get("forwarded") == 1 for row in get("shovels")), deadline=60)
    done("DELETE", f"parameters/shovel/%2F/{quote(title)}")
    row, = eventually(lambda: ended(title), deadline=60)
    assert (row["forwarded"], row["stopped"]) == (1, True), row


def test_only_who_makes_shovels_is_told(user):
    done("PUT", f"users/{user}", 204, body={"password": user, "tags": "monitoring"})
    assert call("GET", "leveret/shovels/%2F", user=user).status == 401


def test_each_move_is_counted_where_that_is_wanted(channel, shovel, queues):
    source, to = queues
    channel.queue_declare(to, durable=True)
    put(channel, source, b"x", headers={"own": 1})
    gone(shovel(src_queue=source, dest_queue=to, src_delete_after="queue-length", dest_add_count_header=True))
    eventually(lambda: get(f"queues/%2F/{to}")["messages"] == 1, deadline=60)
    messages = get(f"leveret/queues/%2F/{quote(to)}/messages")["items"]
    assert messages[0]["properties"]["headers"] == {"own": 1, "x-moved-count": 1}
    body = {"action": "move", "messages": messages, "routing_key": source, "add_count_header": True}
    assert done("POST", f"leveret/queues/%2F/{quote(to)}/messages", 200, body=body).json["done"] == 1
    _, properties, _ = take(channel, source)
    assert properties.headers == {"own": 1, "x-moved-count": 2}
