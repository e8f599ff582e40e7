"""A minimal MQTT client for benchmarks. It answers all packets of one read with one write."""

import asyncio
from collections.abc import Callable, Sequence
from typing import cast

CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBSCRIBE, SUBACK = range(1, 10)
DISCONNECT = b"\xe0\0"
ACKNOWLEDGE, RECEIVED, RELEASE, COMPLETE = b"\x40\2", b"\x50\2", b"\x62\2", b"\x70\2"
CLEAN_SESSION, RETAINED_WILL_AT_QOS_1, CREDENTIALS = 0x02, 0x2C, 0xC0
EXPIRES_AFTER_A_DAY = b"\5\x11" + (86_400).to_bytes(4)
PACKET_IDS = [number.to_bytes(2) for number in range(1, 65_536)]


class WrongResult(Exception):
    pass


def check(condition: bool, failure: str) -> None:
    if not condition:
        raise WrongResult(failure)


def string(text: bytes) -> bytes:
    return len(text).to_bytes(2) + text


def header(kind: int, flags: int, length: int) -> bytes:
    encoded = [kind << 4 | flags]
    while length > 127:
        encoded.append(length & 127 | 128)
        length >>= 7
    return bytes([*encoded, length])


def variable_integer(data: bytes, at: int) -> tuple[int, int]:
    """Returns the value and the position after it. That is beyond the data if the integer is incomplete."""
    value = shift = 0
    while at < len(data):
        value |= (data[at] & 127) << shift
        if data[at] < 128:
            break
        at, shift = at + 1, shift + 7
    return value, at + 1


def publish_prefix(topic: bytes, size: int, qos: int = 1, retain: bool = False) -> bytes:
    """Encodes a PUBLISH of MQTT 3.1.1 up to its packet identifier, for a payload of `size` bytes."""
    return header(PUBLISH, qos << 1 | retain, len(topic) + 4 + size) + string(topic)


class Client(asyncio.Protocol):
    """Subscribes with MQTT 3.1.1 or 5.0, and publishes with 3.1.1."""

    transport: asyncio.Transport

    def __init__(self, version_5: bool) -> None:
        self.version_5 = version_5
        self.no_properties = b"\0" if version_5 else b""
        self.unparsed = b""
        self.changed = asyncio.Event()
        self.replies: dict[int, bytes] = {}
        # The topic and payload of each delivery.
        self.messages: list[tuple[bytes, bytes]] = []
        self.sent = self.acknowledged = 0
        self.closed = self.session_present = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def connection_lost(self, error: Exception | None) -> None:
        self.closed = True
        self.changed.set()

    def data_received(self, data: bytes) -> None:
        data, at, answers = self.unparsed + data, 0, []
        while True:
            length, start = variable_integer(data, at + 1)
            if start + length > len(data):
                break
            kind, qos, body = data[at] >> 4, data[at] >> 1 & 3, data[start : start + length]
            at = start + length
            if kind == PUBLISH:
                payload_at = topic_end = 2 + int.from_bytes(body[:2])
                if qos:
                    payload_at += 2
                    answers.append((ACKNOWLEDGE if qos == 1 else RECEIVED) + body[topic_end:payload_at])
                if self.version_5:
                    payload_at = sum(variable_integer(body, payload_at))
                self.messages.append((body[2:topic_end], body[payload_at:]))
            elif kind in (PUBACK, PUBCOMP):
                self.acknowledged += 1
            elif kind in (PUBREC, PUBREL):
                answers.append((RELEASE if kind == PUBREC else COMPLETE) + body[:2])
            else:
                self.replies[kind] = body
        self.unparsed = data[at:]
        self.transport.write(b"".join(answers))
        self.changed.set()

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            if self.closed:
                raise ConnectionError("the broker closed the connection")
            self.changed.clear()
            await self.changed.wait()

    async def request(self, kind: int, flags: int, body: bytes, reply: int) -> bytes:
        self.transport.write(header(kind, flags, len(body)) + body)
        await self.until(lambda: reply in self.replies)
        return self.replies.pop(reply)

    async def log_in(self, name: bytes, clean: bool, will: tuple[bytes, bytes] | None) -> None:
        flags = CREDENTIALS | (CLEAN_SESSION if clean else 0) | (RETAINED_WILL_AT_QOS_1 if will else 0)
        body = string(b"MQTT") + bytes([5 if self.version_5 else 4, flags, 0, 0])
        body += (EXPIRES_AFTER_A_DAY if self.version_5 and not clean else self.no_properties) + string(name)
        if will:
            body += self.no_properties + b"".join(map(string, will))
        reply = await self.request(CONNECT, 0, body + string(b"guest") * 2, CONNACK)
        if reply[1]:
            raise ConnectionError(f"CONNACK has the code {reply[1]}")
        self.session_present = bool(reply[0])

    async def subscribe(self, filters: Sequence[bytes], qos: int = 1) -> None:
        body = PACKET_IDS[-1] + self.no_properties + b"".join(string(each) + bytes([qos]) for each in filters)
        granted = set((await self.request(SUBSCRIBE, 2, body, SUBACK))[-len(filters) :])
        check(granted == {qos}, f"SUBACK has the codes {granted} for QoS {qos}")

    def send(self, messages: Sequence[tuple[bytes, bytes]]) -> None:
        """Sends pairs of a `publish_prefix` and a payload."""
        numbered = enumerate(messages, self.sent)
        self.transport.write(b"".join([prefix + PACKET_IDS[n % len(PACKET_IDS)] + payload for n, (prefix, payload) in numbered]))
        self.sent += len(messages)

    async def room(self, window: int) -> int:
        """Waits until fewer than `window` messages are unacknowledged, and returns how many more fit."""
        await self.until(lambda: self.sent - self.acknowledged < window)
        return window - self.sent + self.acknowledged

    async def publish(self, topic: bytes, payload: bytes, retain: bool = False) -> None:
        self.send([(publish_prefix(topic, len(payload), retain=retain), payload)])
        await self.room(1)

    async def receive(self, at_least: int = 1) -> list[tuple[bytes, bytes]]:
        await self.until(lambda: len(self.messages) >= at_least)
        messages, self.messages = self.messages, []
        return messages

    async def disconnect(self) -> None:
        self.transport.write(DISCONNECT)
        await self.until(lambda: self.closed)
