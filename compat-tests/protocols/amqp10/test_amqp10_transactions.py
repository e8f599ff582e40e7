"""Local transactions of AMQP 1.0, which RabbitMQ does not have."""

import pytest

from amqp10_fixtures import QUEUE_TYPES
from amqp10_types import Composite
from amqp10_wire import ACCEPTED, REJECTED, RELEASED, Coordinator, bodies, ended, message, within

pytest_plugins = ["amqp10_fixtures"]

both_queue_types = pytest.mark.parametrize("kind", QUEUE_TYPES)


@pytest.fixture
def amqp(leveret_amqp):
    return leveret_amqp


@pytest.fixture
def coordinator(amqp):
    return Coordinator(amqp.session)


def send(link, transaction, body, **parts):
    state = link.outcome(link.send(message(body, **parts), state=within(transaction)))
    assert (state.kind, state.txn_id, state.outcome.kind) == ("transactional_state", transaction, "accepted")


def contents(amqp, address):
    return bodies(amqp.connect().session().receiver(address).drain())


def assert_rolled_back(outcome):
    assert (outcome.kind, outcome.error.condition) == ("rejected", "amqp:transaction:rollback")


@both_queue_types
def test_messages_appear_at_the_commit_and_never_after_a_rollback(amqp, coordinator, kind):
    address, kept, dropped = amqp.queue(kind), coordinator.declare(), coordinator.declare()
    link = amqp.session.sender(address)
    for transaction, body in [(kept, b"0"), (dropped, b"dropped"), (kept, b"1")]:
        send(link, transaction, body)
    link.send(message(b"2"), settled=True, state=within(kept))
    assert contents(amqp, address) == []
    assert [coordinator.roll_back(dropped).kind, coordinator.commit(kept).kind] == ["accepted"] * 2
    assert contents(amqp, address) == [b"0", b"1", b"2"]


def test_a_transaction_spans_sessions_and_outlives_a_publishing_link(amqp, coordinator):
    address, transaction, other = amqp.queue(), coordinator.declare(), amqp.session.connection.session()
    send(other.sender(), transaction, bytes(200_000), to=address)
    other.end()
    assert coordinator.commit(transaction).kind == "accepted"
    assert contents(amqp, address) == [bytes(200_000)]


@both_queue_types
@pytest.mark.parametrize("settled", [True, False], ids=["settled", "unsettled"])
def test_a_commit_consumes_and_publishes(amqp, coordinator, kind, settled):
    source, target, transaction = amqp.queue(kind, [b"0", b"1"]), amqp.queue(kind, suffix="out"), coordinator.declare()
    delivery = amqp.session.receiver(source).get().settle(within(transaction, ACCEPTED), settled)
    send(amqp.session.sender(target), transaction, b"result")
    assert coordinator.commit(transaction).kind == "accepted"
    assert settled or amqp.session.expect("disposition", lambda one: not one.role).first == delivery.id
    amqp.session.connection.close()
    assert (contents(amqp, source), contents(amqp, target)) == ([b"1"], [b"result"])


@both_queue_types
def test_a_rollback_requeues_the_settled_deliveries_as_failed(amqp, coordinator, kind):
    link, transaction = amqp.session.receiver(amqp.queue(kind, [b"0", b"1", b"2"])), coordinator.declare()
    first, last = link.take(2)
    amqp.session.dispose(first.id, last.id, within(transaction, ACCEPTED))
    coordinator.roll_back(transaction)
    assert [(one.body, one.header.delivery_count or 0) for one in link.drain()] == [(b"0", 1), (b"1", 1), (b"2", 0)]


def test_a_rollback_leaves_an_unsettled_delivery_with_its_link(amqp, coordinator):
    address, transaction = amqp.queue(bodies=[b"held"]), coordinator.declare()
    delivery = amqp.session.receiver(address).get().settle(within(transaction, ACCEPTED), settled=False)
    coordinator.roll_back(transaction)
    assert contents(amqp, address) == []
    delivery.settle(RELEASED)
    assert amqp.session.receiver(address).get().body == b"held"


@pytest.mark.parametrize("settled", [True, False], ids=["settled", "unsettled"])
@pytest.mark.parametrize(("end", "left"), [("commit", []), ("roll_back", [b"0"])], ids=["commit", "rollback"])
def test_a_settlement_outlives_its_consumers_link(amqp, coordinator, settled, end, left):
    address, transaction = amqp.queue("quorum", [b"0"]), coordinator.declare()
    link = amqp.session.receiver(address)
    link.get().settle(within(transaction, ACCEPTED), settled)
    link.detach()
    assert getattr(coordinator, end)(transaction).kind == "accepted"
    assert contents(amqp, address) == left


def test_a_commit_does_not_succeed_without_its_settlements(amqp, coordinator):
    address, transaction, other = amqp.queue("quorum", [b"0"]), coordinator.declare(), amqp.session.connection.session()
    other.receiver(address).get().settle(within(transaction, ACCEPTED))
    other.end()
    assert (coordinator.commit(transaction).kind, contents(amqp, address)) in [("accepted", []), ("rejected", [b"0"])]


def test_every_outcome_can_be_part_of_a_transaction(amqp, coordinator):
    dead, transaction = amqp.queue(suffix="dead"), coordinator.declare()
    address = amqp.queue("quorum", [b"0", b"1", b"2"], dead_letter_exchange="", dead_letter_routing_key=f"{amqp.name}dead")
    for delivery, state in zip(amqp.session.receiver(address).take(3), [ACCEPTED, RELEASED, REJECTED], strict=True):
        delivery.settle(within(transaction, state))
    coordinator.commit(transaction)
    assert (contents(amqp, address), amqp.session.receiver(dead).get().body) == ([b"1"], b"2")


@pytest.mark.parametrize("way", ["detach", "end", "close", "drop"])
def test_leaving_rolls_back(amqp, coordinator, way):
    address, transaction, connection = amqp.queue(bodies=[b"input"]), coordinator.declare(), amqp.session.connection
    amqp.session.receiver(address).get().settle(within(transaction, ACCEPTED))
    send(amqp.session.sender(address), transaction, b"output")
    {"detach": coordinator.link.detach, "end": amqp.session.end, "close": connection.close, "drop": connection.stream.close}[way]()
    link = amqp.connect().session().receiver(address)
    assert bodies([link.get(), *link.drain()]) == [b"input"]


def test_a_refused_message_fails_the_commit_and_requeues_its_input(amqp, coordinator):
    source, full = amqp.queue(bodies=[b"input"]), amqp.queue(bodies=[b"0"], suffix="full", max_length=1, overflow="reject-publish")
    link, transaction = amqp.session.receiver(source), coordinator.declare()
    link.get().settle(within(transaction, ACCEPTED))
    other = amqp.queue(suffix="other")
    for address in other, full:
        send(amqp.session.sender(address), transaction, b"output")
    assert_rolled_back(coordinator.commit(transaction))
    assert (link.get().body, contents(amqp, other)) == (b"input", [])
    assert coordinator.commit(coordinator.declare()).kind == "accepted"


def test_a_commit_fails_if_the_queue_of_a_message_was_deleted(amqp, coordinator):
    address, transaction = amqp.queue(), coordinator.declare()
    send(amqp.session.sender(address), transaction, b"lost")
    amqp.management.request("DELETE", address)
    assert_rolled_back(coordinator.commit(transaction))


@pytest.mark.parametrize("parts", [{"to": "/exchanges/missing/key"}, {"to": "/exchanges/amq.fanout", "user_id": b"other"}], ids=str)
def test_a_commit_fails_if_a_message_may_not_be_published(amqp, coordinator, parts):
    transaction = coordinator.declare()
    send(amqp.session.sender(), transaction, b"", **parts)
    assert_rolled_back(coordinator.commit(transaction))


def test_a_transaction_cannot_bypass_permissions(amqp):
    address, session = amqp.queue(), amqp.user(write="^$")
    coordinator = Coordinator(session)
    transaction = coordinator.declare()
    send(session.sender(), transaction, b"forbidden", to=address)
    assert_rolled_back(coordinator.commit(transaction))
    assert contents(amqp, address) == []


def test_a_transaction_of_many_messages_keeps_their_order(amqp, coordinator):
    address, transaction, expected = amqp.queue("quorum"), coordinator.declare(), [b"%d" % number for number in range(500)]
    link = amqp.session.sender(address)
    for body in expected:
        link.send(message(body), settled=True, state=within(transaction))
    assert coordinator.commit(transaction).kind == "accepted"
    assert bodies(amqp.session.receiver(address).drain(1000)) == expected


def test_a_coordinators_credit_is_renewed(coordinator):
    assert {coordinator.commit(coordinator.declare()).kind for _ in range(20)} == {"accepted"}


def test_an_unknown_or_finished_transaction_is_refused(amqp, coordinator):
    coordinator.commit(finished := coordinator.declare())
    for transaction in [finished, b"unknown"]:
        assert coordinator.commit(transaction).error.condition == "amqp:transaction:unknown-id"
    link = amqp.session.sender(amqp.queue())
    with ended("detach", "transaction:unknown-id"):
        send(link, finished, b"late")


def test_a_settlement_in_an_unknown_transaction_loses_no_message(amqp):
    address = amqp.queue(bodies=[b"kept"])
    amqp.session.receiver(address).get().settle(within(b"unknown", ACCEPTED))
    with ended("end", "transaction:unknown-id"):
        amqp.session.expect()
    assert amqp.connect().session().receiver(address).get().body == b"kept"


def test_a_coordinator_refuses_distributed_transactions_and_other_messages(coordinator):
    assert coordinator.request("declare", global_id=b"xa").error.condition == "amqp:not-implemented"
    with ended("detach", "decode-error"):
        coordinator.link.publish(Composite("accepted"))
