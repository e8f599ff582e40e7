"""The site's applications, and the record of their jobs. Running this file builds the programs.

An application is a producer and a consumer in `programs`, each with a host of the load balancer as its last argument. The producer reads
job numbers from its input. Both print their events after "> ": `ready`, `confirmed N`, `done N` once the result of job N has been checked,
and `failed N REASON`. A program that exits is started again, as systemd would do.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path

from processes import wait_for
from stock_applications import run_if_changed

SUITE = Path(__file__).parent
BUILD = SUITE.parent / ".installed/site/programs"
RESTART_DELAY = 1


@dataclass(frozen=True)
class Kind:
    name: str
    producer: list
    consumer: list
    burst: int
    # Whether a confirmed job must be done even if a node stops. The others have no confirms, or queues that end with a connection.
    is_reliable: bool = False
    trickle: int = 1


def python(*words):
    return [sys.executable, *words]


def plain(name, burst, is_reliable=True):
    return Kind(name, python("clients.py", f"{name}_producer"), python("clients.py", f"{name}_consumer"), burst, is_reliable)


def spring(role):
    return ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx128m", "-cp", "classes:jars/*", "SpringApplication", role]


KINDS = [
    Kind("celery", python("celery_tasks.py", "producer"), python("celery_tasks.py", "worker"), 100),
    Kind("dramatiq", python("dramatiq_tasks.py", "producer"), python("dramatiq_tasks.py", "worker"), 500),
    Kind("spring-rpc", spring("rpc-client"), spring("rpc-server"), 300),
    Kind("spring-transacted", spring("orders"), spring("transacted-listener"), 200, is_reliable=True),
    Kind("nestjs-rpc", ["node", "nest.mjs", "client"], ["node", "nest.mjs", "server"], 500),
    plain("subscribers", 1000, is_reliable=False),
    plain("connection_per_message", 100),
    plain("mqtt", 1000),
    plain("stream", 1000),
    plain("sqs", 100),
]


def build():
    shutil.copytree(SUITE / "programs", BUILD, dirs_exist_ok=True)
    pom, goal = SUITE.parent / "clients/spring-rabbit/pom.xml", "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"
    source = BUILD / "SpringApplication.java"
    for step, inputs, command in [
        ("node_modules", [BUILD / "package-lock.json"], ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--silent"]),
        ("jars", [pom], ["mvn", "-B", "-ntp", "-q", "-f", pom, goal, f"-DoutputDirectory={BUILD}/jars"]),
        ("classes", [pom, source], ["javac", "-Xlint:all,-classfile,-processing", "-Werror", "-cp", "jars/*", "-d", "classes", source]),
    ]:
        run_if_changed(step, inputs, *command, directory=BUILD)


@dataclass
class Job:
    sent_at: float
    is_in_burst: bool
    is_confirmed: bool = False
    done_at: list = field(default_factory=list)
    failure: str = ""


class Program:
    """A process that is started again whenever it exits. `stops` has the times of its planned ends by SIGALRM, and `exits` the others."""

    def __init__(self, command, log, on_event):
        self.exits, self.stops, self.is_ready, self.is_stopped, self.process = [], [], False, False, None
        threading.Thread(target=self.supervise, args=[command, log, on_event], daemon=True).start()
        wait_for(lambda: self.is_ready or self.exits, f"{command} to start")
        assert not self.exits, f"{command} has exited:\n{log.read_text(errors='replace')[-2000:]}"

    def supervise(self, command, path, on_event):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with open(path, "ab", buffering=0) as log:
            while not self.is_stopped:
                self.process = subprocess.Popen(command, cwd=BUILD, **pipes)
                for line in self.process.stdout:
                    if not line.startswith((b"> done", b"> confirmed")):
                        log.write(time.strftime("%T ").encode() + line)
                    if line == b"> ready\n":
                        self.is_ready = True
                    elif line.startswith(b"> "):
                        on_event(*line[2:].decode(errors="replace").strip().split(" ", 2))
                is_planned = self.process.wait() == -signal.SIGALRM
                self.is_ready = False
                (self.stops if is_planned else self.exits).append(time.monotonic())
                time.sleep(RESTART_DELAY)

    def write(self, text):
        with contextlib.suppress(BrokenPipeError):
            os.write(self.process.stdin.fileno(), text.encode())


class Application:
    def __init__(self, kind, directory, producer_host, consumer_host):
        self.kind, self.jobs = kind, []
        self.consumer = Program([*kind.consumer, consumer_host], directory / f"{kind.name}-consumer.log", self.record)
        self.producer = Program([*kind.producer, producer_host], directory / f"{kind.name}-producer.log", self.record)
        self.programs = [self.consumer, self.producer]

    def submit(self, is_burst):
        first, count = len(self.jobs), self.kind.burst if is_burst else self.kind.trickle
        self.jobs += [Job(time.monotonic(), is_burst) for _ in range(count)]
        self.producer.write("".join(f"{number}\n" for number in range(first, first + count)))

    def record(self, event, number, reason=""):
        job = self.jobs[int(number)]
        if event == "confirmed":
            job.is_confirmed = True
        elif event == "done":
            job.done_at.append(time.monotonic())
        else:
            job.failure = reason


def run_client(function, *arguments):
    """Runs a function of `clients.py` to its end."""
    done = subprocess.run(python("clients.py", function, *map(str, arguments)), cwd=BUILD, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, f"{function} has failed: {done.stderr[-1000:]}"


if __name__ == "__main__":
    build()
