"""AMQP 1.0 shovels and static shovels. The shovels run on `node`, and `amqp` is the other broker."""

import pika
import pytest

from brokers import GUEST
from nodes import Leveret
from processes import wait_for

pytest_plugins = ["amqp10_fixtures"]


@pytest.fixture
def shovel(node, amqp):
    """Defines the test's shovel. An end is the name of a queue on `node`, or an address on the other broker."""
    path = f"parameters/shovel/%2F/{amqp.name}"

    def define(source, destination, more=None):
        value = {"reconnect-delay": 1, "src-prefetch-count": 50}
        for end, place in [("src", source), ("dest", destination)]:
            remote = {"protocol": "amqp10", "uri": f"amqp://guest:guest@127.0.0.1:{amqp.node.port}?hostname=vhost:/", "address": place}
            keys = remote if place.startswith("/") else {"uri": "amqp://", "queue": place}
            value |= {f"{end}-{key}": text for key, text in keys.items()}
        node.api("PUT", path, {"value": value | (more or {})})

    yield define
    node.request("DELETE", path)


def fill(node, queue, bodies, **arguments):
    with node.connect(*GUEST) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare(queue, durable=True, arguments=arguments)
        for body in bodies:
            channel.basic_publish("", queue, body, pika.BasicProperties(delivery_mode=2, message_id="id", headers={"colour": "red"}))


def take(node, queue, count):
    with node.connect(*GUEST) as connection:
        channel = connection.channel()

        def get():
            method, properties, body = channel.basic_get(queue, auto_ack=True)
            return method and (properties, body)

        return [wait_for(get, "a message") for _ in range(count)]


def status(node, name):
    return next((row for row in node.api("GET", "shovels") if row["name"] == name), {})


@pytest.mark.parametrize("remote", [["from"], ["to"], ["from", "to"]], ids="-".join)
def test_messages_keep_their_order_and_properties_and_the_rest_stays(node, amqp, shovel, remote):
    names = {end: amqp.name + end for end in ["from", "to"]}
    source, destination = (amqp.node if end in remote else node for end in names)
    bodies = [b"", b"x" * 300_000, *(b"%d" % number for number in range(300))]
    fill(source, names["from"], [*bodies, b"stays"])
    fill(destination, names["to"], [])
    shovel(*(f"/queues/{name}" if end in remote else name for end, name in names.items()), {"src-delete-after": len(bodies)})
    received = take(destination, names["to"], len(bodies))
    assert [body for _, body in received] == bodies
    assert {(one.delivery_mode, one.message_id, one.headers["colour"]) for one, _ in received} == {(2, "id", "red")}
    wait_for(lambda: not status(node, amqp.name), "the shovel to finish")
    assert take(source, names["from"], 1)[0][1] == b"stays"


def test_definition_replaces_sections_and_a_missing_address_is_reported(node, amqp, shovel):
    fill(node, amqp.name + "from", [b"one"])
    more = {"dest-properties": {"content_type": "text/plain"}, "dest-application-properties": {"colour": "blue"}}
    shovel(amqp.name + "from", f"/queues/{amqp.name}", more | {"dest-add-forward-headers": True})
    wait_for(lambda: "not-found" in status(node, amqp.name).get("reason", ""), "the refusal")
    fill(amqp.node, amqp.name, [])
    [(properties, body)] = take(amqp.node, amqp.name, 1)
    assert (body, properties.message_id, properties.content_type) == (b"one", "id", "text/plain")
    assert (properties.headers["colour"], properties.headers["x-opt-shovel-name"]) == ("blue", amqp.name)
    assert status(node, amqp.name)["dest_protocol"] == "amqp10"
    amqp.node.api("DELETE", f"queues/%2F/{amqp.name}")
    fill(node, amqp.name + "from", [b"two"])
    wait_for(lambda: "not-found" in status(node, amqp.name).get("reason", ""), "the deletion to be noticed")


def test_full_destination_loses_nothing(amqp, shovel):
    bodies = [b"%d" % number for number in range(6)]
    fill(amqp.node, amqp.name + "from", bodies, **{"x-queue-type": "quorum", "x-delivery-limit": 1})
    fill(amqp.node, amqp.name, [], **{"x-max-length": 2, "x-overflow": "reject-publish"})
    shovel(f"/queues/{amqp.name}from", f"/queues/{amqp.name}")
    assert sorted(body for _, body in take(amqp.node, amqp.name, len(bodies))) == bodies


STATIC = """[{rabbitmq_shovel, [{shovels, [
  {'new.style', [
    {source, [{protocol, amqp091}, {uris, ["amqp://guest:guest@"]}, {queue, <<>>}, {prefetch_count, 10}, {declarations, [
      {'exchange.declare', [{exchange, <<"in">>}, {type, <<"fanout">>}, durable]},
      {'queue.declare', [exclusive, {arguments, [{<<"x-max-length">>, long, 100}]}]},
      {'queue.bind', [{exchange, <<"in">>}, {queue, <<>>}]}]}]},
    {destination, [{uris, ["amqp://"]}, {declarations, [{'queue.declare', [{queue, <<"between">>}, durable]}]},
      {publish_properties, [{app_id, <<"shovel">>}, {headers, [{<<"hops">>, long, 1}]}]},
      {publish_fields, [{exchange, <<>>}, {routing_key, <<"between">>}]}]},
    {ack_mode, on_confirm}]},
  {old_style, [
    {sources, [{broker, "amqp://"}]}, {queue, <<"between">>}, {reconnect_delay, 0.5}, {add_forward_headers, true},
    {destinations, [{brokers, ["amqp://"]}, {declarations, [{'queue.declare', [{queue, <<"out">>}, durable]}]}]},
    {publish_fields, [{routing_key, <<"out">>}]}]}]}]}]."""


def test_static_shovels_run_in_both_formats(tmp_path):
    with Leveret(tmp_path, {}, STATIC).start() as node:
        wait_for(lambda: [(row["type"], row["state"]) for row in node.api("GET", "shovels")] == [("static", "running")] * 2, "both shovels")
        node.channel(*GUEST).basic_publish("in", "key", b"one")
        [(properties, body)] = take(node, "out", 1)
        assert (body, properties.app_id, properties.headers["x-shovelled"][0]["shovel-type"]) == (b"one", "shovel", "static")
        assert properties.headers["hops"] == 1


def test_invalid_static_shovel_is_refused_with_its_line_and_without_its_password(tmp_path):
    node = Leveret(tmp_path, {}, STATIC.replace("prefetch_count", "prefech_count"))
    code, text = node.run(node.serve_command())
    assert code != 0 and "advanced.config:2" in text and "prefech" in text and "guest:guest" not in text
