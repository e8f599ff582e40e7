"""A client of the stream protocol on a raw socket, and the small part of AMQP 1.0's encoding that its messages need."""

import collections
import contextlib
import dataclasses
import enum
import gzip
import socket
import struct
import time
import zlib

import cramjam

from processes import DEADLINE

Key = enum.IntEnum(
    "Key",
    """DECLARE_PUBLISHER PUBLISH CONFIRM PUBLISH_ERROR QUERY_SEQUENCE DELETE_PUBLISHER SUBSCRIBE DELIVER CREDIT STORE_OFFSET QUERY_OFFSET
    UNSUBSCRIBE CREATE DELETE METADATA METADATA_UPDATE PEER_PROPERTIES SASL_HANDSHAKE SASL_AUTHENTICATE TUNE OPEN CLOSE HEARTBEAT ROUTE
    PARTITIONS CONSUMER_UPDATE EXCHANGE_VERSIONS STATS CREATE_SUPER_STREAM DELETE_SUPER_STREAM RESOLVE_OFFSET""",
)
Code = enum.IntEnum(
    "Code",
    """OK NO_STREAM SUBSCRIPTION_EXISTS NO_SUBSCRIPTION STREAM_EXISTS UNAVAILABLE UNKNOWN_MECHANISM AUTHENTICATION_FAILED SASL_ERROR
    CHALLENGE LOOPBACK_ONLY VHOST_REFUSED UNKNOWN_FRAME FRAME_TOO_LARGE INTERNAL_ERROR ACCESS_REFUSED PRECONDITION_FAILED NO_PUBLISHER
    NO_OFFSET MECHANISM_CHANGED USER_CHANGED""",
)
RESPONSE = 0x8000
FRAME_MAX = 1 << 20
NO_START, FIRST, LAST, NEXT = (struct.pack(">H", kind) for kind in range(4))
# The compression functions, in the order of their numbers.
CODECS = {"none": bytes, "gzip": gzip.compress, "snappy": cramjam.snappy.compress, "lz4": cramjam.lz4.compress}
CODECS |= {"zstd": cramjam.zstd.compress}
u8, u16, u32, u64 = (struct.Struct(f">{kind}").pack for kind in "BHIQ")


def at_offset(offset):
    return u16(4) + u64(offset)


def at_time(milliseconds):
    return u16(5) + struct.pack(">q", milliseconds)


def text(value):
    return u16(0xFFFF) if value is None else u16(len(value.encode())) + value.encode()


def sized(data):
    return u32(len(data)) + data


def items(values, encode=text):
    return u32(len(values)) + b"".join(map(encode, values))


def pairs(values):
    return items((values or {}).items(), lambda pair: text(pair[0]) + text(str(pair[1])))


def frame(key, *fields, version=1):
    return sized(u16(key) + u16(version) + b"".join(fields))


def message(body):
    """Returns an AMQP 1.0 message that has only a data section."""
    body = body if isinstance(body, bytes) else str(body).encode()
    return b"\x00\x53\x75" + (b"\xa0" + u8(len(body)) if len(body) < 256 else b"\xb0" + u32(len(body))) + body


def body_of(record):
    """Returns the content of a message's last section, which must be data."""
    section = record[record.rindex(b"\x00\x53\x75") + 3 :]
    return section[2:] if section[0] == 0xA0 else section[5:]


def entry(body):
    return sized(message(body))


def batch_header(codec, count, plain_length):
    return u8(0x80 | codec << 4) + u16(count) + u32(plain_length)


def batch(bodies, codec="none"):
    plain = b"".join(map(entry, bodies))
    return batch_header(list(CODECS).index(codec), len(bodies), len(plain)) + sized(bytes(CODECS[codec](plain)))


class Fields:
    """Reads the fields of a frame in order."""

    def __init__(self, data, key=None, version=1):
        self.data, self.position, self.key, self.version, self.code = data, 0, key, version, None

    def take(self, length):
        self.position += length
        assert self.position <= len(self.data), f"the frame {self.key} is too short: {self.data!r}"
        return self.data[self.position - length : self.position]

    def unpack(self, layout):
        return struct.unpack(f">{layout}", self.take(struct.calcsize(f">{layout}")))

    def number(self, kind):
        return self.unpack(kind)[0]

    def text(self):
        return self.take(max(self.number("h"), 0)).decode()

    def items(self, read):
        return [read() for _ in range(self.number("i"))]

    def pairs(self):
        return dict(self.items(lambda: (self.text(), self.text())))

    def rest(self):
        return self.take(len(self.data) - self.position)


@dataclasses.dataclass
class Chunk:
    frame_size: int
    committed: int | None
    timestamp: int
    first: int
    records: list

    @classmethod
    def read(cls, fields):
        """Checks the header's counts, length and CRC."""
        committed = fields.number("Q") if fields.version == 2 else None
        magic, kind, entries, count, timestamp, _, first, crc, length = fields.unpack("BBHIqQQII8x")
        data, records = Fields(fields.rest()), []
        assert (magic, kind, length, crc) == (0x50, 0, len(data.data), zlib.crc32(data.data))
        for _ in range(entries):
            if data.data[data.position] < 0x80:
                records.append(data.take(data.number("I")))
                continue
            codec, size, _, length = data.unpack("BHII")
            name = list(CODECS)[codec >> 4 & 7]
            plain = Fields(data.take(length) if name == "none" else bytes(getattr(cramjam, name).decompress(data.take(length))))
            records += [plain.take(plain.number("I")) for _ in range(size)]
        assert (len(records), data.rest()) == (count, b"")
        return cls(len(fields.data) + 4, committed, timestamp, first, records)

    def messages(self):
        return [(offset, body_of(record)) for offset, record in enumerate(self.records, self.first)]


class StreamClient:
    """One connection. Frames that arrive while it waits for another kind are kept in `waiting`, by key and by ID if they have one."""

    def __init__(self, port, timeout=DEADLINE, tls=None, preamble=b""):
        self.socket, self.timeout = socket.create_connection(("127.0.0.1", port), timeout), timeout
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.port, self.correlation, self.next_id = self.socket.getsockname()[1], 0, 0
        self.socket.sendall(preamble)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname="localhost")
        self.input, self.waiting = self.socket.makefile("rb"), collections.defaultdict(collections.deque)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.drop()

    def drop(self):
        self.input.close()
        self.socket.close()

    def write(self, data):
        self.socket.sendall(data)

    def send(self, key, *fields, version=1):
        self.write(frame(key, *fields, version=version))

    def read_frame(self):
        header = self.input.read(8)
        size, key, version = struct.unpack(">IHH", header) if len(header) == 8 else (0, 0, 0)
        if len(data := self.input.read(max(size - 4, 0))) != size - 4:
            raise ConnectionError(f"the broker closed the connection; unread frames: {self.unread()}")
        fields = Fields(data, key, version)
        self.waiting[(key, fields.number("B")) if key in (Key.DELIVER, Key.CONFIRM, Key.PUBLISH_ERROR) else key].append(fields)

    def unread(self):
        return {key: frames[0].data[:100] for key, frames in self.waiting.items() if frames and key != Key.HEARTBEAT}

    def expect(self, *keys):
        """Returns the next frame that has one of the keys."""
        end = time.monotonic() + self.timeout
        while not (found := [self.waiting[key] for key in keys if self.waiting[key]]):
            assert time.monotonic() < end, f"timed out waiting for {keys}; unread frames: {self.unread()}"
            self.read_frame()
        return found[0].popleft()

    def until_closed(self):
        """Waits for the end of the connection. Returns the code of the broker's Close, if there was one."""
        code = None
        with contextlib.suppress(ConnectionError):
            while True:
                correlation, code = self.expect(Key.CLOSE).unpack("IH")
                self.send(Key.CLOSE | RESPONSE, u32(correlation), u16(Code.OK))
        return code

    def request(self, key, *fields):
        self.correlation += 1
        self.send(key, u32(self.correlation), *fields)
        response = self.expect(key | RESPONSE)
        assert response.number("I") == self.correlation
        response.code = None if key == Key.METADATA else Code(response.number("H"))
        return response

    def succeed(self, key, *fields):
        response = self.request(key, *fields)
        assert response.code == Code.OK, (key, response.code)
        return response

    def sync(self):
        """Returns after the broker has handled the earlier frames."""
        self.metadata()
        return self

    def greet(self, properties=None):
        self.server_properties = self.succeed(Key.PEER_PROPERTIES, pairs(properties)).pairs()
        response = self.succeed(Key.SASL_HANDSHAKE)
        self.mechanisms = response.items(response.text)
        return self

    def authenticate(self, user="guest", password="guest", mechanism="PLAIN", data=None):
        return self.request(Key.SASL_AUTHENTICATE, text(mechanism), sized(f"\0{user}\0{password}".encode() if data is None else data)).code

    def tune(self, frame_max=FRAME_MAX, heartbeat=0, key=Key.TUNE):
        self.offer = self.expect(Key.TUNE).unpack("II")
        self.send(key, u32(frame_max), u32(heartbeat))
        return self

    def log_in(self, user="guest", password="guest", mechanism="PLAIN", properties=None, **limits):
        assert self.greet(properties).authenticate(user, password, mechanism) == Code.OK
        return self.tune(**limits)

    def connect(self, *login, vhost="/", **options):
        self.advertised = self.log_in(*login, **options).succeed(Key.OPEN, text(vhost)).pairs()
        return self

    def close(self):
        self.succeed(Key.CLOSE, u16(Code.OK), text("done"))
        self.drop()

    def exchange_versions(self):
        response = self.succeed(Key.EXCHANGE_VERSIONS, u32(1), u16(Key.DELIVER), u16(1), u16(2))
        return {key: (low, high) for key, low, high in response.items(lambda: response.unpack("HHH"))}

    def create(self, stream, arguments=None):
        return self.request(Key.CREATE, text(stream), pairs(arguments)).code

    def delete(self, stream):
        return self.request(Key.DELETE, text(stream)).code

    def metadata(self, *streams):
        """Returns each stream's code, leader and replicas. A node is a host and a port."""
        fields = self.request(Key.METADATA, items(streams))
        brokers = dict(fields.items(lambda: (fields.number("H"), (fields.text(), fields.number("I")))))

        def node():
            number = fields.number("H")
            return None if number == 0xFFFF else brokers[number]

        return dict(fields.items(lambda: (fields.text(), (fields.number("H"), node(), fields.items(node)))))

    def metadata_update(self):
        fields = self.expect(Key.METADATA_UPDATE)
        return fields.number("H"), fields.text()

    def stats(self, stream):
        fields = self.request(Key.STATS, text(stream))
        return fields.code, dict(fields.items(lambda: (fields.text(), fields.number("q"))))

    def declare_publisher(self, stream, reference="", publisher=0):
        return self.request(Key.DECLARE_PUBLISHER, u8(publisher), text(reference), text(stream)).code

    def publisher(self, stream, reference="", publisher=0):
        assert self.declare_publisher(stream, reference, publisher) == Code.OK
        return self

    def send_entries(self, entries, publisher=0, version=1):
        """`entries` has pairs of a publishing ID and an encoded entry."""
        self.send(Key.PUBLISH, u8(publisher), items(entries, lambda pair: u64(pair[0]) + pair[1]), version=version)

    def next_outcomes(self, publisher=0):
        """Returns the publishing IDs of the next PublishConfirm or PublishError, each with its code."""
        fields = self.expect((Key.CONFIRM, publisher), (Key.PUBLISH_ERROR, publisher))
        return fields.items(lambda: (fields.number("Q"), Code.OK if fields.key == Key.CONFIRM else Code(fields.number("H"))))

    def outcomes(self, count, publisher=0):
        found = []
        while len(found) < count:
            found += self.next_outcomes(publisher)
        return sorted(found)

    def publish_entries(self, entries, publisher=0, version=1):
        self.send_entries(entries, publisher, version)
        assert self.outcomes(len(entries), publisher) == sorted((number, Code.OK) for number, _ in entries)
        return self

    def publish(self, *bodies, publisher=0, filter_value=...):
        """Publishes one frame with the next publishing IDs, and waits for its confirms."""
        prefix, first = b"" if filter_value is ... else text(filter_value), self.next_id
        self.next_id += len(bodies)
        return self.publish_entries(list(enumerate((prefix + entry(body) for body in bodies), first)), publisher, 2 if prefix else 1)

    def query(self, key, reference, stream):
        fields = self.request(key, text(reference), text(stream))
        return fields.code, fields.number("Q")

    def store_offset(self, reference, stream, offset):
        self.send(Key.STORE_OFFSET, text(reference), text(stream), u64(offset))

    def try_subscribe(self, stream, start=FIRST, credit=10, properties=None, subscription=0):
        return self.request(Key.SUBSCRIBE, u8(subscription), text(stream), start, u16(credit), pairs(properties)).code

    def subscribe(self, *arguments, **options):
        assert self.try_subscribe(*arguments, **options) == Code.OK
        return self

    def unsubscribe(self, subscription=0):
        return self.request(Key.UNSUBSCRIBE, u8(subscription)).code

    def credit(self, chunks=1, subscription=0):
        self.send(Key.CREDIT, u8(subscription), u16(chunks))

    def chunk(self, subscription=0):
        return Chunk.read(self.expect((Key.DELIVER, subscription)))

    def read_until(self, last, subscription=0):
        """Returns offsets and bodies up to the chunk that ends with the body `last`. Each chunk's credit is given back."""
        found = []
        while not found or found[-1][1] != last:
            found += self.chunk(subscription).messages()
            self.credit(1, subscription)
        return found

    def bodies_until(self, last, subscription=0):
        return [body for _, body in self.read_until(last, subscription)]

    def consumer_update(self):
        """Returns the correlation ID, the subscription, and whether it becomes active."""
        return self.expect(Key.CONSUMER_UPDATE).unpack("IB?")

    def answer_update(self, correlation, start=NO_START):
        self.send(Key.CONSUMER_UPDATE | RESPONSE, u32(correlation), u16(Code.OK), start)

    def take_turn(self, start=NO_START, is_active=True, subscription=0):
        correlation, *update = self.consumer_update()
        assert update == [subscription, is_active]
        self.answer_update(correlation, start)
        return self

    def create_super_stream(self, name, partitions, keys, arguments=None):
        return self.request(Key.CREATE_SUPER_STREAM, text(name), items(partitions), items(keys), pairs(arguments)).code

    def delete_super_stream(self, name):
        return self.request(Key.DELETE_SUPER_STREAM, text(name)).code

    def partitions(self, name, key=None):
        """Sends Partitions, or Route if there is a key."""
        fields = self.request(Key.PARTITIONS, text(name)) if key is None else self.request(Key.ROUTE, text(key), text(name))
        return fields.code, fields.items(fields.text)
