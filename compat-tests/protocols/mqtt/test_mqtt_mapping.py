"""RabbitMQ's mapping of MQTT to exchanges, queues, vhosts and permissions."""

import contextlib

import pika
import pytest

from mqtt_wire import MARKER, NO_LOCAL, V5, V31, V311, payloads, unique, will
from processes import wait_for

BROKERS = ["leveret", pytest.param("rabbitmq", marks=pytest.mark.peers)]
pytestmark = pytest.mark.parametrize("mqtt_broker", BROKERS, indirect=True, scope="session")
both_versions = pytest.mark.parametrize("version", [V311, V5])


@pytest.fixture
def channel(mqtt):
    channel = mqtt.broker.channel("guest", "guest")
    with contextlib.closing(channel.connection):
        yield channel


def bound_queue(channel, key, **arguments):
    queue = channel.queue_declare("", exclusive=True, arguments=arguments).method.queue
    channel.queue_bind(queue, "amq.topic", key)
    return queue


def new_user(broker, pattern=".*", **topic_patterns):
    name = unique()
    broker.add_user(name, "secret", pattern)
    if topic_patterns:
        broker.api("PUT", f"topic-permissions/%2F/{name}", {"exchange": "amq.topic"} | topic_patterns)
    return {"user": name, "password": "secret"}


def listed_connection(broker, client_id):
    def find():
        return [one for one in broker.api("GET", "connections") if one.get("client_properties", {}).get("client_id") == client_id]

    return wait_for(find, "the connection to be listed")[0]


def test_an_amqp_consumer_gets_the_properties_of_an_mqtt_message(mqtt, channel, topic):
    queue = bound_queue(channel, f"{topic}.*")
    user_properties = [("b", "1"), ("a", "2"), ("b", "3")]
    options = {"content_type": "a/b", "correlation_data": "id", "response_topic": "c/d", "message_expiry": 3600}
    mqtt.publish(f"{topic}/a", "text", user_properties=user_properties, **options)
    method, properties, body = channel.basic_get(queue, auto_ack=True)
    assert (method.exchange, method.routing_key, body) == ("amq.topic", f"{topic}.a", b"text")
    assert (properties.delivery_mode, properties.content_type, properties.correlation_id) == (2, "a/b", "id")
    assert properties.expiration == "3600000" and properties.timestamp
    assert properties.headers == {"a": "2", "b": "1", "x-reply-to-topic": "c.d"}


@pytest.mark.parametrize("delivery_mode", [1, 2])
def test_an_mqtt_subscriber_gets_the_properties_of_an_amqp_message(mqtt, channel, topic, delivery_mode):
    subscriber = mqtt.subscriber(f"{topic}/+")
    headers = {"text": "a", "number": 7, "flag": True, "table": {"a": 1}, "x-reply-to-topic": "c.d"}
    properties = pika.BasicProperties(content_type="a/b", correlation_id="id", delivery_mode=delivery_mode, headers=headers)
    channel.basic_publish("amq.topic", f"{topic}.a", b"text", properties)
    message = subscriber.receive()
    assert (message.topic, message.payload, message.qos) == (f"{topic}/a", b"text", delivery_mode - 1)
    assert sorted(message.properties.pop("user_properties")) == [("flag", "true"), ("number", "7"), ("text", "a")]
    assert message.properties == {"content_type": "a/b", "correlation_data": b"id", "response_topic": "c/d"}


def test_a_user_property_named_cc_routes_nothing(mqtt, topic):
    subscriber = mqtt.subscriber(topic)
    mqtt.publish(f"{topic}/other", user_properties=[("CC", topic), ("BCC", topic)])
    assert mqtt.received(subscriber, topic) == []


def test_a_dot_separates_levels(mqtt, topic):
    subscriber = mqtt.subscriber(f"{topic}/a/+")
    mqtt.publish(f"{topic}/a.b")
    assert subscriber.receive().topic == f"{topic}/a/b"


def test_a_full_queue_refuses_a_message(mqtt, channel, topic):
    bound_queue(channel, topic, **{"x-max-length": 1, "x-overflow": "reject-publish"})
    publisher = mqtt.connect()
    assert publisher.publish(topic) == 0
    assert publisher.publish(topic) in (0x83, 0x97)
    publisher.ping()


def test_a_session_is_queues_and_bindings(mqtt, topic):
    client, queue = mqtt.resume(topic), f"queues/%2F/mqtt-subscription-{topic}qos"
    client.subscribe(f"{topic}/+/a", options=1 | NO_LOCAL, subscription_ids=5)
    client.subscribe(f"{topic}/#", options=0)
    for qos in "01":
        found = mqtt.broker.api("GET", queue + qos)
        assert (found["durable"], found["exclusive"], found["auto_delete"]) == (True, False, False)
    [binding] = [one for one in mqtt.broker.api("GET", f"{queue}1/bindings") if one["source"]]
    options = {"qos": 1, "no-local": True, "retain-as-published": False, "retain-handling": 0, "id": 5}
    assert (binding["source"], binding["routing_key"]) == ("amq.topic", f"{topic}.*.a")
    assert binding["arguments"] == {"x-binding-key": f"{topic}.*.a", "x-mqtt-subscription-opts": options}
    client.disconnect(session_expiry=0)


@pytest.mark.parametrize("expiry", [0, 1])
def test_the_queues_of_a_session_end_with_it(mqtt, topic, expiry):
    client, queue = mqtt.subscriber(topic, client_id=topic, session_expiry=expiry), f"queues/%2F/mqtt-subscription-{topic}qos1"
    mqtt.broker.api("GET", queue)
    client.close()
    wait_for(lambda: mqtt.broker.request("GET", queue)[0] == 404, "the queue to be deleted")


def test_deleting_the_queue_of_a_session_closes_its_connection(mqtt, topic):
    client = mqtt.subscriber(topic, client_id=topic, session_expiry=3600)
    mqtt.broker.api("DELETE", f"queues/%2F/mqtt-subscription-{topic}qos1")
    client.until_closed()
    client = mqtt.resume(topic)
    client.subscribe(topic)
    assert mqtt.received(client, topic) == []


def test_the_session_expiry_interval_is_capped(mqtt):
    assert mqtt.connect(session_expiry=0xFFFF_FFFF).connack.properties["session_expiry"] == 86_400


@pytest.mark.parametrize(("version", "code"), [(V311, 4), (V5, 0x86)])
@pytest.mark.parametrize("login", [("guest", "wrong"), ("guest", None), ("missing:guest", "guest")], ids=["wrong", "missing", "vhost"])
def test_a_bad_login_is_refused(mqtt, version, code, login):
    client = mqtt.open(version)
    assert client.connect(unique(), user=login[0], password=login[1]).code == code
    assert client.until_closed() == []


def test_a_refused_login_does_not_displace_a_connection(mqtt, topic):
    subscriber = mqtt.subscriber(topic, client_id=topic)
    assert mqtt.open().connect(topic, user="guest", password="wrong").code
    assert mqtt.received(subscriber, topic) == []


def test_the_user_name_selects_a_vhost_with_its_own_sessions_and_retained_messages(mqtt, topic):
    login = new_user(mqtt.broker)
    mqtt.broker.api("PUT", f"vhosts/{topic}")
    in_vhost = login | {"user": f"{topic}:{login['user']}"}
    assert [mqtt.open(version).connect(topic, **in_vhost).code for version in (V311, V5)] == [5, 0x87]
    mqtt.broker.api("PUT", f"permissions/{topic}/{login['user']}", dict.fromkeys(["configure", "write", "read"], ".*"))
    outside, inside = mqtt.subscriber(topic, client_id=topic), mqtt.subscriber(topic, client_id=topic, **in_vhost)
    inside.publish(topic, "inside", retain=True)
    assert inside.receive().payload == b"inside"
    assert mqtt.received(outside, topic) == mqtt.retained(topic, topic) == []
    mqtt.broker.api("DELETE", f"vhosts/{topic}")
    inside.until_closed()


def test_the_connection_limit_of_a_user_applies(mqtt):
    login = new_user(mqtt.broker)
    mqtt.broker.api("PUT", f"user-limits/{login['user']}/max-connections", {"value": 0})
    assert mqtt.open().connect(unique(), **login).code == 0x97


@pytest.mark.parametrize(("version", "code"), [(V311, 0x80), (V5, 0x87)])
@pytest.mark.parametrize("permissions", [{"pattern": "^$"}, {"write": ".*", "read": "^other"}], ids=["resource", "topic"])
def test_a_subscription_without_permission_is_refused(mqtt, topic, version, code, permissions):
    mqtt.publish(topic, "secret", retain=True)
    client = mqtt.connect(version=version, **new_user(mqtt.broker, **permissions))
    assert client.subscribe(topic) == [code]
    assert not any(packet.payload for packet in client.until_closed())


@pytest.mark.parametrize("retain", [False, True], ids=["live", "retained"])
@pytest.mark.parametrize("permissions", [{"pattern": "^$"}, {"write": "^other", "read": ".*"}], ids=["resource", "topic"])
def test_a_message_without_permission_closes_the_connection(mqtt, topic, retain, permissions):
    subscriber, client = mqtt.subscriber(topic), mqtt.connect(version=V311, **new_user(mqtt.broker, **permissions))
    client.start_publish(topic, "refused", retain=retain)
    assert client.until_closed() == []
    assert mqtt.received(subscriber, topic) == mqtt.retained(topic, topic) == []


def test_topic_permissions_see_routing_keys_and_the_client_id(mqtt, topic):
    login = new_user(mqtt.broker, write=r"^{client_id}\.{username}$", read=r"^{client_id}\.\*$")
    client = mqtt.subscriber(f"{topic}/+", client_id=topic, **login)
    assert client.publish(f"{topic}/{login['user']}", "allowed") == 0
    assert client.receive().payload == b"allowed"
    assert mqtt.connect(**login).subscribe(f"{topic}/+") == [0x87]


def test_a_will_without_permission_is_not_published(mqtt, topic):
    subscriber, login = mqtt.subscriber(f"{topic}/+"), new_user(mqtt.broker, write="allowed$", read=".*")
    mqtt.connect(topic, will=will(f"{topic}/refused"), **login).disconnect(4)
    mqtt.connect(topic, will=will(f"{topic}/allowed", MARKER), **login).close()
    assert subscriber.until_marker() == []


@pytest.mark.parametrize("clean", [False, True], ids=["resume", "clean"])
def test_a_user_without_permission_on_its_queues_cannot_take_a_session(mqtt, topic, clean):
    mqtt.subscriber(topic, client_id=topic, session_expiry=3600).disconnect()
    mqtt.publish(topic, "kept")
    assert mqtt.open().connect(topic, clean=clean, session_expiry=3600, **new_user(mqtt.broker, "^$")).code == 0x87
    assert payloads(mqtt.received(mqtt.resume(topic), topic)) == ["kept"]


@pytest.mark.parametrize(
    ("version", "web", "protocol"), [(V31, False, "MQTT 3-1"), (V311, True, "Web MQTT 3-1-1"), (V5, False, "MQTT 5-0")]
)
def test_the_api_lists_and_closes_a_connection(mqtt, topic, version, web, protocol):
    watcher, client = mqtt.subscriber(topic), mqtt.connect(topic, version, web=web, keep_alive=600, will=will(topic))
    listed = listed_connection(mqtt.broker, topic)
    expected = {"protocol": protocol, "user": "guest", "vhost": "/", "timeout": 600, "frame_max": 0, "auth_mechanism": "none"}
    assert {key: listed.get(key) for key in expected} == expected
    mqtt.broker.api("DELETE", "connections/" + listed["name"].replace(" ", "%20").replace(">", "%3E"))
    client.until_closed()
    assert watcher.receive().payload == b"gone"


def test_deleting_a_user_closes_its_connections(mqtt):
    login = new_user(mqtt.broker)
    client = mqtt.connect(**login)
    mqtt.broker.api("DELETE", f"users/{login['user']}")
    client.until_closed()
    assert mqtt.open().connect(unique(), **login).code == 0x86


def test_the_api_lists_listeners_and_consumers(mqtt, topic):
    mqtt.subscriber(topic, client_id=topic)
    listeners = {one["protocol"]: one["port"] for one in mqtt.broker.api("GET", "overview")["listeners"]}
    assert (listeners["mqtt"], listeners["http/web-mqtt"]) == (mqtt.broker.ports["mqtt"], mqtt.broker.ports["web_mqtt"])
    mqtt.broker.api("GET", "health/checks/protocol-listener/mqtt")

    def consumers():
        return [one for one in mqtt.broker.api("GET", "consumers") if topic in one["queue"]["name"]]

    [consumer] = wait_for(consumers, "the consumer to be listed")
    assert (consumer["consumer_tag"], consumer["prefetch_count"], consumer["ack_required"]) == ("mqtt", 10, True)
