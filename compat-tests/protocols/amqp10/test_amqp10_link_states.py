"""The features of AMQP 1.0 that RabbitMQ has from 4.3 on."""

import time

from amqp10_types import Symbol, Timestamp
from amqp10_wire import ACCEPTED, Coordinator, message, modified, within

pytest_plugins = ["amqp10_fixtures"]


def test_a_rejection_names_the_full_queue(leveret_amqp):
    link = leveret_amqp.session.sender(leveret_amqp.queue(bodies=[b"1"], max_length=1, overflow="reject-publish"))
    assert link.outcome(link.send(message())).error.info == {"queue": leveret_amqp.name, "reason": "maxlen"}


def test_a_delivery_time_holds_a_requeued_message_back(leveret_amqp):
    link, now = leveret_amqp.session.receiver(leveret_amqp.queue("quorum", [b"late", b"soon"])), time.time()
    for delivery, delay in zip(link.take(2), [3600, 1], strict=True):
        delivery.settle(modified(annotations={Symbol("x-opt-delivery-time"): Timestamp(int((now + delay) * 1000))}))
    assert link.get().body == b"soon" and time.time() > now + 0.9
    assert link.drain() == []


def test_a_single_active_consumer_is_told_of_its_turn(leveret_amqp):
    address = leveret_amqp.queue("quorum", single_active_consumer=True)
    first, second = [leveret_amqp.session.receiver(address, credit=1) for _ in range(2)]
    assert [link.expect("flow").properties for link in [first, second]] == [{"rabbitmq:active": True}, {"rabbitmq:active": False}]
    first.detach()
    assert second.expect("flow").properties == {"rabbitmq:active": True}


def test_a_timeout_releases_the_delivery_and_the_link_resumes_when_the_client_settles(leveret_amqp):
    session = leveret_amqp.session
    link = session.receiver(leveret_amqp.queue("quorum", [b"slow"]), properties={Symbol("rabbitmq:consumer-timeout"): 1000})
    delivery = link.get()
    released = session.expect("disposition", lambda one: not one.role)
    assert released.state.kind == "released" and not released.settled
    assert link.drain() == []
    delivery.settle()
    assert link.get().body == b"slow"


def test_a_transaction_that_accepts_a_timed_out_delivery_is_rolled_back(leveret_amqp):
    session = leveret_amqp.session
    link = session.receiver(leveret_amqp.queue("quorum", [b"slow"]), properties={Symbol("rabbitmq:consumer-timeout"): 1000})
    coordinator, delivery = Coordinator(session), link.get()
    session.expect("disposition", lambda one: not one.role)
    delivery.settle(within(transaction := coordinator.declare(), ACCEPTED))
    assert coordinator.commit(transaction).kind == "rejected"
