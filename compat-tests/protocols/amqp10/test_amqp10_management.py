"""Management over AMQP 1.0."""

import uuid
from urllib.parse import quote, urlencode

import pytest

from amqp10_fixtures import QUEUE_TYPES
from amqp10_types import Int, UInt, ULong, typed
from amqp10_wire import Management, ended, message

pytest_plugins = ["amqp10_fixtures"]


@pytest.fixture
def path(amqp):
    return f"/queues/{amqp.name}"


def test_the_link_pair_is_echoed(amqp):
    for link in [amqp.management.sender, amqp.management.receiver]:
        assert (link.attached.source.address, link.attached.target.address) == ("/management", "/management")
        assert link.attached.properties == {"paired": True}
    assert amqp.management.sender.granted.link_credit == 8


@pytest.mark.parametrize("request_id", ["text", b"binary", uuid.UUID(int=1)], ids=["string", "binary", "uuid"])
def test_a_response_repeats_the_requests_id_in_its_type(amqp, path, request_id):
    amqp.management.receiver.flow(1)
    amqp.management.sender.send(message(None, message_id=request_id, to=path, subject="GET", reply_to="$me"), settled=True)
    response = amqp.management.receiver.receive()
    assert (response.properties.correlation_id, response.properties.subject, response.settled) == (request_id, "404", True)
    assert response.application == {"http:response": "1.1"} and amqp.name in response.body


@pytest.mark.parametrize("kind", [*QUEUE_TYPES, "stream"])
def test_queue_info_has_the_types_that_clients_expect(amqp, path, kind):
    body = {"arguments": {"x-queue-type": kind, "x-max-length-bytes": 10**9}}
    node = amqp.session.connection.opened.properties["node"]
    expected = {"name": amqp.name, "vhost": "/", "type": kind, "leader": node, "durable": True, "auto_delete": False, "exclusive": False}
    expected = typed(expected | body | {"message_count": ULong(0), "consumer_count": UInt(0)}) | {"replicas": ("Array", [node])}
    answers = [amqp.management.request(*request) for request in [("PUT", path, body), ("PUT", path, body), ("GET", path)]]
    assert [(status, typed(info)) for status, info in answers] == [(201, expected), (200, expected), (200, expected)]


@pytest.mark.parametrize("kind", QUEUE_TYPES)
def test_get_purge_and_delete_count_the_messages(amqp, path, kind):
    amqp.session.receiver(amqp.queue(kind, [b""] * 3)).get()
    info = amqp.management.request("GET", path)[1]
    assert (info["message_count"], info["consumer_count"]) == (2, 1)
    assert typed(amqp.management.request("DELETE", f"{path}/messages")[1]) == {"message_count": ("ULong", 2)}
    other = amqp.queue(kind, [b""], suffix="2")
    assert [amqp.management.request("DELETE", other) for _ in range(2)] == [(200, {"message_count": count}) for count in [1, 0]]


def test_get_counts_the_messages_of_a_stream(amqp, path):
    amqp.queue("stream", [b""] * 3)
    amqp.wait_for(lambda: amqp.management.request("GET", path)[1]["message_count"] == 3, "three messages")


REFUSALS = {
    "not-equivalent": ("PUT", "/queues/{}", {"arguments": {"x-queue-type": "quorum"}}, 409),
    "invalid-argument": ("PUT", "/queues/{}new", {"arguments": {"x-max-length": "many"}}, 409),
    "unknown-key": ("PUT", "/queues/{}new", {"colour": "red"}, 400),
    "reserved-queue": ("PUT", "/queues/amq.{}", {}, 403),
    "empty-name": ("PUT", "/queues/", {}, 400),
    "purge-missing": ("DELETE", "/queues/{}new/messages", None, 404),
    "other-exchange-type": ("PUT", "/exchanges/amq.direct", {"type": "fanout"}, 409),
    "unknown-exchange-type": ("PUT", "/exchanges/{}", {"type": "unknown"}, 400),
    "reserved-exchange": ("PUT", "/exchanges/amq.{}", {}, 403),
    "default-exchange": ("PUT", "/exchanges/", {}, 403),
    "delete-reserved-exchange": ("DELETE", "/exchanges/amq.direct", None, 403),
    "malformed-binding": ("DELETE", "/bindings/src=amq.direct", None, 400),
    "malformed-query": ("GET", "/bindings?src=amq.direct", None, 400),
}


@pytest.mark.parametrize("case", REFUSALS)
def test_a_refused_request_gets_its_status_and_a_text(amqp, case):
    method, path, body, expected = REFUSALS[case]
    address = amqp.queue()
    status, text = amqp.management.request(method, path.format(amqp.name), body)
    assert (status, type(text)) == (expected, str), text
    assert amqp.management.status("GET", address) == 200


def test_a_stream_cannot_be_purged(amqp):
    assert amqp.management.status("DELETE", f"{amqp.queue('stream')}/messages") == 400


def test_a_vhosts_queue_limit_applies(amqp, path):
    amqp.node.api("PUT", f"vhosts/{amqp.name}", {})
    amqp.node.api("PUT", f"vhost-limits/{amqp.name}/max-queues", {"value": 0})
    assert Management(amqp.connect(hostname=f"vhost:{amqp.name}").session()).status("PUT", path, {}) == 403


def test_an_exclusive_queue_belongs_to_its_connection(amqp, path):
    owner = amqp.connect()
    session = owner.session()
    assert Management(session).request("PUT", path, {"exclusive": True})[1]["exclusive"]
    session.end()
    requests = [("PUT", path, {"exclusive": True}), ("DELETE", path), ("DELETE", f"{path}/messages")]
    assert [amqp.management.status(*request) for request in requests] == [400] * 3
    owner.session().receiver(path)
    owner.close()
    owner.stream.close()
    amqp.wait_until_deleted(path)


def test_an_exclusive_queue_keeps_its_durable_flag(amqp, path):
    assert amqp.management.request("PUT", path, {"exclusive": True, "durable": True})[1]["durable"]


def test_get_is_refused_for_another_connections_exclusive_queue(amqp, path):
    Management(amqp.session).request("PUT", path, {"exclusive": True})
    assert amqp.management.status("GET", path) == 400


def test_an_auto_delete_queue_goes_with_its_last_consumer(amqp, path):
    amqp.management.request("PUT", path, {"auto_delete": True})
    amqp.session.receiver(path).detach()
    amqp.wait_until_deleted(path)


def test_an_exchange_is_declared_with_its_properties_and_deleted(amqp):
    path = f"exchanges/%2F/{amqp.name}"
    defaults = {"type": "direct", "durable": True, "auto_delete": False, "internal": False, "arguments": {}}
    changed = {"type": "topic", "durable": False, "auto_delete": True, "internal": True, "arguments": {"alternate-exchange": "other"}}
    for body in [{}, changed]:
        assert [amqp.management.request("PUT", f"/exchanges/{amqp.name}", body) for _ in range(2)] == [(204, None)] * 2
        assert {key: amqp.node.api("GET", path)[key] for key in defaults} == defaults | body
        assert [amqp.management.request("DELETE", f"/exchanges/{amqp.name}") for _ in range(2)] == [(204, None)] * 2
        assert amqp.node.request("GET", path)[0] == 404


@pytest.mark.parametrize(("short", "long"), [("dstq", "destination_queue"), ("dste", "destination_exchange")], ids=["queue", "exchange"])
def test_bindings_are_listed_and_deleted_by_their_location(amqp, short, long):
    management, key = amqp.management, "a b+c;d=e&f/ü"
    management.request("PUT", f"/{long.removeprefix('destination_')}s/{amqp.name}", {})
    bindings = [{"source": "amq.direct", long: amqp.name, "binding_key": key, "arguments": arguments} for arguments in [{}, {"a": Int(1)}]]
    assert [management.request("POST", "/bindings", binding) for binding in bindings] == [(204, None)] * 2

    def listed():
        found = management.request("GET", "/bindings?" + urlencode({"src": "amq.direct", short: amqp.name, "key": key}))[1]
        return sorted(found, key=lambda binding: len(binding["arguments"]))

    plain, with_arguments = listed()
    assert [one | {"location": ""} for one in listed()] == [one | {"location": ""} for one in bindings]
    assert plain["location"] == f"/bindings/src=amq.direct;{short}={amqp.name};key={quote(key, safe='')};args="
    assert [management.status("DELETE", plain["location"]) for _ in range(2)] == [204] * 2
    assert listed() == [with_arguments]
    assert (management.status("DELETE", with_arguments["location"]), listed()) == (204, [])


@pytest.mark.parametrize(
    ("change", "status"), [({"source": "missing"}, 400), ({"destination_queue": "missing"}, 400), ({"source": ""}, 403)], ids=str
)
def test_a_binding_needs_both_ends(amqp, change, status):
    amqp.queue()
    binding = {"source": "amq.direct", "destination_queue": amqp.name, "binding_key": "", "arguments": {}}
    assert amqp.management.status("POST", "/bindings", binding | change) == status


@pytest.mark.parametrize(
    ("permission", "method", "path"),
    [("configure", "PUT", "/queues/{}"), ("configure", "DELETE", "/queues/{}"), ("read", "DELETE", "/queues/{}/messages")]
    + [("configure", "PUT", "/exchanges/{}"), ("write", "DELETE", "/bindings/src=amq.direct;dstq={};key=;args=")],
)
def test_a_request_without_permission_ends_the_session(amqp, permission, method, path):
    amqp.queue()
    amqp.management.bind("amq.direct", amqp.name)
    with ended("end", "unauthorized-access"):
        Management(amqp.user(**{permission: "^$"})).request(method, path.format(amqp.name), {} if method == "PUT" else None)
    amqp.management.request("DELETE", f"/queues/{amqp.name}")


def test_an_unknown_path_ends_the_session(amqp):
    with ended("end", "internal-error"):
        amqp.management.request("GET", "/unknown")


def test_the_credit_for_requests_is_renewed_and_responses_keep_their_order(amqp, path):
    sender, receiver = amqp.management.sender, amqp.management.receiver.flow(100)
    for number in range(8):
        sender.send(message({}, message_id=str(number), to=path, subject="PUT", reply_to="$me"), settled=True)
    responses = [receiver.receive().properties for _ in range(8)]
    assert [(one.correlation_id, one.subject) for one in responses] == [(str(number), "200" if number else "201") for number in range(8)]
    assert (renewed := sender.expect("flow")).delivery_count + renewed.link_credit > 8
