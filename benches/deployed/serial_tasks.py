#!/usr/bin/env python3
"""Measures the CPU time for each message in the tasks that cannot use a second core, and in the code under the node-wide locks.

Three nodes serve one queue. The script samples them with perf, and prints the medians of the rounds for the busiest node of each row.
It needs root and perf.
"""

import argparse
import json
import re
import subprocess
import tempfile
import time
from collections import Counter
from pathlib import Path

import network
from cluster import Cluster, Deployment
from report import summary

SAMPLES_PER_S = 999
LOADS = {
    "pipelined": "--publishers 3 --consumers 3 --confirm 1000 --ack-every 100 --prefetch 1000",
    "60 publishers wait": "--publishers 60 --consumers 12 --confirm 1 --write-each --ack-every 1 --prefetch 20",
}
# The functions that mark a sample as one of each task. A task can poll another, so the innermost one counts.
TASKS = {
    "the set's state machine": "sm::worker::Worker",
    "the set's log": "HostedWriter::step|LogWriter",
    "the set's Raft core": "RaftCore",
    "the set's proposer": "proposer::Proposer",
    "connections to other nodes": "H2ClientFuture|peer::service::start_connection",
    "client connections": "leveret_transport::connection|leveret_core::connection",
}
LOCKS = {"the set's outbox lock": "outbox::Outbox", "node-wide locks": "Registry::mailbox|SharedTopology|QueueUses|LeasePools"}
ALL = "the whole node"


def count_samples(profile: Path) -> Counter[tuple[str, str]]:
    """Counts the samples by row and process."""
    command = ["perf", "script", "--no-inline", "--fields", "pid,ip,sym", "--input", str(profile)]
    counts: Counter[tuple[str, str]] = Counter()
    for sample in subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip().split("\n\n"):
        tasks = sorted((found.start(), task) for task, marks in TASKS.items() if (found := re.search(marks, sample)))
        rows = [ALL, *(task for _, task in tasks[:1]), *(lock for lock, marks in LOCKS.items() if re.search(marks, sample))]
        counts.update((row, sample.split()[0]) for row in rows)
    return counts


def measure(cluster: Cluster, bench: Path, load: str, seconds: int) -> dict[str, float]:
    """Returns the microseconds for each message."""
    options = f"--port {cluster.port} --queue-type quorum --delete --json --warmup 1 --seconds {seconds + 2} {load}"
    profile = cluster.directory / "perf.data"
    with subprocess.Popen([bench, *options.split()], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as client:
        time.sleep(2)
        record = f"perf record -q -e cpu-clock -F {SAMPLES_PER_S} --call-graph dwarf,16384 -p {','.join(map(str, cluster.pids))}"
        subprocess.run([*record.split(), "-o", profile, "sleep", str(seconds)], check=True)
        messages = json.loads(client.communicate()[0])["consumed_per_s"] * seconds
    counts = count_samples(profile)
    return {row: max(counts[row, str(pid)] for pid in cluster.pids) * 1e6 / SAMPLES_PER_S / messages for row in [*TASKS, *LOCKS, ALL]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=4)
    parser.add_argument("leveret", type=Path)
    parser.add_argument("bench", type=Path, help="the program leveret-bench")
    arguments = parser.parse_args()
    deployment = Deployment(network.isolate(0), None, 0, None)
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(arguments.leveret.resolve(), 21000, Path(directory, "cluster"), deployment)
        try:
            cluster.start()
            for name, load in LOADS.items():
                rounds = [measure(cluster, arguments.bench.resolve(), load, arguments.seconds) for _ in range(arguments.rounds)]
                for row in rounds[0]:
                    costs = [one[row] for one in rounds]
                    print(f"{name:20} {row:28} {summary(costs, ' µs')}", flush=True)
        finally:
            cluster.stop()


if __name__ == "__main__":
    main()
