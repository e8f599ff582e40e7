"""Paths for who operates the cluster: its sets, configuration, log and events."""
import json
import threading
import time
import urllib.request

import pytest

from conftest import HAS_REPLICAS, OURS, collect, put, until
from management import URL as API, call, done, eventually, get, quote

pytestmark = pytest.mark.skipif(not (API and OURS), reason="a path of ours")


def test_every_set_has_a_leader_and_members_that_say_how_far_they_are(queue):
    nodes = {row["name"] for row in get("nodes")}
    sets = get("leveret/sets")
    assert (sets[0]["id"], sets[0]["name"]) == (0, "topology")
    assert sum(row["queues"] for row in sets[1:]) >= 1
    for row in sets:
        members = {member["node"]: member for member in row["members"]}
        assert row["leader"] in members and set(members) <= nodes, row
        assert row["term"] >= 1 and row["log_bytes"] > 0, row
        leader = members[row["leader"]]
        assert leader["state"] == "leader" and leader["last_contact_ms"] is None, row
        assert leader["last_applied"] <= leader["last_entry"], row
        assert all(member["entries_behind"] >= 0 for member in members.values()), row
    assert [row["id"] for row in get("leveret/sets?columns=id&sort=id&sort_reverse=true")] == [row["id"] for row in sets][::-1]


def test_each_key_says_its_value_and_who_set_it_and_no_secret_is_told():
    rows = {row["key"]: row for row in get("leveret/configuration")}
    size = rows["max_message_size"]
    assert (size["value"], size["source"], size["without_effect"]) == ("16777216", "file", None), size
    assert size["place"].rsplit(":", 1)[1].isdigit(), size
    assert rows["heartbeat"]["default"] == "60" and rows["heartbeat"]["needs_restart"] is False
    assert rows["leveret.segment_size"]["needs_restart"] is True
    assert all(row["value"] in ("", "(hidden)") for key, row in rows.items() if "pass" in key and "hashing" not in key), rows
    for node in get("nodes"):
        assert get(f"leveret/configuration?node={node['name']}&columns=key")[0].keys() == {"key"}
    assert call("GET", "leveret/configuration?node=nobody").status == 404


def test_the_log_is_followed_line_by_line_without_hurry(name):
    for node in (row["name"] for row in get("nodes")):
        seen = get(f"leveret/log?node={node}&count=5")
        assert 1 <= len(seen["items"]) <= 5 and seen["missed"] == 0
        assert all(set(line) == {"time", "level", "text"} for line in seen["items"])
    mark = get("leveret/log?count=1")["next"]
    assert get(f"leveret/log?after={mark}&text={name}")["items"] == []
    told = []
    waits = threading.Thread(target=lambda: told.append(get(f"leveret/log?after={mark}&text={name}&wait=30")))
    waits.start()
    done("PUT", f"vhosts/{name}")
    done("DELETE", f"vhosts/{name}")
    waits.join()
    assert name in told[0]["items"][0]["text"] and told[0]["items"][0]["level"] == "info"
    assert abs(told[0]["items"][0]["time"] / 1000 - time.time()) < 60
    both = get(f"leveret/log?after={mark}&text={name}&level=info")["items"]
    assert any("set vhost" in line["text"] for line in both) and any("delete vhost" in line["text"] for line in both)
    assert get(f"leveret/log?after={mark}&text={name}&level=warning")["items"] == []
    for wrong in ("level=loud", "count=x", "after=x", "after=1", "wait=-1"):
        assert call("GET", f"leveret/log?{wrong}").status == 400, wrong
    assert call("GET", "leveret/log?node=nobody").status == 404


def test_the_level_of_the_log_changes_while_the_node_runs():
    level = lambda: next(row for row in get("leveret/configuration") if row["key"] == "log.console.level")
    before = level()["value"]
    try:
        done("PUT", "leveret/log/level", body={"level": "warning"})
        assert (level()["value"], level()["source"]) == ("warning", "command")
    finally:
        done("PUT", "leveret/log/level", body={"level": before})
    for wrong, status in (({"level": "loud"}, 400), ({}, 400), ({"level": 5}, 400), ({"level": "info", "node": "nobody"}, 404)):
        assert call("PUT", "leveret/log/level", body=wrong).status == status, wrong


def streamed(after, wanted):
    """The first event of a stream whose text has this in it."""
    request = urllib.request.Request(f"{API}/api/leveret/events?after={after}", headers={
        "Accept": "text/event-stream", "Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q="})
    with urllib.request.urlopen(request, timeout=60) as answer:
        assert answer.headers.get_content_type() == "text/event-stream"
        for line in answer:
            if line.startswith(b"data: ") and wanted in line.decode():
                return json.loads(line[6:])


def test_what_happens_is_told_to_who_asks_and_to_who_listens(name):
    begun = get("leveret/events")
    assert any((one["kind"], one["what"]) == ("node", "started") for one in begun["items"])
    mark = begun["next"]
    done("PUT", f"policies/%2F/{name}", body={"pattern": "^none$", "definition": {"max-length": 5}})
    event = streamed(mark, name)
    assert (event["kind"], event["about"], event["what"]) == ("policy", f"policy '{name}' in vhost '/'", "set")
    done("DELETE", f"policies/%2F/{name}")
    assert streamed(mark, "deleted")["kind"] == "policy"
    items = get(f"leveret/events?after={mark}")["items"]
    assert event in items and items == sorted(items, key=lambda one: one["time"])
    end = get("leveret/events")["next"]
    assert get(f"leveret/events?after={end}&wait=1")["missed"] == 0
    for wrong in ("after=x", "count=x", "wait=x"):
        assert call("GET", f"leveret/events?{wrong}").status == 400, wrong


@pytest.mark.skipif(not HAS_REPLICAS, reason="only a node with a replica reports these fields")
def test_a_consumer_says_what_it_has_not_settled_and_for_how_long(connection, other, channel, queue):
    channel.basic_qos(prefetch_count=5)
    got = []
    tag = collect(channel, queue, got)
    row = lambda: next(row for row in get("consumers") if row["consumer_tag"] == tag)
    assert (row()["messages_unacknowledged"], row()["oldest_unacknowledged_age"]) == (0, None)
    put(other.channel(), queue, *[b"x"] * 7)
    until(connection, lambda: len(got) == 5)
    held = eventually(lambda: (one := row())["oldest_unacknowledged_age"] is not None and one, deadline=60)
    assert held["messages_unacknowledged"] == 5 and held["ack_rate"] == 0, held
    later = eventually(lambda: (one := row())["oldest_unacknowledged_age"] > held["oldest_unacknowledged_age"] and one, deadline=60)
    assert later["oldest_unacknowledged_age"] < 600_000
    assert get(f"queues/%2F/{quote(queue)}")["consumer_details"][0]["messages_unacknowledged"] == 5
    channel.basic_ack(got[4][0], multiple=True)
    until(connection, lambda: len(got) == 7)
    channel.basic_ack(0, multiple=True)
    connection.process_data_events(0)
    eventually(lambda: row()["messages_unacknowledged"] == 0 and row()["oldest_unacknowledged_age"] is None, deadline=60)
