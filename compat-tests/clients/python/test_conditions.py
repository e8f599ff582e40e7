"""Beyond RabbitMQ: the parameter `filter` of lists, whose conditions the server judges."""
import pytest

from conftest import connect, ours_only, put
from management import URL as API, call, eventually, get, quote

pytestmark = [ours_only, pytest.mark.skipif(not API, reason="no management API to ask")]


@pytest.fixture
def queues(channel, name):
    """Three queues with 0, 1 and 2 messages; the last is a stream."""
    kinds = {"classic": 0, "quorum": 1, "stream": 2}
    channel.confirm_delivery()
    for kind, count in kinds.items():
        channel.queue_declare(f"{name}.{kind}", durable=True, arguments={"x-queue-type": kind})
        put(channel, f"{name}.{kind}", *[b"x"] * count)
    yield [f"{name}.{kind}" for kind in kinds]
    with connect() as c:
        for kind in kinds:
            c.channel().queue_delete(f"{name}.{kind}")


def found(path, conditions, **more):
    query = "&".join(f"{key}={quote(str(value))}" for key, value in {"filter": conditions, **more}.items())
    return get(f"{path}?{query}")


def test_conditions_choose_queues_by_figures_and_by_what_they_are(queues, name):
    empty, one, two = queues

    def names(conditions, **more):
        page = found("queues/%2F", f"name~{name} {conditions}", page=1, page_size=100, **more)
        assert page["filtered_count"] == len(page["items"]) <= page["total_count"]
        return [row["name"] for row in page["items"]]

    eventually(lambda: names("messages_ready>0") == [one, two])
    assert names("messages_ready=0 consumers=0") == [empty]
    assert names("type:QUORUM") == [one]
    assert names("type!=quorum messages_ready>=2") == [two]
    assert names("", sort="messages_ready", sort_reverse="true") == [two, one, empty]
    assert names("messages_ready<2", sort="messages_ready", sort_reverse="true") == [one, empty]
    # What only the whole row tells, alone and with what is known before.
    assert names("arguments.x-queue-type=stream") == [two]
    assert names("state=running paused=false messages_ready<2 arguments.x-queue-type~u", sort="messages_ready") == [one]
    assert names("state=down") == []
    # One of several fields is enough. The second filter needs the whole row.
    assert names("policy,state,arguments~stream") == names("leader,arguments.x-queue-type~stream") == [two]


def test_pages_are_cut_after_the_conditions(queues, name):
    empty, one, _ = queues
    for conditions in (f"name~{name} messages_ready<2", f"name~{name} messages_ready<2 paused=false"):
        eventually(lambda: found("queues", conditions, page=1, page_size=1)["filtered_count"] == 2)
        pages = [found("queues", conditions, page=page, page_size=1) for page in (1, 2)]
        assert [page["items"][0]["name"] for page in pages] == [empty, one]
        assert pages[0]["page_count"] == 2
        answer = call("GET", f"queues?filter={quote(conditions)}&page=3&page_size=1")
        assert (answer.status, answer.json["error"]) == (400, "page_out_of_range")


def test_lists_without_pages_and_of_other_things_take_conditions_too(channel, queue, name):
    assert [row["name"] for row in found("queues/%2F", f"name={queue}")] == [queue]
    assert [row["name"] for row in found("exchanges/%2F", "type=headers name~match")] == ["amq.match"]
    channel.basic_consume(queue, lambda *_: None, consumer_tag=f"{name}-tag", arguments={"x-priority": 7})
    eventually(lambda: len(found("consumers", f"queue.name={queue} arguments.x-priority=7")) == 1)
    page = found("consumers", "arguments.x-priority>6", page=1, page_size=10, name=f"{name}-tag")
    assert [row["consumer_tag"] for row in page["items"]] == [f"{name}-tag"]
    assert found("consumers", "arguments.x-priority>7", page=1, name=queue)["items"] == []
    mine = eventually(lambda: found("connections", "channels>0 user=guest", page=1)["items"])
    assert all(row["user"] == "guest" and row["channels"] > 0 for row in mine)


@pytest.mark.parametrize("conditions", ["orders", ">5", "messages>many", "a=1 " * 17, "name~" + "x" * 1024, "a," * 64 + "a=1"])
def test_what_is_no_condition_is_refused(conditions):
    for path in ("queues", "connections", "consumers"):
        answer = call("GET", f"{path}?filter={quote(conditions)}")
        assert (answer.status, answer.json["error"]) == (400, "bad_request"), answer.body
