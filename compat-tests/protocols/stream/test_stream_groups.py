"""Single active consumer, and super streams."""

import pytest

from stream_fixtures import group, numbers
from stream_wire import FIRST, NEXT, RESPONSE, Code, Key, at_offset

pytest_plugins = ["stream_fixtures"]


def hears_nothing(streams, *clients):
    """Another group's activation takes as long as one of these clients' would."""
    streams.subscribe(properties=group(f"witness {clients[0].correlation}")).take_turn().close()
    return not any(client.sync().unread() for client in clients)


def join(streams, partitions):
    """Returns a client whose subscription number N is a member of partition N's group."""
    client = streams.connect()
    for number, partition in enumerate(partitions):
        client.subscribe(partition, properties=group(super_stream=streams.name), subscription=number)
    return client


def answer_updates(client, count):
    """Returns whether each subscription became active."""
    updates = [client.consumer_update() for _ in range(count)]
    for correlation, *_ in updates:
        client.answer_update(correlation)
    return {subscription: is_active for _, subscription, is_active in updates}


def test_a_group_needs_a_name(streams):
    client = streams.create()
    assert client.try_subscribe(streams.name, properties={"single-active-consumer": "true"}) == Code.PRECONDITION_FAILED
    assert client.subscribe(streams.name, properties={"name": "no group"}).publish("a").bodies_until(b"a") == [b"a"]


def test_delivery_starts_with_the_answer_and_at_its_offset(streams):
    publisher, member = streams.create().publish("a").publish("bb"), streams.subscribe(properties=group())
    correlation, *_ = member.consumer_update()
    publisher.publish("end")
    assert hears_nothing(streams, member)
    member.answer_update(correlation, at_offset(1))
    assert member.read_until(b"end") == [(1, b"bb"), (2, b"end")]


@pytest.mark.parametrize("way", ["unsubscribe", "close", "drop"])
def test_members_become_active_in_the_order_of_their_arrival(streams, way):
    publisher, members = streams.create(), [streams.subscribe(properties=group()) for _ in range(3)]
    for number, member in enumerate(members):
        publisher.publish(number)
        assert member.take_turn().bodies_until(b"%d" % number) == numbers(number + 1)
        assert hears_nothing(streams, *members[number:])
        getattr(member, way)()


def test_the_next_member_resumes_at_the_offset_that_the_former_stored(streams):
    publisher, (first, second) = streams.create().publish("a"), [streams.subscribe(properties=group()) for _ in range(2)]
    first.take_turn().bodies_until(b"a")
    publisher.publish("bb")
    first.store_offset("group", streams.name, 0)
    first.unsubscribe()
    correlation, *_ = second.consumer_update()
    assert second.query(Key.QUERY_OFFSET, "group", streams.name) == (Code.OK, 0)
    second.answer_update(correlation, at_offset(1))
    assert second.bodies_until(b"bb") == [b"bb"]


def test_groups_with_other_names_and_plain_subscriptions_are_independent(streams):
    publisher = streams.create()
    readers = [streams.subscribe(properties=group(name)).take_turn() for name in "ab"] + [streams.subscribe()]
    publisher.publish("a")
    assert [reader.bodies_until(b"a") for reader in readers] == [[b"a"]] * 3


def test_two_members_may_share_a_connection(streams):
    client = streams.create().publish("a")
    for number in range(2):
        client.subscribe(streams.name, properties=group(), subscription=number)
    assert client.take_turn().bodies_until(b"a") == [b"a"] and client.unsubscribe() == Code.OK
    assert client.take_turn(subscription=1).bodies_until(b"a", 1) == [b"a"]


def test_credit_for_a_waiting_member_is_refused_but_kept(streams):
    streams.create().publish("a")
    active, waiting = streams.subscribe(properties=group()).take_turn(), streams.subscribe(credit=0, properties=group())
    waiting.credit()
    assert waiting.expect(Key.CREDIT | RESPONSE).unpack("HB") == (Code.PRECONDITION_FAILED, 0)
    active.close()
    assert waiting.take_turn().chunk().messages() == [(0, b"a")]


def test_a_member_that_leaves_without_answering_passes_on_its_turn(streams):
    streams.create().publish("a")
    silent, second = [streams.subscribe(properties=group()) for _ in range(2)]
    correlation, *_ = silent.consumer_update()
    silent.unsubscribe()
    assert second.take_turn().bodies_until(b"a") == [b"a"]
    silent.subscribe(streams.name, properties=group()).answer_update(correlation, FIRST)
    assert hears_nothing(streams, silent)


def test_an_answer_may_have_trailing_bytes(streams):
    streams.create().publish("a")
    assert streams.subscribe(NEXT, properties=group()).take_turn(FIRST + bytes(8)).bodies_until(b"a") == [b"a"]


@pytest.mark.long
def test_a_member_that_does_not_answer_is_disconnected(streams):
    streams.create()
    silent, second = [streams.subscribe(properties=group()) for _ in range(2)]
    silent.until_closed()
    second.take_turn()


def test_a_super_stream_is_an_exchange_with_ordered_bindings(streams):
    client, name = streams.connect(), streams.name
    partitions, keys = [f"{name}-{key}" for key in "zyxwvutsrqpo"], list("abcdefghijkl")
    assert client.create_super_stream(name, partitions, keys, {"max-age": "1h"}) == Code.OK
    assert client.partitions(name) == (Code.OK, partitions)
    assert [client.partitions(name, key) for key in ["b", "other"]] == [(Code.OK, partitions[1:2]), (Code.OK, [])]
    exchange = streams.node.api("GET", f"exchanges/%2F/{name}")
    assert (exchange["type"], exchange["durable"], exchange["arguments"]) == ("direct", True, {"x-super-stream": True})
    bindings = streams.node.api("GET", f"exchanges/%2F/{name}/bindings/source")
    assert {row["destination"]: row["arguments"]["x-stream-partition-order"] for row in bindings} == {
        partition: index for index, partition in enumerate(partitions)
    }
    assert streams.node.api("GET", f"queues/%2F/{partitions[3]}")["arguments"]["x-max-age"] == "1h"
    streams.amqp().basic_publish(name, "b", b"routed")
    assert client.subscribe(partitions[1]).bodies_until(b"routed") == [b"routed"]


def test_a_super_stream_may_be_declared_over_amqp(streams):
    channel, name = streams.amqp(), streams.name
    channel.exchange_declare(name, durable=True)
    for order, key in [(1, "a"), (0, "b")]:
        channel.queue_declare(f"{name}-{key}", durable=True, arguments={"x-queue-type": "stream"})
        channel.queue_bind(f"{name}-{key}", name, key, {"x-stream-partition-order": order})
    assert streams.connect().partitions(name) == (Code.OK, [f"{name}-b", f"{name}-a"])


def test_an_unknown_super_stream_is_absent(streams):
    client = streams.connect()
    assert [client.partitions(streams.name), client.partitions(streams.name, "0")] == [(Code.NO_STREAM, [])] * 2
    assert client.delete_super_stream(streams.name) == Code.NO_STREAM


def test_deleting_a_super_stream_removes_its_exchange_and_partitions(streams):
    partitions = streams.create_super_stream(2)
    user, client = streams.connect().subscribe(partitions[1]), streams.connect()
    assert client.delete_super_stream(streams.name) == Code.OK and client.partitions(streams.name)[0] == Code.NO_STREAM
    assert [code for code, *_ in client.metadata(*partitions).values()] == [Code.NO_STREAM] * 2
    assert user.metadata_update() == (Code.UNAVAILABLE, partitions[1])


def test_a_super_stream_is_not_created_over_an_existing_part(streams):
    client, name = streams.create().publish("kept"), streams.name
    assert client.create_super_stream(f"{name}-a", [f"{name}-0", name], ["0", "1"]) == Code.STREAM_EXISTS
    assert client.create_super_stream(name, [f"{name}-0"], ["0"]) == Code.OK
    assert client.create_super_stream(name, [f"{name}-1"], ["1"]) == Code.STREAM_EXISTS
    assert client.partitions(name) == (Code.OK, [f"{name}-0"]) and streams.all_bodies() == [b"kept"]


@pytest.mark.parametrize(
    ("suffixes", "keys", "arguments"),
    [("01", "0", None), ("00", "01", None), ("01", "01", {"initial-cluster-size": 0})],
    ids=["unequal", "duplicate", "argument"],
)
def test_an_invalid_super_stream_leaves_nothing_behind(streams, suffixes, keys, arguments):
    client, name = streams.connect(), streams.name
    code = client.create_super_stream(name, [f"{name}-{suffix}" for suffix in suffixes], list(map(str, keys)), arguments)
    assert code == Code.PRECONDITION_FAILED
    assert client.partitions(name)[0] == client.stats(f"{name}-0")[0] == Code.NO_STREAM


def test_a_super_stream_has_at_most_1000_partitions(leveret_streams):
    keys, name = [str(number) for number in range(1001)], leveret_streams.name
    assert leveret_streams.connect().create_super_stream(name, [f"{name}-{key}" for key in keys], keys) == Code.PRECONDITION_FAILED


@pytest.mark.parametrize("limited", ["configure", "write", "read"])
def test_a_super_stream_needs_the_permissions_of_its_steps(streams, limited):
    owner, name = streams.connect(), streams.name
    patterns = {limited: "^$" if limited == "read" else f"^{name}(-0)?$"}
    client = streams.connect(*streams.user(**dict.fromkeys(["configure", "write", "read"], ".*") | patterns))
    assert client.create_super_stream(name, [f"{name}-0", f"{name}-1"], ["0", "1"]) == Code.ACCESS_REFUSED
    assert owner.partitions(name)[0] == owner.stats(f"{name}-0")[0] == Code.NO_STREAM


@pytest.mark.parametrize("allowed", ["-", "[^-].$"], ids=["partitions", "exchange"])
def test_a_refused_deletion_leaves_a_super_stream_whole(streams, allowed):
    partitions = streams.create_super_stream(2)
    assert streams.connect(*streams.user(configure=allowed)).delete_super_stream(streams.name) == Code.ACCESS_REFUSED
    assert streams.connect().partitions(streams.name) == (Code.OK, partitions)


def test_partitions_are_spread_over_members_at_each_join_and_leave(streams):
    partitions = streams.create_super_stream(3)
    first = join(streams, partitions)
    assert answer_updates(first, 3) == {0: True, 1: True, 2: True}
    second = join(streams, partitions)
    assert [answer_updates(first, 1), answer_updates(second, 1)] == [{1: False}, {1: True}]
    third = join(streams, partitions)
    assert [answer_updates(first, 1), answer_updates(third, 1)] == [{2: False}, {2: True}]
    third.close()
    assert answer_updates(first, 1) == {2: True}
    first.close()
    assert answer_updates(second, 2) == {0: True, 2: True}


def test_the_new_member_is_told_only_after_the_former_has_answered(streams):
    partition = streams.create_super_stream(2)[1]
    publisher, properties = streams.create().publisher(partition, publisher=1), group(super_stream=streams.name)
    former = streams.connect().subscribe(partition, properties=properties).take_turn()
    publisher.publish("a", publisher=1)
    former.bodies_until(b"a")
    new = streams.connect().subscribe(partition, properties=properties)
    correlation, _, is_active = former.consumer_update()
    publisher.publish("bb", publisher=1)
    assert not is_active and hears_nothing(streams, new)
    former.store_offset("group", partition, 0)
    former.answer_update(correlation)
    correlation, *_ = new.consumer_update()
    new.answer_update(correlation, at_offset(new.query(Key.QUERY_OFFSET, "group", partition)[1] + 1))
    assert new.bodies_until(b"bb") == [b"bb"] and not former.sync().waiting[Key.DELIVER, 0]
    new.close()
    assert former.take_turn(at_offset(1)).bodies_until(b"bb") == [b"bb"]


def test_a_displaced_member_gets_nothing_that_is_published_after_the_new_one_has_joined(streams):
    partition, properties = streams.create_super_stream(2)[1], group(super_stream=streams.name)
    former = streams.connect().subscribe(partition, properties=properties).take_turn().sync()
    new = streams.connect().publisher(partition).subscribe(partition, properties=properties).publish("a")
    assert not former.take_turn(is_active=False).waiting[Key.DELIVER, 0]
    assert new.take_turn().bodies_until(b"a") == [b"a"]


def test_a_displaced_member_gets_its_turn_back_if_the_new_one_leaves_first(streams):
    partition, properties = streams.create_super_stream(2)[1], group(super_stream=streams.name)
    former = streams.connect().publisher(partition).subscribe(partition, properties=properties).take_turn()
    new = streams.connect().subscribe(partition, properties=properties)
    correlation, *_ = former.consumer_update()
    assert new.unsubscribe() == Code.OK
    former.answer_update(correlation)
    assert former.take_turn().publish("a").bodies_until(b"a") == [b"a"]
