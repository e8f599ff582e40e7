"""Builds and runs the programs in `applications`, each of which uses one stock client. The build needs Maven, Go and npm.

An application's arguments are a client, a port, a vhost, the password of `guest`, and a queue. It consumes from the queue, and publishes
each line of its input there. It prints each event after "> ": `ready`, `confirmed BODY`, `received BODY`, and whatever its client reports.
MQTT applications have persistent sessions, because RabbitMQ does not let an operator delete the queue of a clean one.
"""

import contextlib
import hashlib
import os
import shutil
import subprocess
import sys
import threading
from pathlib import Path

SUITE = Path(__file__).parents[1]
SOURCES, BUILD = SUITE / "across/applications", SUITE.parent / ".installed" / "applications"
BUILD_DEADLINE = 1800
# The clients need different versions of Netty, so each application takes its class path from its protocol's project.
MAVEN_PROJECTS = {
    "Amqp": "amqp10/clients",
    "Stream": "stream/clients/java",
    "Mqtt3": "mqtt/clients",
    "Mqtt5": "mqtt/clients",
    "Stomp": "stomp/clients/spring",
}
PYTHON, JAVASCRIPT = [sys.executable, "application.py"], ["node", "application.mjs"]


def java(name):
    return ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f".:jars/{name}/*", f"{name}Application"]


def run_if_changed(step, inputs, *command, directory=BUILD):
    stamp, digest = directory / f"{step}.stamp", hashlib.sha256(b"".join(path.read_bytes() for path in inputs)).hexdigest()
    if not stamp.exists() or stamp.read_text() != digest:
        shutil.rmtree(directory / step, ignore_errors=True)
        subprocess.run(command, cwd=directory, check=True, timeout=BUILD_DEADLINE)
        stamp.write_text(digest)


def build():
    shutil.copytree(SOURCES, BUILD, dirs_exist_ok=True)
    run_if_changed("node_modules", [SOURCES / "package-lock.json"], "npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund")
    requirements = SUITE / "amqp10/clients" / "requirements.txt"
    run_if_changed("python", [requirements], sys.executable, "-m", "pip", "install", "-q", "--target", "python", "-r", requirements)
    for name, project in MAVEN_PROJECTS.items():
        pom, sources = SUITE / project / "pom.xml", [SOURCES / "Application.java", SOURCES / f"{name}Application.java"]
        goal = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies"
        run_if_changed(f"jars/{name}", [pom], "mvn", "-B", "-ntp", "-q", "-f", pom, goal, f"-DoutputDirectory={BUILD}/jars/{name}")
        run_if_changed(f"{name}Application", [pom, *sources], "javac", "-cp", f"jars/{name}/*", "-d", ".", *sources)
    for name in ["amqp10", "stream"]:
        module, sources = SUITE / name / "clients/go", [SOURCES / "application.go", SOURCES / f"{name}.go"]
        run_if_changed(name, [module / "go.mod", *sources], "go", "build", "-C", module, "-buildvcs=false", "-o", BUILD / name, *sources)


class Application(contextlib.AbstractContextManager):
    """A running application. `events` has its events so far, including its exit. All of its output goes to a log in `directory`."""

    def __init__(self, directory, command, port, queue, vhost="/", password="guest"):
        self.queue, self.events = queue, []
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        environment = os.environ | {"PYTHONPATH": "python"}
        self.process = subprocess.Popen([*command, str(port), vhost, password, queue], cwd=BUILD, env=environment, **pipes)
        self.reader = threading.Thread(target=self.read, args=[directory / f"{queue}.log"], daemon=True)
        self.reader.start()

    def read(self, path):
        with open(path, "wb", buffering=0) as log, self.process.stdout as output:
            for line in output:
                log.write(line)
                if line.startswith(b"> "):
                    self.events.append(line[2:].decode(errors="replace").strip())
        self.events.append(f"exited with status {self.process.wait()}")

    def has_seen(self, *events):
        """Returns whether all of `events` have occurred. Fails if the application has exited."""
        assert self.reader.is_alive(), (self.queue, self.events[-5:])
        return set(events) <= set(self.events)

    def publish(self, body):
        with contextlib.suppress(BrokenPipeError):
            os.write(self.process.stdin.fileno(), f"{body}\n".encode())

    def __exit__(self, *_):
        self.process.kill()
        self.reader.join()
        self.process.stdin.close()
