#!/usr/bin/env python3
"""Compares brokers as they are deployed: three nodes, slow disks, a policy, and each client of RabbitMQ's PerfTest on a random node.

It needs root, Java, Maven, pika and a C compiler, and prints the medians of the rounds. It ends with a table in Markdown.
The costs are those of all nodes for each consumed message, or for each step of a classic case.
"""

import argparse
import contextlib
import json
import re
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice, pairwise
from pathlib import Path
from statistics import mean, median, quantiles

import network
import report
from cluster import AMQPS, NODES, Cluster, Deployment, parse_brokers
from habits import HABITS, Steps

SOURCES = Path(__file__).resolve().parent
TOOLS = SOURCES.parents[1] / "target" / "deployed"
WARM_UP_S = 3
POLICY = {"max-length": 10_000_000, "overflow": "reject-publish", "message-ttl": 86_400_000, "dead-letter-exchange": "amq.fanout"}
# The number of queues, and PerfTest's options.
CASES = {
    "12 workers": (1, "--producers 1 --consumers 12 --confirm 200 --rate 12000 --qos 1"),
    "1 worker": (1, "--producers 1 --consumers 1 --confirm 100 --rate 6000 --qos 1"),
    "3 clients poll": (1, "--producers 1 --consumers 3 --confirm 100 --rate 4000 --polling --polling-interval 0"),
    "60 publishers wait": (12, "--producers 60 --consumers 12 --confirm 1 --qos 20"),
    "60 publishers, 1 queue": (1, "--producers 60 --consumers 12 --confirm 1 --qos 20"),
    "1 publisher waits": (1, "--producers 1 --consumers 1 --confirm 1 --qos 10"),
    "600/s over 60 queues": (60, "--producers 60 --consumers 60 --confirm 1 --rate 10 --qos 10 --producer-random-start-delay 1"),
    "pipelined": (3, "--producers 3 --consumers 3 --confirm 500 --qos 500 --multi-ack-every 50"),
}
# PerfTest reports once a second. The groups are the rate and the 99th percentile of the latency, in microseconds.
PERF_TEST_LINE = re.compile(r"received: ([\d.]+) msg/s.*?consumer latency: (?:\d+/){4}(\d+)")
ROW = "{:7.0f}/s {:7.1f} µs  p99 {:7.1f} ms {:5.0f} writes/s {:5.2f} entries {:5.2f} writes {:5.2f} packets {:5.2f} wake-ups"


def install_tools() -> None:
    if not (TOOLS / "lib").is_dir():
        subprocess.run(["mvn", "-q", "-B", "dependency:copy-dependencies", f"-DoutputDirectory={TOOLS}/lib"], cwd=SOURCES, check=True)
    subprocess.run(["cc", "-std=c23", "-O2", "-shared", "-fPIC", SOURCES / "cloud_disk.c", "-o", TOOLS / "cloud_disk.so"], check=True)


def create_certificates(directory: Path, address: str) -> Path:
    node = f"-CA cacertfile.pem -CAkey ca.key -addext subjectAltName=IP:{address},IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    for options in ("-subj /CN=ca -keyout ca.key -out cacertfile.pem", f"-subj /CN=node -keyout keyfile.pem -out certfile.pem {node}"):
        subprocess.run(f"openssl req -x509 -newkey rsa:2048 -nodes {options}".split(), cwd=directory, check=True, capture_output=True)
    return directory


def totals(cluster: Cluster) -> list[float]:
    return [time.monotonic(), cluster.cpu_seconds(), cluster.durable_writes(), network.data_packets(), cluster.entries()]


def start_meter(cluster: Cluster) -> Callable[[float, float], list[float]]:
    """Returns a function that takes the rate since this call and the p99 in milliseconds, and returns the figures of `ROW`."""
    slept, before = cluster.wake_ups(), totals(cluster)

    def read(rate: float, p99_ms: float) -> list[float]:
        elapsed, cpu, writes, packets, entries = (now - then for now, then in zip(totals(cluster), before, strict=True))
        wake_ups = sum(count - slept.get(thread, 0) for thread, count in cluster.wake_ups().items())
        messages = max(rate * elapsed, 1)
        return [rate, cpu * 1e6 / messages, p99_ms, writes / elapsed, *(n / messages for n in (entries, writes, packets, wake_ups))]

    return read


@contextlib.contextmanager
def declared(cluster: Cluster, prefix: str, count: int, queue_type: str) -> Iterator[str]:
    """Yields the name of `count` new queues, without their numbers."""
    prefix = f"{prefix}-{time.time_ns()}-"
    paths = [f"/api/queues/%2F/{prefix}{number}" for number in range(count)]
    for path in paths:
        cluster.request("PUT", path, {"durable": True, "arguments": {"x-queue-type": queue_type}})
    if len(json.loads(cluster.request("GET", paths[0])).get("members", cluster.pids)) != len(cluster.pids):
        raise SystemExit(f"a queue of {cluster.broker} lacks replicas")
    yield prefix
    for path in paths:
        cluster.request("DELETE", path)


def run_perf_test(queues: int, options: str, cluster: Cluster, seconds: int) -> list[float]:
    java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{TOOLS}/lib/*", "com.rabbitmq.perf.PerfTest"]
    options += f" --uris {','.join(cluster.uris())} --predeclared --flag persistent --time {seconds + 60} -vs 300:1 -vs 1100:1 -vs 2900:1"
    with declared(cluster, "load", queues, "quorum") as prefix:
        options += f" --queue-pattern {prefix}%d --queue-pattern-from 0 --queue-pattern-to {queues - 1}"
        with subprocess.Popen(java + options.split(), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as load:
            reports = (found for line in load.stdout or [] if (found := PERF_TEST_LINE.search(line)))
            list(islice(reports, WARM_UP_S))
            read_meter, measured = start_meter(cluster), list(islice(reports, seconds))
            if len(measured) < seconds:
                raise SystemExit(f"PerfTest ended early: {options}")
            figures = read_meter(mean(float(line[1]) for line in measured), median(int(line[2]) for line in measured) / 1000)
            load.kill()
    return figures


def run_habit(habit: Callable[[list[str], str], Steps], cluster: Cluster, seconds: int) -> list[float]:
    with declared(cluster, "classic", 1, "classic") as prefix, contextlib.closing(habit(cluster.uris(), f"{prefix}0")) as steps:
        next(steps)
        read_meter, times = start_meter(cluster), [time.monotonic()]
        while times[-1] < times[0] + seconds:
            next(steps)
            times.append(time.monotonic())
        durations = [end - start for start, end in pairwise(times)]
        return read_meter(1 / mean(durations), quantiles(durations, n=100)[-1] * 1000)


def run_leveret_bench(program: Path, cluster: Cluster, seconds: int) -> list[float]:
    """The load of the case `pipelined` on one node, from a client that needs far less CPU time than PerfTest."""
    authorities = cluster.deployment.tls_files().get("cacertfile")
    options = f"--port {cluster.port + AMQPS} --tls {authorities}" if authorities else f"--port {cluster.port}"
    options += " --publishers 3 --consumers 3 --queues 3 --confirm 500 --prefetch 500 --ack-every 50 --size 300 --size-max 2900"
    with declared(cluster, "load", 3, "quorum") as prefix:
        options += f" --queue-type quorum --queue-prefix {prefix} --warmup 0 --seconds {seconds} --json"
        read_meter = start_meter(cluster)
        result = json.loads(subprocess.run([program, *options.split()], capture_output=True, check=True).stdout)
        return read_meter(result["consumed_per_s"], result["consume_us"]["p99"] / 1000)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", default="", help="a regular expression for the names of the cases")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=10)
    parser.add_argument("--nodes", type=int, choices=[1, len(NODES)], default=len(NODES))
    parser.add_argument("--disk-delay-us", type=int, default=1000, help="added to each durable write")
    parser.add_argument("--round-trip-us", type=int, default=0, help="added between the nodes")
    parser.add_argument("--tls", action="store_true", help="for clients and between the nodes; it leaves out the classic cases")
    parser.add_argument("--bench", type=Path, help="the program leveret-bench, for a further case")
    parser.add_argument("--chart", type=Path, help="an SVG file to write")
    parser.add_argument(
        "brokers", nargs="+", metavar="NAME=PATH[,KEY=VALUE]", help="Leveret, leveret-bench as the floor, or RabbitMQ's conda prefix"
    )
    arguments = parser.parse_args()
    brokers = parse_brokers(parser, [broker.split(",")[0] for broker in arguments.brokers])
    has_floor = any(path.name == "leveret-bench" for path in brokers.values())
    if has_floor and (arguments.tls or arguments.round_trip_us or arguments.nodes == 1):
        parser.error("the floor supports none of --tls, --round-trip-us and --nodes")
    cases: dict[str, Callable[[Cluster, int], list[float]]] = {case: partial(run_perf_test, *load) for case, load in CASES.items()}
    if arguments.bench:
        cases["pipelined, leveret-bench"] = partial(run_leveret_bench, arguments.bench.resolve())
    if not (arguments.tls or has_floor):
        cases |= {case: partial(run_habit, habit) for case, habit in HABITS.items()}
    cases = {case: run for case, run in cases.items() if re.search(arguments.cases, case)}
    if not cases:
        parser.error("no case matches --cases")
    results: dict[str, dict[str, tuple[list[float], ...]]] = {}
    install_tools()
    address = network.isolate(arguments.round_trip_us / 1e6)
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as running:
        certificates = create_certificates(Path(directory), address) if arguments.tls else None
        deployment = Deployment(address, TOOLS / "cloud_disk.so", arguments.disk_delay_us, certificates)
        clusters = [Cluster(path, 21000 + 100 * at, Path(directory, str(at)), deployment) for at, path in enumerate(brokers.values())]
        for cluster, broker in zip(clusters, arguments.brokers, strict=True):
            running.callback(cluster.stop)
            cluster.further_settings = broker.split(",")[1:]
            cluster.start(range(arguments.nodes))
            cluster.request("PUT", "/api/policies/%2F/limits", {"pattern": "^load", "definition": POLICY, "apply-to": "queues"})
        for case, run in cases.items():
            rounds = [[run(cluster, arguments.seconds) for cluster in clusters] for _ in range(arguments.rounds)]
            results[case] = dict(zip(brokers, zip(*rounds, strict=True), strict=True))
            for name, own_rounds in results[case].items():
                print(f"{case:24} {name:15} {ROW.format(*map(median, zip(*own_rounds, strict=True)))}", flush=True)
    print(f"\n{report.table(results)}")
    if arguments.chart:
        arguments.chart.write_text(report.chart(results))


if __name__ == "__main__":
    main()
