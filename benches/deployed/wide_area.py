"""A network namespace for each city, and a relay that delays, counts or drops the packets between them."""

import contextlib
import ctypes
import fcntl
import multiprocessing
import os
import select
import struct
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from network import CLONE_NEWNET, IFF_TUN_NO_PI, TUNSETIFF, ip

LIBC = ctypes.CDLL(None)
NAMESPACE = "/proc/thread-self/ns/net"
SOCKET_BUFFER_MAX = 32 << 20


class WideArea:
    def __init__(self, cities: str, round_trip_s: float) -> None:
        self.cities = sorted(set(cities))
        self.round_trip_s = multiprocessing.RawValue(ctypes.c_double, round_trip_s)
        self.crossed_bytes = multiprocessing.RawValue(ctypes.c_uint64)
        # The index of the city whose links are down.
        self.cut_off = multiprocessing.RawValue(ctypes.c_int, -1)
        self.namespaces: dict[str, int] = {}
        devices = [self.create(city) for city in self.cities]
        self.relay = multiprocessing.get_context("fork").Process(target=self.forward, args=(devices,), daemon=True)
        self.relay.start()

    def address(self, city: str) -> str:
        return f"192.0.2.{self.cities.index(city) + 1}"

    def create(self, city: str) -> int:
        """Moves this thread to a new namespace, and returns the device that carries its packets to the other cities."""
        if LIBC.unshare(CLONE_NEWNET) != 0:
            raise SystemExit("cannot create a network namespace; run this as root")
        self.namespaces[city] = os.open(NAMESPACE, os.O_RDONLY)
        device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"distant", IFF_TUN_NO_PI))
        ip("link set lo up")
        ip(f"address add {self.address(city)}/24 dev distant")
        ip("link set distant mtu 65000 txqueuelen 10000 up")
        for limit in ("tcp_rmem", "tcp_wmem"):
            Path(f"/proc/sys/net/ipv4/{limit}").write_text(f"4096 131072 {SOCKET_BUFFER_MAX}")
        return device

    @contextlib.contextmanager
    def inside(self, city: str) -> Iterator[None]:
        """The sockets and processes that this thread creates meanwhile are in this city."""
        with Path(NAMESPACE).open() as before:
            LIBC.setns(self.namespaces[city], CLONE_NEWNET)
            try:
                yield
            finally:
                LIBC.setns(before.fileno(), CLONE_NEWNET)

    def cut(self, city: str | None) -> None:
        self.cut_off.value = -1 if city is None else self.cities.index(city)

    def forward(self, devices: list[int]) -> None:
        waiting: deque[tuple[float, int, bytes]] = deque()
        while True:
            timeout = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
            for device in select.select(devices, [], [], timeout)[0]:
                packet = os.read(device, 65536)
                # The last byte of each IPv4 address is its city's number.
                if packet[0] >> 4 == 4 and self.cut_off.value not in (packet[15] - 1, packet[19] - 1):
                    self.crossed_bytes.value += len(packet)
                    waiting.append((time.monotonic() + self.round_trip_s.value / 2, devices[packet[19] - 1], packet))
            while waiting and waiting[0][0] <= time.monotonic():
                os.write(*waiting.popleft()[1:])
