"""Transfers that arrive in one read take a faster path, which must give the same results."""

import contextlib

import pytest

from amqp10_wire import SERIAL, UNSETTLED, Coordinator, bodies, ended, message, within

pytest_plugins = ["amqp10_fixtures"]

TEN = [b"%d" % number for number in range(10)]


@contextlib.contextmanager
def one_write(session):
    stream, frames = session.connection.stream, []
    stream.write = frames.append
    yield
    del stream.write
    stream.write(b"".join(frames))


def outcomes(link, messages):
    with one_write(link.session):
        numbers = [link.send(one) for one in messages]
    return [link.outcome(number).kind for number in numbers]


def contents(amqp, address):
    return amqp.connect().session().receiver(address).drain()


def test_messages_keep_their_order_and_their_own_properties_while_the_ids_wrap(leveret_amqp):
    address, session = leveret_amqp.queue("quorum"), leveret_amqp.connect().session(first_id=SERIAL - 5)
    varied = [message(b"a", message_id="1"), message(b"a", message_id="2"), message("text"), message(b"b", reply_to="r"), message(b"")]
    sent = [*map(message, TEN), *varied, message(b"c") + message(b"d"), *map(message, TEN)]
    assert outcomes(session.sender(address), sent) == ["accepted"] * len(sent)
    assert [one.bare for one in contents(leveret_amqp, address)] == sent
    assert session.echo().next_incoming_id == len(sent) - 5


def test_each_link_and_session_keeps_its_own_queue(leveret_amqp):
    addresses, first = [leveret_amqp.queue(suffix=suffix) for suffix in "abc"], leveret_amqp.session
    links = [session.sender(address) for session, address in zip([first, first, first.connection.session()], addresses, strict=True)]
    with one_write(first):
        sent = [(link, link.send(message(body))) for half in [TEN[:5], TEN[5:]] for link in links for body in half]
    assert {link.outcome(number).kind for link, number in sent} == {"accepted"}
    assert [bodies(contents(leveret_amqp, address)) for address in addresses] == [TEN] * 3


def test_a_full_queue_rejects_only_the_messages_beyond_its_limit(leveret_amqp):
    link = leveret_amqp.session.sender(leveret_amqp.queue(max_length=4, overflow="reject-publish"))
    assert outcomes(link, map(message, TEN)) == ["accepted"] * 4 + ["rejected"] * 6


def test_unroutable_messages_are_released_although_another_link_has_a_route(leveret_amqp):
    routed, unrouted = [leveret_amqp.session.sender(address) for address in [leveret_amqp.queue(), "/exchanges/amq.direct/nowhere"]]
    assert outcomes(routed, map(message, TEN)) + outcomes(unrouted, map(message, TEN)) == ["accepted"] * 10 + ["released"] * 10


def test_a_delay_and_a_transaction_hold_back_their_messages(leveret_amqp):
    address, session = leveret_amqp.queue("quorum"), leveret_amqp.session
    link, transaction = session.sender(address), Coordinator(session).declare()
    with one_write(session):
        link.send(message(b"0"))
        link.send(message(b"delayed", annotations={"x-delay": 3_600_000}))
        link.send(message(b"1"), settled=True)
        link.send(message(b"uncommitted"), state=within(transaction))
        last = link.send(message(b"2"))
    assert (link.outcome(last).kind, bodies(contents(leveret_amqp, address))) == ("accepted", TEN[:3])


@pytest.mark.parametrize(
    ("invalid", "fields", "condition"),
    [
        (message(b"x", user_id=b"another"), {}, "unauthorized-access"),
        (b"\xff", {}, "decode-error"),
        (message(b"x"), {"settled": True}, "invalid-field"),
        (message(b"x"), {"message_format": 1}, "not-implemented"),
    ],
    ids=["user", "malformed", "settled", "format"],
)
def test_an_invalid_transfer_ends_the_burst(leveret_amqp, invalid, fields, condition):
    address, session = leveret_amqp.queue(), leveret_amqp.session
    link = session.sender(address, mode=UNSETTLED)
    with one_write(session):
        for body in TEN:
            link.send(invalid, **fields) if body == b"5" else link.send(message(body))
    with ended("detach", condition):
        link.expect()
    assert bodies(contents(leveret_amqp, address)) == TEN[:5]
