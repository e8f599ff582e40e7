#!/usr/bin/env python3
"""Measures the rates of transactions and of dead letters on three nodes, for several builds of Leveret. It needs pika."""

import argparse
import contextlib
import multiprocessing
import random
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path

import pika

import report
from cluster import NODES, Cluster, Deployment, parse_brokers

PORT, DEAD_LETTERS = 21000, 200_000
BODIES = [bytes(size) for size in (900, 1024, 1150)]
PERSISTENT = pika.BasicProperties(delivery_mode=2)
# Each case has a number of workers, and the broker sets of the results that a worker publishes for each job. The jobs are in set 1.
TRANSACTIONS = {
    "1 worker, one set": (1, [1, 1]),
    "1 worker, three sets": (1, [2, 3]),
    "16 workers, one set": (16, [1, 1]),
    "16 workers, three sets": (16, [2, 3]),
    "4 workers, 100 results, one set": (4, [1] * 100),
    "4 workers, 100 results, three sets": (4, [2, 3] * 50),
}


def channel_to(node: int = 0) -> pika.adapters.blocking_connection.BlockingChannel:
    return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", PORT + node)).channel()


def declare(cluster: Cluster, queue: str, set_number: int, arguments: dict[str, object]) -> None:
    cluster.request("PUT", f"/api/queues/%2F/{queue}", {"durable": True, "arguments": arguments})
    home = cluster.directory / "0"
    command: list[str | Path] = [cluster.broker, "--data-dir", home / "data", "cluster", "move", queue, str(set_number)]
    subprocess.run(command, check=False, capture_output=True)


def work(node: int, results: list[int], end: float) -> int:
    """Takes a job, publishes it again with its results, and commits. Returns the number of commits."""
    channel, commits = channel_to(node), 0
    channel.tx_select()
    channel.basic_qos(prefetch_count=2)
    for delivery, _properties, body in channel.consume("jobs"):
        if not (delivery and delivery.delivery_tag and body is not None):
            raise SystemExit("a job is missing")
        for queue in ["jobs", *(f"results-{number}" for number in results)]:
            channel.basic_publish("", queue, body, PERSISTENT)
        channel.basic_ack(delivery.delivery_tag)
        channel.tx_commit()
        commits += 1
        if time.time() > end:
            break
    channel.connection.close()
    return commits


def measure(cluster: Cluster, run: Callable[[], int]) -> tuple[float, float]:
    """Returns the operations per second, and the broker's microseconds of CPU time for each."""
    cpu, began = cluster.cpu_seconds(), time.monotonic()
    count = run()
    return count / (time.monotonic() - began), (cluster.cpu_seconds() - cpu) / count * 1e6


def run_workers(cluster: Cluster, workers: int, results: list[int], seconds: float) -> tuple[float, float]:
    with multiprocessing.Pool(workers) as pool:
        jobs = [(worker % len(NODES), results, time.time() + seconds) for worker in range(workers)]
        return measure(cluster, lambda: sum(pool.starmap(work, jobs)))


def transactions(cluster: Cluster, seconds: float) -> Iterator[tuple[str, tuple[float, float]]]:
    declare(cluster, "jobs", 1, {})
    for number in (1, 2, 3):
        declare(cluster, f"results-{number}", number, {"x-max-length": 1000})
    channel = channel_to()
    for _ in range(100):
        channel.basic_publish("", "jobs", random.choice(BODIES), PERSISTENT)
    channel.connection.close()
    for name, (workers, results) in TRANSACTIONS.items():
        yield name, run_workers(cluster, workers, results, seconds)


def dead_letters(cluster: Cluster, target_set: int) -> tuple[float, float]:
    """Gives a backlog a length limit of 0, and waits until its dead-letter queue has all of it."""
    source, target = f"backlog-{target_set}", f"dead-{target_set}"
    declare(cluster, source, 1, {})
    declare(cluster, target, target_set, {})
    channel = channel_to()

    def await_length(queue: str) -> int:
        while (channel.queue_declare(queue, passive=True).method.message_count or 0) < DEAD_LETTERS:
            time.sleep(0.02)
        return DEAD_LETTERS

    def limit() -> int:
        definition = {"max-length": 0, "dead-letter-exchange": "", "dead-letter-routing-key": target}
        cluster.request("PUT", f"/api/policies/%2F/{source}", {"pattern": f"^{source}$", "definition": definition})
        return await_length(target)

    for _ in range(DEAD_LETTERS):
        channel.basic_publish("", source, random.choice(BODIES), PERSISTENT)
    await_length(source)
    result = measure(cluster, limit)
    channel.queue_delete(target)
    return result


@contextlib.contextmanager
def running(broker: Path) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(broker, PORT, Path(directory) / "cluster", Deployment("127.0.0.1", None, 0, None))
        try:
            cluster.start()
            yield cluster
        finally:
            cluster.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("brokers", nargs="+", metavar="NAME=PATH")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5)
    arguments = parser.parse_args()
    brokers = parse_brokers(parser, arguments.brokers)
    results: dict[str, dict[str, list[tuple[float, float]]]] = defaultdict(lambda: defaultdict(list))
    for _ in range(arguments.rounds):
        for name, broker in brokers.items():
            with running(broker) as cluster:
                for case, result in transactions(cluster, arguments.seconds):
                    results[case][name].append(result)
                for case, target_set in [("Dead letters, one set", 1), ("Dead letters, two sets", 2)]:
                    results[case][name].append(dead_letters(cluster, target_set))
    print(report.table(results))


if __name__ == "__main__":
    main()
