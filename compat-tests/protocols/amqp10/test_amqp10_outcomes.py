"""The outcomes that publishers get and that consumers give, and dead letters."""

import pytest

from amqp10_fixtures import QUEUE_TYPES
from amqp10_types import Array, Composite, Described, Symbol, Timestamp, typed
from amqp10_wire import ACCEPTED, REJECTED, RELEASED, SETTLED, bodies, message, modified

pytest_plugins = ["amqp10_fixtures"]

both_queue_types = pytest.mark.parametrize("kind", QUEUE_TYPES)


def history(delivery):
    return bool(delivery.header.first_acquirer), delivery.header.delivery_count or 0


def with_dead_letters(amqp, kind, contents=(), **arguments):
    """Returns the address of a queue, and a consumer of its dead letters."""
    dead = amqp.session.receiver(amqp.queue(kind, suffix="dead"))
    return amqp.queue(kind, contents, dead_letter_exchange="", dead_letter_routing_key=f"{amqp.name}dead", **arguments), dead


def test_an_unroutable_message_is_released_between_accepted_ones(amqp):
    link, targets = amqp.session.sender(), [amqp.queue(), "/exchanges/amq.direct/nowhere"] * 3
    numbers = [link.send(message(to=to)) for to in targets]
    assert [link.outcome(number).kind for number in numbers] == ["accepted", "released"] * 3


@both_queue_types
def test_a_full_queue_rejects_and_the_link_stays(amqp, kind):
    address = amqp.queue(kind, max_length=1, overflow="reject-publish")
    link = amqp.session.sender(address)
    assert [link.publish() for _ in range(4)][::3] == ["accepted", "rejected"]
    amqp.management.request("DELETE", f"{address}/messages")
    amqp.wait_for(lambda: link.publish() == "accepted", "the queue to have room")


@pytest.mark.parametrize(
    ("to", "condition"),
    [(None, "precondition-failed"), ("/exchanges/a/b/c", "precondition-failed"), ("/exchanges/missing/key", "not-found")],
    ids=["absent", "malformed", "unknown"],
)
class TestABadToAddress:
    def test_rejects_an_unsettled_message(self, amqp, to, condition):
        link = amqp.session.sender()
        outcome = link.outcome(link.send(message(to=to)))
        assert (outcome.kind, outcome.error.condition) == ("rejected", f"amqp:{condition}")
        assert link.publish(to=amqp.queue()) == "accepted"

    def test_detaches_the_link_of_a_settled_message_and_names_its_tag(self, amqp, to, condition):
        link = amqp.session.sender(mode=SETTLED)
        link.send(message(to=to), settled=True, delivery_tag=b"tag")
        error = link.expect("detach").error
        assert (error.condition, error.info) == (f"amqp:{condition}", {"delivery-tag": b"tag"})


def test_a_message_to_a_missing_queue_is_released_and_the_anonymous_link_stays(amqp):
    link = amqp.session.sender()
    assert [link.publish(to=to) for to in ["/queues/missing", amqp.queue()]] == ["released", "accepted"]


@both_queue_types
@pytest.mark.parametrize("state", [ACCEPTED, REJECTED, modified(undeliverable=True)], ids=["accepted", "rejected", "undeliverable"])
def test_a_final_outcome_removes_the_message(amqp, kind, state):
    address = amqp.queue(kind, [b"first", b"second"])
    link = amqp.session.receiver(address)
    link.get().settle(state)
    link.detach()
    assert bodies(amqp.session.receiver(address).drain()) == [b"second"]


@both_queue_types
@pytest.mark.parametrize(
    ("state", "step"), [(RELEASED, 0), (modified(), 0), (modified(failed=True), 1)], ids=["released", "modified", "failed"]
)
def test_only_a_failed_delivery_raises_the_delivery_count(amqp, kind, state, step):
    link = amqp.session.receiver(amqp.queue(kind, [b"again"]))
    assert [history(link.get().settle(state)) for _ in range(3)] == [(True, 0), (False, step), (False, 2 * step)]


@both_queue_types
@pytest.mark.parametrize("way", ["detach", "end", "close", "drop"])
def test_leaving_requeues_the_unsettled_messages_in_order(amqp, kind, way):
    address, connection = amqp.queue(kind, [b"0", b"1", b"2", b"3"]), amqp.connect()
    link = connection.session().receiver(address)
    link.take(3)[1].settle()
    {"detach": link.detach, "end": link.session.end, "close": connection.close, "drop": connection.stream.close}[way]()
    amqp.wait_for(lambda: amqp.management.request("GET", address)[1]["message_count"] == 3, "the messages to be requeued")
    deliveries = amqp.session.receiver(address).take(3)
    assert [(one.body, history(one)[0]) for one in deliveries] == [(b"0", False), (b"2", False), (b"3", True)]


@pytest.mark.parametrize(("way", "count"), [("detach", 0), ("end", 1), ("close", 1)])
def test_only_an_ended_session_counts_as_a_failed_delivery(amqp, way, count):
    address, connection = amqp.queue("quorum", [b"again"]), amqp.connect()
    link = connection.session().receiver(address)
    link.get()
    {"detach": link.detach, "end": link.session.end, "close": connection.close}[way]()
    assert history(amqp.session.receiver(address).get()) == (False, count)


def test_a_range_spans_links_and_ignores_unknown_ids(amqp):
    addresses = [amqp.queue(kind, [b"0", b"1", b"2"], suffix=kind) for kind in QUEUE_TYPES]
    links = [amqp.session.receiver(address) for address in addresses]
    ids = [link.get().id for link in links * 3]
    amqp.session.dispose(ids[2], ids[-1] + 1000)
    amqp.session.dispose(ids[-1] + 2000)
    amqp.session.end()
    session = amqp.connect().session()
    for address in addresses:
        link = session.receiver(address)
        assert bodies([link.get(), *link.drain()]) == [b"0"]


@both_queue_types
def test_an_unsettled_disposition_is_applied_and_answered_as_settled(amqp, kind):
    link = amqp.session.receiver(amqp.queue(kind, [b"0", b"1"]))
    for delivery, state in zip(link.take(2), [ACCEPTED, RELEASED], strict=True):
        delivery.settle(state, settled=False)
        answer = amqp.session.expect("disposition")
        assert (answer.role, answer.first, answer.settled, answer.state.kind) == (False, delivery.id, True, state.kind)
    assert link.get().body == b"1"


def test_a_consumer_can_ask_to_settle_second(amqp):
    link = amqp.session.receiver(amqp.queue("quorum", [b"once"]), rcv_settle_mode=1)
    assert link.attached.rcv_settle_mode == 1
    link.get().settle(settled=False)
    assert amqp.session.expect("disposition").settled


def test_a_delivery_that_is_settled_without_an_outcome_is_released(amqp):
    link = amqp.session.receiver(amqp.queue(bodies=[b"again"]))
    link.get().settle(None)
    assert history(link.get()) == (False, 0)


def test_a_stream_ignores_outcomes(amqp):
    source = {"filter": {"offset": Described("rabbitmq:stream-offset-spec", "first")}}
    link = amqp.session.receiver(amqp.queue("stream", [b"0", b"1", b"2", b"3"]), source)
    assert [link.get().settle(state).body for state in [RELEASED, REJECTED, modified(True), ACCEPTED]] == [b"0", b"1", b"2", b"3"]
    assert link.drain() == []


@both_queue_types
def test_a_rejected_message_becomes_a_dead_letter_with_its_history(amqp, kind):
    address, dead = with_dead_letters(amqp, kind)
    bare = message(b"poison", application={"tenant": "a"}, message_id="m1")
    amqp.session.sender(address).publish(b"poison", header={"ttl": 600_000}, application={"tenant": "a"}, message_id="m1")
    amqp.session.receiver(address).get().settle(REJECTED)
    letter = dead.get()
    assert (letter.bare, letter.header.ttl, history(letter)[0]) == (bare, None, False)
    [death] = deaths = letter.annotations.pop("x-opt-deaths")
    assert type(deaths) is Array and {type(key) for key in death} == {Symbol}
    assert [type(death.pop(key)) for key in ["first-time", "last-time"]] == [Timestamp] * 2
    assert typed(death) == {
        "queue": ("str", amqp.name),
        "reason": ("Symbol", "rejected"),
        "count": ("ULong", 1),
        "exchange": ("str", ""),
        "routing-keys": ("Array", [amqp.name]),
        "ttl": ("UInt", 600_000),
    }
    summary = {"queue": amqp.name, "reason": "rejected", "exchange": ""}
    expected = {f"x-{end}-death-{key}": value for end in ["first", "last"] for key, value in summary.items()}
    letter.annotations.pop("x-delivery-count", None)
    assert letter.annotations == expected | {"x-exchange": "", "x-routing-key": f"{amqp.name}dead"}


@pytest.mark.parametrize("state", [REJECTED, modified(True, True)], ids=["rejected", "undeliverable"])
def test_a_dead_letters_delivery_count_starts_again(amqp, state):
    address, dead = with_dead_letters(amqp, "quorum", [b"poison"])
    amqp.session.receiver(address).get().settle(state)
    assert history(dead.get()) == (False, 0)


@both_queue_types
def test_the_headers_ttl_expires_a_message_and_absolute_expiry_time_does_not(amqp, kind):
    address, dead = with_dead_letters(amqp, kind)
    amqp.session.sender(address).fill([message(b"short", {"ttl": 1}), message(b"kept", absolute_expiry_time=1)])
    letter = dead.get()
    assert (letter.body, letter.annotations["x-first-death-reason"]) == (b"short", "expired")
    assert amqp.session.receiver(address).get().body == b"kept"


def test_repeated_deaths_are_counted_latest_first(amqp):
    retry = amqp.queue(suffix="retry", message_ttl=0, dead_letter_exchange="", dead_letter_routing_key=amqp.name)
    link = amqp.session.receiver(amqp.queue(bodies=[b"x"], dead_letter_exchange="", dead_letter_routing_key=retry.split("/")[-1]))
    for _ in range(2):
        link.get().settle(REJECTED)
    assert [(death["reason"], death["count"]) for death in link.get().annotations["x-opt-deaths"]] == [("expired", 2), ("rejected", 2)]


def test_failed_deliveries_reach_the_delivery_limit(amqp):
    address, dead = with_dead_letters(amqp, "quorum", [b"poison"], delivery_limit=2)
    link = amqp.session.receiver(address)
    for _ in range(3):
        link.get().settle(modified(failed=True))
    assert dead.get().annotations["x-first-death-reason"] == "delivery_limit"


def test_the_annotations_of_modified_are_merged_for_later_deliveries(amqp):
    address = amqp.queue("quorum")
    amqp.session.sender(address).publish(b"again", annotations={"x-kept": 1, "x-replaced": 1})
    link = amqp.session.receiver(address)
    link.get().settle(modified(annotations={"x-replaced": 2, "x-added": "first"}))
    link.get().settle(modified(annotations={"x-added": "second"}))
    link.get().settle(RELEASED)
    expected = {"x-kept": 1, "x-replaced": 2, "x-added": "second"}
    assert typed(link.get().annotations).items() >= typed(expected).items()


def test_the_annotations_of_modified_reach_the_dead_letter(amqp):
    address, dead = with_dead_letters(amqp, "quorum", [b"poison"])
    link = amqp.session.receiver(address)
    link.get().settle(modified(annotations={"x-opt-attempt": 1}))
    link.get().settle(modified(True, True, {"x-opt-reason": "bad"}))
    assert dead.get().annotations.items() >= {"x-opt-attempt": 1, "x-opt-reason": "bad"}.items()


def test_the_annotations_of_modified_stay_in_their_queue(amqp):
    links = [amqp.session.receiver(amqp.queue("quorum", suffix=suffix)) for suffix in "ab"]
    for suffix in "ab":
        amqp.management.bind("amq.direct", amqp.name + suffix, amqp.name)
    amqp.session.sender(f"/exchanges/amq.direct/{amqp.name}").publish()
    links[0].get().settle(modified(annotations={"x-opt-seen": True}))
    assert ["x-opt-seen" in link.get().annotations for link in links] == [True, False]


def test_an_unknown_outcome_ends_the_session_and_requeues_the_message(amqp):
    address = amqp.queue(bodies=[b"kept"])
    amqp.session.receiver(address).get().settle(Composite("declared", txn_id=b"1"))
    assert amqp.session.expect("end").error.condition in ("amqp:not-implemented", "amqp:invalid-field")
    assert amqp.connect().session().receiver(address).get().body == b"kept"
