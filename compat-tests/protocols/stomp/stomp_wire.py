"""A STOMP client that shows every frame, over TCP, TLS or WebSocket."""

import base64
import collections
import contextlib
import dataclasses
import hashlib
import http.client
import itertools
import os
import re
import socket
import struct

from processes import DEADLINE

ESCAPES = {"\\": "\\\\", "\n": "\\n", "\r": "\\r", ":": "\\c"}
UNESCAPES = {escape: character for character, escape in ESCAPES.items()}
CONTINUATION, TEXT, BINARY, CLOSE, PING, PONG = 0, 1, 2, 8, 9, 10
MARKER = b"marker"


def encode(command, headers=None, body=b""):
    """Returns a frame. Headers whose value is None are left out."""
    table = str.maketrans(ESCAPES)
    lines = [f"{name.translate(table)}:{str(value).translate(table)}" for name, value in (headers or {}).items() if value is not None]
    return "\n".join([command, *lines, "", ""]).encode() + body + b"\0"


@dataclasses.dataclass
class Frame:
    command: str
    headers: dict
    body: bytes
    raw: bytes

    def __getitem__(self, name):
        return self.headers[name]


def take_frame(buffer):
    """Removes the first frame from a buffer. Returns None if it is incomplete."""
    if (end := buffer.find(b"\n\n")) < 0:
        return None
    command, *lines = buffer[:end].decode(errors="replace").split("\n")
    pairs = [[re.sub(r"\\.", lambda found: UNESCAPES[found[0]], part) for part in line.split(":", 1)] for line in lines]
    headers = dict(reversed(pairs))
    if (stop := buffer.find(0, end + 2 + int(headers.get("content-length", 0)))) < 0:
        return None
    frame = Frame(command, headers, bytes(buffer[end + 2 : stop]), bytes(buffer[: stop + 1]))
    del buffer[: stop + 1]
    return frame


class TcpStream:
    def __init__(self, port, tls=None, preamble=b"", timeout=DEADLINE):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.port = self.socket.getsockname()[1]
        self.socket.sendall(preamble)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname="localhost")
        self.file = self.socket.makefile("rb")

    def write(self, data):
        """Ignores a closed connection, which the next read reports."""
        with contextlib.suppress(ConnectionError):
            self.socket.sendall(data)

    def read(self):
        """Returns no bytes once the connection is closed."""
        with contextlib.suppress(ConnectionError):
            return self.file.read1()
        return b""

    def close(self):
        self.file.close()
        self.socket.close()


def websocket_frame(opcode, payload=b"", final=True, masked=True):
    size, mask = len(payload), os.urandom(4) if masked else b""
    short, extended = (size, b"") if size < 126 else (126, struct.pack(">H", size)) if size < 65536 else (127, struct.pack(">Q", size))
    payload = bytes(byte ^ key for byte, key in zip(payload, itertools.cycle(mask))) if masked else payload
    return bytes([final << 7 | opcode, masked << 7 | short]) + extended + mask + payload


class WebSocketStream(TcpStream):
    """`status` and `headers` are the response to the upgrade. `received` has the opcode and the payload of each message."""

    def __init__(self, port, headers=None, path="/ws", **options):
        super().__init__(port, **options)
        key = base64.b64encode(os.urandom(16)).decode()
        request = {"Host": "localhost", "Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Version": 13}
        request |= {"Sec-WebSocket-Key": key} | (headers or {})
        lines = [f"{name}: {value}" for name, value in request.items() if value is not None]
        self.write_raw("\r\n".join([f"GET {path} HTTP/1.1", *lines, "", ""]).encode())
        self.status, self.headers = int(self.file.readline().split()[1]), http.client.parse_headers(self.file)
        self.received, self.close_code = [], None
        if self.status == 101:
            proof = hashlib.sha1(f"{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11".encode()).digest()
            assert self.headers["Sec-WebSocket-Accept"] == base64.b64encode(proof).decode()

    def write_raw(self, data):
        super().write(data)

    def write(self, data):
        self.write_raw(websocket_frame(BINARY, data))

    def read(self):
        with contextlib.suppress(ConnectionError):
            while head := self.file.read(2):
                opcode, size = head[0] & 15, head[1]
                size = int.from_bytes(self.file.read(2 if size == 126 else 8)) if size >= 126 else size
                payload = self.file.read(size)
                self.received.append((opcode, payload))
                if opcode == CLOSE:
                    self.close_code = int.from_bytes(payload[:2])
                    break
                if opcode in (TEXT, BINARY) and payload:
                    return payload
        return b""


class StompClient:
    def __init__(self, stream):
        self.stream, self.buffer, self.messages = stream, bytearray(), collections.deque()
        self.numbers, self.line_feeds, self.connected = itertools.count(1), 0, None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stream.close()

    def send(self, command, headers=None, body=b""):
        self.stream.write(encode(command, headers, body))

    def read(self):
        """Returns the next frame, or None once the connection is closed."""
        while True:
            while self.buffer.startswith(b"\n"):
                self.line_feeds += 1
                del self.buffer[0]
            if frame := take_frame(self.buffer):
                return frame
            if not (data := self.stream.read()):
                return None
            self.buffer += data

    def expect(self, command):
        """Returns the next frame, which must have this command. MESSAGE frames before it are kept for `message`."""
        while (frame := self.read()) and frame.command == "MESSAGE" != command:
            self.messages.append(frame)
        assert frame and frame.command == command, f"expected {command}, received {frame}"
        return frame

    def remaining(self):
        """Returns all frames until the broker closes the connection."""
        return list(iter(self.read, None))

    def send_connect(self, headers=None):
        self.send("CONNECT", {"accept-version": "1.2", "login": "guest", "passcode": "guest"} | (headers or {}))

    def connect(self, headers=None):
        self.send_connect(headers)
        self.connected = self.expect("CONNECTED")
        return self

    def request(self, command, headers=None, body=b""):
        """Sends a frame and waits for its receipt."""
        receipt = f"r{next(self.numbers)}"
        self.send(command, (headers or {}) | {"receipt": receipt}, body)
        assert self.expect("RECEIPT")["receipt-id"] == receipt

    def refused(self, command, headers=None, body=b""):
        """Sends a frame and returns its ERROR."""
        self.send(command, headers, body)
        return self.expect("ERROR")

    def ping(self):
        """Waits until the broker has read all earlier frames."""
        self.send("BEGIN", {"transaction": "ping"})
        self.request("ABORT", {"transaction": "ping"})

    def publish(self, destination, *bodies, headers=None):
        for body in bodies:
            self.request("SEND", {"destination": destination} | (headers or {}), body)

    def subscribe(self, destination, headers=None):
        self.request("SUBSCRIBE", {"destination": destination, "id": f"s{next(self.numbers)}"} | (headers or {}))
        return self

    def message(self):
        return self.messages.popleft() if self.messages else self.expect("MESSAGE")

    def take(self, count):
        return [self.message() for _ in range(count)]

    def bodies(self, count):
        return [message.body for message in self.take(count)]

    def drain(self, destination):
        """Sends a marker, and returns the bodies that arrive before it."""
        self.publish(destination, MARKER)
        return list(iter(lambda: self.message().body, MARKER))

    def ack(self, message, headers=None):
        self.request("ACK", {"id": message["ack"]} | (headers or {}))

    def nack(self, message, headers=None):
        self.request("NACK", {"id": message["ack"]} | (headers or {}))

    def disconnect(self):
        self.request("DISCONNECT")
        self.stream.close()
