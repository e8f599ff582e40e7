"""A private network for the benchmark, with an optional delay between the nodes."""

import ctypes
import fcntl
import os
import select
import struct
import subprocess
import threading
import time
from collections import deque
from pathlib import Path

# Packets to the distant address return to this host after the delay.
OWN_ADDRESS, DISTANT_ADDRESS = "192.0.2.1", "192.0.2.2"
CLONE_NEWNET, TUNSETIFF, IFF_TUN_NO_PI = 0x4000_0000, 0x4004_54CA, 0x1001


def ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)


def isolate(round_trip_s: float) -> str:
    """Moves this process to a new network namespace. Returns the address at which the nodes reach each other."""
    if ctypes.CDLL(None).unshare(CLONE_NEWNET) != 0:
        raise SystemExit("cannot create a network namespace; run this as root")
    ip("link set lo up")
    if not round_trip_s:
        return "127.0.0.1"
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"distant", IFF_TUN_NO_PI))
    ip(f"address add {OWN_ADDRESS}/24 dev distant")
    ip("link set distant mtu 65000 txqueuelen 10000 up")
    threading.Thread(target=reflect, args=(device, round_trip_s / 2), daemon=True).start()
    return DISTANT_ADDRESS


def reflect(device: int, delay_s: float) -> None:
    """Returns each IPv4 packet with its addresses swapped, which leaves its checksums valid."""
    waiting: deque[tuple[float, bytes]] = deque()
    while True:
        timeout = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        if select.select([device], [], [], timeout)[0] and (packet := os.read(device, 65536))[0] >> 4 == 4:
            waiting.append((time.monotonic() + delay_s, packet[:12] + packet[16:20] + packet[12:16] + packet[20:]))
        while waiting and waiting[0][0] <= time.monotonic():
            os.write(device, waiting.popleft()[1])


def data_packets() -> int:
    """Counts the TCP segments with data in this namespace, including those of clients."""
    names, values = (line.split() for line in Path("/proc/net/netstat").read_text().splitlines()[:2])
    return int(values[names.index("TCPOrigDataSent")])
