"""A small MQTT 3.1, 3.1.1 and 5.0 client that sends exactly the packets that a test asks for."""

import collections
import contextlib
import dataclasses
import socket
import ssl
import uuid

import websocket

from processes import DEADLINE

V31, V311, V5 = 3, 4, 5
CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBSCRIBE, SUBACK, UNSUBSCRIBE, UNSUBACK = range(1, 12)
PINGREQ, PINGRESP, DISCONNECT, AUTH = range(12, 16)
NO_LOCAL, RETAIN_AS_PUBLISHED, RETAINED_IF_NEW, NO_RETAINED = 4, 8, 16, 32
MARKER = b"marker"

# Each property has an identifier and a type. A number is the width of an integer.
PROPERTIES = {
    "payload_format": (0x01, 1),
    "message_expiry": (0x02, 4),
    "content_type": (0x03, "text"),
    "response_topic": (0x08, "text"),
    "correlation_data": (0x09, "binary"),
    "subscription_ids": (0x0B, "variable"),
    "session_expiry": (0x11, 4),
    "assigned_client_id": (0x12, "text"),
    "server_keep_alive": (0x13, 2),
    "authentication_method": (0x15, "text"),
    "request_problem_information": (0x17, 1),
    "will_delay": (0x18, 4),
    "request_response_information": (0x19, 1),
    "reason_string": (0x1F, "text"),
    "receive_maximum": (0x21, 2),
    "topic_alias_maximum": (0x22, 2),
    "topic_alias": (0x23, 2),
    "maximum_qos": (0x24, 1),
    "retain_available": (0x25, 1),
    "user_properties": (0x26, "pair"),
    "maximum_packet_size": (0x27, 4),
    "wildcards_available": (0x28, 1),
    "subscription_ids_available": (0x29, 1),
    "shared_available": (0x2A, 1),
}
PROPERTY_NAMES = {identifier: (name, kind) for name, (identifier, kind) in PROPERTIES.items()}


def unique():
    return uuid.uuid4().hex[:16]


def variable(number):
    return bytes([number]) if number < 128 else bytes([number % 128 + 128]) + variable(number // 128)


def as_bytes(value):
    return value if isinstance(value, bytes) else str(value).encode()


def sized(value):
    return len(as_bytes(value)).to_bytes(2) + as_bytes(value)


def frame(kind, body=b"", flags=0):
    return bytes([kind << 4 | flags]) + variable(len(body)) + body


def encode_properties(version, properties):
    """A list as a value repeats the property."""
    encoders = {"text": sized, "binary": sized, "variable": variable, "pair": lambda pair: sized(pair[0]) + sized(pair[1])}
    out = b""
    for name, values in properties.items():
        identifier, kind = PROPERTIES[name]
        for value in values if isinstance(values, list) else [values]:
            out += bytes([identifier]) + (encoders[kind](value) if kind in encoders else value.to_bytes(kind))
    return variable(len(out)) + out if version == V5 else b""


def will(topic, payload="gone", qos=1, retain=False, **properties):
    return topic, payload, qos, retain, properties


def connect_packet(client_id, version=V5, clean=True, keep_alive=0, user=None, password=None, will=None, **properties):
    flags, payload = clean << 1, sized(client_id)
    if will:
        topic, message, qos, retain, will_properties = will
        flags |= 4 | qos << 3 | retain << 5
        payload += encode_properties(version, will_properties) + sized(topic) + sized(message)
    for flag, value in [(128, user), (64, password)]:
        if value is not None:
            flags, payload = flags | flag, payload + sized(value)
    header = sized("MQIsdp" if version == V31 else "MQTT") + bytes([version, flags]) + keep_alive.to_bytes(2)
    return frame(CONNECT, header + encode_properties(version, properties) + payload)


def publish_packet(version, topic, payload="", qos=0, packet_id=1, retain=False, dup=False, **properties):
    body = sized(topic) + (packet_id.to_bytes(2) if qos else b"") + encode_properties(version, properties) + as_bytes(payload)
    return frame(PUBLISH, body, dup << 3 | qos << 1 | retain)


@dataclasses.dataclass
class Packet:
    kind: int
    id: int = 0
    code: int = 0
    codes: list = None
    session_present: bool = False
    topic: str = None
    payload: bytes = None
    qos: int = 0
    retain: bool = False
    dup: bool = False
    properties: dict = dataclasses.field(default_factory=dict)


class Fields:
    """Reads the fields of a packet from left to right."""

    def __init__(self, data):
        self.data = data

    def take(self, size):
        assert len(self.data) >= size, "a packet ends too early"
        taken, self.data = self.data[:size], self.data[size:]
        return taken

    def value(self, kind):
        match kind:
            case "variable":
                byte = self.value(1)
                return byte if byte < 128 else byte - 128 + 128 * self.value("variable")
            case "binary":
                return self.take(self.value(2))
            case "text":
                return self.value("binary").decode()
            case "pair":
                return self.value("text"), self.value("text")
        return int.from_bytes(self.take(kind))

    def properties(self):
        fields, found = Fields(self.take(self.value("variable"))), {}
        while fields.data:
            name, kind = PROPERTY_NAMES[fields.value(1)]
            if kind in ("pair", "variable"):
                found.setdefault(name, []).append(fields.value(kind))
            else:
                assert name not in found, f"{name} is repeated"
                found[name] = fields.value(kind)
        return found


def decode(version, first_byte, body):
    packet, fields = Packet(first_byte >> 4), Fields(body)
    if packet.kind == PUBLISH:
        packet.dup, packet.qos, packet.retain = bool(first_byte & 8), first_byte >> 1 & 3, bool(first_byte & 1)
        packet.topic, packet.id = fields.value("text"), fields.value(2) if packet.qos else 0
        assert packet.id if packet.qos else not packet.dup, packet
    else:
        assert first_byte & 15 == (2 if packet.kind == PUBREL else 0), "reserved flags"
        if packet.kind == CONNACK:
            packet.session_present = bool(fields.value(1))
        elif packet.kind < PINGREQ:
            packet.id = fields.value(2)
        if fields.data and packet.kind not in (SUBACK, UNSUBACK):
            packet.code = fields.value(1)
    if version == V5 and fields.data:
        packet.properties = fields.properties()
    if packet.kind == PUBLISH:
        packet.payload = fields.data
    elif packet.kind in (SUBACK, UNSUBACK):
        packet.codes = list(fields.data)
    else:
        assert not fields.data, (packet, fields.data)
    return packet


class Closed(ConnectionError):
    pass


class WebSocketStream:
    """Gives a WebSocket the methods of a socket."""

    def __init__(self, stream, port, timeout):
        options = {"subprotocols": ["mqtt"], "suppress_origin": True}
        self.socket = websocket.create_connection(f"ws://127.0.0.1:{port}/ws", timeout, socket=stream, **options)
        self.sendall, self.close = self.socket.send_binary, self.socket.shutdown

    def recv(self, _):
        with contextlib.suppress(websocket.WebSocketConnectionClosedException):
            return self.socket.recv()


class Client:
    def __init__(self, port, version=V5, tls=None, web=False, timeout=DEADLINE):
        self.version, self.last_id, self.buffer, self.skipped = version, 0, bytearray(), collections.deque()
        self.stream = socket.create_connection(("127.0.0.1", port), timeout)
        self.stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            self.stream = tls.wrap_socket(self.stream, server_hostname="localhost")
        if web:
            self.stream = WebSocketStream(self.stream, port, timeout)

    def send(self, data):
        self.stream.sendall(data)

    def close(self):
        self.stream.close()

    def take(self, size):
        while len(self.buffer) < size:
            if not (data := self.stream.recv(65536)):
                raise Closed("the broker closed the connection")
            self.buffer += data
        taken = bytes(self.buffer[:size])
        del self.buffer[:size]
        return taken

    def read(self):
        first_byte, length = self.take(1)[0], self.take(1)
        while length[-1] >= 128:
            length += self.take(1)
        return decode(self.version, first_byte, self.take(Fields(length).value("variable")))

    def expect(self, kind):
        """Returns the next packet of a kind. Packets of other kinds are kept for later."""
        if packet := next((packet for packet in self.skipped if packet.kind == kind), None):
            self.skipped.remove(packet)
            return packet
        while (packet := self.read()).kind != kind:
            if packet.kind == DISCONNECT:
                raise Closed(f"the broker sent {packet}")
            self.skipped.append(packet)
        return packet

    def until_closed(self):
        """Returns all remaining packets."""
        packets = list(self.skipped)
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            while True:
                packets.append(self.read())
        return packets

    def close_reason(self):
        """Waits until the broker closes the connection. Returns the reason code of its DISCONNECT, if there is one."""
        return next((packet.code for packet in self.until_closed() if packet.kind == DISCONNECT), None)

    def next_id(self):
        self.last_id = self.last_id % 65535 + 1
        return self.last_id

    def connect(self, client_id, **options):
        self.send(connect_packet(client_id, self.version, **options))
        self.connack = self.read()
        assert self.connack.kind == CONNACK, self.connack
        return self.connack

    def disconnect(self, code=0, **properties):
        self.send(frame(DISCONNECT, bytes([code]) + encode_properties(V5, properties) if self.version == V5 else b""))
        return self.close_reason()

    def ping(self):
        self.send(frame(PINGREQ))
        self.expect(PINGRESP)

    def answer(self, kind, packet_id, code=0):
        self.send(frame(kind, packet_id.to_bytes(2) + (bytes([code]) if code else b""), 2 if kind == PUBREL else 0))

    def change_filters(self, kind, payload, properties):
        self.send(frame(kind, self.next_id().to_bytes(2) + encode_properties(self.version, properties) + payload, 2))
        answer = self.expect(kind + 1)
        assert answer.id == self.last_id
        return answer.codes

    def subscribe(self, *filters, options=1, **properties):
        """Returns the reason codes. `options` is the QoS plus any flags such as `NO_LOCAL`."""
        return self.change_filters(SUBSCRIBE, b"".join(sized(name) + bytes([options]) for name in filters), properties)

    def unsubscribe(self, *filters):
        return self.change_filters(UNSUBSCRIBE, b"".join(map(sized, filters)), {})

    def start_publish(self, topic, payload="", qos=1, packet_id=None, **options):
        packet_id = packet_id or self.next_id()
        self.send(publish_packet(self.version, topic, payload, qos, packet_id, **options))
        return packet_id

    def publish(self, topic, payload="", qos=1, **options):
        """Completes the whole exchange, and returns the reason code of PUBACK or PUBREC."""
        packet_id = self.start_publish(topic, payload, qos, **options)
        if not qos:
            return None
        answer = self.expect(PUBACK if qos == 1 else PUBREC)
        assert answer.id == packet_id
        if qos == 2 and answer.code < 0x80:
            self.release(packet_id)
        return answer.code

    def release(self, packet_id):
        self.answer(PUBREL, packet_id)
        answer = self.expect(PUBCOMP)
        assert answer.id == packet_id
        return answer.code

    def acknowledge(self, message):
        if message.qos:
            self.answer(PUBACK if message.qos == 1 else PUBREC, message.id)
        if message.qos == 2:
            assert self.expect(PUBREL).id == message.id
            self.answer(PUBCOMP, message.id)

    def receive(self):
        message = self.expect(PUBLISH)
        self.acknowledge(message)
        return message

    def until_marker(self):
        """Returns the messages that precede the next one with the payload `MARKER`."""
        messages = []
        while (message := self.receive()).payload != MARKER:
            messages.append(message)
        return messages


class Clients(contextlib.ExitStack):
    """Opens connections to one broker, and closes them at the end of a `with` block."""

    def __init__(self, broker, timeout=DEADLINE):
        super().__init__()
        self.broker, self.timeout = broker, timeout

    def open(self, version=V5, tls=None, web=False, port=None):
        client = Client(port or self.broker.ports["web_mqtt" if web else "mqtt"], version, tls, web, self.timeout)
        self.callback(client.close)
        return client

    def connect(self, client_id=None, version=V5, tls=None, web=False, port=None, **options):
        client = self.open(version, tls, web, port)
        assert client.connect(unique() if client_id is None else client_id, **options).code == 0, client.connack
        return client

    def resume(self, client_id, version=V5, **options):
        """Connects with a persistent session."""
        return self.connect(client_id, version, **{"clean": False, "session_expiry": 3600} | options)

    def subscriber(self, *filters, options=1, **connection):
        client = self.connect(**connection)
        assert client.subscribe(*filters, options=options) == [options & 3] * len(filters)
        return client

    def publish(self, topic, payload="", qos=1, **options):
        return self.connect().publish(topic, payload, qos, **options)

    def received(self, subscriber, topic):
        """Returns all messages that are on their way to a subscriber, by publishing a marker to one of its topics."""
        self.publish(topic, MARKER)
        return subscriber.until_marker()

    def retained(self, name, marker_topic, count=0):
        """Subscribes to a filter. Waits for `count` retained messages, and returns them with any that precede a marker."""
        subscriber = self.subscriber(name)
        return [subscriber.receive() for _ in range(count)] + self.received(subscriber, marker_topic)


def payloads(messages):
    return [message.payload.decode() for message in messages]
