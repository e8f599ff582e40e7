"""An operator finds, inspects and deletes MQTT sessions, subscriptions and retained messages over the HTTP API."""

from urllib.parse import quote

import pytest

from mqtt_wire import V5, V311, Clients, payloads, will
from nodes import Leveret
from processes import wait_for


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Leveret(tmp_path_factory.mktemp("node")).start() as node, Clients(node) as clients:
        yield clients


def path(kind, *names):
    return "/".join(["leveret/mqtt", kind, "%2F", *(quote(name, safe="") for name in names)])


def test_a_session_is_listed_with_and_without_its_client(site, topic):
    client = site.subscriber(f"{topic}/a.b/+", options=2, client_id=topic, session_expiry=3600, will=will(f"{topic}/will"))
    client.subscribe(f"$share/g/{topic}")
    session = site.broker.api("GET", path("sessions", topic))
    assert (session["state"], session["expires_at"], session["will"]["topic"]) == ("connected", None, f"{topic}/will")
    assert [(one["filter"], one["qos"]) for one in session["subscriptions"]] == [(f"$share/g/{topic}", 1), (f"{topic}/a.b/+", 2)]
    client.disconnect()
    wait_for(lambda: site.broker.api("GET", path("sessions", topic))["expires_at"], "the client to leave")
    [row] = site.broker.api("GET", f"leveret/mqtt/sessions?page=1&name={quote(topic)}")["items"]
    assert (row["state"], row["will"], row["subscription_count"], row["expiry_interval_ms"]) == ("disconnected", None, 2, 3600_000)


def test_a_deleted_session_loses_its_client_and_its_messages(site, topic):
    watcher = site.subscriber(f"{topic}/will")
    client = site.subscriber(topic, client_id=topic, session_expiry=3600, will=will(f"{topic}/will"))
    site.publish(topic, "queued")
    assert [site.broker.request("DELETE", path("sessions", topic))[0] for _ in range(2)] == [204, 404]
    assert client.close_reason() == 0x8E
    assert watcher.receive().payload == b"gone"
    client = site.resume(topic)
    client.subscribe(topic)
    assert site.received(client, topic) == []


@pytest.mark.parametrize("version", [V5, V311])
@pytest.mark.parametrize("is_persistent", [False, True])
def test_a_deleted_subscription_gets_nothing_until_the_client_renews_it(site, topic, version, is_persistent):
    client = site.resume(topic, version) if is_persistent else site.connect(topic, version)
    name, shared = f"{topic}/a.b/#", f"$share/g/{topic}/shared"
    client.subscribe(topic, name, shared)
    statuses = [site.broker.request("DELETE", path("sessions", topic, "subscriptions", one))[0] for one in [name, name, shared]]
    assert statuses == [204, 404, 400]
    site.publish(f"{topic}/a.b/c", "missed")
    client.subscribe(name)
    site.publish(f"{topic}/a.b/c", "received")
    assert payloads(site.received(client, topic)) == ["received"]


def test_a_retained_message_is_shown_and_deleted(site, topic):
    site.publish(f"{topic}/binary", b"\xff", 2, retain=True)
    site.publish(f"{topic}/text", "kept", retain=True)
    rows = site.broker.api("GET", f"{path('retained')}?page=1&name={quote(topic)}")["items"]
    assert [(row["name"], row["qos"], row["payload_bytes"]) for row in rows] == [(f"{topic}/binary", 2, 1), (f"{topic}/text", 1, 4)]
    message = site.broker.api("GET", path("retained", f"{topic}/binary"))
    assert (message["payload"], message["payload_encoding"]) == ("/w==", "base64")
    assert [site.broker.request("DELETE", path("retained", f"{topic}/binary"))[0] for _ in range(2)] == [204, 404]
    assert payloads(site.retained(f"{topic}/#", topic, 1)) == ["kept"]


def test_a_monitor_sees_only_the_sessions_of_its_vhosts(site, topic):
    site.connect(topic)
    site.broker.api("PUT", "users/monitor", {"password": "secret", "tags": "monitoring"})
    login = ("monitor", "secret")
    assert site.broker.api("GET", "leveret/mqtt/sessions", login=login) == []
    assert site.broker.request("GET", path("sessions", topic), login=login)[0] == 401
    site.broker.add_user(*login, tags="monitoring")
    assert site.broker.api("GET", path("sessions", topic), login=login)["name"] == topic


def test_a_session_that_has_lost_its_queue_is_not_present(node, topic):
    with Clients(node) as site:
        client = site.subscriber(topic, client_id=topic, session_expiry=3600)
        node.api("DELETE", f"queues/%2F/mqtt-subscription-{topic}qos1")
        client.until_closed()
        assert [bool(site.resume(topic).connack.session_present) for _ in range(2)] == [False, True]


def test_a_user_without_permissions_cannot_end_a_shared_subscription(node, topic):
    node.api("PUT", f"users/{topic}", {"password": "secret", "tags": ""})
    node.api("PUT", f"permissions/%2F/{topic}", dict.fromkeys(["configure", "write", "read"], "^$"))
    with Clients(node) as site:
        site.subscriber(f"$share/g/{topic}", client_id=topic, session_expiry=3600).disconnect()
        site.publish(topic, "kept")
        site.open().connect(topic, user=topic, password="secret")
        assert site.resume(topic).receive().payload == b"kept"
