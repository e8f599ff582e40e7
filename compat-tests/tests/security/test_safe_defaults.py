"""Default settings lose nothing and leak nothing, and a protective setting takes effect."""

import json

import pytest

import nodes
from processes import wait_for

EVERYTHING = dict.fromkeys(["configure", "write", "read"], ".*")


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with nodes.Leveret(tmp_path_factory.mktemp("node")).start() as node:
        wait_for(lambda: all(flag["state"] == "enabled" for flag in node.api("GET", "feature-flags")), "the newest feature level")
        yield node


@pytest.fixture
def channel(node):
    channel = node.channel("guest", "guest")
    yield channel
    channel.connection.close()


def queue(node, name):
    return node.api("GET", f"queues/%2F/{name}")


def take(channel, name):
    return wait_for(lambda: (got := channel.basic_get(name))[0] and got, f"a message in {name}")


def reject_one(channel, name, arguments):
    channel.queue_declare(name, durable=True, arguments={"x-queue-type": "quorum"} | arguments)
    channel.basic_publish("", name, name.encode())
    channel.basic_reject(take(channel, name)[0].delivery_tag, requeue=False)


def test_message_that_keeps_failing_is_dropped_only_by_a_limit_that_someone_has_set(node, channel):
    for name, arguments in [("kept", {}), ("limited", {"x-delivery-limit": 20})]:
        channel.queue_declare(name, durable=True, arguments={"x-queue-type": "quorum"} | arguments)
        channel.basic_publish("", name, b"order")
        for _ in range(21):
            channel.basic_reject(take(channel, name)[0].delivery_tag, requeue=True)
    assert take(channel, "kept")[2] == b"order"
    wait_for(lambda: "failed more than 20 times" in node.cli("doctor")[1], "the finding", interval=0.5)
    wait_for(lambda: queue(node, "limited")["messages_discarded"] == {"delivery_limit": 1}, "the count")


def test_rejected_message_waits_for_a_full_target_unless_its_queue_says_at_most_once(node, channel):
    channel.queue_declare("failed", durable=True, arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    channel.basic_publish("", "failed", b"earlier")
    target = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "failed"}
    reject_one(channel, "patient", target)
    reject_one(channel, "hasty", target | {"x-dead-letter-strategy": "at-most-once"})
    wait_for(lambda: queue(node, "hasty")["messages_discarded"] == {"target_full": 1}, "the count")
    wait_for(lambda: "a queue refused a dead letter" in node.log(), "the refusal")
    assert [take(channel, "failed")[2] for _ in range(2)] == [b"earlier", b"patient"]


def test_doctor_names_dead_letters_without_a_route(node, channel):
    reject_one(channel, "astray", {"x-dead-letter-exchange": "misspelt"})
    wait_for(lambda: "routes them to no queue: 1 so far" in node.cli("doctor")[1], "the finding", interval=0.5)
    assert queue(node, "astray")["messages_discarded"] == {"no_route": 1}


def test_withdrawn_permission_cancels_only_the_consumers_that_need_it(node):
    node.add_user("worker", "secret")
    channel, cancelled = node.channel("worker", "secret"), []
    channel.add_on_cancel_callback(lambda frame: cancelled.append(frame.method.consumer_tag))
    for name in ["payroll", "public"]:
        channel.queue_declare(name, durable=True)
        channel.basic_consume(name, lambda *_: None, consumer_tag=name)
    node.api("PUT", "permissions/%2F/worker", EVERYTHING | {"read": "^public$"})
    wait_for(lambda: channel.connection.process_data_events(0.1) or cancelled, "the cancellation")
    assert cancelled == ["payroll"] and channel.queue_declare("public", passive=True).method.consumer_count == 1
    node.api("DELETE", "permissions/%2F/worker")
    wait_for(lambda: channel.connection.process_data_events(0.1) or cancelled == ["payroll", "public"], "the second cancellation")
    channel.connection.close()


def test_headers_in_a_trace_need_the_read_permission(node, channel):
    node.add_user("exporter", "secret", "^$", "monitoring")
    channel.queue_declare("payments", durable=True)
    message = {"routing_key": "payments", "payload": "", "payload_encoding": "string"}
    node.api("POST", "exchanges/%2F/amq.default/publish", message | {"properties": {"headers": {"x-trace": True, "card": "4711"}}})
    for query in ["queue=payments", "header=card%3D4711"]:
        wait_for(lambda query=query: '"4711"' in json.dumps(node.api("GET", f"leveret/trace/%2F?{query}")), "the trace")
    events = node.api("GET", "leveret/trace/%2F?queue=payments", login=("exporter", "secret"))["items"]
    assert events and '"4711"' not in json.dumps(events)
    assert node.api("GET", "leveret/trace/%2F?header=card%3D4711", login=("exporter", "secret"))["items"] == []


def test_policymaker_neither_sees_nor_reuses_the_password_of_another_user(node):
    node.add_user("maker", "own-secret", tags="policymaker")
    others = ["amqp://ann:ann-secret@/%2F", "amqp://maker:ann-secret@127.0.0.1:1/%2F"]
    uris = {"src-uri": others, "dest-uri": "amqp://maker:own-secret@/%2F"}
    node.api("PUT", "parameters/shovel/%2F/move", {"value": uris | {"src-queue": "from", "dest-queue": "to"}})
    for path in ["parameters", "parameters/shovel/%2F/move", "shovels/vhost/%2F/move"]:
        shown = json.dumps(node.api("GET", path, login=("maker", "own-secret")))
        assert "own-secret" in shown and "ann-secret" not in shown
    shown = node.api("GET", "parameters/shovel/%2F/move", login=("maker", "own-secret"))
    assert node.request("PUT", "parameters/shovel/%2F/move", shown, ("maker", "own-secret"))[0] == 400
    node.api("DELETE", "parameters/shovel/%2F/move")


def test_overview_counts_only_the_vhosts_of_its_user(node, channel):
    node.api("PUT", "vhosts/team")
    node.api("PUT", "users/member", {"password": "secret", "tags": "management"})
    node.api("PUT", "permissions/team/member", EVERYTHING)
    own = node.channel("member", "secret", "team")
    for one, count in [(channel, 5), (own, 2)]:
        one.queue_declare("counted", durable=True)
        for _ in range(count):
            one.basic_publish("", "counted", b"")

    def totals():
        overview = node.api("GET", "overview", login=("member", "secret"))
        objects = [overview["object_totals"][key] for key in ["queues", "connections", "channels", "consumers"]]
        return [*objects, overview["queue_totals"]["messages"], overview["message_stats"].get("publish")]

    wait_for(lambda: totals() == [1, 1, 1, 0, 2, 2], "the totals of the vhost")
    own.connection.close()


def test_stale_password_throttles_only_itself_and_guesses_only_their_user(node):
    node.add_user("poller", "new", tags="monitoring")
    wait_for(lambda: node.request("GET", "whoami", login=("poller", "old"))[0] == 429, "the throttle", interval=0)
    assert node.request("GET", "whoami", login=("poller", "new"))[0] == 200
    guesses = iter(range(10**9))
    wait_for(lambda: node.request("GET", "whoami", login=("poller", str(next(guesses))))[0] == 429, "the throttle", interval=0)
    assert node.request("GET", "whoami")[0] == 200


def test_unchanged_definitions_are_skipped_on_request(tmp_path):
    def write(*names):
        users = [{"name": name, "password": name, "tags": ["administrator"]} for name in ["guest", *names]]
        (tmp_path / "definitions.json").write_text(json.dumps({"vhosts": [{"name": "/"}], "users": users}))

    write("contractor")
    node = nodes.Leveret(tmp_path, {"load_definitions": tmp_path / "definitions.json", "definitions.skip_if_unchanged": "true"})
    with node.start():
        node.api("DELETE", "users/contractor")
    with node.start():
        assert node.request("GET", "users/contractor")[0] == 404
    write("newcomer")
    with node.start():
        assert node.request("GET", "users/newcomer")[0] == 200


def test_session_ends_with_its_timeout_or_its_password(tmp_path):
    node = nodes.Leveret(tmp_path, {"management.login_session_timeout": 1})
    with node.start():
        node.add_user("ann", "first", tags="management")
        own, other = (node.api("POST", "login", login=login)["token"]["value"] for login in [("guest", "guest"), ("ann", "first")])
        assert node.api("GET", "whoami", login=other)["name"] == "ann"
        assert node.request("POST", "login", login=other)[0] == 401
        node.add_user("ann", "second", tags="management")
        assert node.request("GET", "whoami", login=other)[0] == 401
        wait_for(lambda: node.request("GET", "whoami", login=own)[0] == 401, "the end of the session", 180, interval=1)


@pytest.mark.long
def test_mirrored_queue_that_is_not_durable_survives_its_node(tmp_path):
    with nodes.cluster(tmp_path, 3) as (first, second, _):
        channel = first.channel("guest", "guest")
        channel.queue_declare("reply-too-early")
        first.api("PUT", "policies/%2F/ha", {"pattern": "^reply", "definition": {"ha-mode": "all", "ha-sync-mode": "automatic"}})
        assert "'reply-too-early' in vhost '/' is not mirrored" in first.cli("doctor")[1]
        for name in ["reply", "plain"]:
            channel.queue_declare(name)
            channel.basic_publish("", name, b"answer")
        channel.connection.close()
        first.stop()
        first.start()
        wait_for(lambda: second.request("GET", "queues/%2F/plain")[0] == 404, "the end of the queue without a policy")
        assert take(second.channel("guest", "guest"), "reply")[2] == b"answer"
