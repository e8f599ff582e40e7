"""Starts nodes of Leveret, RabbitMQ or the floor, and reads what they have used."""

import argparse
import base64
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path

NODES = range(3)
# The offsets of a node's ports from its AMQP port.
MANAGEMENT, METRICS, PEERS, AMQPS, MQTT = 10, 20, 30, 40, 50
START_TIMEOUT_S = 240


def parse_brokers(parser: argparse.ArgumentParser, arguments: list[str]) -> dict[str, Path]:
    brokers = {name: Path(path).resolve() for name, _, path in (broker.rpartition("=") for broker in arguments)}
    if "" in brokers or not all(path.exists() for path in brokers.values()):
        parser.error("each broker must be NAME=PATH, with a path that exists")
    return brokers


@dataclass
class Deployment:
    peer_address: str
    disk_library: Path | None
    disk_delay_us: int
    # The directory of cacertfile.pem, certfile.pem and keyfile.pem, if clients and nodes use TLS.
    certificates: Path | None

    def tls_files(self) -> dict[str, str]:
        return {key: f"{self.certificates}/{key}.pem" for key in ("cacertfile", "certfile", "keyfile") if self.certificates}


class Cluster:
    def __init__(self, broker: Path, port: int, directory: Path, deployment: Deployment) -> None:
        self.broker, self.port, self.directory, self.deployment = broker, port, directory, deployment
        self.is_rabbitmq = broker.is_dir()
        self.is_floor = broker.name == "leveret-bench"
        self.processes: list[subprocess.Popen[bytes]] = []
        self.pids: list[int] = []
        # Lines for each node's rabbitmq.conf.
        self.further_settings: list[str] = []

    def start(self, nodes: range = NODES) -> None:
        self.directory.mkdir()
        (self.directory / "writes").write_bytes(bytes(8))
        for node in nodes:
            self.start_node(node)
        # Leveret adds the replicas of new nodes in the background.
        time.sleep(10 if len(nodes) > 1 else 0)

    def start_node(self, node: int) -> None:
        home, port, deployment = self.directory / str(node), self.port + node, self.deployment
        home.mkdir()
        settings: dict[str, object] = {"listeners.tcp.1": port, "management.tcp.port": port + MANAGEMENT}
        if deployment.certificates:
            settings["listeners.ssl.1"] = port + AMQPS
            settings.update({f"ssl_options.{key}": file for key, file in deployment.tls_files().items()})
        environment = dict(
            os.environ,
            RABBITMQ_NODENAME=f"n{port}@{deployment.peer_address}",
            RABBITMQ_CONFIG_FILE=f"{home}/rabbitmq.conf",
            RABBITMQ_PID_FILE=f"{home}/pid",
            LD_PRELOAD=str(deployment.disk_library or ""),
            DISK_DELAY_US=str(deployment.disk_delay_us),
            DISK_COUNTER=f"{self.directory}/writes",
        )
        if self.is_rabbitmq:
            self.configure_rabbitmq(node, settings, environment)
            command = [f"{self.broker}/lib/rabbitmq/sbin/rabbitmq-server"]
        elif self.is_floor:
            role = [f"--follower=127.0.0.1:{self.port + other}" for other in range(node)] if node == NODES[-1] else ["--as-follower"]
            command = [str(self.broker), f"--port={port}", f"--serve-floor={home}/log", *role]
        else:
            self.configure_leveret(node, settings)
            command = [str(self.broker), "--data-dir", f"{home}/data"]
        lines = [f"{key} = {value}" for key, value in settings.items()] + self.further_settings
        (home / "rabbitmq.conf").write_text("\n".join(lines) + "\n")
        self.launch(command, environment, home, "Server startup complete")

    def launch(self, command: list[str], environment: dict[str, str], home: Path, ready: str) -> None:
        """Starts a node, and waits until its output contains `ready`."""
        with (home / "output").open("w") as output:
            self.processes.append(subprocess.Popen(command, env=environment, stdout=output, stderr=output, start_new_session=True))
        deadline = time.monotonic() + START_TIMEOUT_S
        while ready not in (text := (home / "output").read_text()):
            if time.monotonic() > deadline or self.processes[-1].poll() is not None:
                raise SystemExit(f"{self.broker} did not start:\n{text[-2000:]}")
            time.sleep(0.2)
        self.pids.append(int((home / "pid").read_text()) if self.is_rabbitmq else self.processes[-1].pid)

    def configure_leveret(self, node: int, settings: dict[str, object]) -> None:
        port, address = self.port + node, self.deployment.peer_address
        cluster = {"secret": "benchmark", "listener": f"0.0.0.0:{port + PEERS}", "address": f"{address}:{port + PEERS}"}
        cluster |= {f"tls.{key}": file for key, file in self.deployment.tls_files().items()}
        if node > 0:
            cluster["join"] = f"{address}:{self.port + PEERS}"
        settings.update({"prometheus.tcp.port": port + METRICS, "leveret.http.tcp.listener": "none"})
        settings.update({f"leveret.cluster.{key}": value for key, value in cluster.items()})

    def configure_rabbitmq(self, node: int, settings: dict[str, object], environment: dict[str, str]) -> None:
        home = self.directory / str(node)
        (home / "plugins").write_text("[rabbitmq_management].")
        settings.update({"log.console": "true", "queue_leader_locator": "balanced"})
        for peer in range(node + 1):
            settings[f"cluster_formation.classic_config.nodes.{peer + 1}"] = f"n{self.port + peer}@{self.deployment.peer_address}"
        environment.update(
            PATH=f"{self.broker}/bin:{environment['PATH']}",
            HOME=str(self.directory),
            RABBITMQ_USE_LONGNAME="true",
            RABBITMQ_MNESIA_BASE=f"{home}/data",
            RABBITMQ_LOG_BASE=str(home),
            RABBITMQ_ENABLED_PLUGINS_FILE=f"{home}/plugins",
            RABBITMQ_DIST_PORT=str(self.port + node + PEERS),
        )
        if self.deployment.certificates:
            options = "".join(f'{{{key}, "{file}"}}, ' for key, file in self.deployment.tls_files().items()) + "{verify, verify_none}"
            (home / "tls").write_text(f"[{{server, [{options}]}}, {{client, [{options}]}}].\n")
            environment["RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS"] = f"-proto_dist inet_tls -ssl_dist_optfile {home}/tls"
        if node == 0:
            self.processes.append(subprocess.Popen(["epmd"], env=environment, start_new_session=True))

    def stop(self) -> None:
        for process in self.processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def uris(self) -> list[str]:
        scheme, offset = ("amqps", AMQPS) if self.deployment.certificates else ("amqp", 0)
        return [f"{scheme}://127.0.0.1:{self.port + node + offset}" for node in (NODES[-1:] if self.is_floor else NODES[: len(self.pids)])]

    def request(self, method: str, path: str, body: object = None, offset: int = MANAGEMENT) -> str:
        if self.is_floor:
            # It has one queue and no API.
            return "{}"
        headers = {"Authorization": f"Basic {base64.b64encode(b'guest:guest').decode()}", "Content-Type": "application/json"}
        with contextlib.closing(HTTPConnection("127.0.0.1", self.port + offset, timeout=60)) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            if response.status >= 300:
                raise SystemExit(f"{method} {path} failed with {response.status}: {response.read().decode()}")
            return response.read().decode()

    def cpu_seconds(self) -> float:
        stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in self.pids)
        return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf("SC_CLK_TCK")

    def durable_writes(self) -> int:
        return int.from_bytes((self.directory / "writes").read_bytes(), sys.byteorder)

    def wake_ups(self) -> dict[Path, int]:
        """Returns how often each thread has gone to sleep."""
        counts = {}
        for thread in (thread for pid in self.pids for thread in Path(f"/proc/{pid}/task").iterdir()):
            with contextlib.suppress(OSError):
                counts[thread] = int((thread / "status").read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
        return counts

    def entries(self) -> float:
        if self.is_rabbitmq or self.is_floor:
            return float("nan")
        return sum(map(float, re.findall(r"^leveret_set_applied\{.* (\S+)$", self.request("GET", "/metrics", offset=METRICS), re.M)))
