#!/usr/bin/env python3
"""Compares brokers as they are deployed: three nodes, slow disks, a policy, and each client of RabbitMQ's PerfTest on a random node.

It needs root, Java, Maven and a C compiler, and prints the medians of the rounds. The costs are those of all nodes per consumed message.
"""

import argparse
import contextlib
import json
import re
import subprocess
import tempfile
import time
from itertools import islice
from pathlib import Path
from statistics import mean, median

import network
from cluster import NODES, Cluster, Deployment, parse_brokers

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
    "1 publisher waits": (1, "--producers 1 --consumers 1 --confirm 1 --qos 10"),
    "600/s over 60 queues": (60, "--producers 60 --consumers 60 --confirm 1 --rate 10 --qos 10 --producer-random-start-delay 1"),
    "pipelined": (3, "--producers 3 --consumers 3 --confirm 500 --qos 500 --multi-ack-every 50"),
}
# PerfTest reports once a second. The groups are the rate and the 99th percentile of the latency, in microseconds.
REPORT = re.compile(r"received: ([\d.]+) msg/s.*?consumer latency: (?:\d+/){4}(\d+)")
ROW = "{:21} {:9} {:6.0f}/s {:7.1f} µs  p99 {:7.1f} ms {:5.0f} writes/s {:5.2f} entries {:5.2f} writes {:5.2f} packets {:5.2f} wake-ups"


def install_tools() -> None:
    if not (TOOLS / "lib").is_dir():
        subprocess.run(["mvn", "-q", "-B", "dependency:copy-dependencies", f"-DoutputDirectory={TOOLS}/lib"], cwd=SOURCES, check=True)
    subprocess.run(["cc", "-O2", "-shared", "-fPIC", SOURCES / "cloud_disk.c", "-o", TOOLS / "cloud_disk.so", "-ldl"], check=True)


def create_certificates(directory: Path, address: str) -> Path:
    node = f"-CA cacertfile.pem -CAkey ca.key -addext subjectAltName=IP:{address} -addext basicConstraints=CA:FALSE"
    for options in ("-subj /CN=ca -keyout ca.key -out cacertfile.pem", f"-subj /CN=node -keyout keyfile.pem -out certfile.pem {node}"):
        subprocess.run(f"openssl req -x509 -newkey rsa:2048 -nodes {options}".split(), cwd=directory, check=True, capture_output=True)
    return directory


def totals(cluster: Cluster) -> list[float]:
    return [time.monotonic(), cluster.cpu_seconds(), cluster.durable_writes(), network.data_packets(), cluster.entries()]


def measure(cluster: Cluster, queues: int, options: str, seconds: int) -> list[float]:
    """Runs one round, and returns the figures of `ROW`."""
    pattern = f"load-{time.time_ns()}-%d"
    paths = [f"/api/queues/%2F/{pattern % (number + 1)}" for number in range(queues)]
    for path in paths:
        cluster.request("PUT", path, {"durable": True, "arguments": {"x-queue-type": "quorum"}})
    if len(json.loads(cluster.request("GET", paths[0])).get("members", NODES)) != len(NODES):
        raise SystemExit(f"a queue of {cluster.broker} lacks replicas")
    options += f" --uris {','.join(cluster.uris())} --predeclared --flag persistent --time {seconds + 60} -vs 300:1 -vs 1100:1 -vs 2900:1"
    options += f" --queue-pattern {pattern} --queue-pattern-from 1 --queue-pattern-to {queues}"
    java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{TOOLS}/lib/*", "com.rabbitmq.perf.PerfTest"]
    with subprocess.Popen(java + options.split(), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as load:
        reports = (found for line in load.stdout or [] if (found := REPORT.search(line)))
        list(islice(reports, WARM_UP_S))
        slept, before = cluster.wake_ups(), totals(cluster)
        measured = list(islice(reports, seconds))
        elapsed, cpu, writes, packets, entries = (now - then for now, then in zip(totals(cluster), before, strict=True))
        wake_ups = sum(count - slept.get(thread, 0) for thread, count in cluster.wake_ups().items())
        load.kill()
    if len(measured) < seconds:
        raise SystemExit(f"PerfTest ended early: {options}")
    for path in paths:
        cluster.request("DELETE", path)
    rate, p99_us = mean(float(report[1]) for report in measured), median(int(report[2]) for report in measured)
    messages = max(rate * elapsed, 1)
    return [rate, cpu * 1e6 / messages, p99_us / 1000, writes / elapsed, *(n / messages for n in (entries, writes, packets, wake_ups))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", default="", help="a regular expression for the names of the cases")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=10)
    parser.add_argument("--disk-delay-us", type=int, default=1000, help="added to each durable write")
    parser.add_argument("--round-trip-us", type=int, default=0, help="added between the nodes")
    parser.add_argument("--tls", action="store_true", help="for clients and between the nodes")
    parser.add_argument("brokers", nargs="+", metavar="NAME=PATH", help="Leveret, leveret-bench as the floor, or RabbitMQ's conda prefix")
    arguments = parser.parse_args()
    brokers = parse_brokers(parser, arguments.brokers)
    if (arguments.tls or arguments.round_trip_us) and any(path.name == "leveret-bench" for path in brokers.values()):
        parser.error("the floor supports neither --tls nor --round-trip-us")
    install_tools()
    address = network.isolate(arguments.round_trip_us / 1e6)
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as running:
        certificates = create_certificates(Path(directory), address) if arguments.tls else None
        deployment = Deployment(address, TOOLS / "cloud_disk.so", arguments.disk_delay_us, certificates)
        clusters = [Cluster(path, 21000 + 100 * at, Path(directory, str(at)), deployment) for at, path in enumerate(brokers.values())]
        for cluster in clusters:
            running.callback(cluster.stop)
            cluster.start()
            cluster.request("PUT", "/api/policies/%2F/limits", {"pattern": "^load", "definition": POLICY, "apply-to": "queues"})
        for case in filter(re.compile(arguments.cases).search, CASES):
            rounds = [[measure(cluster, *CASES[case], arguments.seconds) for cluster in clusters] for _ in range(arguments.rounds)]
            for name, results in zip(brokers, zip(*rounds, strict=True), strict=True):
                print(ROW.format(case, name, *map(median, zip(*results, strict=True))), flush=True)


if __name__ == "__main__":
    main()
