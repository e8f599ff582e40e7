#!/usr/bin/env python3
"""Measures one cluster in several cities, whose clients declare their queues with `client-local`. It needs root and pika.

It also cuts each city off if the quorums are at home, and destroys one of two cities. It fails if that loses more than it may.
"""

import argparse
import contextlib
import json
import os
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import pika
from pika.adapters.blocking_connection import BlockingChannel

from cluster import MANAGEMENT, PEERS, Cluster, Deployment
from report import summary
from wide_area import WideArea

PORT, QUEUES_PER_CITY, LONG_ROUND_TRIP_S = 21000, 6, 0.2
QUORUM = {"x-queue-type": "quorum"}
ROWS = ("latency", "bytes", "window", "cut", "destroy")


def wait_until(condition: Callable[[], object], what: str, limit_s: float = 180) -> None:
    deadline = time.monotonic() + limit_s
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"timed out waiting until {what}")
        time.sleep(0.5)


def report(title: str, values: Iterable[float]) -> None:
    print(f"| {title} | {summary([round(value, 2) for value in values])} |", flush=True)


class Cities(Cluster):
    """`layout` has the city of each node. The first is the main zone."""

    def __init__(self, broker: Path, directory: Path, layout: str, quorum: str, network: WideArea) -> None:
        super().__init__(broker, PORT, directory, Deployment("", None, 0, None))
        self.layout, self.network = layout, network
        self.queues = {city: [f"{city}.{number}" for number in range(QUEUES_PER_CITY)] for city in network.cities}
        self.further_settings = [
            "queue_leader_locator = client-local",
            f"leveret.cluster.quorum = {quorum}",
            f"leveret.cluster.main_zone = {layout[0]}",
            "leveret.cluster.balance.window = 4",
        ]

    def start_node(self, node: int) -> None:
        self.deployment.peer_address = self.network.address(self.layout[node])
        with self.network.inside(self.layout[node]):
            super().start_node(node)

    def configure_leveret(self, node: int, settings: dict[str, object]) -> None:
        super().configure_leveret(node, settings)
        settings["node_tags.zone"] = self.layout[node]
        if node > 0:
            settings["leveret.cluster.join"] = f"{self.network.address(self.layout[0])}:{PORT + PEERS}"

    def nodes_in(self, city: str) -> list[int]:
        return [node for node, own in enumerate(self.layout) if own == city]

    def get(self, path: str) -> list[dict[str, Any]]:
        with self.network.inside(self.layout[0]):
            rows: list[dict[str, Any]] = json.loads(self.request("GET", f"/api/{path}", offset=MANAGEMENT))
        return rows

    def channel(self, node: int) -> BlockingChannel:
        with self.network.inside(self.layout[node]):
            channel = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", PORT + node, heartbeat=0)).channel()
        channel.confirm_delivery()
        return channel

    def settle(self) -> None:
        """Waits until every set has its preferred leader, and no replica has moved for five seconds."""

        def placement() -> list[object]:
            sets = self.get("leveret/sets")[1:]
            is_led = all(one["leader"] == one["preferred_leader"] and len(one["members"]) == 3 for one in sets)
            return [(one["leader"], [member["node"] for member in one["members"]]) for one in sets if is_led]

        def is_settled() -> bool:
            before = placement()
            time.sleep(5)
            return bool(before) and placement() == before

        wait_until(is_settled, "the sets have settled")

    def count_led_at_home(self) -> int:
        return sum(queue["node"].endswith(f"@{self.network.address(queue['name'][0])}") for queue in self.get("queues"))

    def on_each_node(self, step: Callable[[BlockingChannel, str], object], repeats: int, pause_s: float = 0) -> list[float]:
        """Returns the median round trips of a step, for each node with each queue of its city. The cities work at the same time."""

        def measure(city: str) -> list[float]:
            medians = []
            for channel in map(self.channel, self.nodes_in(city)):
                for queue in self.queues[city][: 2 if pause_s else None]:
                    times = []
                    for _ in range(repeats):
                        time.sleep(pause_s)
                        began = time.monotonic()
                        step(channel, queue)
                        times.append((time.monotonic() - began) / self.network.round_trip_s.value)
                    medians.append(median(times))
            return medians

        with ThreadPoolExecutor() as pool:
            return [value for values in pool.map(measure, self.network.cities) for value in values]

    def drain(self, node: int, queue: str, count: int | None = None) -> list[bytes]:
        """Consumes `count` messages, or until none has come for three seconds."""
        channel, bodies = self.channel(node), []
        for delivery, _properties, body in channel.consume(queue, inactivity_timeout=3):
            if delivery and delivery.delivery_tag and body is not None:
                bodies.append(body)
                channel.basic_ack(delivery.delivery_tag)
            if delivery is None or len(bodies) == count:
                break
        channel.connection.close()
        return bodies

    def purge(self) -> None:
        for city, queues in self.queues.items():
            channel = self.channel(self.nodes_in(city)[0])
            for queue in queues:
                channel.queue_purge(queue)


class Publisher(threading.Thread):
    """Publishes numbered messages, and notes when each was confirmed."""

    def __init__(self, cluster: Cities, node: int, queue: str) -> None:
        super().__init__(daemon=True)
        self.channel, self.queue, self.prefix, self.stopping = cluster.channel(node), queue, f"{node} ", threading.Event()
        self.confirmed: dict[bytes, float] = {}
        self.start()

    def run(self) -> None:
        with contextlib.suppress(pika.exceptions.AMQPConnectionError):
            while not self.stopping.wait(0.05):
                body = f"{self.prefix}{time.monotonic_ns()}".encode()
                with contextlib.suppress(pika.exceptions.NackError):
                    self.channel.basic_publish("", self.queue, body)
                    self.confirmed[body] = time.monotonic()

    def finish(self) -> dict[bytes, float]:
        self.stopping.set()
        self.join(60)
        return self.confirmed


def measure_latency(cluster: Cities) -> None:
    def publish(channel: BlockingChannel, queue: str) -> None:
        channel.basic_publish("", queue, b"x")

    report("Round trips for a confirm", cluster.on_each_node(publish, 5))
    report("The same after two idle seconds", cluster.on_each_node(publish, 3, pause_s=2))
    declare = partial(BlockingChannel.queue_declare, durable=True, arguments=QUORUM)
    report("Round trips for a repeated declaration", cluster.on_each_node(declare, 5))
    cluster.purge()


def measure_bytes(cluster: Cities) -> None:
    crossed, count, size = cluster.network.crossed_bytes, 16, 256 << 10

    def cost(step: Callable[[], object]) -> tuple[int, float]:
        before, began = crossed.value, time.monotonic()
        step()
        time.sleep(0.5)
        return crossed.value - before, time.monotonic() - began

    def publish(node: int, queue: str) -> None:
        channel = cluster.channel(node)
        for _ in range(count):
            channel.basic_publish("", queue, os.urandom(size))

    idle_bytes, idle_s = cost(partial(time.sleep, 5))
    pairs = [pair for city, queues in cluster.queues.items() for pair in zip(cluster.nodes_in(city), queues, strict=False)]
    steps: dict[str, Callable[[int, str], object]] = {"published": publish, "consumed": partial(cluster.drain, count=count)}
    for title, step in steps.items():
        costs = [cost(partial(step, *pair)) for pair in pairs]
        report(f"Bytes between cities for each byte {title}", (max(0, n - s * idle_bytes / idle_s) / count / size for n, s in costs))


def measure_window(cluster: Cities, bench: Path) -> None:
    network, size = cluster.network, 64 << 10
    options = f"--port {PORT} --queue-type quorum --publish-only --size {size} --confirm 1000 --warmup 4 --seconds 6 --delete --json"

    def run() -> float:
        with network.inside(cluster.layout[0]):
            result = json.loads(subprocess.run([bench, *options.split()], capture_output=True, check=True).stdout)
        return float(result["published_per_s"]) * size / (1 << 20) * LONG_ROUND_TRIP_S

    before, network.round_trip_s.value = network.round_trip_s.value, LONG_ROUND_TRIP_S
    report("MiB of one publisher for each round trip of 200 ms", [run() for _ in range(3)])
    network.round_trip_s.value = before


def cut_off(cluster: Cities, city: str, seconds: float) -> float:
    """Cuts a city off while all cities publish to one of its queues. Returns the seconds until its queues are at home again."""
    queue, jobs = cluster.queues[city][:2]
    publishers = [Publisher(cluster, cluster.nodes_in(other)[0], queue) for other in cluster.network.cities]
    cluster.network.cut(city)
    for node in cluster.nodes_in(city):
        time.sleep(seconds / len(cluster.nodes_in(city)))
        worker = cluster.channel(node)
        worker.queue_declare(jobs, durable=True, arguments=QUORUM)
        worker.basic_publish("", jobs, b"job")
        if cluster.drain(node, jobs, 1) != [b"job"]:
            raise SystemExit(f"a new worker in {city} received no job")
    cluster.network.cut(None)
    healed = time.monotonic()
    missing = {body for publisher in publishers for body in publisher.finish()}

    def has_received_all() -> bool:
        missing.difference_update(cluster.drain(cluster.nodes_in(city)[0], queue))
        return not missing

    wait_until(has_received_all, "all confirmed messages have arrived")
    wait_until(lambda: cluster.count_led_at_home() == len(cluster.queues) * QUEUES_PER_CITY, "all queues are at home")
    return time.monotonic() - healed


def destroy(cluster: Cities, city: str) -> None:
    survivor = next(node for node, own in enumerate(cluster.layout) if own != city)
    publishers = {queue: Publisher(cluster, cluster.nodes_in(city)[0], queue) for queue in cluster.queues[city]}
    time.sleep(5)
    cluster.network.cut(city)
    for node in cluster.nodes_in(city):
        cluster.processes[node].kill()
    destroyed = time.monotonic()
    confirmed = {queue: publisher.finish() for queue, publisher in publishers.items()}
    command: list[str | Path] = [cluster.broker, "--data-dir", cluster.directory / str(survivor) / "data", "cluster", "recover"]
    with cluster.network.inside(cluster.layout[survivor]):
        subprocess.run([*command, "--zone", city, "--confirm"], check=True, stdout=subprocess.DEVNULL)
    channel = cluster.channel(survivor)

    def is_confirmed(queue: str) -> bool:
        """A node without a replica nacks publishes until it has learned of the recovery."""
        with contextlib.suppress(pika.exceptions.NackError):
            channel.basic_publish("", queue, b"x")
            return True
        return False

    for queue in [*confirmed, *cluster.queues[cluster.layout[survivor]]]:
        wait_until(partial(is_confirmed, queue), f"{queue} confirms")
    channel.queue_declare("new", durable=True)
    print(f"| Seconds from the loss of city {city} to full service | {time.monotonic() - destroyed:.0f} |")
    for queue, times in confirmed.items():
        for body in cluster.drain(survivor, queue):
            times.pop(body, None)
    lost_s = destroyed - min((at for times in confirmed.values() for at in times.values()), default=destroyed)
    print(f"| Seconds of confirms that were lost | {max(0.0, lost_s):.2f} |")
    if lost_s > 1:
        raise SystemExit("older messages were lost")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("broker", type=Path, help="Leveret, with leveret-bench beside it")
    parser.add_argument("layout", nargs="?", default="aaabbbccc", help="a letter for the city of each node, for up to ten nodes")
    parser.add_argument("--quorum", choices=["spread", "home"], default="spread")
    parser.add_argument("--round-trip-ms", type=float, default=60)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--cut-seconds", type=float, default=60)
    parser.add_argument("--destroy", default="a", metavar="CITY")
    arguments = parser.parse_args()
    broker, layout, rows = arguments.broker.resolve(), arguments.layout, arguments.rows
    network = WideArea(layout, arguments.round_trip_ms / 1000)
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as running:
        cluster = Cities(broker, Path(directory, "nodes"), layout, arguments.quorum, network)
        running.callback(cluster.stop)
        cluster.start(range(len(layout)))
        cluster.settle()
        for city, queues in cluster.queues.items():
            channel = cluster.channel(cluster.nodes_in(city)[0])
            for queue in queues:
                channel.queue_declare(queue, durable=True, arguments=QUORUM)
        cluster.settle()
        print(f"| Queues that are led in their city | {cluster.count_led_at_home()} of {len(cluster.queues) * QUEUES_PER_CITY} |")
        has_two_cities = len(network.cities) == 2
        if "latency" in rows:
            measure_latency(cluster)
        if "bytes" in rows:
            measure_bytes(cluster)
        if "window" in rows and arguments.quorum == "spread" and not has_two_cities:
            measure_window(cluster, broker.with_name("leveret-bench"))
        if "cut" in rows and (arguments.quorum == "home" or has_two_cities):
            returns = [cut_off(cluster, city, arguments.cut_seconds) for city in network.cities]
            report("Seconds after a cut until all messages have arrived and all queues are at home", returns)
        if "destroy" in rows and has_two_cities:
            destroy(cluster, arguments.destroy)


if __name__ == "__main__":
    main()
