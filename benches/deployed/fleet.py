#!/usr/bin/env python3
"""Compares MQTT brokers under the loads of a fleet of devices.

It needs root. Each row starts a new broker. The exit status is 1 if a row has a wrong result or reaches its time limit.
"""

import argparse
import asyncio
import contextlib
import os
import re
import resource
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median

import network
from cluster import MQTT, NODES, Cluster, Deployment, parse_brokers
from mqtt import Client, WrongResult, check, publish_prefix

PUBLISHERS, WINDOW, PAYLOAD_BYTES, RETAINED_BYTES = 100, 10, 100, 200
# A retained message counts as missing after this much silence.
SILENCE_S = 5


class Broker(Cluster):
    @property
    def is_mosquitto(self) -> bool:
        return self.broker.name == "mosquitto"

    def configure_leveret(self, node: int, settings: dict[str, object]) -> None:
        super().configure_leveret(node, settings)
        settings["mqtt.listeners.tcp.1"] = self.port + node + MQTT

    def configure_rabbitmq(self, node: int, settings: dict[str, object], environment: dict[str, str]) -> None:
        super().configure_rabbitmq(node, settings, environment)
        Path(environment["RABBITMQ_ENABLED_PLUGINS_FILE"]).write_text("[rabbitmq_management, rabbitmq_mqtt].")
        # Only quorum queues let a session outlive its node.
        settings.update({"mqtt.listeners.tcp.1": self.port + node + MQTT, "mqtt.durable_queue_type": "quorum"})

    def start_node(self, node: int) -> None:
        if not self.is_mosquitto:
            return super().start_node(node)
        (self.directory / "mosquitto.conf").write_text(
            f"listener {self.port + MQTT} 127.0.0.1\nallow_anonymous true\nuser root\nset_tcp_nodelay true\n"
            f"max_inflight_messages {WINDOW}\nmax_queued_messages 0\npersistence true\npersistence_location {self.directory}/\n"
        )
        self.launch([str(self.broker), "-c", f"{self.directory}/mosquitto.conf"], {}, self.directory, " running")

    def resident_bytes(self) -> int:
        return sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in self.pids) * resource.getpagesize()


@dataclass
class Stage:
    done: int = 0
    rate: float = 0
    cpu_us: float = 0


class Run:
    """One row on one broker."""

    def __init__(self, label: str, broker: Broker, options: argparse.Namespace) -> None:
        self.label, self.broker, self.options = label, broker, options
        self.clients: list[Client] = []

    def report(self, text: str) -> None:
        print(self.label, text, flush=True)

    def scaled(self, size: int) -> int:
        return max(1, int(size * self.options.scale))

    @contextlib.contextmanager
    def stage(self, name: str, memory: bool = False) -> Iterator[Stage]:
        """Reports the progress and its costs, even if the stage is interrupted."""
        clocks = (time.monotonic, self.broker.cpu_seconds, time.process_time, self.broker.resident_bytes)
        stage, before, outcome = Stage(), [clock() for clock in clocks], " (unfinished)"
        try:
            yield stage
            outcome = ""
        finally:
            elapsed, cpu, own_cpu, grown = (clock() - then for clock, then in zip(clocks, before, strict=True))
            count = stage.done or float("nan")
            stage.rate, stage.cpu_us = stage.done / elapsed, cpu * 1e6 / count
            costs = f"{stage.cpu_us:,.1f} µs of CPU each (client: {own_cpu * 1e6 / count:,.1f})"
            if memory:
                costs += f", {grown / 1e6:,.1f} MB more, {grown / count:,.0f} B each"
            self.report(f"{name}{outcome}: {stage.done:,} in {elapsed:.1f} s, {stage.rate:,.0f}/s, {costs}")

    def latencies(self, name: str, seconds: list[float]) -> None:
        if seconds:
            self.report(f"{name}: median {median(seconds) * 1000:.1f} ms, longest {max(seconds) * 1000:.1f} ms of {len(seconds)}")

    async def connect(
        self, name: bytes, node: int = 0, clean: bool = False, version_5: bool = False, will: tuple[bytes, bytes] | None = None
    ) -> Client:
        port = self.broker.port + node + MQTT
        _, client = await asyncio.get_running_loop().create_connection(lambda: Client(version_5), "127.0.0.1", port)
        self.clients.append(client)
        await client.log_in(name, clean, will)
        return client

    async def read_retained(self, filters: list[bytes], count: int, node: int = 0) -> tuple[list[tuple[bytes, bytes]], float]:
        """Returns what a new subscription receives, in order of topic, and how long `count` messages took."""
        reader = await self.connect(b"reader-%d" % time.monotonic_ns(), node, clean=True)
        start, messages = time.monotonic(), list[tuple[bytes, bytes]]()
        await reader.subscribe(filters)
        with contextlib.suppress(TimeoutError):
            while len(messages) < count:
                async with asyncio.timeout(SILENCE_S):
                    messages += await reader.receive()
        elapsed = time.monotonic() - start
        await reader.disconnect()
        return sorted(messages + reader.messages), elapsed

    async def finish(self, row: Awaitable[None]) -> bool:
        passed = False
        try:
            await asyncio.wait_for(row, self.options.limit)
            passed = True
        except* TimeoutError:
            self.report("FAILED: out of time")
        except* (WrongResult, OSError) as errors:
            self.report(f"FAILED: {errors.exceptions[0]!r}")
        for client in self.clients:
            if not client.closed:
                client.transport.abort()
        return passed


async def for_each(numbers: Sequence[int], action: Callable[[int], Awaitable[None]], at_once: int = 200) -> None:
    remaining = iter(numbers)

    async def work() -> None:
        for number in remaining:
            await action(number)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(min(at_once, len(numbers))):
            tasks.create_task(work())


def payload(number: int, size: int = PAYLOAD_BYTES) -> bytes:
    """Neighbouring messages differ in size, by up to a tenth."""
    return number.to_bytes(size + (number % 3 - 1) * size // 10)


def publications(topic: bytes, numbers: Iterable[int], qos: int = 1, retain: bool = False) -> list[tuple[bytes, bytes]]:
    return [(publish_prefix(topic, len(body), qos, retain), body) for body in map(payload, numbers)]


async def rate(run: Run, name: str, qos: int, retain: bool) -> Stage:
    """Gives each publisher a topic and a subscriber, which must receive every message once and in order."""
    topics = [b"rate/%d%d/%06d" % (qos, retain, number) for number in range(run.scaled(PUBLISHERS))]
    publishers = await asyncio.gather(*(run.connect(b"to-" + topic) for topic in topics))
    subscribers = await asyncio.gather(*(run.connect(b"from-" + topic) for topic in topics))
    await for_each(range(len(topics)), lambda number: subscribers[number].subscribe([topics[number]], qos))
    end = time.monotonic() + run.options.seconds

    async def exchange(number: int) -> None:
        publisher, subscriber, topic = publishers[number], subscribers[number], topics[number]
        received = 0
        while (sending := time.monotonic() < end) or received < publisher.sent:
            if sending:
                room = await publisher.room(WINDOW)
                publisher.send(publications(topic, range(publisher.sent, publisher.sent + room), qos, retain))
            for message in await subscriber.receive(0 if sending else 1):
                check(message == (topic, payload(received)), "a message is missing, repeated or out of order")
                received += 1
                stage.done += 1
        await publisher.room(1)

    with run.stage(name) as stage:
        await for_each(range(len(topics)), exchange, len(topics))
    if retain:
        last = [(topic, payload(publisher.sent - 1)) for topic, publisher in zip(topics, publishers, strict=True)]
        check((await run.read_retained(topics, len(topics)))[0] == last, "a topic does not retain its last message")
    return stage


async def compare_rates(run: Run, name: str, qos: int, retain: bool) -> None:
    plain, other = await rate(run, "QoS 1", 1, False), await rate(run, name, qos, retain)
    run.report(f"{other.rate / plain.rate:.2f} times the rate of QoS 1")


async def time_declarations(run: Run, name: str, pause_s: float, count: float = float("inf")) -> None:
    def declare() -> float:
        path, start = f"/api/queues/%2F/probe-{time.monotonic_ns()}", time.monotonic()
        try:
            run.broker.request("PUT", path, {"durable": True})
        except SystemExit as refusal:
            raise WrongResult(refusal) from None
        return time.monotonic() - start

    seconds: list[float] = []
    try:
        while len(seconds) < count and not run.broker.is_mosquitto:
            start = time.monotonic()
            try:
                seconds.append(await asyncio.to_thread(declare))
            except asyncio.CancelledError:
                run.report(f"{name}: the last had waited {(time.monotonic() - start) * 1000:.1f} ms when the load ended")
                raise
            await asyncio.sleep(pause_s)
    finally:
        run.latencies(name, seconds)


async def retained_topics(run: Run) -> None:
    """Retains 100 topics for each site. Times subscriptions with a hundredth of the sites, and with all."""
    sites = run.scaled(10_000)
    publishers = [await run.connect(b"gateway-%d" % number) for number in range(10)]

    def messages(site: int) -> list[tuple[bytes, bytes]]:
        return [(b"site/%05d/device-%02d/state" % (site, n), payload(site * 100 + n, RETAINED_BYTES)) for n in range(100)]

    async def retain(stage: Stage, site: int) -> None:
        publisher, batch = publishers.pop(), messages(site)
        publisher.send([(publish_prefix(topic, len(body), retain=True), body) for topic, body in batch])
        await publisher.room(1)
        stage.done += len(batch)
        publishers.append(publisher)

    async def time_subscriptions(filled: int, pattern: bytes, matches: int) -> None:
        seconds = []
        for site in range(0, filled, max(1, filled // 20)):
            found, elapsed = await run.read_retained([pattern % site], matches)
            check(found == messages(site)[:matches], f"{pattern % site!r} gave {len(found)} messages, not the {matches} retained ones")
            seconds.append(elapsed)
        run.latencies(f"subscription to {(pattern % 0).decode()}, {matches} of {filled * 100:,} topics", seconds)

    await time_declarations(run, "idle declaration", 0, 10)
    before = run.broker.resident_bytes()
    for part in filter(None, (range(sites // 100), range(sites // 100, sites))):
        async with asyncio.TaskGroup() as tasks:
            declarations = tasks.create_task(time_declarations(run, "declaration under load", 0.25))
            with run.stage("retained topics", memory=True) as stage:
                await for_each(part, partial(retain, stage), len(publishers))
            declarations.cancel()
        await time_subscriptions(part.stop, b"site/%05d/device-00/state", 1)
        # RabbitMQ sends no retained messages to filters with wildcards.
        if not run.broker.is_rabbitmq:
            await time_subscriptions(part.stop, b"site/%05d/+/state", 100)
            await time_subscriptions(part.stop, b"+/%05d/device-00/#", 1)
    run.report(f"{(run.broker.resident_bytes() - before) / 1e6:,.1f} MB more in all")


async def offline_sessions(run: Run, version_5: bool) -> None:
    count, publisher = run.scaled(100_000), await run.connect(b"backend")

    def filters(number: int) -> list[bytes]:
        return [b"device/%d/command/%d" % (number, n) for n in range(10)]

    async def leave(number: int) -> None:
        device = await run.connect(b"device-%d" % number, version_5=version_5)
        await device.subscribe(filters(number))
        await device.disconnect()
        stage.done += 1

    async def resume(number: int) -> None:
        publisher.send([(publish_prefix(topic, len(topic)), topic) for topic in filters(number)])
        await publisher.room(1)
        device = await run.connect(b"device-%d" % number, version_5=version_5)
        check(device.session_present, "a session is lost")
        check(await device.receive(10) == [(topic, topic) for topic in filters(number)], "a session has the wrong messages")
        stage.done += 1

    # The second half shows the cost of a session without the broker's fixed costs.
    before = run.broker.resident_bytes()
    for name, half in (("first", range(count // 2)), ("second", range(count // 2, count))):
        with run.stage(f"{name} half of the sessions", memory=True) as stage:
            await for_each(half, leave)
    await asyncio.sleep(run.options.settle)
    run.report(f"{(run.broker.resident_bytes() - before) / count:,.0f} B for each of {count:,} sessions after {run.options.settle:g} s")
    with run.stage("sample resumed with its messages") as stage:
        await for_each(range(0, count, max(1, count // 100)), resume, 1)


async def subscriptions(run: Run) -> None:
    hub, publisher = await run.connect(b"hub"), await run.connect(b"gateway")
    topics = [b"gateway/device-%d/state" % number for number in range(max(100, run.scaled(5000)))]
    costs = []
    for subscribed, count in ((0, 50), (50, len(topics))):
        with run.stage("subscribing") as stage:
            for first in range(subscribed, count, 50):
                await hub.subscribe(batch := topics[first : first + 50])
                stage.done += len(batch)
        end = time.monotonic() + run.options.seconds
        with run.stage(f"deliveries with {count:,} subscriptions") as stage:
            while time.monotonic() < end:
                numbers = range(stage.done, stage.done + 100)
                publisher.send([one for n in numbers for one in publications(topics[n % count], [n])])
                check(await hub.receive(len(numbers)) == [(topics[n % count], payload(n)) for n in numbers], "the deliveries are wrong")
                stage.done = numbers.stop
        costs.append(stage.cpu_us)
    run.report(f"{costs[1] / costs[0]:.2f} times the CPU with 50")


async def node_death(run: Run) -> None:
    """Kills the first node, which has all devices. They return to the others at once, and retry every second."""
    numbers, status, command = range(run.scaled(10_000)), b"device/%d/status", b"device/%d/command"
    devices, retries, states = dict[int, Client](), Counter[str](), Counter[bytes]()

    async def join(number: int, node: int = 0) -> None:
        device = devices[number] = await run.connect(b"device-%d" % number, node, will=(status % number, b"offline"))
        if not device.session_present:
            await device.subscribe([command % number])
        await device.publish(status % number, b"online", retain=True)
        stage.done += 1

    async def rejoin(number: int) -> None:
        await devices[number].until(lambda: devices[number].closed)
        while True:
            try:
                await join(number, 1 + number % 2)
                return waits.append(time.monotonic() - killed)
            except OSError as error:
                retries[str(error)] += 1
                await asyncio.sleep(1)

    with run.stage("devices online", memory=True) as stage:
        await for_each(numbers, join)
    os.kill(run.broker.pids.pop(0), signal.SIGKILL)
    killed, waits = time.monotonic(), list[float]()
    try:
        with run.stage("devices back") as stage:
            await for_each(numbers, rejoin, len(numbers))
    finally:
        run.latencies("time until back", waits)
        run.report(f"retries: {dict(retries)}")
    await asyncio.sleep(run.options.settle)
    # RabbitMQ has a retained message only on the publisher's node, and only for literal filters.
    for node in (1, 2):
        topics = [status % number for number in numbers[node - 1 :: 2]]
        for batch in (topics[first : first + 500] for first in range(0, len(topics), 500)):
            states.update(dict((await run.read_retained(batch, len(batch), node))[0]).values())
    resumed = sum(device.session_present and not device.closed for device in devices.values())
    run.report(f"{states[b'online']:,} retained as online, {states[b'offline']:,} as offline; {resumed:,} connected to their old session")
    check(states[b"online"] == resumed == len(numbers), "not all devices are online with their sessions")
    with run.stage("commands delivered") as stage:
        (await run.connect(b"backend", 1)).send([one for n in numbers for one in publications(command % n, [n])])
        for number, device in devices.items():
            check(await device.receive() == [(command % number, payload(number))], "a device received the wrong commands")
            stage.done += 1


ROWS: dict[str, Callable[[Run], Awaitable[None]]] = {
    "retained-rate": partial(compare_rates, name="retained", qos=1, retain=True),
    "qos2-rate": partial(compare_rates, name="QoS 2", qos=2, retain=False),
    "retained-topics": retained_topics,
    "offline-3.1.1": partial(offline_sessions, version_5=False),
    "offline-5.0": partial(offline_sessions, version_5=True),
    "subscriptions": subscriptions,
    "node-death": node_death,
}


def measure(row: str, name: str, path: Path, options: argparse.Namespace) -> bool:
    with tempfile.TemporaryDirectory() as directory:
        home = Path(options.keep or directory, f"{row}-{name}").resolve()
        broker = Broker(path, 21000, home, Deployment(network.isolate(0), None, 0, None))
        run, nodes = Run(f"{row:15} {name:9}", broker, options), NODES if row == "node-death" else NODES[:1]
        if (broker.is_mosquitto and len(nodes) > 1) or (broker.is_rabbitmq and row == "qos2-rate"):
            run.report("not supported")
            return True
        try:
            broker.start(nodes)
            return asyncio.run(run.finish(ROWS[row](run)))
        finally:
            broker.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", default="", help=f"a regular expression that selects from {', '.join(ROWS)}")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of clients, topics and subscriptions")
    parser.add_argument("--seconds", type=float, default=10, help="the duration of each rate measurement")
    parser.add_argument("--limit", type=float, default=600, help="the seconds after which a row ends and reports its progress")
    parser.add_argument("--settle", type=float, default=30, help="the seconds to wait for late wills, and for sessions' memory to settle")
    parser.add_argument("--keep", type=Path, help="an empty directory in which to leave the brokers' logs and data")
    parser.add_argument("brokers", nargs="+", metavar="NAME=PATH", help="Leveret, the program mosquitto, or RabbitMQ's conda prefix")
    options = parser.parse_args()
    brokers = parse_brokers(parser, options.brokers)
    if not (rows := list(filter(re.compile(options.rows).search, ROWS))):
        parser.error("--rows matches no row")
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    passed = [measure(row, name, path, options) for row in rows for name, path in brokers.items()]
    raise SystemExit(0 if all(passed) else 1)


if __name__ == "__main__":
    main()
