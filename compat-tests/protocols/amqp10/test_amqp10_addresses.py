"""Addresses, permissions, dynamic nodes and direct reply-to of AMQP 1.0."""

from urllib.parse import quote, unquote

import pika
import pytest

from amqp10_fixtures import QUEUE_TYPES
from amqp10_types import Composite
from amqp10_wire import MARKER, SETTLED, Management, bodies, ended, message, queue_address

pytest_plugins = ["amqp10_fixtures"]

TEMPORARY = {"dynamic": True, "capabilities": ["temporary-queue"]}
VOLATILE = {"dynamic": True, "capabilities": ["rabbitmq:volatile-queue"], "expiry_policy": "link-detach"}
both_roles = pytest.mark.parametrize("role", ["sender", "receiver"])


def route(delivery):
    return delivery.annotations["x-exchange"], delivery.annotations["x-routing-key"]


@pytest.mark.parametrize("is_anonymous", [False, True], ids=["target", "to"])
def test_version_2_addresses_are_percent_encoded(amqp, is_anonymous):
    name, key = f"{amqp.name}/ü+% x", "a/b+c d"
    queue, exchange = amqp.management.declare(name), f"/exchanges/{quote(name, safe='+')}"
    amqp.management.request("PUT", exchange, {"type": "fanout"})
    amqp.management.bind(name, name)
    for address in [queue, exchange, f"{exchange}/{quote(key, safe='+')}"]:
        link = amqp.session.sender(None if is_anonymous else address)
        assert link.publish(to=address if is_anonymous else "/queues/ignored", subject="ignored") == "accepted"
    assert [route(one) for one in amqp.session.receiver(queue).take(3)] == [("", name), (name, ""), (name, key)]


@pytest.mark.parametrize(
    ("role", "address"),
    [("sender", address) for address in ["/exchanges/", "/exchanges//k", "/exchanges/amq.default/k", "/exchanges/amq.direct/k/more"]]
    + [("sender", "/queues/"), ("sender", "/queues/a/b"), ("receiver", "/exchanges/amq.direct/k"), ("receiver", "/queues/a/b")]
    + [("receiver", None)],
)
def test_an_invalid_address_refuses_only_its_link(amqp, role, address):
    with ended("detach", "invalid-field"):
        getattr(amqp.session, role)(address)
    amqp.session.send("detach", handle=0, closed=True)
    assert amqp.session.sender(amqp.queue(), handle=0).publish() == "accepted"


@pytest.mark.parametrize(
    ("role", "prefix", "kind"),
    [("sender", "/queues/", "queue"), ("receiver", "/queues/", "queue"), ("sender", "/exchanges/", "exchange")]
    + [("sender", "/amq/queue/", "queue"), ("receiver", "/amq/queue/", "queue"), ("receiver", "/exchange/", "exchange")],
)
def test_a_missing_queue_or_exchange_is_not_declared(amqp, role, prefix, kind):
    with ended("detach", "not-found", f"no {kind} '{amqp.name}' in vhost '/'"):
        getattr(amqp.session, role)(prefix + amqp.name)


@pytest.mark.parametrize("role", [False, True], ids=["sender", "receiver"])
def test_a_refused_attach_has_no_terminus_at_the_brokers_end(amqp, role):
    termini = {end: Composite(end, address="/queues/missing") for end in ["source", "target"]}
    amqp.session.send("attach", name="refused", handle=0, role=role, initial_delivery_count=0, **termini)
    answer = amqp.session.expect("attach")
    assert (answer.source if role else answer.target, amqp.session.expect("detach").closed) == (None, True)


def test_x_cc_adds_routing_keys(amqp):
    first, second = amqp.queue(), amqp.queue(suffix="2")
    amqp.session.sender(first).publish(b"both", annotations={"x-cc": [f"{amqp.name}2"]})
    copies = [amqp.session.receiver(address).get() for address in [first, second]]
    assert [(one.body, one.annotations["x-cc"]) for one in copies] == [(b"both", [f"{amqp.name}2"])] * 2


@pytest.mark.parametrize("keys", ["text", [1]], ids=["text", "number"])
def test_an_invalid_x_cc_detaches_the_link(amqp, keys):
    link = amqp.session.sender("/exchanges/amq.direct/key")
    link.send(message(annotations={"x-cc": keys}))
    with ended("detach", "invalid-field"):
        link.expect()


@both_roles
@pytest.mark.parametrize(("prefix", "durability"), [("", 0), ("/queue/", 2)], ids=["bare", "durable"])
def test_a_version_1_address_declares_a_classic_queue(amqp, role, prefix, durability):
    getattr(amqp.session, role)(f"{prefix}{amqp.name}%2F%41", {"durable": durability}).detach()
    info = amqp.management.request("GET", queue_address(f"{amqp.name}/%41"))[1]
    assert (info["type"], info["durable"], info["auto_delete"], info["exclusive"]) == ("classic", durability > 0, False, False)


def test_a_queue_from_a_version_1_address_can_be_declared_by_a_0_9_1_client(amqp):
    amqp.session.sender(amqp.name, {"durable": 1}).publish()
    assert amqp.amqp091().queue_declare(amqp.name, durable=True).method.message_count == 1


def test_version_1_addresses_use_an_existing_queue_as_it_is(amqp):
    amqp.queue("quorum")
    for address in [amqp.name, f"/queue/{amqp.name}", f"/amq/queue/{amqp.name}", "/queue"]:
        assert amqp.session.sender(address).publish(address.encode(), subject=amqp.name) == "accepted"
        assert amqp.session.receiver(amqp.name if address == "/queue" else address).get().settle().body == address.encode()


@pytest.mark.parametrize(
    ("source", "target"),
    [("/topic/{}.*", "/topic/{}.a"), ("/exchange/amq.topic/{}.#", "/exchange/amq.topic"), ("/topic/{}.a", "/exchange/amq.topic/{}.a")],
)
def test_a_version_1_source_subscribes_to_an_exchange(amqp, source, target):
    links = [amqp.session.receiver(source.format(amqp.name)) for _ in range(2)]
    assert amqp.session.sender(target.format(amqp.name)).publish(subject=f"{amqp.name}.a") == "accepted"
    assert [route(link.get()) for link in links] == [("amq.topic", f"{amqp.name}.a")] * 2


def test_a_subscription_to_an_exchange_ends_with_its_link(amqp):
    amqp.session.receiver(f"/topic/{amqp.name}").detach()
    assert amqp.session.sender(f"/topic/{amqp.name}").publish() == "released"


@pytest.mark.parametrize(
    ("permission", "role", "address"),
    [("write", "sender", "/queues/{}"), ("write", "sender", "/exchanges/amq.direct"), ("read", "receiver", "/queues/{}")]
    + [("configure", "sender", "{}new"), ("configure", "receiver", "/topic/a"), ("read", "receiver", "/topic/a")],
)
def test_a_missing_permission_ends_the_session(amqp, permission, role, address):
    amqp.queue()
    with ended("end", "unauthorized-access", f"refused for user '{amqp.name}'"):
        getattr(amqp.user(**{permission: "^$"}), role)(address.format(amqp.name))


def test_the_least_permissions_suffice(amqp):
    address, session = amqp.queue(), amqp.user(configure="^$", write="^amq.default$", read=f"^{amqp.name}$")
    assert session.sender(address).publish(b"allowed") == "accepted"
    assert session.receiver(address).get().body == b"allowed"


def test_an_anonymous_link_needs_the_permission_for_each_message(amqp):
    link = amqp.user(write="^amq.direct$").sender()
    assert link.publish(to="/exchanges/amq.direct/nowhere") == "released"
    with ended("end", "unauthorized-access"):
        link.publish(to=amqp.queue())


@pytest.mark.parametrize("parts", [{"to": "/exchanges/amq.topic/secret"}, {"annotations": {"x-cc": ["secret"]}}], ids=["to", "x-cc"])
def test_topic_permissions_apply_to_each_key(amqp, parts):
    link, allowed = amqp.user().sender(), {"to": "/exchanges/amq.topic/public"}
    amqp.node.api("PUT", f"topic-permissions/%2F/{amqp.name}", {"exchange": "amq.topic", "write": "^public$", "read": ".*"})
    assert link.publish(**allowed) == "released"
    with ended("end", "unauthorized-access"):
        link.publish(**allowed | parts)


def test_the_user_id_must_be_the_publishers(amqp):
    link = amqp.session.sender(amqp.queue())
    assert link.publish(user_id=b"guest") == "accepted"
    with ended("detach", "unauthorized-access"):
        link.publish(user_id=b"other")


@pytest.mark.parametrize("user_id", [b"admin\xff", b"admin" + b" " * 300, b"admin\0"], ids=["binary", "long", "nul"])
def test_a_user_id_that_0_9_1_cannot_carry_is_checked_too(amqp, user_id):
    with ended("detach", "unauthorized-access"):
        amqp.session.sender(amqp.queue()).publish(user_id=user_id)


def test_an_internal_exchange_refuses_a_link(amqp):
    amqp.management.request("PUT", f"/exchanges/{amqp.name}", {"internal": True})
    with ended("detach", "unauthorized-access"):
        amqp.session.sender(f"/exchanges/{amqp.name}")


def test_another_connections_exclusive_queue_refuses_a_consumer(amqp):
    amqp.management.request("PUT", f"/queues/{amqp.name}", {"exclusive": True})
    with ended("detach", "resource-locked"):
        amqp.session.receiver(f"/queues/{amqp.name}")


@pytest.mark.parametrize("kind", [*QUEUE_TYPES, "stream"])
def test_deleting_a_queue_detaches_its_links(amqp, kind):
    address = amqp.queue(kind)
    receiver, sender = amqp.session.receiver(address, credit=1), amqp.session.sender(address)
    sender.publish()
    receiver.receive()
    amqp.management.request("DELETE", address)
    with ended("detach", "resource-deleted"):
        receiver.expect()
    with ended("detach", "resource-deleted"):
        assert sender.publish() == "released"
        sender.expect()


def test_deleting_a_queue_detaches_its_publisher_at_once(amqp):
    sender = amqp.session.sender(address := amqp.queue("quorum"))
    sender.publish()
    amqp.management.request("DELETE", address)
    with ended("detach", "resource-deleted"):
        sender.expect()


def test_deleting_an_exchange_releases_the_next_message_and_detaches_the_link(amqp):
    amqp.management.request("PUT", address := f"/exchanges/{amqp.name}", {})
    link = amqp.session.sender(address)
    amqp.management.request("DELETE", address)
    assert link.publish() == "released"
    with ended("detach", "not-found"):
        link.expect()


def test_link_recovery_is_refused(amqp):
    with ended("detach", "not-implemented"):
        amqp.session.receiver(amqp.queue(), unsettled={b"tag": None})


@both_roles
@pytest.mark.parametrize("way", ["detach", "end", "drop"])
def test_a_dynamic_queue_goes_with_its_link(amqp, role, way):
    session = amqp.connect(container_id="app").session()
    link = getattr(session, role)(None, TEMPORARY, name="replies")
    terminus = link.attached.target if role == "sender" else link.attached.source
    assert terminus.address.startswith("/queues/amq.dyn-app-replies-") and (terminus.dynamic, terminus.expiry_policy) == (
        True,
        "link-detach",
    )
    properties = terminus.dynamic_node_properties
    assert (properties["lifetime-policy"].kind, properties["supported-dist-modes"]) == ("delete_on_close", ["move"])
    assert (link if role == "sender" else amqp.session.sender(terminus.address)).publish(b"reply") == "accepted"
    assert (link if role == "receiver" else session.receiver(terminus.address)).get().body == b"reply"
    {"detach": link.detach, "end": session.end, "drop": session.connection.stream.close}[way]()
    amqp.wait_until_deleted(terminus.address)


def test_a_dynamic_queue_needs_no_capability(amqp):
    assert amqp.session.receiver(source={"dynamic": True}).attached.source.address.startswith("/queues/amq.dyn-")


def test_a_dynamic_queue_works_with_any_link_name(amqp):
    link = amqp.connect(container_id="𝄞" * 40).session().receiver(source=TEMPORARY, name="/\n%" + "𝄞" * 40)
    assert amqp.session.sender(link.attached.source.address).publish() == "accepted"


def test_a_dynamic_queue_needs_the_configure_permission(amqp):
    with ended("end", "unauthorized-access"):
        amqp.user(configure="^$").receiver(source=TEMPORARY)


def requester(amqp, credit=10):
    link = amqp.connect().session().receiver(source=VOLATILE, mode=SETTLED)
    link.flow(credit, echo=True).until_flow()
    return link, link.attached.source.address


def test_direct_replies_arrive_from_a_link_from_to_and_from_0_9_1(amqp):
    link, address = requester(amqp)
    assert address.startswith("/queues/amq.rabbitmq.reply-to.") and amqp.management.status("GET", address) == 200
    assert amqp.session.sender(address).publish(b"link", correlation_id="c1") == "accepted"
    assert (reply := link.receive()).bare == message(b"link", correlation_id="c1") and reply.settled
    assert amqp.session.sender().publish(b"to", to=address) == "accepted"
    assert link.receive().body == b"to"
    amqp.amqp091().basic_publish("", unquote(address.removeprefix("/queues/")), b"0-9-1")
    assert link.receive().body == b"0-9-1"


def test_a_0_9_1_requester_gets_a_direct_reply(amqp):
    address, channel = amqp.queue(), amqp.amqp091()
    replies = []
    channel.basic_consume("amq.rabbitmq.reply-to", lambda *delivery: replies.append(delivery[3]), auto_ack=True)
    channel.basic_publish("", amqp.name, b"request", pika.BasicProperties(reply_to="amq.rabbitmq.reply-to"))
    assert amqp.session.sender(amqp.session.receiver(address).get().properties.reply_to).publish(b"reply") == "accepted"
    assert amqp.wait_for(lambda: channel.connection.process_data_events() or replies, "the reply") == [b"reply"]


def test_direct_replies_beyond_the_credit_are_dropped(amqp):
    link, address = requester(amqp, credit=1)
    sender = link.session.connection.session().sender(address).fill(map(message, [b"first", b"dropped"]))
    assert link.receive().body == b"first"
    assert link.flow(0, echo=True).until_flow() == []
    link.flow(5, echo=True).until_flow()
    sender.publish(MARKER)
    assert bodies(link.until_marker()) == []


def test_one_session_can_have_two_links_for_direct_replies(amqp):
    links = [amqp.session.receiver(source=VOLATILE, mode=SETTLED) for _ in range(2)]
    for link in links:
        link.flow(1, echo=True).until_flow()
        amqp.connect().session().sender(link.attached.source.address).publish(b"%d" % link.handle)
    assert bodies(link.receive() for link in links) == [b"0", b"1"]


def test_the_address_of_a_requester_that_has_gone_is_not_found(amqp):
    link, address = requester(amqp)
    link.detach()
    assert Management(amqp.session).status("GET", address) == 404
    with ended("detach", "not-found"):
        amqp.session.sender(address)
