"""Sessions, credit, windows and transfers of AMQP 1.0."""

import os

import pytest

from amqp10_fixtures import QUEUE_TYPES
from amqp10_types import Composite, Described, Int
from amqp10_wire import MARKER, SERIAL, SETTLED, UNSETTLED, bodies, ended, message

pytest_plugins = ["amqp10_fixtures"]

FIVE = [b"0", b"1", b"2", b"3", b"4"]
every_queue_type = pytest.mark.parametrize("kind", [*QUEUE_TYPES, "stream"])


def consumer(amqp, kind, contents=FIVE, session=None, **options):
    source = {"filter": {"offset": Described("rabbitmq:stream-offset-spec", "first")}} if kind == "stream" else None
    return (session or amqp.session).receiver(amqp.queue(kind, contents), source, **options)


def test_begin_and_attach_answer_with_the_clients_numbers(amqp):
    connection = amqp.connect()
    connection.sessions |= dict.fromkeys(range(7))
    session = connection.session()
    assert (session.begun.remote_channel, session.begun.handle_max, session.begun.outgoing_window) == (7, 255, SERIAL - 1)
    link = session.sender(amqp.queue(), handle=200, name="orders", initial_delivery_count=9)
    assert (link.attached.name, link.attached.role, link.attached.max_message_size) == ("orders", True, 16 * 2**20)
    assert link.granted.delivery_count == 9 and link.granted.link_credit >= 170


def test_the_answering_source_names_its_outcomes(amqp):
    source = consumer(amqp, "classic", []).attached.source
    assert source.default_outcome.kind == "released"
    assert sorted(source.outcomes) == [f"amqp:{name}:list" for name in ["accepted", "modified", "rejected", "released"]]


@pytest.mark.parametrize(("kind", "mode"), [("classic", "move"), ("stream", "copy")])
def test_the_answering_source_names_its_distribution_mode(amqp, kind, mode):
    assert consumer(amqp, kind, []).attached.source.distribution_mode == mode


def test_a_browser_is_refused_by_a_queue(amqp):
    with ended("detach", "not-implemented"):
        amqp.session.receiver(amqp.queue(), {"distribution_mode": "copy"}, SETTLED)


@every_queue_type
def test_a_consumer_gets_as_many_messages_as_it_has_credit_and_settling_returns_none(amqp, kind):
    link = consumer(amqp, kind)
    assert [one.settle().body for one in link.take(2)] == FIVE[:2]
    link.session.flow(handle=link.handle, delivery_count=0, link_credit=2, echo=True)
    assert link.until_flow() == []
    assert (link.state.delivery_count, link.state.link_credit) == (2, 0)
    assert bodies(link.take(3)) == FIVE[2:]


@every_queue_type
def test_credit_is_counted_from_the_delivery_count_of_the_flow(amqp, kind):
    link = consumer(amqp, kind)
    link.take(2)
    assert bodies(link.flow(3, delivery_count=0, drain=True).until_flow()) == [b"2"]
    assert link.flow(1, delivery_count=0, echo=True).until_flow() == []
    assert (link.state.delivery_count, link.state.link_credit) == (3, 0)


@every_queue_type
def test_credit_can_be_taken_back(amqp, kind):
    link = consumer(amqp, kind, [], credit=100)
    assert link.flow(1, echo=True).until_flow() == []
    amqp.queue(kind, FIVE)
    assert link.receive().body == b"0"
    assert link.flow(0, echo=True).until_flow() == []
    assert bodies(link.take(4)) == FIVE[1:]


@pytest.mark.parametrize("kind", QUEUE_TYPES)
def test_a_paused_consumer_leaves_the_messages_to_others(amqp, kind):
    paused = consumer(amqp, kind, [], credit=100)
    assert paused.flow(0, echo=True).until_flow() == []
    deliveries = consumer(amqp, kind).take(5)
    assert [(one.body, one.header.first_acquirer) for one in deliveries] == [(body, True) for body in FIVE]


@pytest.mark.parametrize("kind", QUEUE_TYPES)
def test_a_consumer_takes_no_more_from_the_queue_than_its_credit(amqp, kind):
    consumer(amqp, kind).take(2)
    assert bodies(consumer(amqp, kind, []).drain()) == FIVE[2:]


@every_queue_type
@pytest.mark.parametrize("credit", [0, 3, 5, 8])
def test_drain_sends_the_available_messages_and_uses_up_the_credit(amqp, kind, credit):
    link = consumer(amqp, kind)
    assert bodies(link.drain(credit)) == FIVE[:credit]
    assert (link.state.delivery_count, link.state.link_credit, link.state.drain) == (credit, 0, True)
    amqp.queue(kind, [MARKER])
    assert link.flow(0, echo=True).until_flow() == []
    assert bodies(link.until_marker()) == FIVE[credit:]


@every_queue_type
def test_drain_of_an_empty_queue_is_answered_each_time(amqp, kind):
    link = consumer(amqp, kind, [])
    for count in [10, 20, 30]:
        assert (link.drain(10), link.count) == ([], count)


@every_queue_type
def test_drain_sends_a_whole_backlog(amqp, kind):
    contents = [b"%1000d" % number for number in range(150)]
    for _ in range(7):
        amqp.queue(kind, contents)
    link = consumer(amqp, kind, contents)
    assert bodies(link.drain(5000)) == contents * 8


@pytest.mark.parametrize("kind", QUEUE_TYPES)
def test_drain_and_echo_report_the_ready_messages(amqp, kind):
    link = consumer(amqp, kind)
    assert (link.flow(0, echo=True).until_flow(), link.state.available) == ([], 5)
    assert (len(link.drain(2)), link.state.available) == (2, 3)


@every_queue_type
def test_a_consumers_delivery_count_wraps(amqp, kind):
    link = consumer(amqp, kind, [])
    for credit in [2**31 - 1, 2**31 - 1]:
        assert link.drain(credit) == []
    amqp.queue(kind, FIVE)
    assert bodies(link.take(5)) == FIVE
    assert (link.drain(1), link.count) == ([], 4)


@every_queue_type
def test_the_largest_credit_works(amqp, kind):
    assert bodies(consumer(amqp, kind).drain(SERIAL - 1)) == FIVE


def test_a_session_and_a_publishing_link_answer_echo(amqp):
    link = amqp.session.sender(amqp.queue())
    link.publish()
    assert amqp.session.echo().next_incoming_id == 1
    link.flow(0, delivery_count=1, echo=True)
    assert link.expect("flow").delivery_count == 1


@every_queue_type
def test_deliveries_and_the_answer_to_drain_wait_for_the_sessions_window(amqp, kind):
    session = amqp.connect().session(window=2)
    link = consumer(amqp, kind, session=session).flow(10, drain=True)
    assert bodies([link.receive(), link.receive()]) == FIVE[:2]
    assert session.sender("/exchanges/amq.direct/nowhere").publish() == "released"
    session.flow(window=3)
    assert bodies(link.until_flow()) == FIVE[2:]
    assert link.count == 10


def test_a_settled_delivery_that_waits_for_the_window_does_not_return_to_its_queue(amqp):
    address = amqp.queue(bodies=FIVE[:3], visibility_timeout=1000)
    stalled = amqp.connect().session(window=1).receiver(address, mode=SETTLED).flow(2)
    assert stalled.receive().body == b"0"
    # This lease begins later, so the other one would have ended first.
    other = amqp.session.receiver(address).flow(2)
    assert bodies([other.receive(), other.receive()]) == [b"2", b"2"]


def test_a_window_of_one_frame_paces_a_large_delivery(amqp):
    body, session = os.urandom(3000), amqp.connect(max_frame_size=512).session(window=0)
    link, frames = consumer(amqp, "classic", [body], session, credit=1), []
    while not frames or frames[-1].more:
        session.flow(window=1)
        frames.append(link.expect("transfer"))
    assert b"".join(one.payload for one in frames).endswith(body)


def test_a_shut_window_does_not_hold_up_other_sessions(amqp):
    connection = amqp.connect()
    consumer(amqp, "classic", session=connection.session(window=0), credit=5)
    assert connection.session().receiver(amqp.queue(bodies=[b"other"], suffix="2")).get().body == b"other"


def test_a_link_can_be_detached_while_the_window_is_shut_within_a_delivery(amqp):
    session = amqp.connect(max_frame_size=512).session(window=1)
    link = consumer(amqp, "classic", [bytes(3000)], session, credit=1)
    link.expect("transfer")
    link.detach()
    assert consumer(amqp, "classic", []).get().body == bytes(3000)


def test_a_link_can_be_attached_while_the_window_is_shut_within_a_delivery(amqp):
    session = amqp.connect(max_frame_size=512).session(window=1)
    consumer(amqp, "classic", [bytes(3000)], session, credit=1).expect("transfer")
    assert session.sender(amqp.queue()).publish() == "accepted"


@every_queue_type
def test_a_message_of_many_frames_arrives_whole(amqp, kind):
    body, link = os.urandom(300_000), consumer(amqp, kind, [], amqp.connect(max_frame_size=4096).session())
    sender = amqp.session.sender(amqp.queue(kind))
    assert sender.outcome(sender.send(message(body), part=7001)).kind == "accepted"
    assert link.get().body == body


def test_the_frames_of_two_links_may_alternate_and_the_last_may_be_empty(amqp):
    links = {body: amqp.session.sender(amqp.queue()) for body in [b"first", b"second"]}
    numbers = [link.start(message(body)[:5], more=True) for body, link in links.items()]
    for body, link in links.items():
        link.transfer(message(body)[5:], more=True)
    for link in links.values():
        link.transfer(b"")
    assert [amqp.session.outcome(number).kind for number in numbers] == ["accepted"] * 2
    assert bodies(consumer(amqp, "classic", []).drain()) == list(links)


def test_an_aborted_delivery_is_discarded(amqp):
    link = amqp.session.sender(amqp.queue())
    link.start(message(b"aborted"), more=True)
    link.transfer(b"", aborted=True)
    link.start(message(b"aborted at once"), aborted=True)
    assert link.publish(b"whole") == "accepted"
    assert bodies(consumer(amqp, "classic", []).drain()) == [b"whole"]


def test_a_publishers_ids_and_delivery_count_wrap(amqp):
    link = amqp.connect().session(first_id=SERIAL - 2).sender(amqp.queue(), initial_delivery_count=SERIAL - 3)
    link.fill(map(message, FIVE))
    assert bodies(consumer(amqp, "classic", []).take(5)) == FIVE


def test_a_publishers_credit_and_window_are_renewed(amqp):
    link, encoded = amqp.session.sender("/exchanges/amq.direct/nowhere", mode=SETTLED), message()
    credit, window = link.granted.link_credit, amqp.session.begun.incoming_window
    for _ in range(credit):
        link.start(encoded[:2], settled=True, more=True)
        link.transfer(encoded[2:])
    link.session.expect("flow", lambda one: one.handle == link.handle and one.delivery_count + one.link_credit > credit)
    assert (state := amqp.session.echo()).next_incoming_id + state.incoming_window > window


@pytest.mark.parametrize("kind", QUEUE_TYPES)
def test_settled_deliveries_are_not_requeued(amqp, kind):
    link = amqp.session.sender(amqp.queue(kind), mode=SETTLED)
    for body in FIVE:
        link.send(message(body), settled=True)
    receiver = consumer(amqp, kind, [], mode=SETTLED)
    assert [(one.body, one.settled) for one in receiver.take(2)] == [(b"0", True), (b"1", True)]
    receiver.detach()
    assert bodies(consumer(amqp, kind, []).take(3)) == FIVE[2:]


@pytest.mark.parametrize("kind", QUEUE_TYPES)
@pytest.mark.parametrize("way", ["detach", "end", "close"])
def test_messages_that_were_sent_just_before_leaving_are_stored(amqp, kind, way):
    link = amqp.session.sender(amqp.queue(kind), mode=SETTLED)
    for body in FIVE:
        link.send(message(body), settled=True)
    {"detach": link.detach, "end": link.session.end, "close": link.session.connection.close}[way]()
    assert bodies(consumer(amqp, kind, [], amqp.connect().session()).take(5)) == FIVE


@pytest.mark.parametrize("mode", [UNSETTLED, SETTLED])
def test_a_transfer_against_the_settle_mode_detaches_the_link(amqp, mode):
    link = amqp.session.sender(amqp.queue(), mode=mode)
    link.send(message(), settled=mode == UNSETTLED)
    with ended("detach", "invalid-field"):
        link.expect()


def test_deliveries_have_format_0_and_distinct_tags(amqp):
    frames = [one.frames[0] for one in consumer(amqp, "classic").take(5)]
    assert len({one.delivery_tag for one in frames}) == 5
    assert [(one.delivery_id, one.message_format) for one in frames] == [(number, 0) for number in range(5)]


@pytest.mark.parametrize("kind", QUEUE_TYPES)
def test_the_consumer_with_the_higher_priority_is_served_while_it_has_credit(amqp, kind):
    low, high = [consumer(amqp, kind, [], properties={"rabbitmq:priority": Int(priority)}) for priority in [0, 5]]
    low.flow(10, echo=True).until_flow()
    high.flow(3, echo=True).until_flow()
    amqp.queue(kind, FIVE)
    assert bodies(link.receive() for link in [high, high, high, low, low]) == FIVE


@pytest.mark.parametrize("kind", QUEUE_TYPES)
def test_a_waiting_single_active_consumer_can_drain_and_takes_over_with_its_credit(amqp, kind):
    address = amqp.queue(kind, FIVE, single_active_consumer=True)
    active, waiting = amqp.session.receiver(address), amqp.session.receiver(address)
    active.get().settle()
    assert waiting.drain() == []
    assert waiting.flow(2, echo=True).until_flow() == []
    active.detach()
    assert bodies([waiting.receive(), waiting.receive()]) == FIVE[1:3]


def test_handles_and_channels_can_be_used_again(amqp):
    address, connection = amqp.queue(bodies=FIVE), amqp.connect()
    for pair in [FIVE[:2], FIVE[2:4]]:
        session = connection.session()
        for body in pair:
            link = session.receiver(address, handle=0)
            assert link.get().settle().body == body
            link.detach()
        session.end()


def test_frames_that_follow_an_attach_need_not_wait_for_its_answer(amqp):
    address, session = amqp.queue(bodies=[b"early"]), amqp.session
    session.send("attach", name="early", handle=0, role=True, source=Composite("source", address=address))
    session.flow(handle=0, link_credit=1)
    assert session.expect("transfer").payload.endswith(b"early")
