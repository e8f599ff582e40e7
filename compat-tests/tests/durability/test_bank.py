"""The sums of a bank stay exact through kills, partitions, moves, and a backup with its restore.

`COMPAT_PROTOCOL_KILLS` sets the length.
"""

import contextlib
import itertools
import random
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from bank import ACCOUNTS, JOURNAL, LATER, RETRY, Bank, Network, audit, leveret_nodes
from nodes import REPEATED_KILLS, Leveret

pytestmark = pytest.mark.long

BUILD_DEADLINE = 1800


@contextlib.contextmanager
def spring_workers(bank, directory):
    shutil.copytree(Path(__file__).with_name("spring_bank"), directory)
    jars = ["mvn", "-B", "-ntp", "-q", "dependency:copy-dependencies", "-DoutputDirectory=jars"]
    for command in [jars, ["javac", "-Xlint:all,-path,-classfile", "-Werror", "-cp", "jars/*", "Workers.java"]]:
        subprocess.run(command, cwd=directory, check=True, timeout=BUILD_DEADLINE)
    command = ["java", "-XX:TieredStopAtLevel=1", "-cp", ".:jars/*", "Workers", *(str(node.port) for node in bank.nodes)]
    with subprocess.Popen(command, cwd=directory) as workers:
        try:
            yield
        finally:
            workers.kill()


@pytest.mark.parametrize("client", ["pika", "spring"])
def test_the_books_stay_exact(tmp_path, client):
    network, backup, moves = Network(), tmp_path / "bank.backup", 0
    with leveret_nodes(tmp_path, network) as nodes:
        bank = Bank(nodes)
        bank.open_accounts()
        with bank.pika_workers() if client == "pika" else spring_workers(bank, tmp_path / "spring"):
            bank.await_transfers()
            for index in itertools.islice(itertools.cycle(range(len(nodes))), REPEATED_KILLS):
                bank.kill(nodes[index])
                moves += bank.move(random.choice([*ACCOUNTS, JOURNAL, RETRY, f"amq.delayed.{LATER}"]), random.randint(1, 3))
                if index == 0:
                    # The longer ones outlast the leases of the node's consumers.
                    network.isolated = random.randrange(len(nodes))
                    time.sleep(random.uniform(1, 8))
                    network.isolated = None
                    bank.await_transfers()
            assert nodes[0].cli("backup", backup)[0] == 0
        transfers, problems = audit(nodes[0])
        print(f"{transfers} transfers, {REPEATED_KILLS} kills, {moves} moves")
        assert problems == {}
    restored = Leveret(tmp_path / "restored", {"consumer_disconnected_timeout": 1000})
    assert restored.cli("restore", backup)[0] == 0
    with restored.start():
        assert audit(restored)[1] == {}
