"""Every kind of operation works, and is checked, when a remote backend decides. Each connection starts without decisions."""

from urllib.parse import quote

import pika
import pytest

from brokers import Leveret, access_refused, chain
from processes import DEADLINE, wait_for
from service import PASSWORD, Service

WEB, ADMIN = ("web", PASSWORD), ("web-admin", PASSWORD)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Service() as service, Leveret(tmp_path_factory.mktemp("node"), chain("internal", "http") | service.settings()).start() as node:
        for path in ["queues/%2F/secret", "queues/%2F/inbox", "vhosts/secret", "vhosts/sales", "queues/secret/q", "queues/sales/q"]:
            node.api("PUT", path, {})
        for name in ["secret", "public"]:
            node.api("PUT", f"exchanges/%2F/{name}", {"type": "fanout"})
        yield node


def cc(*keys, header="CC"):
    return pika.BasicProperties(headers={header: list(keys)})


def receive(channel, queue, count):
    deliveries = channel.consume(queue, auto_ack=True, inactivity_timeout=DEADLINE)
    bodies = [next(deliveries)[2] for _ in range(count)]
    channel.cancel()
    return bodies


def bound_queue(node, name, key):
    node.api("PUT", f"queues/%2F/{name}", {})
    node.api("POST", f"bindings/%2F/e/amq.topic/q/{name}", {"routing_key": key})


def test_each_step_in_the_life_of_a_queue_works_on_a_new_connection(node):
    def fresh():
        return node.channel(*WEB)

    fresh().exchange_declare("life", "topic", arguments={"alternate-exchange": "public"})
    fresh().queue_declare("life", durable=True, arguments={"x-dead-letter-exchange": "public"})
    fresh().exchange_declare("life", passive=True)
    fresh().queue_bind("life", "life", "a.#")
    fresh().exchange_bind("life", "amq.direct", "a.b")
    for body in [b"1", b"2", b"3"]:
        fresh().basic_publish("amq.direct", "a.b", body, mandatory=True)
    assert fresh().queue_declare("life", passive=True).method.message_count == 3
    assert fresh().basic_get("life", auto_ack=True)[2] == b"1"
    assert fresh().queue_purge("life").method.message_count == 2
    fresh().basic_publish("", "life", b"4")
    assert receive(fresh(), "life", 1) == [b"4"]
    fresh().exchange_unbind("life", "amq.direct", "a.b")
    fresh().queue_unbind("life", "life", "a.#")
    fresh().queue_delete("life")
    fresh().exchange_delete("life")
    assert [node.request("GET", f"{kind}/%2F/life")[0] for kind in ["queues", "exchanges"]] == [404, 404]


def test_server_named_queue_works(node):
    channel = node.channel(*WEB)
    queue = channel.queue_declare("", exclusive=True, arguments={"x-dead-letter-exchange": "public"}).method.queue
    channel.basic_publish("", queue, b"reply")
    assert receive(channel, queue, 1) == [b"reply"]


def test_direct_reply_to_works(node):
    client, server, replies = node.channel(*WEB), node.channel(*WEB), []
    server.queue_declare("requests", durable=True)
    client.basic_consume("amq.rabbitmq.reply-to", lambda *delivery: replies.append(delivery[3]), auto_ack=True)
    client.basic_publish("", "requests", b"", pika.BasicProperties(reply_to="amq.rabbitmq.reply-to"))
    server.basic_publish("", server.basic_get("requests", auto_ack=True)[1].reply_to, b"reply")
    assert wait_for(lambda: client.connection.process_data_events() or replies, "the reply") == [b"reply"]


DENIED = {
    "declare queue": lambda channel: channel.queue_declare("secret-2", durable=True),
    "passive declare": lambda channel: channel.queue_declare("secret", passive=True),
    "dead-letter exchange": lambda channel: channel.queue_declare("q", durable=True, arguments={"x-dead-letter-exchange": "secret"}),
    "declare exchange": lambda channel: channel.exchange_declare("secret-2"),
    "alternate exchange": lambda channel: channel.exchange_declare("x", arguments={"alternate-exchange": "secret"}),
    "bind queue": lambda channel: channel.queue_bind("secret", "public"),
    "bind to exchange": lambda channel: channel.queue_bind("inbox", "secret"),
    "bind topic": lambda channel: channel.queue_bind("inbox", "amq.topic", "secret"),
    "bind exchange": lambda channel: channel.exchange_bind("public", "secret"),
    "unbind": lambda channel: channel.queue_unbind("inbox", "secret"),
    "publish": lambda channel: channel.basic_publish("secret", "", b""),
    "CC": lambda channel: channel.basic_publish("amq.topic", "a", b"", cc("b", "secret")),
    "BCC": lambda channel: channel.basic_publish("amq.topic", "a", b"", cc("secret", header="BCC")),
    "consume": lambda channel: channel.basic_consume("secret", print),
    "get": lambda channel: channel.basic_get("secret"),
    "purge": lambda channel: channel.queue_purge("secret"),
    "delete queue": lambda channel: channel.queue_delete("secret"),
    "delete exchange": lambda channel: channel.exchange_delete("secret"),
}


@pytest.mark.parametrize("operation", DENIED)
def test_denied_operation_closes_only_its_channel(node, operation):
    channel = node.channel(*WEB)
    with access_refused("secret"):
        DENIED[operation](channel)
    channel.connection.channel().queue_declare("inbox", passive=True)


def test_pipelined_messages_with_many_routing_keys_are_confirmed_and_delivered_in_order(node):
    bound_queue(node, "ordered", "ordered.*")
    count, confirmed = 300, []
    channel = node.connect(*WEB).channel()

    def on_confirm(frame):
        assert isinstance(frame.method, pika.spec.Basic.Ack)
        confirmed.extend(range(len(confirmed) + 1 if frame.method.multiple else frame.method.delivery_tag, frame.method.delivery_tag + 1))

    # The blocking channel would wait for each confirm.
    channel._impl.confirm_delivery(on_confirm, lambda _: None)
    for number in range(count):
        channel.basic_publish("amq.topic", f"ordered.{number // 2 % 100}", b"%d" % number)
    wait_for(lambda: channel.connection.process_data_events() or len(confirmed) >= count, "all confirms")
    assert confirmed == list(range(1, count + 1))
    assert receive(channel, "ordered", count) == [b"%d" % number for number in range(count)]


def test_message_with_many_cc_keys_is_routed(node):
    bound_queue(node, "copies", "copy.39")
    channel = node.channel(*WEB)
    channel.basic_publish("amq.topic", "original", b"copy", cc(*(f"copy.{number}" for number in range(40))))
    assert receive(channel, "copies", 1) == [b"copy"]


def test_transaction_commits_allowed_messages_and_none_with_a_denied_one(node):
    bound_queue(node, "ledger", "ledger.*")
    channel = node.connect(*WEB).channel()
    channel.tx_select()
    for key, end in [("a", channel.tx_rollback), ("b", None), ("c", channel.tx_commit), ("d", None)]:
        channel.basic_publish("amq.topic", f"ledger.{key}", key)
        if end:
            end()
    with access_refused("secret"):
        channel.basic_publish("amq.topic", "ledger.secret", b"")
        channel.tx_commit()
    reader = node.channel(*WEB)
    assert [reader.basic_get("ledger", auto_ack=True)[2] for _ in range(3)] == [b"b", b"c", None]


def test_management_lists_show_only_the_allowed_vhosts(node):
    assert {vhost["name"] for vhost in node.api("GET", "vhosts", login=WEB)} == {"/", "sales"}
    for kind in ["queues", "exchanges", "bindings"]:
        assert {one["vhost"] for one in node.api("GET", kind, login=WEB)} == {"/", "sales"}, kind
    assert node.request("GET", "queues/sales/q", login=WEB)[0] == 200
    assert node.request("GET", "queues/secret/q", login=WEB)[0] in (401, 404)
    assert "queue_totals" in node.api("GET", "overview", login=WEB)


def management_changes(name):
    message = {"properties": {}, "routing_key": "managed", "payload": "text", "payload_encoding": "string"}
    return [
        ("PUT", f"exchanges/%2F/{name}", {"type": "fanout"}),
        ("PUT", f"queues/%2F/{name}", {}),
        ("POST", f"bindings/%2F/e/{name}/q/{name}", {}),
        ("POST", f"exchanges/%2F/{name}/publish", message),
        ("POST", f"queues/%2F/{name}/get", {"count": 1, "ackmode": "ack_requeue_true", "encoding": "auto"}),
        ("DELETE", f"queues/%2F/{name}/contents", None),
        ("DELETE", f"queues/%2F/{name}", None),
        ("DELETE", f"exchanges/%2F/{name}", None),
    ]


def test_management_changes_follow_the_backend(node):
    answers = [node.api(*change, WEB) for change in management_changes("managed")]
    assert answers[3] == {"routed": True}
    assert [message["payload"] for message in answers[4]] == ["text"]
    for change in management_changes("secret"):
        status, answer = node.request(*change, WEB)
        assert status in (400, 401) and "refused" in answer["reason"].lower(), (change, status, answer)


def shovel(node, name, source, host):
    uri = f"amqp://web:{quote(PASSWORD, safe='')}@{host}/%2F"
    value = {"src-uri": uri, "src-queue": source, "dest-uri": uri, "dest-exchange": "amq.topic", "dest-exchange-key": name}
    bound_queue(node, name, name)
    node.api("PUT", f"parameters/shovel/%2F/{name}", {"value": value}, ADMIN)


@pytest.mark.parametrize("kind", ["direct", "network"])
def test_shovel_logs_in_with_the_backend(node, kind):
    channel = node.channel(*WEB)
    channel.queue_declare(f"{kind}-source", durable=True)
    channel.basic_publish("", f"{kind}-source", b"moved")
    shovel(node, kind, f"{kind}-source", "" if kind == "direct" else f"127.0.0.1:{node.port}")
    assert receive(channel, kind, 1) == [b"moved"]


def test_shovel_cannot_read_a_denied_queue(node):
    shovel(node, "refused", "secret", "")
    wait_for(lambda: "refused for user 'web'" in str(node.api("GET", "shovels")), "the shovel to report the refusal")
