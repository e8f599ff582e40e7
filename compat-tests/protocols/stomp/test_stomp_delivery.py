"""Deliveries, acknowledgements, prefetch, receipts and transactions."""

import pytest

from processes import wait_for
from stomp_wire import encode

pytest_plugins = ["stomp_fixtures"]

INDIVIDUAL = {"ack": "client-individual"}


def left_after(client, stomp, queue):
    """Disconnects the queue's only consumer, and returns the bodies that remain in the queue."""
    client.disconnect()
    with stomp.amqp() as channel:
        wait_for(lambda: channel.queue_declare(queue.split("/")[-1], passive=True).method.consumer_count == 0, "the consumer to end")
    with stomp.connect() as reader:
        return reader.subscribe(queue).drain(queue)


def test_a_message_begins_with_the_brokers_headers(stomp, queue):
    client = stomp.connect().subscribe(queue, {"id": "a", "ack": "client"})
    client.send("SEND", {"destination": queue}, b"body")
    identifier = f"T_a@@{client.connected['session']}@@1"
    headers = {"subscription": "a", "destination": queue, "message-id": identifier, "redelivered": "false", "ack": identifier}
    assert client.message().raw == encode("MESSAGE", headers | {"content-length": 4}, b"body")


def test_a_sender_cannot_replace_the_brokers_headers(stomp, queue):
    client = stomp.connect().subscribe(queue, {"id": "a"})
    client.publish(queue, b"", headers=dict.fromkeys(["subscription", "redelivered", "ack"], "forged"))
    assert b"forged" not in client.message().raw


def test_a_subscription_without_an_id_is_named_by_its_destination(stomp, queue):
    client = stomp.connect({"accept-version": None}).subscribe(queue, {"id": None})
    client.publish(queue, b"1")
    message = client.message()
    assert "subscription" not in message.headers and message["message-id"].startswith(f"Q_{queue}@@")
    client.request("UNSUBSCRIBE", {"destination": queue})
    client.publish(queue, b"2")
    assert left_after(client, stomp, queue) == [b"2"]


@pytest.mark.parametrize(("version", "header"), [("1.0", "message-id"), ("1.1", "message-id"), ("1.2", "id")])
@pytest.mark.parametrize(("mode", "left"), [("client", [b"3"]), ("client-individual", [b"1", b"3"])], ids=["client", "individual"])
def test_an_acknowledgement_covers_what_its_mode_says(stomp, queue, version, header, mode, left):
    client = stomp.connect({"accept-version": version}).subscribe(queue, {"ack": mode, "id": "a"})
    client.publish(queue, b"1", b"2", b"3")
    message = client.take(3)[1]
    assert ("ack" in message.headers) == (version == "1.2")
    client.request("ACK", {header: message["message-id"]})
    assert left_after(client, stomp, queue) == left


def test_automatic_acknowledgement_leaves_nothing(stomp, queue):
    client = stomp.connect().subscribe(queue)
    client.publish(queue, b"1")
    assert "ack" not in client.message().headers
    assert left_after(client, stomp, queue) == []


def test_a_message_sent_after_the_receipt_of_disconnect_stays_in_the_queue(leveret_stomp, queue):
    """RabbitMQ is not compared, because it loses such a message only sometimes."""
    sender = leveret_stomp.connect()
    for _ in range(20):
        with leveret_stomp.connect().subscribe(queue) as leaving:
            leaving.request("DISCONNECT")
            sender.publish(queue, b"kept")
        reader = leveret_stomp.connect().subscribe(queue)
        assert reader.bodies(1) == [b"kept"]
        reader.disconnect()


def test_a_cumulative_acknowledgement_spares_other_subscriptions(stomp, queue):
    client = stomp.connect().subscribe(queue, {"ack": "client"}).subscribe(f"{queue}-other", {"ack": "client"})
    client.publish(queue, b"spared")
    client.message()
    client.publish(f"{queue}-other", b"")
    client.ack(client.message())
    assert left_after(client, stomp, queue) == [b"spared"]


def test_a_lost_connections_messages_are_redelivered(stomp, queue):
    client = stomp.connect().subscribe(queue, INDIVIDUAL)
    client.publish(queue, b"1")
    assert client.message()["redelivered"] == "false"
    client.stream.close()
    assert stomp.connect().subscribe(queue).message()["redelivered"] == "true"


def test_an_acknowledgement_from_an_earlier_connection_settles_nothing(stomp, queue):
    first = stomp.connect().subscribe(queue, INDIVIDUAL | {"id": 1})
    first.publish(queue, b"1")
    stale = first.message()
    first.disconnect()
    second = stomp.connect().subscribe(queue, INDIVIDUAL | {"id": 1})
    second.message()
    assert second.refused("ACK", {"id": stale["ack"]})["message"] == "Subscription not found"
    assert left_after(second, stomp, queue) == [b"1"]


def test_a_second_acknowledgement_closes_the_connection(stomp, queue):
    client = stomp.connect().subscribe(queue, INDIVIDUAL)
    client.publish(queue, b"1")
    client.ack(message := client.message())
    client.send("ACK", {"id": message["ack"]})
    assert [(frame["message"], frame.body) for frame in client.remaining()] == [
        ("precondition_failed", b"PRECONDITION_FAILED - unknown delivery tag 1")
    ]


def test_a_message_can_be_acknowledged_after_unsubscribing(stomp, queue):
    client = stomp.connect().subscribe(queue, INDIVIDUAL | {"id": 1})
    client.publish(queue, b"1", b"2")
    first, _ = client.take(2)
    client.request("UNSUBSCRIBE", {"id": 1})
    client.ack(first)
    client.disconnect()
    assert stomp.connect().subscribe(queue).bodies(1) == [b"2"]


def test_unsubscribing_does_not_requeue(stomp, queue):
    client = stomp.connect().subscribe(queue, INDIVIDUAL | {"id": 1})
    client.publish(queue, b"held")
    client.message()
    client.request("UNSUBSCRIBE", {"id": 1})
    other = stomp.connect().subscribe(queue)
    assert other.drain(queue) == []
    client.disconnect()
    assert other.bodies(1) == [b"held"]


@pytest.mark.parametrize(("mode", "again"), [("client", [b"1", b"2"]), ("client-individual", [b"2"])], ids=["client", "individual"])
def test_nack_requeues(stomp, queue, mode, again):
    client = stomp.connect().subscribe(queue, {"ack": mode})
    client.publish(queue, b"1", b"2", b"3")
    client.nack(client.take(3)[1])
    assert [(message.body, message["redelivered"]) for message in client.take(len(again))] == [(body, "true") for body in again]
    assert client.drain(queue) == []


def test_nack_without_requeue_dead_letters(stomp, name, queue):
    dead = stomp.connect().subscribe(f"{queue}-dead")
    client = stomp.connect().subscribe(queue, INDIVIDUAL | {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"{name}-dead"})
    client.publish(f"/amq/queue/{name}", b"1")
    client.nack(client.message(), {"requeue": "false"})
    message = dead.message()
    assert (message.body, message["x-first-death-reason"], message.headers.get("x-death")) == (b"1", "rejected", None)


@pytest.mark.parametrize("inherited", [False, True], ids=["own", "inherited"])
def test_prefetch_limits_unacknowledged_messages(stomp, queue, inherited):
    client = stomp.connect().subscribe(f"{queue}-other", {"prefetch-count": 2 if inherited else None})
    client.subscribe(queue, INDIVIDUAL | {"prefetch-count": None if inherited else 2})
    client.publish(queue, b"1", b"2", b"3")
    first, _ = client.take(2)
    other = stomp.connect().subscribe(queue, INDIVIDUAL | {"prefetch-count": 1})
    assert other.bodies(1) == [b"3"]
    client.publish(queue, b"4")
    client.ack(first)
    assert client.bodies(1) == [b"4"]


def test_the_consumer_with_the_highest_priority_is_served(stomp, queue):
    stomp.connect().subscribe(queue)
    client = stomp.connect().subscribe(queue, {"x-priority": 5})
    client.publish(queue, b"1", b"2", b"3")
    assert client.bodies(3) == [b"1", b"2", b"3"]


def test_priority_and_expiration_take_effect(stomp, queue):
    client = stomp.connect()
    for body, headers in [(b"expired", {"expiration": 0}), (b"low", {"priority": 1}), (b"high", {"priority": 3})]:
        client.publish(queue, body, headers=headers | {"x-max-priority": 3})
    assert client.subscribe(queue, {"x-max-priority": 3}).bodies(2) == [b"high", b"low"]


def test_a_delay_header_holds_a_message_back(leveret_stomp, queue):
    client = leveret_stomp.connect().subscribe(queue)
    client.publish(queue, b"later", headers={"x-delay": 3_600_000})
    assert client.drain(queue) == []


def test_pipelined_sends_keep_their_order_and_each_gets_its_receipt(stomp, queue):
    client, numbers = stomp.connect(), [str(number) for number in range(1500)]
    frames = [encode("SEND", {"destination": queue, "persistent": "true", "receipt": number}, number.encode()) for number in numbers]
    client.stream.write(b"".join(frames))
    assert sorted(client.expect("RECEIPT")["receipt-id"] for _ in numbers) == sorted(numbers)
    assert client.subscribe(queue).bodies(len(numbers)) == [number.encode() for number in numbers]


@pytest.mark.parametrize("listener", ["stomp", "web_stomp"])
@pytest.mark.parametrize("last", [b"DISCONNECT\n\n\0", b""], ids=["disconnect", "close"])
def test_sends_before_the_end_of_a_connection_are_not_lost(stomp, queue, listener, last):
    client, bodies = stomp.connect(listener=listener), [b"%d" % number for number in range(200)]
    client.stream.write(b"".join(encode("SEND", {"destination": queue}, body) for body in bodies) + last)
    client.stream.close()
    assert stomp.connect().subscribe(queue).bodies(len(bodies)) == bodies


def test_a_refused_message_gets_an_error_instead_of_its_receipt(stomp, name):
    stomp.node.api("PUT", f"queues/%2F/{name}", {"durable": True, "arguments": {"x-max-length": 1, "x-overflow": "reject-publish"}})
    client = stomp.connect()
    client.publish(f"/amq/queue/{name}", b"1")
    client.send("SEND", {"destination": f"/amq/queue/{name}", "receipt": "full"})
    assert [(frame.command, frame["receipt-id"]) for frame in client.remaining()] == [("ERROR", "full")]


def test_transactions_are_independent_and_take_effect_at_commit(stomp, queue):
    client = stomp.connect().subscribe(queue)
    for transaction in ["a", "b", "c"]:
        client.request("BEGIN", {"transaction": transaction})
    for body in ["a1", "b1", "c1", "a2"]:
        client.send("SEND", {"destination": queue, "transaction": body[0]}, body.encode())
    assert client.drain(queue) == []
    for command, transaction in [("COMMIT", "c"), ("ABORT", "b"), ("COMMIT", "a")]:
        client.request(command, {"transaction": transaction})
    assert client.drain(queue) == [b"c1", b"a1", b"a2"]
    assert client.refused("COMMIT", {"transaction": "a"})["message"] == "Bad transaction"


@pytest.mark.parametrize(
    ("end", "left"), [("COMMIT", []), ("ABORT", [b"1", b"2"]), ("BEGIN", [b"1", b"2"])], ids=["commit", "abort", "begin"]
)
def test_acknowledgements_in_a_transaction_wait_for_commit(stomp, queue, end, left):
    client, transaction = stomp.connect().subscribe(queue, INDIVIDUAL), {"transaction": "t"}
    client.publish(queue, b"1", b"2")
    first, second = client.take(2)
    client.send("BEGIN", transaction)
    client.ack(first, transaction)
    client.nack(second, transaction | {"requeue": "false"})
    client.request(end, transaction)
    assert left_after(client, stomp, queue) == left


def test_a_send_in_a_transaction_gets_its_receipt_after_commit(stomp, queue):
    client = stomp.connect()
    client.send("BEGIN", {"transaction": "t"})
    client.send("SEND", {"destination": queue, "transaction": "t", "receipt": "sent", "reply-to": "/temp-queue/t"})
    client.ping()
    client.send("COMMIT", {"transaction": "t", "receipt": "committed"})
    assert {client.expect("RECEIPT")["receipt-id"] for _ in range(2)} == {"committed", "sent"}
    assert client.subscribe(queue).message()["reply-to"].startswith("/reply-queue/amq.gen-")


def test_a_commit_gets_no_receipt_if_one_of_its_messages_is_refused(stomp, name):
    stomp.node.api("PUT", f"queues/%2F/{name}", {"durable": True, "arguments": {"x-max-length": 1, "x-overflow": "reject-publish"}})
    client, destination = stomp.connect(), f"/amq/queue/{name}"
    client.publish(destination, b"1")
    client.send("BEGIN", {"transaction": "t"})
    client.send("SEND", {"destination": destination, "transaction": "t"})
    assert client.refused("COMMIT", {"transaction": "t", "receipt": "commit"})["receipt-id"] == "commit"


def test_commits_without_receipts_keep_their_order_among_other_frames(stomp, queue):
    client, transaction, frames = stomp.connect(), {"transaction": "t"}, []
    bodies = [b"%d" % number for number in range(300)]
    for number, body in enumerate(bodies):
        if number % 50 == 7:
            frames.append(encode("SEND", {"destination": queue}, body))
        else:
            frames += [
                encode("BEGIN", transaction),
                encode("SEND", {"destination": queue} | transaction, body),
                encode("COMMIT", transaction),
            ]
    client.stream.write(b"".join(frames))
    assert [message.body for message in stomp.connect().subscribe(queue).take(len(bodies))] == bodies


@pytest.mark.parametrize("failure", ["frame", "exchange", "full"])
def test_commits_without_receipts_survive_a_later_failure(leveret_stomp, name, failure):
    leveret_stomp.node.api("PUT", f"queues/%2F/{name}", {"durable": True, "arguments": {"x-max-length": 0, "x-overflow": "reject-publish"}})
    queue, client, transaction = f"/queue/{name}-healthy", leveret_stomp.connect(), {"transaction": "t"}

    def commit(destination):
        return (
            encode("BEGIN", transaction) + encode("SEND", {"destination": destination} | transaction, b"1") + encode("COMMIT", transaction)
        )

    last = {"frame": b"SEND\ncontent-length:1\n\nlong\0", "exchange": commit("/exchange/missing/key"), "full": commit(f"/amq/queue/{name}")}
    client.stream.write(commit(queue) * 20 + last[failure])
    client.expect("ERROR")
    assert leveret_stomp.connect().subscribe(queue).drain(queue) == [b"1"] * 20


def test_nothing_of_a_refused_commit_takes_effect(leveret_stomp, name):
    leveret_stomp.node.api("PUT", f"queues/%2F/{name}", {"durable": True, "arguments": {"x-max-length": 1, "x-overflow": "reject-publish"}})
    full, jobs, transaction = f"/amq/queue/{name}", f"/queue/{name}-jobs", {"transaction": "t"}
    client = leveret_stomp.connect().subscribe(jobs, INDIVIDUAL)
    client.publish(full, b"1")
    client.publish(jobs, b"job")
    client.send("BEGIN", transaction)
    client.ack(client.message(), transaction)
    for destination in jobs, full:
        client.send("SEND", {"destination": destination} | transaction, b"result")
    assert client.refused("COMMIT", transaction | {"receipt": "commit"})["receipt-id"] == "commit"
    reader = leveret_stomp.connect().subscribe(jobs)
    assert (reader.bodies(1), reader.drain(jobs)) == ([b"job"], [])


def test_a_subscriber_that_does_not_read_delays_no_other(leveret_stomp, name):
    topic, body = f"/topic/{name}", b"x" * 500_000
    stalled, client = leveret_stomp.connect().subscribe(topic), leveret_stomp.connect().subscribe(topic)
    for _ in range(24):
        client.publish(topic, body)
        assert client.bodies(1) == [body]
    assert stalled.bodies(24) == [body] * 24
