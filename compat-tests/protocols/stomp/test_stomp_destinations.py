"""Destinations, their queues, replies, durable subscriptions, streams and permissions."""

import pytest

from processes import wait_for

pytest_plugins = ["stomp_fixtures"]

DURABLE = {"id": "dur", "durable": "true", "auto-delete": "false"}
STREAM = {"x-queue-type": "stream", "ack": "client", "prefetch-count": 100}


def flags(row):
    return {flag for flag in ["durable", "exclusive", "auto_delete"] if row[flag]}


def bound_queues(stomp, key, exchange="amq.topic"):
    bindings = stomp.node.api("GET", f"exchanges/%2F/{exchange}/bindings/source")
    return [binding["destination"] for binding in bindings if binding["routing_key"] == key]


@pytest.mark.parametrize("prefix", ["/queue/", "", "/amq/queue/", "/reply-queue/"])
def test_every_queue_destination_reaches_the_same_durable_queue(stomp, name, queue, prefix):
    client = stomp.connect()
    client.publish(queue, b"1")
    client.publish(prefix + name, b"2")
    messages = stomp.connect().subscribe(prefix + name).take(2)
    assert [(message.body, message["destination"]) for message in messages] == [(b"1", queue), (b"2", queue)]
    assert flags(stomp.queue(name)) == {"durable"}


def test_a_send_to_an_existing_queue_declares_nothing(stomp, name):
    stomp.connect().publish(f"/amq/queue/{name}", b"dropped")
    assert stomp.queue(name) is None


def test_slashes_and_other_bytes_in_names_are_percent_encoded(stomp, name, queue):
    client = stomp.connect().subscribe(f"{queue}%2Fa%41é")
    client.publish(f"/reply-queue/{name}/a%41é", b"")
    assert client.message()["destination"] == f"{queue}%2Fa%2541%C3%A9"
    assert stomp.queue(f"{name}/a%41é")


def test_a_topic_reaches_every_matching_subscription(stomp, name):
    one, every, sender = stomp.connect().subscribe(f"/topic/{name}.*"), stomp.connect().subscribe(f"/topic/{name}.#"), stomp.connect()
    for key in ["a.b", "c"]:
        sender.publish(f"/topic/{name}.{key}", key.encode())
    assert one.message()["destination"] == f"/topic/{name}.c"
    assert every.bodies(2) == [b"a.b", b"c"]


@pytest.mark.parametrize(("kind", "suffix"), [("direct", "/key"), ("fanout", "")])
def test_an_exchange_subscription_has_a_private_queue(stomp, name, kind, suffix):
    stomp.node.api("PUT", f"exchanges/%2F/{name}", {"type": kind})
    client = stomp.connect().subscribe(f"/exchange/{name}{suffix}")
    client.publish(f"/exchange/{name}{suffix}", b"")
    assert client.message()["destination"] == f"/exchange/{name}{suffix}"
    [own] = bound_queues(stomp, suffix[1:], name)
    assert own.startswith("stomp-subscription-") and flags(stomp.queue(own)) == {"exclusive", "auto_delete"}


@pytest.mark.parametrize("end", ["unsubscribe", "disconnect", "drop"])
def test_a_topic_subscriptions_queue_ends_with_it(stomp, name, end):
    client = stomp.connect().subscribe(f"/topic/{name}", {"id": 1})
    [own] = bound_queues(stomp, name)
    {"unsubscribe": lambda: client.request("UNSUBSCRIBE", {"id": 1}), "disconnect": client.disconnect, "drop": client.stream.close}[end]()
    wait_for(lambda: stomp.queue(own) is None, "the queue to be deleted")


def test_subscribers_that_name_one_queue_share_it(stomp, name):
    headers = {"x-queue-name": name, "ack": "client", "prefetch-count": 1}
    clients = [stomp.connect().subscribe(f"/topic/{name}", headers) for _ in range(2)]
    stomp.connect().publish(f"/topic/{name}", b"1", b"2")
    assert sorted(client.message().body for client in clients) == [b"1", b"2"]


@pytest.mark.parametrize("command", ["SEND", "SUBSCRIBE"])
def test_headers_become_queue_arguments(stomp, name, queue, command):
    arguments = {"x-message-ttl": 600_000, "x-expires": 900_000, "x-max-length": 5, "x-max-length-bytes": 5_000_000_000}
    arguments |= {"x-max-priority": 3, "x-dead-letter-exchange": "dead", "x-dead-letter-routing-key": "key", "x-queue-type": "classic"}
    stomp.connect().request(command, {"destination": queue, "id": 1, "x-other": 1} | arguments)
    assert stomp.queue(name)["arguments"] == arguments


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        pytest.param({"durable": "false"}, {"exclusive", "auto_delete"}, id="transient"),
        pytest.param({"persistent": "False", "auto-delete": "false"}, {"exclusive"}, id="alias"),
        pytest.param({"auto-delete": "True"}, {"durable", "auto_delete"}, id="auto-delete"),
        pytest.param({"x-queue-type": "quorum"}, {"durable"}, id="quorum"),
    ],
)
def test_headers_set_a_queues_flags(stomp, name, queue, headers, expected):
    stomp.connect().subscribe(queue, headers)
    assert flags(stomp.queue(name)) == expected


@pytest.mark.parametrize("prefix", ["/queue", "/topic", "/exchange/amq.direct"])
def test_subscriptions_work_in_a_vhost_whose_default_is_quorum_queues(stomp, name, prefix):
    stomp.node.api("PUT", f"vhosts/{name}", {"default_queue_type": "quorum"})
    assert stomp.connect({"host": name}).subscribe(f"{prefix}/a").drain(f"{prefix}/a") == []


@pytest.mark.parametrize(("first", "second"), [("SEND", "SUBSCRIBE"), ("SUBSCRIBE", "SEND"), ("SUBSCRIBE", "SUBSCRIBE")])
def test_only_a_connections_first_use_of_a_queue_needs_its_arguments(stomp, queue, first, second):
    client = stomp.connect()
    client.request(first, {"destination": queue, "id": 1, "x-max-length": 5})
    client.request(second, {"destination": queue, "id": 2})


def test_a_cancelled_subscription_does_not_affect_the_declarations_of_other_queues(stomp, name, queue):
    client = stomp.connect().subscribe(queue)
    client.publish(f"{queue}-other", b"", headers={"x-max-length": 5})
    stomp.node.api("DELETE", f"queues/%2F/{name}")
    client.expect("ERROR")
    client.publish(f"{queue}-other", b"")


def test_inequivalent_arguments_close_the_connection(stomp, queue):
    stomp.connect().publish(queue, b"", headers={"x-max-length": 1})
    client = stomp.connect()
    error = client.refused("SUBSCRIBE", {"destination": queue, "id": 1})
    assert error["message"] == "precondition_failed" and b"inequivalent arg 'x-max-length'" in error.body
    assert client.remaining() == []


def test_deleting_a_queue_cancels_its_subscription(stomp, name, queue):
    client = stomp.connect().subscribe(queue, {"id": 1})
    stomp.node.api("DELETE", f"queues/%2F/{name}")
    error = client.expect("ERROR")
    assert (error["message"], error["subscription"]) == ("Server cancelled subscription", "1")
    assert error.body == b"The server has canceled a subscription.\nNo more messages will be delivered for \"id='1'\".\n"
    client.ping()


def test_a_deleted_queue_is_declared_again_by_the_next_subscription(stomp, name, queue):
    client = stomp.connect().subscribe(queue, {"id": 1})
    stomp.node.api("DELETE", f"queues/%2F/{name}")
    client.expect("ERROR")
    assert client.subscribe(queue, {"id": 1}).drain(queue) == []


def test_an_auto_delete_queue_is_declared_again_after_unsubscribing(stomp, name, queue):
    client, headers = stomp.connect(), {"auto-delete": "true"}
    client.publish(queue, b"", headers=headers)
    client.subscribe(queue, headers | {"id": 1}).message()
    client.request("UNSUBSCRIBE", {"id": 1})
    wait_for(lambda: stomp.queue(name) is None, "the queue to be deleted")
    assert client.subscribe(queue, headers).drain(queue) == []


def test_a_durable_subscription_keeps_messages_until_it_is_removed(stomp, name):
    topic, sender = f"/topic/{name}", stomp.connect()
    stomp.connect().subscribe(topic, DURABLE).disconnect()
    sender.publish(topic, b"kept")
    client = stomp.connect().subscribe(topic, DURABLE)
    assert not client.messages, "the receipt comes first"
    assert client.bodies(1) == [b"kept"]
    client.request("UNSUBSCRIBE", {"id": "dur"})
    sender.publish(topic, b"also kept")
    assert client.subscribe(topic, DURABLE).bodies(1) == [b"also kept"]
    client.request("UNSUBSCRIBE", DURABLE)
    assert bound_queues(stomp, name) == []
    assert client.subscribe(topic, DURABLE).drain(topic) == []


def test_a_durable_subscriptions_queue_has_rabbitmqs_name(stomp):
    stomp.connect().subscribe("/topic/d", DURABLE)
    assert flags(stomp.queue("stomp-subscription-WDnRtibmzmky_rmyCZJVjA")) == {"durable"}


def test_a_durable_exchange_subscription_outlives_its_connection(stomp, name):
    destination, headers = f"/exchange/amq.direct/{name}", DURABLE | {"exclusive": "false"}
    stomp.connect().subscribe(destination, headers).disconnect()
    stomp.connect().publish(destination, b"kept")
    assert stomp.connect().subscribe(destination, headers).bodies(1) == [b"kept"]


def test_replies_reach_the_temporary_queue_of_their_own_connection(stomp, queue):
    server, clients = stomp.connect().subscribe(queue), [stomp.connect(), stomp.connect()]
    for client, body in [(clients[0], b"1"), (clients[1], b"2"), (clients[0], b"3")]:
        client.publish(queue, body, headers={"reply-to": "/temp-queue/t"})
    requests = server.take(3)
    assert requests[0]["reply-to"] == requests[2]["reply-to"] != requests[1]["reply-to"]
    for request in requests:
        server.publish(request["reply-to"], request.body)
    reply = clients[1].message()
    assert (clients[0].bodies(2), reply.body, reply["subscription"]) == ([b"1", b"3"], b"2", "/temp-queue/t")
    clients[0].disconnect()
    wait_for(lambda: stomp.queue(requests[0]["reply-to"].removeprefix("/reply-queue/")) is None, "the reply queue to be deleted")


@pytest.mark.parametrize(("sent", "received"), [("/queue/a", "/queue/a"), ("/topic/a", "/topic/a"), ("a", "/reply-queue/a")])
def test_a_reply_address_without_a_destination_type_names_a_reply_queue(stomp, queue, sent, received):
    client = stomp.connect().subscribe(queue)
    client.publish(queue, b"", headers={"reply-to": sent})
    assert client.message()["reply-to"] == received


def test_a_subscription_id_must_not_name_a_temporary_queue(stomp, queue):
    assert stomp.connect().refused("SUBSCRIBE", {"destination": queue, "id": "/temp-queue/t"})["message"] == "Invalid id"


@pytest.mark.parametrize(("offset", "skipped"), [("first", 0), ("offset=2", 2), ("timestamp=1", 0), ("next", 3)])
def test_a_stream_is_read_from_an_offset(stomp, queue, offset, skipped):
    client, bodies = stomp.connect(), [b"0", b"1", b"2", b"3"]
    client.publish(queue, *bodies[:3], headers={"x-queue-type": "stream"})
    reader = stomp.connect().subscribe(queue, STREAM | {"x-stream-offset": offset})
    client.publish(queue, bodies[3])
    messages = reader.take(4 - skipped)
    assert [message.body for message in messages] == [message["x-stream-offset"].encode() for message in messages] == bodies[skipped:]


def test_a_stream_is_filtered(stomp, queue):
    client = stomp.connect()
    for value in ["red", "green", None, "blue"]:
        client.publish(queue, str(value).encode(), headers={"x-queue-type": "stream", "x-stream-filter-value": value})
    headers = STREAM | {"x-stream-offset": "first", "x-stream-filter": "red,blue"}
    assert stomp.connect().subscribe(queue, headers).bodies(2) == [b"red", b"blue"]
    assert stomp.connect().subscribe(queue, headers | {"x-stream-match-unfiltered": "true"}).bodies(3) == [b"red", b"None", b"blue"]


def test_a_stream_needs_client_acknowledgements(stomp, queue):
    client = stomp.connect()
    client.send("SUBSCRIBE", {"destination": queue, "id": 1, "x-queue-type": "stream", "prefetch-count": 1})
    assert {frame.command for frame in client.remaining()} == {"ERROR"}


@pytest.mark.parametrize(
    ("command", "destination", "missing"),
    [
        ("SEND", "/queue/", "configure"),
        ("SEND", "/amq/queue/", "write"),
        ("SEND", "/topic/", "write"),
        ("SUBSCRIBE", "/queue/", "read"),
        ("SUBSCRIBE", "/topic/", "configure"),
        ("SUBSCRIBE", "/topic/", "write"),
        ("SUBSCRIBE", "/topic/", "read"),
    ],
)
def test_a_missing_permission_closes_the_connection(stomp, name, command, destination, missing):
    stomp.node.add_user(name, "secret")
    stomp.node.api("PUT", f"permissions/%2F/{name}", dict.fromkeys(["configure", "write", "read"], ".*") | {missing: "^$"})
    client = stomp.connect({"login": name, "passcode": "secret"})
    client.send(command, {"destination": destination + name, "id": 1})
    assert [frame["message"] for frame in client.remaining()] == ["access_refused"]


@pytest.mark.parametrize("command", ["SEND", "SUBSCRIBE"])
def test_topic_permissions_apply(stomp, name, command):
    stomp.node.add_user(name, "secret")
    stomp.node.api("PUT", f"topic-permissions/%2F/{name}", {"exchange": "amq.topic", "write": "^{username}$", "read": "^{username}$"})
    client = stomp.connect({"login": name, "passcode": "secret"})
    client.request(command, {"destination": f"/topic/{name}", "id": 1})
    assert client.refused(command, {"destination": "/topic/other", "id": 2, "receipt": 2})["message"] == "access_refused"


def test_a_user_needs_access_to_the_vhost(stomp, name):
    stomp.node.api("PUT", f"users/{name}", {"password": "secret", "tags": ""})
    error = stomp.open().refused("CONNECT", {"login": name, "passcode": "secret"})
    assert (error["message"], error.body) == ("Bad CONNECT", b"Virtual host '/' access denied")


def test_the_user_id_must_be_the_senders(stomp, queue):
    error = stomp.connect().refused("SEND", {"destination": queue, "user-id": "other", "receipt": 1})
    assert error["message"] == "precondition_failed"
