#!/usr/bin/env python3
"""Measures limits on concurrency and rate, and message keys. It needs root, and the row `celery` needs Celery."""

import argparse
import contextlib
import importlib
import itertools
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from bisect import bisect_left
from collections.abc import Iterator
from pathlib import Path

import network
import report
from cluster import NODES, Cluster, Deployment

WORKERS, TENANTS, PORT = 20, 3, 21000
LIMITS = [("max-in-flight", 1), ("max-in-flight", 5), ("max-delivery-rate", 10)]
LIMITS += [("max-in-flight-per-group", 2), ("max-delivery-rate-per-group", 3)]
GROUPS, KEYS = "--header x-group-id --header-values 100", "--header x-message-key"
CPU_CASES = ["", "--arg x-max-in-flight=1000", "--arg x-max-delivery-rate=100000000", GROUPS]
CPU_CASES += [f"{GROUPS} --arg x-max-in-flight-per-group=10", f"{GROUPS} --arg x-max-delivery-rate-per-group=1000000"]
CPU_CASES += [KEYS, f"{KEYS} --arg x-message-keys=keep-first"]
# A queue ignores this header, so it shows the cost of storing the group.
CPU_CASES += [GROUPS.replace("x-group-id", "x-other-id")]


class RestartableCluster(Cluster):
    launches: dict[str, tuple[list[str], dict[str, str], Path, str]]

    def launch(self, command: list[str], environment: dict[str, str], home: Path, ready: str) -> None:
        self.launches[environment["RABBITMQ_NODENAME"]] = (command, environment, home, ready)
        super().launch(command, environment, home, ready)

    def kill_leader(self, queue: str) -> None:
        launch = self.launches[json.loads(self.request("GET", f"/api/queues/%2F/{queue}"))["node"]]
        for process in self.processes:
            if process.args == launch[0]:
                process.kill()
                process.wait()
        time.sleep(5)
        self.launch(*launch)

    def move(self, queue: str) -> None:
        source = json.loads(self.request("GET", f"/api/queues/%2F/{queue}"))["partitions"][0]["set"]
        command, environment, _, _ = next(iter(self.launches.values()))
        subprocess.run([*command, "cluster", "move", queue, str(source % len(NODES) + 1)], env=environment, check=True)

    def load(self, options: str) -> dict[str, float]:
        command = [f"{self.broker}-bench", f"--port={PORT}", "--json", f"--pid={self.pids[0]}", *options.split()]
        return dict(json.loads(subprocess.run(command, capture_output=True, check=True).stdout))


@contextlib.contextmanager
def running(broker: Path, nodes: range) -> Iterator[RestartableCluster]:
    with tempfile.TemporaryDirectory() as directory:
        cluster = RestartableCluster(broker, PORT, Path(directory, "nodes"), Deployment(network.isolate(0), None, 0, None))
        cluster.launches = {}
        try:
            cluster.start(nodes)
            yield cluster
        finally:
            cluster.stop()


def describe(tasks: list[list[str]]) -> str:
    starts, ends = (sorted(float(task[column]) for task in tasks) for column in (2, 3))
    at_once = max(count - bisect_left(ends, start) for count, start in enumerate(starts, 1))
    in_1, in_10 = (max(bisect_left(starts, start + span) - at for at, start in enumerate(starts)) for span in (1, 10))
    overtaken = sum(int(one[0]) > int(following[0]) for one, following in itertools.pairwise(tasks))
    return f"{len(tasks)} tasks, at most {at_once} at once, {in_1} in 1 s and {in_10} in 10 s; {overtaken} ended out of order"


def celery(broker: Path) -> None:
    """Runs workers under each limit, while the queue's leader is killed twice and the queue moves."""
    with running(broker, NODES) as cluster:
        log, uris = cluster.directory / "tasks", cluster.uris()
        for worker in range(WORKERS):
            order = ";".join((uris * 2)[worker % len(uris) :][: len(uris)])
            command = f"-m celery -q -A job_worker -b {order} worker -P solo -l critical --without-gossip --without-mingle"
            environment = dict(os.environ, JOBS_LOG=str(log), PYTHONPATH=str(Path(__file__).parent), PYTHONWARNINGS="ignore")
            cluster.processes.append(subprocess.Popen([sys.executable, "-B", *command.split()], env=environment, start_new_session=True))
        app = importlib.import_module("job_worker").app
        for key, value in LIMITS:
            deadline = time.monotonic() + 120
            while len(json.loads(cluster.request("GET", "/api/consumers"))) < WORKERS:
                if time.monotonic() > deadline:
                    raise SystemExit("the workers did not connect")
                time.sleep(1)
            cluster.request("PUT", "/api/policies/%2F/limit", {"pattern": "^celery$", "definition": {key: value}})
            log.write_text("")
            with app.connection(uris[0]) as connection:
                for number in range(1200):
                    tenant = str(number % TENANTS)
                    app.send_task("work", (number, tenant), headers={"x-group-id": tenant}, connection=connection)
            for event in (cluster.kill_leader, cluster.move, cluster.kill_leader):
                event("celery")
                time.sleep(4)
            tasks = [line.split() for line in log.read_text().splitlines()]
            for name in map(str, range(TENANTS)) if key.endswith("group") else [""]:
                print(f"{key} = {value}:", describe([task for task in tasks if name in ("", task[1])]))
            cluster.request("DELETE", "/api/queues/%2F/celery/contents")
            time.sleep(2)


def cpu(broker: Path) -> None:
    with running(broker, NODES[:1]) as cluster:
        rounds = [[cluster.load(f"--seconds 2 --warmup 0 --ack-every 10 --delete {case}") for case in CPU_CASES] for _ in range(3)]
    for case, *results in zip(CPU_CASES, *rounds, strict=True):
        print(report.cell([(result["consumed_per_s"], result["broker_cpu_us_per_message"]) for result in results]), case)


def keys(broker: Path) -> None:
    """Publishes ten million different keys, and then repeats the first ones."""
    with running(broker, NODES[:1]) as cluster:
        for count in (10_000_000, 20_000):
            result = cluster.load(f"--publish-only --size 100 --count {count} {KEYS} --arg x-message-keys=keep-latest")
            memory = re.findall(r"(VmHWM|VmRSS):\s+(\d+ kB)", Path(f"/proc/{cluster.pids[0]}/status").read_text())
            disk = subprocess.run(["du", "-sm", cluster.directory], capture_output=True, text=True, check=False).stdout.split()[0]
            print(result, dict(memory), f"{disk} MB on disk")


if __name__ == "__main__":
    ROWS = {"celery": celery, "cpu": cpu, "keys": keys}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("row", choices=ROWS)
    parser.add_argument("broker", type=Path, help="Leveret, with leveret-bench beside it")
    arguments = parser.parse_args()
    ROWS[arguments.row](arguments.broker.resolve())
