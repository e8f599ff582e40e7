"""Messages that cross between MQTT 5, AMQP 0-9-1, STOMP and SQS."""

import base64
import contextlib
import datetime
import decimal
import hashlib
import hmac
import http.client
import json
import queue as queues

import paho.mqtt.client as paho
import pika
import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

import paho_support
from processes import DEADLINE, wait_for
from stomp_fixtures import ACCESS_KEY

pytest_plugins = ["stomp_fixtures"]

BODY = "grüße".encode()
AMQP_PROPERTIES = {
    "content_type": "text/plain",
    "content_encoding": "utf-8",
    "delivery_mode": 2,
    "priority": 3,
    "correlation_id": "c1",
    "reply_to": "answers",
    "expiration": "600000",
    "message_id": "m1",
    "timestamp": 1_700_000_000,
    "type": "greeting",
    "user_id": "guest",
    "app_id": "shop",
}
AMQP_HEADERS = {"text": "a:b\n", "int": -7, "long": 2**40, "flag": True, "void": None, "table": {"a": 1}, "array": [1], "bytes": b"\xff"}
AMQP_HEADERS |= {"time": datetime.datetime.fromtimestamp(1_700_000_000, datetime.UTC)}
STOMP_HEADERS = {
    "content-type": "text/plain",
    "content-encoding": "utf-8",
    "persistent": "true",
    "priority": "3",
    "correlation-id": "c1",
    "reply-to": "/reply-queue/answers",
    "expiration": "600000",
    "amqp-message-id": "m1",
    "timestamp": "1700000000",
    "type": "greeting",
    "user-id": "guest",
    "app-id": "shop",
}
MQTT_PROPERTIES = {
    "PayloadFormatIndicator": 1,
    "MessageExpiryInterval": 600,
    "ContentType": "text/plain",
    "ResponseTopic": "answers/1",
    "CorrelationData": b"c1",
    "UserProperty": [("b", "1"), ("a", "2"), ("b", "3")],
}


class MqttClient:
    """A Paho client whose calls wait for the broker's answer."""

    def __init__(self, clients):
        self.answers, self.messages, self.timeout = queues.Queue(), queues.Queue(), clients.timeout
        self.paho = paho.Client(paho.CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5)
        self.paho.on_connect = self.paho.on_subscribe = lambda *arguments: self.answers.put(arguments[3])
        self.paho.on_message = lambda *arguments: self.messages.put(arguments[2])
        self.paho.connect_timeout = self.timeout
        self.paho.connect("127.0.0.1", clients.node.ports["mqtt"], keepalive=600)
        self.paho.loop_start()
        clients.stack.callback(paho_support.disconnect, self.paho)
        assert self.answers.get(timeout=self.timeout) == 0

    def subscribe(self, topic):
        self.paho.subscribe(topic, 1)
        assert self.answers.get(timeout=self.timeout) == [1]
        return self

    def publish(self, topic, body, values, qos=1):
        properties = Properties(PacketTypes.PUBLISH)
        for key, value in values.items():
            setattr(properties, key, value)
        self.paho.publish(topic, body, qos, properties=properties).wait_for_publish(self.timeout)

    def message(self):
        return self.messages.get(timeout=self.timeout)


def present(values):
    return {key: value for key, value in values.items() if value is not None}


def mqtt_properties(message):
    return present({key: getattr(message.properties, key, None) for key in MQTT_PROPERTIES})


def own_headers(frame):
    generated = ["subscription", "destination", "message-id", "redelivered", "content-length"]
    return {key: value for key, value in frame.headers.items() if key not in generated}


def bind_queue(clients, name):
    """Binds the queue `name` to the topic `name.a`, and returns an AMQP channel."""
    channel = clients.amqp()
    channel.queue_declare(name, durable=True)
    channel.queue_bind(name, "amq.topic", f"{name}.a")
    return channel


def get(channel, name):
    def fetch():
        method, properties, body = channel.basic_get(name, auto_ack=True)
        return method and (present(vars(properties)), body)

    return wait_for(fetch, "a message")


def publish_from(protocol, clients, name):
    """Publishes a message with all of a protocol's properties to the topic `name.a`."""
    if protocol == "amqp":
        clients.amqp().basic_publish("amq.topic", f"{name}.a", BODY, pika.BasicProperties(headers=AMQP_HEADERS, **AMQP_PROPERTIES))
    elif protocol == "stomp":
        clients.connect().send("SEND", {"destination": f"/topic/{name}.a", "text": "a:b\n"} | STOMP_HEADERS, BODY)
    else:
        MqttClient(clients).publish(f"{name}/a", BODY, MQTT_PROPERTIES)


def sqs(node, action, **parameters):
    """Sends a request with Signature Version 4."""
    host, body, now = f"127.0.0.1:{node.ports['sqs']}", json.dumps(parameters), f"{datetime.datetime.now(datetime.UTC):%Y%m%dT%H%M%SZ}"
    headers = {"content-type": "application/x-amz-json-1.0", "host": host, "x-amz-date": now, "x-amz-target": f"AmazonSQS.{action}"}
    scope, signed = f"{now[:8]}/us-east-1/sqs/aws4_request", ";".join(headers)
    lines = ["POST", "/", "", *(f"{key}:{value}" for key, value in headers.items()), "", signed, hashlib.sha256(body.encode()).hexdigest()]
    signature = f"AWS4{ACCESS_KEY}".encode()
    for part in [*scope.split("/"), f"AWS4-HMAC-SHA256\n{now}\n{scope}\n" + hashlib.sha256("\n".join(lines).encode()).hexdigest()]:
        signature = hmac.digest(signature, part.encode(), "sha256")
    headers["authorization"] = f"AWS4-HMAC-SHA256 Credential={ACCESS_KEY}/{scope}, SignedHeaders={signed}, Signature={signature.hex()}"
    with contextlib.closing(http.client.HTTPConnection(host, timeout=DEADLINE)) as client:
        client.request("POST", "/", body, headers)
        response = client.getresponse()
        return json.load(response) if response.status == 200 else None


def queue_url(node, name):
    return wait_for(lambda: sqs(node, "GetQueueUrl", QueueName=name), "the access key and the queue")["QueueUrl"]


def test_stomp_to_amqp(stomp, name):
    channel = bind_queue(stomp, name)
    publish_from("stomp", stomp, name)
    assert get(channel, name) == (AMQP_PROPERTIES | {"reply_to": "/reply-queue/answers", "headers": {"text": "a:b\n"}}, BODY)


def test_mqtt_to_amqp(stomp, name):
    channel = bind_queue(stomp, name)
    publish_from("mqtt", stomp, name)
    properties, body = get(channel, name)
    assert properties.pop("timestamp") > 1_700_000_000
    expected = {"content_type": "text/plain", "delivery_mode": 2, "correlation_id": "c1", "expiration": "600000"}
    assert (properties, body) == (expected | {"headers": {"a": "2", "b": "1", "x-reply-to-topic": "answers.1"}}, BODY)


@pytest.mark.parametrize("source", ["amqp", "stomp", "mqtt"])
def test_to_stomp(stomp, name, source):
    client = stomp.connect().subscribe(f"/topic/{name}.*")
    publish_from(source, stomp, name)
    message = client.message()
    expected = STOMP_HEADERS | {"text": "a:b\n"} | ({"int": "-7", "long": str(2**40)} if source == "amqp" else {})
    if source == "mqtt":
        expected = {key: STOMP_HEADERS[key] for key in ["content-type", "persistent", "correlation-id", "expiration"]}
        expected |= {"a": "2", "b": "1", "x-reply-to-topic": "answers.1", "timestamp": message["timestamp"]}
    assert (message["destination"], own_headers(message), message.body) == (f"/topic/{name}.a", expected, BODY)


@pytest.mark.parametrize("source", ["amqp", "stomp"])
def test_to_mqtt(stomp, name, source):
    client = MqttClient(stomp).subscribe(f"{name}/+")
    publish_from(source, stomp, name)
    message = client.message()
    properties = mqtt_properties(message)
    scalars = {"int": "-7", "long": str(2**40), "flag": "true", "void": "", "time": "1700000000"}
    assert dict(properties.pop("UserProperty")) == {"text": "a:b\n"} | (scalars if source == "amqp" else {})
    assert properties == {"ContentType": "text/plain", "CorrelationData": b"c1"}
    assert (message.topic, message.qos, message.payload) == (f"{name}/a", 1, BODY)


def test_a_decimal_header_does_not_disturb_an_mqtt_subscriber(stomp, name):
    client = MqttClient(stomp).subscribe(name)
    stomp.amqp().basic_publish("amq.topic", name, BODY, pika.BasicProperties(headers={"price": decimal.Decimal("1.5")}))
    assert client.message().payload == BODY


def test_mqtt_to_mqtt_loses_nothing(stomp, name):
    client = MqttClient(stomp).subscribe(f"{name}/+")
    publish_from("mqtt", stomp, name)
    properties = mqtt_properties(client.message())
    assert 0 < properties["MessageExpiryInterval"] <= 600
    assert properties | {"MessageExpiryInterval": 600} == MQTT_PROPERTIES


def test_transient_messages_are_qos_0(stomp, name):
    mqtt, client = MqttClient(stomp).subscribe(f"{name}/down"), stomp.connect().subscribe(f"/topic/{name}.up")
    client.send("SEND", {"destination": f"/topic/{name}.down"})
    assert mqtt.message().qos == 0
    mqtt.publish(f"{name}/up", b"", {}, qos=0)
    assert own_headers(client.message()) == {"persistent": "1"}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("amqp", {"text": "a:b\n", "int": "-7", "long": str(2**40), "bytes": "/w==", "amqp.priority": "3", "amqp.reply-to": "answers"}),
        ("stomp", {"text": "a:b\n", "amqp.priority": "3", "amqp.reply-to": "/reply-queue/answers"}),
        ("mqtt", {"a": "2", "b": "1"}),
    ],
    ids=["amqp", "stomp", "mqtt"],
)
def test_to_sqs(leveret_stomp, name, source, expected):
    bind_queue(leveret_stomp, name)
    publish_from(source, leveret_stomp, name)
    expected = expected | {"amqp.content-type": "text/plain", "amqp.correlation-id": "c1"}
    request = {"QueueUrl": queue_url(leveret_stomp.node, name), "MessageAttributeNames": list(expected), "WaitTimeSeconds": 20}
    [message] = wait_for(lambda: sqs(leveret_stomp.node, "ReceiveMessage", **request).get("Messages"), "a message")
    attributes = {key: value.get("StringValue", value.get("BinaryValue")) for key, value in message["MessageAttributes"].items()}
    assert (attributes, message["Body"].encode()) == (expected, BODY)


def test_sqs_to_stomp(leveret_stomp, name, queue):
    client = leveret_stomp.connect().subscribe(queue)
    attributes = {"text": {"DataType": "String", "StringValue": "a:b"}, "count": {"DataType": "Number", "StringValue": "7"}}
    attributes["bytes"] = {"DataType": "Binary", "BinaryValue": base64.b64encode(b"\xff").decode()}
    url = queue_url(leveret_stomp.node, name)
    sent = sqs(leveret_stomp.node, "SendMessage", QueueUrl=url, MessageBody=BODY.decode(), MessageAttributes=attributes)
    message = client.message()
    assert [message.headers.get(key) for key in ["text", "count", "bytes", "amqp-message-id"]] == ["a:b", "7", None, sent["MessageId"]]
    assert message.body == BODY


def test_an_amqp_service_answers_a_stomp_request(stomp, name):
    channel, client = bind_queue(stomp, name), stomp.connect()
    client.publish(f"/topic/{name}.a", b"?", headers={"reply-to": "/temp-queue/t", "correlation-id": "c1"})
    request, _ = get(channel, name)
    channel.basic_publish("", request["reply_to"], b"!", pika.BasicProperties(correlation_id=request["correlation_id"]))
    reply = client.message()
    assert (reply["subscription"], reply["correlation-id"], reply.body) == ("/temp-queue/t", "c1", b"!")


@pytest.mark.parametrize("address", ["queue", "direct"])
def test_a_stomp_service_answers_an_amqp_request(stomp, name, queue, address):
    service, channel, replies = stomp.connect().subscribe(queue), stomp.amqp(), []
    reply_to = "amq.rabbitmq.reply-to" if address == "direct" else channel.queue_declare("", exclusive=True).method.queue
    channel.basic_consume(reply_to, lambda _, __, properties, body: replies.append((properties.correlation_id, body)), auto_ack=True)
    channel.basic_publish("", name, b"?", pika.BasicProperties(reply_to=reply_to, correlation_id="c1"))
    request = service.message()
    service.publish(request["reply-to"], b"!", headers={"correlation-id": request["correlation-id"]})
    assert wait_for(lambda: channel.connection.process_data_events() or replies, "the reply", stomp.timeout) == [("c1", b"!")]


def test_an_amqp_service_answers_an_mqtt_request_with_binary_correlation_data(stomp, name):
    channel, client = bind_queue(stomp, name), MqttClient(stomp).subscribe(f"{name}/answers")
    client.publish(f"{name}/a", b"?", {"ResponseTopic": f"{name}/answers", "CorrelationData": b"\xff\0"})
    headers = get(channel, name)[0]["headers"]
    properties = pika.BasicProperties(headers={"x-correlation-id": headers["x-correlation-id"]})
    channel.basic_publish("amq.topic", headers["x-reply-to-topic"], b"!", properties)
    reply = client.message()
    assert (reply.properties.CorrelationData, reply.payload) == (b"\xff\0", b"!")


def test_a_stomp_service_answers_an_mqtt_request(stomp, name):
    service, client = stomp.connect().subscribe(f"/topic/{name}.a"), MqttClient(stomp).subscribe(f"{name}/answers")
    client.publish(f"{name}/a", b"?", {"ResponseTopic": f"{name}/answers", "CorrelationData": b"c1"})
    request = service.message()
    service.publish(f"/topic/{request['x-reply-to-topic']}", b"!", headers={"correlation-id": request["correlation-id"]})
    reply = client.message()
    assert (reply.properties.CorrelationData, reply.payload) == (b"c1", b"!")


def test_an_mqtt_service_answers_a_stomp_request(stomp, name):
    service, client = MqttClient(stomp).subscribe(f"{name}/a"), stomp.connect().subscribe(f"/topic/{name}.answers")
    client.publish(f"/topic/{name}.a", b"?", headers={"x-reply-to-topic": f"{name}.answers", "correlation-id": "c1"})
    request = service.message().properties
    service.publish(request.ResponseTopic, b"!", {"CorrelationData": request.CorrelationData})
    reply = client.message()
    assert (request.ResponseTopic, reply["correlation-id"], reply.body) == (f"{name}/answers", "c1", b"!")
