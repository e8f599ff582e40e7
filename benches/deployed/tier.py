#!/usr/bin/env python3
"""Measures tiered storage against MinIO. It needs root, and its own network and mount namespaces."""

import argparse
import contextlib
import json
import os
import re
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import network
from cluster import METRICS, NODES, Deployment
from jobs import PORT, RestartableCluster

MINIO_PORT, DELAYED_PORT, DELAY_S, DISK_MIB = 9000, 9001, 0.05, 300
BUCKET: dict[str, object] = {"tier.bucket": "bench", "tier.access_key_id": "benchmark", "tier.secret_access_key": "benchmark"}
BUCKET |= {"tier.endpoint": f"http://127.0.0.1:{MINIO_PORT}"}
AT_ONCE = BUCKET | {"tier.after": 0}


class TieredCluster(RestartableCluster):
    own_settings: dict[str, object]
    mounts: contextlib.ExitStack | None

    def configure_leveret(self, node: int, settings: dict[str, object]) -> None:
        super().configure_leveret(node, settings)
        settings.update({f"leveret.{key}": value for key, value in self.own_settings.items()})
        if self.mounts:
            (data := self.directory / str(node) / "data").mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "tmpfs", data], check=True)
            self.mounts.callback(subprocess.run, ["umount", str(data)])

    def counter(self, name: str) -> float:
        return sum(map(float, re.findall(rf"^leveret_tier_{name} (\S+)", self.request("GET", "/metrics", offset=METRICS), re.MULTILINE)))

    def measure(self, title: str, options: str) -> None:
        result, peaks = self.load(options), [re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0] for pid in self.pids]
        print(title, json.dumps(result), f"peak memory {max(map(int, peaks)) >> 10} MiB", flush=True)

    def await_uploads(self) -> None:
        """Pushes the messages out of the newest segments, and waits until the disk has no copy of them."""
        self.load("--publish-only --queue-prefix filler --arg x-max-length=0 --size 100000 --count 2000")
        deadline = time.monotonic() + 600
        while self.counter("local_bytes") > 140 << 20 or any(self.directory.glob("*/data/sets/*/*.blk")):
            if time.monotonic() > deadline:
                raise SystemExit("the uploads have not finished")
            time.sleep(1)


@contextlib.contextmanager
def running(broker: Path, settings: dict[str, object], has_small_disks: bool = False) -> Iterator[TieredCluster]:
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as mounts:
        cluster = TieredCluster(broker, PORT, Path(directory, "nodes"), Deployment("127.0.0.1", None, 0, None))
        cluster.launches, cluster.own_settings, cluster.mounts = {}, settings, mounts if has_small_disks else None
        try:
            cluster.start(NODES if has_small_disks else NODES[:1])
            yield cluster
        finally:
            cluster.stop()


def forward(source: socket.socket, sink: socket.socket) -> None:
    with contextlib.suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(1 << 20):
            if data.startswith((b"GET /", b"PUT /")):
                time.sleep(DELAY_S)
            sink.sendall(data)
        sink.shutdown(socket.SHUT_RDWR)


def delay_requests(listener: socket.socket) -> None:
    while True:
        client, server = listener.accept()[0], socket.create_connection(("127.0.0.1", MINIO_PORT))
        for ends in [(client, server), (server, client)]:
            threading.Thread(target=forward, args=ends, daemon=True).start()


def backlog(broker: Path) -> None:
    """Publishes ten times the size of each node's disk."""
    messages = f"--verify --random --size 16384 --count {10 * DISK_MIB * 64}"
    with running(broker, BUCKET | {"segment_size": "8MiB"}, has_small_disks=True) as cluster:
        cluster.measure("publishing", f"--publish-only {messages}")
        cluster.measure("draining", f"--consume-only {messages}")


def rates(broker: Path) -> None:
    messages = "--verify --random --size 1024 --count 1500000"
    threading.Thread(target=delay_requests, args=[socket.create_server(("127.0.0.1", DELAYED_PORT))], daemon=True).start()
    for name, settings in [("without a bucket", {}), ("with a bucket", AT_ONCE | {"tier.endpoint": f"http://127.0.0.1:{DELAYED_PORT}"})]:
        with running(broker, settings) as cluster:
            cluster.measure(f"publishing {name}", f"--publish-only {messages}")
            if settings:
                cluster.await_uploads()
                print(f"{cluster.counter('puts_total') / cluster.counter('uploaded_bytes_total') * 2**30:.0f} PUTs for each GiB")
            cluster.measure(f"draining {name}", f"--consume-only {messages}")


def interleaved(broker: Path) -> None:
    with running(broker, AT_ONCE) as cluster:
        cluster.load("--publish-only --random --size 100 --size-max 1900 --queues 100 --interleave --count 400000")
        cluster.await_uploads()
        before = cluster.counter("fetched_bytes_total")
        cluster.measure("draining one queue", "--consume-only --count 4000")
        print(f"fetched {(cluster.counter('fetched_bytes_total') - before) / 4_000_000:.2f} times its bodies")


def delayed(broker: Path) -> None:
    with running(broker, AT_ONCE) as cluster:
        begin = time.monotonic()
        cluster.load("--publish-only --random --size 200 --delay 80000 --count 1000000")
        last_due = time.monotonic() + 160
        cluster.await_uploads()
        time.sleep(max(0, begin + 80 - time.monotonic()))
        cluster.measure("draining", "--consume-only --count 1000000")
        print(f"{cluster.counter('gets_total'):.0f} GETs; ended {time.monotonic() - last_due:.1f} s after the last due time")


if __name__ == "__main__":
    ROWS = {row.__name__: row for row in (backlog, rates, interleaved, delayed)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("row", choices=ROWS)
    parser.add_argument("broker", type=Path, help="Leveret, with leveret-bench beside it")
    parser.add_argument("minio", type=Path)
    arguments = parser.parse_args()
    network.isolate(0)
    with tempfile.TemporaryDirectory() as objects:
        Path(objects, "bench").mkdir()
        variables = dict(os.environ, MINIO_ROOT_USER="benchmark", MINIO_ROOT_PASSWORD="benchmark", MINIO_UPDATE="off", MINIO_BROWSER="off")
        minio = subprocess.Popen([arguments.minio, "server", "--quiet", objects, "--address", f"127.0.0.1:{MINIO_PORT}"], env=variables)
        try:
            ROWS[arguments.row](arguments.broker.resolve())
        finally:
            minio.kill()
            minio.wait()
