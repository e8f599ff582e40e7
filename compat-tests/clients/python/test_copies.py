"""Beyond RabbitMQ: copies of what a queue keeps of the past, and dead letters that are chosen to go home."""
import pytest

from conftest import collect, connect, drained, ours_only, put, take, until
from management import URL as API, call, done, eventually, get, quote
from test_past import HOUR, keeping, payloads, seen  # noqa: F401
from test_shovels import HERE, count, gone, in_state, shovel, status  # noqa: F401

pytestmark = [ours_only, pytest.mark.skipif(not API, reason="no management API to ask")]


@pytest.fixture
def target(connection, name):
    queue = f"{name}-copies"
    yield queue
    with connect() as c:
        c.channel().queue_delete(queue)


@pytest.fixture
def dead(connection, channel, name):
    """A queue of dead letters, numbers in their order, and the queue they died in; every seventh is `odd`."""
    queue, home = f"{name}-dead", f"{name}-home"
    channel.queue_declare(queue, durable=True)
    arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}
    channel.queue_declare(home, durable=True, arguments=arguments)

    def die(many):
        for number in range(many):
            put(channel, home, b"%d" % number, headers={"odd": number % 7 == 0})
        while (got := channel.basic_get(home))[0]:
            channel.basic_reject(got[0].delivery_tag, requeue=False)
        eventually(lambda: count(channel, queue) == many)
        return queue, home

    yield die
    with connect() as c:
        for one in (queue, home):
            c.channel().queue_delete(one)


def copied(queue, **body):
    """Starts copies, and waits until they are through."""
    answer = done("POST", f"leveret/queues/%2F/{queue}/rewind", 200, body={"to": "1h", **body}).json
    gone(answer["shovel"])
    return answer


def test_copies_go_elsewhere_and_the_consumers_see_nothing(connection, channel, keeping, target):
    for number in range(300):
        put(channel, keeping, b"%d" % number, headers={"region": "eu" if number % 2 else "us"})
    assert len(drained(channel, keeping)) == 300
    got = []
    collect(connection.channel(), keeping, got, auto_ack=True)
    answer = copied(keeping, target=target, header="region=eu")
    assert answer["messages_retained"] == 300
    assert drained(channel, target) == [b"%d" % number for number in range(1, 300, 2)]
    put(channel, keeping, b"new")
    until(connection, lambda: got)
    assert [body for _, _, body, _ in got] == [b"new"]


def test_what_waits_and_what_is_held_is_copied_and_stays_as_it_is(channel, keeping, target):
    put(channel, keeping, b"acked", b"held", b"waits", message_id="m")
    take(channel, keeping, auto_ack=True)
    held, _, _ = take(channel, keeping)
    copied(keeping, target=target)
    method, properties, body = take(channel, target, auto_ack=True)
    assert (body, properties.message_id) == (b"acked", "m") and not properties.headers
    assert drained(channel, target) == [b"held", b"waits"]
    item, = seen(keeping)["items"]
    assert (item["payload"], item["acquired_count"]) == ("waits", 0)
    channel.basic_ack(held.delivery_tag)


def test_a_copy_without_a_target_comes_behind_what_waits(channel, keeping):
    put(channel, keeping, b"one", message_id="m1")
    put(channel, keeping, b"two", message_id="m2")
    drained(channel, keeping)
    put(channel, keeping, b"waits")
    copied(keeping, message_id="m1")
    assert drained(channel, keeping) == [b"waits", b"one"]


def test_copies_keep_their_rate_say_how_far_they_are_and_are_stopped(channel, keeping, target):
    put(channel, keeping, *[b"%d" % number for number in range(500)])
    answer = done("POST", f"leveret/queues/%2F/{keeping}/rewind", 200, body={"to": "1h", "target": target, "rate": 20}).json
    title = answer["shovel"]
    row = eventually(lambda: (row := status(title)) and row.get("forwarded") and row)
    assert row["examined"] + row["remaining"] == 500 and row["forwarded"] <= row["examined"]
    again = call("POST", f"leveret/queues/%2F/{keeping}/rewind", body={"to": "1h", "target": target})
    assert again.status == 400 and "already" in again.json["reason"], again.body
    done("DELETE", f"shovels/vhost/%2F/{quote(title)}", 204)
    eventually(lambda: status(title) is None)
    assert 0 < count(channel, target) < 500
    assert count(channel, keeping) == 500


def test_all_that_is_kept_is_seen(channel, keeping):
    put(channel, keeping, b"acked", b"held", b"waits")
    take(channel, keeping, auto_ack=True)
    held, _, _ = take(channel, keeping)
    page = seen(keeping, state="retained")
    assert payloads(page) == ["acked", "held", "waits"]
    assert [item["acquired_count"] for item in page["items"]] == [1, 1, 0]
    assert payloads(seen(keeping, state="retained", text="held")) == ["held"]
    channel.basic_ack(held.delivery_tag)


@pytest.mark.parametrize("body,words", [
    ({"header": "order"}, "NAME=VALUE"), ({"rate": 0}, "rate"), ({"rate": "fast"}, "rate"), ({"target": 7}, "string"),
    ({"to": None, "undo": True, "target": "x"}, "undone")])
def test_copies_that_make_no_sense_are_refused(keeping, body, words):
    answer = call("POST", f"leveret/queues/%2F/{keeping}/rewind", body={"to": "1h", **body})
    assert answer.status == 400 and words in answer.json["reason"], answer.body
    assert status(f"rewind {keeping}") is None


def test_who_may_not_set_parameters_gets_no_copies(keeping, name):
    user = name + "-user"
    done("PUT", f"users/{user}", body={"password": user, "tags": "management"})
    done("PUT", f"permissions/%2F/{user}", body={"configure": ".*", "write": ".*", "read": ".*"})
    wanted = {"to": "1h", "dry_run": True}
    assert call("POST", f"leveret/queues/%2F/{keeping}/rewind", body=wanted, user=user).status == 200
    assert call("POST", f"leveret/queues/%2F/{keeping}/rewind", body={**wanted, "rate": 5}, user=user).status == 401
    done("DELETE", f"users/{user}")


def test_chosen_dead_letters_go_home_and_the_others_keep_their_order(channel, shovel, dead):
    queue, home = dead(700)
    # Few at a time: most of what stays is held by consumers that others have taken the place of.
    gone(shovel(src_queue=queue, dest_home=True, src_delete_after="queue-length", src_prefetch_count=20,
                filter={"header": "odd=true"}))
    eventually(lambda: (count(channel, home), count(channel, queue)) == (100, 600))
    items = seen(queue, count=1000)["items"]
    assert [item["payload"] for item in items] == [str(number) for number in range(700) if number % 7]
    assert {item["delivery_count"] for item in items} == {0}
    assert drained(channel, home) == [b"%d" % number for number in range(0, 700, 7)]


def test_a_choice_that_is_stopped_midway_leaves_everything_somewhere(channel, shovel, dead):
    queue, home = dead(350)
    title = shovel(src_queue=queue, dest_home=True, src_delete_after="queue-length", rate=10, filter={"header": "odd=true"})
    eventually(lambda: (row := status(title)) and row.get("forwarded"))
    done("DELETE", f"shovels/vhost/%2F/{quote(title)}", 204)
    eventually(lambda: count(channel, queue) + count(channel, home) >= 350)
    went, stay = drained(channel, home), drained(channel, queue)
    assert went and len(went) < 50
    assert sorted({int(body) for body in went + stay}) == list(range(350))
    assert [int(body) for body in stay] == sorted(int(body) for body in stay)


@pytest.mark.parametrize("terms,reason", [
    ({"filter": {"message-id": "m"}}, "Cannot specify 'filter' without 'src-delete-after'"),
    ({"filter": {"header": "order"}, "src-delete-after": 1}, 'header of filter should be NAME=VALUE, actually was "order"'),
    ({"filter": {"colour": "red"}, "src-delete-after": 1}, "Unrecognised terms [colour] in filter"),
    ({"filter": [], "src-delete-after": 1}, "filter should be a non-empty object, actually was a list"),
    ({"src-rewind-to": "1h"}, 'src-rewind-to should be a number, actually was "1h"')])
def test_a_filter_that_is_none_is_refused_with_the_reason(name, terms, reason):
    value = {"src-uri": HERE, "dest-uri": HERE, "src-queue": name, "dest-queue": name, **terms}
    answer = call("PUT", f"parameters/shovel/%2F/{name}", {"value": value})
    assert answer.status == 400 and answer.json["reason"] == f"Validation failed\n\n{reason}\n", answer.body
