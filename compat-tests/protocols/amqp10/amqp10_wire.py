"""An AMQP 1.0 client that shows every frame, over the streams of `stomp_wire`."""

import contextlib
import io
import itertools
import struct
from urllib.parse import quote

import pytest

from amqp10_types import ANNOTATIONS, APPLICATION_PROPERTIES, DATA, VALUE, Composite, Described, ULong, decode, encode, symbol_keys

SASL_HEADER, AMQP_HEADER = b"AMQP\3\1\0\0", b"AMQP\0\1\0\0"
UNSETTLED, SETTLED, MIXED = 0, 1, 2
SERIAL = 2**32
ACCEPTED, REJECTED, RELEASED = Composite("accepted"), Composite("rejected"), Composite("released")
MARKER = b"marker"


def modified(failed=None, undeliverable=None, annotations=None):
    return Composite("modified", delivery_failed=failed, undeliverable_here=undeliverable, message_annotations=annotations)


def queue_address(name):
    return f"/queues/{quote(name, safe='')}"


def frame(body, channel=0, is_sasl=False):
    return struct.pack(">IBBH", len(body) + 8, 2, is_sasl, channel) + body


def section(code, value):
    return encode(Described(code, value))


def message(body=b"", header=None, annotations=None, application=None, **properties):
    """Returns an encoded message. A body of bytes is a data section, and any other is an amqp-value."""
    parts = [encode(Composite("header", **header))] if header else []
    parts += [section(ANNOTATIONS, symbol_keys(annotations))] if annotations else []
    parts += [encode(Composite("properties", **properties))] if properties else []
    parts += [section(APPLICATION_PROPERTIES, application)] if application else []
    return b"".join([*parts, section(DATA if isinstance(body, bytes) else VALUE, body)])


class Ended(Exception):
    """The broker has ended a link ("detach"), a session ("end") or the connection ("close"), or has dropped the socket ("drop")."""

    def __init__(self, scope, error=None):
        super().__init__(scope, error)
        self.scope, self.error = scope, error


@contextlib.contextmanager
def ended(scope, condition=None, text=""):
    with pytest.raises(Ended) as caught:
        yield
    error = caught.value.error
    assert (caught.value.scope, error and error.condition) == (scope, condition and f"amqp:{condition}"), caught.value
    assert not text or text in error.description, error


class Delivery:
    """A received message. `bare` has its bytes from the bare message on."""

    def __init__(self, session, frames):
        self.session, self.frames, self.id, self.settled = session, frames, frames[0].delivery_id, bool(frames[0].settled)
        self.raw = b"".join(one.payload for one in frames)
        self.header, self.properties, self.bare, self.sections = Composite("header"), Composite("properties"), None, []
        stream = io.BytesIO(self.raw)
        while (start := stream.tell()) < len(self.raw):
            if isinstance(value := decode(stream), Composite):
                setattr(self, value.kind, value)
                value = value.described()
            self.sections.append(value)
            self.bare = self.bare or (self.raw[start:] if value.descriptor > ANNOTATIONS else None)
        codes = [one.descriptor for one in self.sections]
        assert codes == sorted(codes), f"the sections are out of order: {codes}"
        values = {one.descriptor: one.value for one in self.sections}
        self.annotations, self.application = values.get(ANNOTATIONS, {}), values.get(APPLICATION_PROPERTIES, {})
        self.body = values.get(DATA, values.get(VALUE))

    def settle(self, state=ACCEPTED, settled=True):
        self.session.dispose(self.id, state=state, settled=settled)
        return self


def bodies(deliveries):
    return [one.body for one in deliveries]


class Connection:
    """`inbox` has the frames that were read and not yet taken. `opened` is the broker's `open`."""

    def __init__(self, stream):
        self.stream, self.buffer, self.inbox, self.sessions = stream, bytearray(), [], {}
        self.heartbeats, self.opened, self.frame_max = 0, None, 512

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stream.close()

    def read_bytes(self, size):
        while len(self.buffer) < size:
            if not (data := self.stream.read()):
                raise Ended("drop")
            self.buffer += data
        data = bytes(self.buffer[:size])
        del self.buffer[:size]
        return data

    def read_frame(self):
        size, offset, _, channel = struct.unpack(">IBBH", self.read_bytes(8))
        assert size <= self.frame_max, f"a frame of {size} bytes exceeds the client's max-frame-size"
        body = io.BytesIO(self.read_bytes(size - 8)[offset * 4 - 8 :])
        if size == offset * 4:
            self.heartbeats += 1
            return
        performative = decode(body)
        performative.channel, performative.payload = channel, body.read()
        if performative.kind == "transfer":
            self.sessions[channel].count_transfer()
        self.inbox.append(performative)

    def take(self, is_wanted, channel=None, handle=None):
        """Returns the first wanted frame. Raises `Ended` if the connection, the given session or the given link ends before it."""
        for index in itertools.count():
            while index == len(self.inbox):
                self.read_frame()
            one = self.inbox[index]
            if is_wanted(one):
                return self.inbox.pop(index)
            is_own = one.channel == channel and (one.kind == "end" or (one.kind == "detach" and one.handle == handle))
            if is_own or one.kind == "close":
                raise Ended(one.kind, self.inbox.pop(index).error)

    def expect(self, kind=None):
        return self.take(lambda one: one.kind == kind)

    def send(self, kind, channel=0, payload=b"", **fields):
        self.stream.write(frame(encode(Composite(kind, **fields)) + payload, channel, kind.startswith("sasl")))

    def mechanisms(self):
        self.stream.write(SASL_HEADER)
        assert self.read_bytes(8) == SASL_HEADER
        return self.expect("sasl_mechanisms").mechanisms

    def authenticate(self, user="guest", password="guest", mechanism="PLAIN", response=None):
        """Returns the code of the SASL outcome."""
        self.mechanisms()
        self.send("sasl_init", mechanism=mechanism, initial_response=f"\0{user}\0{password}".encode() if response is None else response)
        return self.expect("sasl_outcome").code

    def open(self, **fields):
        self.stream.write(AMQP_HEADER)
        assert self.read_bytes(8) == AMQP_HEADER
        self.send("open", **{"container_id": "tests"} | fields)
        self.frame_max = max(fields.get("max_frame_size", SERIAL), 512)
        self.opened = self.expect("open")
        return self

    def session(self, **options):
        return Session(self, next(number for number in itertools.count() if number not in self.sessions), **options)

    def close(self):
        self.send("close")
        assert self.expect("close").error is None


class Session:
    """`window` is the number of transfer frames that the broker may still send. `begun` is the broker's `begin`."""

    def __init__(self, connection, channel, window=2**30, first_id=0):
        self.connection, self.channel, self.window, self.handles = connection, channel, window, itertools.count()
        self.next_outgoing_id, self.next_delivery_id, self.next_incoming_id, self.outcomes = first_id, first_id, 0, {}
        connection.sessions[channel] = self
        self.send("begin", next_outgoing_id=first_id, incoming_window=window, outgoing_window=2**30)
        self.begun = self.expect("begin")
        self.next_incoming_id = self.begun.next_outgoing_id

    def count_transfer(self):
        self.next_incoming_id, self.window = (self.next_incoming_id + 1) % SERIAL, self.window - 1
        assert self.window >= 0, "the broker has sent a transfer beyond the session's window"

    def send(self, kind, payload=b"", **fields):
        self.connection.send(kind, self.channel, payload, **fields)

    def expect(self, kind=None, is_wanted=lambda _: True, handle=None):
        return self.connection.take(lambda one: (one.kind, one.channel) == (kind, self.channel) and is_wanted(one), self.channel, handle)

    def flow(self, window=None, **fields):
        self.window = self.window if window is None else window
        ids = {"next_incoming_id": self.next_incoming_id, "next_outgoing_id": self.next_outgoing_id}
        self.send("flow", **ids | {"incoming_window": self.window, "outgoing_window": 2**30} | fields)

    def echo(self):
        self.flow(echo=True)
        return self.expect("flow", lambda one: one.handle is None)

    def dispose(self, first, last=None, state=ACCEPTED, settled=True):
        self.send("disposition", role=True, first=first, last=last, settled=settled, state=state)

    def outcome(self, delivery_id, handle=None):
        while delivery_id not in self.outcomes:
            one = self.expect("disposition", lambda one: one.role, handle)
            count = 1 if one.last is None else (one.last - one.first) % SERIAL + 1
            assert one.settled
            self.outcomes |= {(one.first + step) % SERIAL: one.state for step in range(count)}
        return self.outcomes.pop(delivery_id)

    def sender(self, address=None, target=None, mode=MIXED, **fields):
        target = target if isinstance(target, Composite) else Composite("target", address=address, **target or {})
        fields = {"initial_delivery_count": 0, "source": Composite("source")} | fields
        link = Link(self, role=False, target=target, snd_settle_mode=mode, **fields)
        link.granted = link.expect("flow")
        return link

    def receiver(self, address=None, source=None, mode=UNSETTLED, credit=0, **fields):
        source = Composite("source", address=address, **source or {})
        link = Link(self, role=True, source=source, snd_settle_mode=mode, **{"target": Composite("target")} | fields)
        return link.flow(credit) if credit else link

    def end(self):
        self.send("end")
        assert self.expect("end").error is None
        del self.connection.sessions[self.channel]


class Link:
    """`attached` is the broker's `attach`. `count` is the delivery-count that the test has seen."""

    def __init__(self, session, handle=None, **fields):
        self.session, self.handle = session, next(session.handles) if handle is None else handle
        session.send("attach", **{"name": f"link-{session.channel}-{self.handle}", "handle": self.handle} | fields)
        self.attached = self.expect("attach")
        self.count = self.attached.initial_delivery_count
        if (self.attached.source if fields["role"] else self.attached.target) is None:
            self.expect()

    def expect(self, *kinds):
        """Returns the link's next frame of these kinds. Without kinds, it waits for `Ended`."""

        def is_wanted(one):
            return one.kind in kinds and (one.channel, one.handle) == (self.session.channel, self.handle)

        return self.session.connection.take(is_wanted, self.session.channel, self.handle)

    def transfer(self, payload, **fields):
        self.session.next_outgoing_id = (self.session.next_outgoing_id + 1) % SERIAL
        self.session.send("transfer", payload, handle=self.handle, **fields)

    def start(self, payload, settled=False, **fields):
        """Sends the first frame of a delivery, and returns its ID."""
        number = self.session.next_delivery_id
        self.session.next_delivery_id = (number + 1) % SERIAL
        self.transfer(payload, **{"delivery_id": number, "delivery_tag": b"%d" % number, "message_format": 0, "settled": settled} | fields)
        return number

    def send(self, encoded, part=60_000, **fields):
        first, *rest = [encoded[start : start + part] for start in range(0, len(encoded) or 1, part)]
        number = self.start(first, more=bool(rest), **fields)
        for index, payload in enumerate(rest, 1):
            self.transfer(payload, more=index < len(rest))
        return number

    def outcome(self, number):
        return self.session.outcome(number, self.handle)

    def publish(self, body=b"", **parts):
        """Returns the name of the message's outcome."""
        return self.outcome(self.send(message(body, **parts))).kind

    def fill(self, messages):
        """Publishes encoded messages, and waits until all are accepted."""
        assert {self.outcome(number).kind for number in [self.send(one) for one in messages]} == {"accepted"}
        return self

    def flow(self, credit, **fields):
        self.session.flow(**{"handle": self.handle, "delivery_count": self.count, "link_credit": credit} | fields)
        return self

    def receive(self, first=None):
        frames = [first or self.expect("transfer")]
        while frames[-1].more:
            frames.append(self.expect("transfer"))
        self.count = (self.count + 1) % SERIAL
        return Delivery(self.session, frames)

    def take(self, count):
        self.flow(count)
        return [self.receive() for _ in range(count)]

    def get(self):
        return self.take(1)[0]

    def until_flow(self):
        """Returns the deliveries before the link's next `flow`, which becomes `state`."""
        deliveries = []
        while (one := self.expect("transfer", "flow")).kind == "transfer" or one.properties:
            if one.kind == "transfer":
                deliveries.append(self.receive(one))
        self.state, self.count = one, one.delivery_count
        return deliveries

    def drain(self, credit=100):
        return self.flow(credit, drain=True).until_flow()

    def until_marker(self):
        self.flow(1000)
        return list(itertools.takewhile(lambda one: one.body != MARKER, iter(self.receive, None)))

    def detach(self):
        self.session.send("detach", handle=self.handle, closed=True)
        assert self.expect("detach").error is None


class Management:
    def __init__(self, session):
        pair = {"name": "management", "mode": SETTLED, "properties": {"paired": True}}
        node = {"address": "/management"}
        self.sender = session.sender("/management", source=Composite("source", **node), **pair)
        self.receiver = session.receiver("/management", target=Composite("target", **node), **pair)
        self.ids = itertools.count()

    def request(self, method, path, body=None):
        """Returns the status and the body. `response` is the whole message."""
        request_id = ULong(next(self.ids))
        self.receiver.flow(1)
        properties = Composite("properties", message_id=request_id, to=path, subject=method, reply_to="$me")
        self.sender.send(encode(properties) + section(VALUE, body), settled=True)
        self.response = self.receiver.receive()
        assert (type(self.response.properties.correlation_id), self.response.properties.correlation_id) == (ULong, request_id)
        return int(self.response.properties.subject), self.response.body

    def status(self, method, path, body=None):
        return self.request(method, path, body)[0]

    def declare(self, name, kind="classic", **arguments):
        """Returns the queue's address. An argument such as `max_length` stands for `x-max-length`."""
        arguments = {"x-queue-type": kind} | {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
        status, body = self.request("PUT", queue_address(name), {"durable": True, "arguments": arguments})
        assert status in (200, 201), body
        return queue_address(name)

    def bind(self, exchange, queue, key="", arguments=None):
        binding = {"source": exchange, "destination_queue": queue, "binding_key": key, "arguments": arguments or {}}
        assert self.request("POST", "/bindings", binding) == (204, None)


class Coordinator:
    def __init__(self, session):
        self.link = session.sender(target=Composite("coordinator", capabilities=["amqp:local-transactions"]))

    def request(self, kind, **fields):
        return self.link.outcome(self.link.send(message(Composite(kind, **fields))))

    def declare(self):
        return self.request("declare").txn_id

    def commit(self, transaction):
        return self.request("discharge", txn_id=transaction, fail=False)

    def roll_back(self, transaction):
        return self.request("discharge", txn_id=transaction, fail=True)


def within(transaction, outcome=None):
    return Composite("transactional_state", txn_id=transaction, outcome=outcome)
