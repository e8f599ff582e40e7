"""The site's hosts and its load balancer. Each host has its own network and name, and runs a node as `nobody` on the default ports.

The caller must be root in network and mount namespaces of its own, which hold the bridge, HAProxy and the applications.
"""

import os
import shlex
import shutil
import subprocess
from pathlib import Path

from processes import DEADLINE, Server, wait_for

NETWORK, NOBODY = "10.92.0", 65534
STORAGE_NODES, ACCESS_NODE, SPARE_NODE = [1, 2, 3], 4, 5
SECRET = "a secret for tests only"
PORTS = {"amqp": 5672, "mqtt": 1883, "stream": 5552, "sqs": 9324}
PLUGINS = "rabbitmq_management,rabbitmq_prometheus,rabbitmq_mqtt,rabbitmq_stream"


def shell(script):
    subprocess.run(["sh", "-ec", script], check=True, timeout=DEADLINE)


def settings(number):
    if number == SPARE_NODE:
        return {}
    if number == ACCESS_NODE:
        return {"leveret.cluster.secret": SECRET, "leveret.cluster.role": "access", "leveret.cluster.join": "host1:25672"}
    peers = {f"cluster_formation.classic_config.nodes.{peer}": f"rabbit@host{peer}" for peer in STORAGE_NODES}
    return {"leveret.cluster.secret": SECRET, "cluster_formation.peer_discovery_backend": "classic_config", **peers}


class Host:
    def __init__(self, directory, number):
        self.name, self.home, self.process = f"host{number}", directory / f"host{number}", None
        self.address, self.hang_marker = f"{NETWORK}.{number}", self.home / "disk-hangs"
        self.data, self.log, self.configuration = self.home / "data", self.home / "log", self.home / "rabbitmq.conf"
        (self.home / "bin").mkdir(parents=True)
        os.chown(self.home, NOBODY, NOBODY)
        self.settings = {}
        self.configure(settings(number))
        self.environment = {
            "PATH": f"{self.home}/bin:/usr/bin:/bin",
            "HOME": str(self.home),
            "RABBITMQ_CONFIG_FILE": str(self.configuration),
            "RABBITMQ_MNESIA_DIR": str(self.data),
            "RABBITMQ_ENABLED_PLUGINS": PLUGINS,
        }
        holder = ["unshare", "--net", "--uts", "sh", "-ec", f"hostname {self.name}; echo; exec sleep infinity"]
        self.holder = subprocess.Popen(holder, stdout=subprocess.PIPE)
        self.holder.stdout.readline()
        shell(f"""
            ip link add {self.name} type veth peer name eth0 netns {self.holder.pid}
            ip link set {self.name} master site up
            nsenter -n -t {self.holder.pid} sh -ec 'ip link set lo up; ip address add {self.address}/24 dev eth0; ip link set eth0 up'
        """)

    def inside(self, words):
        user = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
        return ["nsenter", "--net", "--uts", "--target", str(self.holder.pid), *user, *words]

    def configure(self, changes):
        """Changes keys of the configuration file. `None` removes one."""
        self.settings = {key: value for key, value in (self.settings | changes).items() if value is not None}
        self.configuration.write_text("".join(f"{key} = {value}\n" for key, value in self.settings.items()))

    def install(self, binary):
        (self.home / "bin/leveret").unlink(missing_ok=True)
        (self.home / "bin/leveret").symlink_to(binary)

    def start(self):
        with open(self.log, "a") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            disk = {"LD_PRELOAD": str(self.home.parent / "hanging_disk.so"), "DISK_HANGS": str(self.hang_marker)}
            self.process = subprocess.Popen(self.inside(["leveret"]), cwd=self.home, env=self.environment | disk, **options)

    def kill(self):
        self.process.kill()
        self.process.wait(DEADLINE)

    def change_address(self, address):
        self.address = address
        shell(f"""
            nsenter -n -t {self.holder.pid} sh -ec 'ip address flush dev eth0; ip address add {address}/24 dev eth0; ip link set eth0 up'
        """)

    def stop(self, statuses=(0,)):
        self.process.terminate()
        status = self.process.wait(DEADLINE)
        assert status in statuses, f"{self.name} has exited with status {status}"

    def attempt(self, command):
        """Runs a command as the operator. Returns its exit status and its output."""
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": 600}
        done = subprocess.run(self.inside(shlex.split(command)), cwd=self.home, env=self.environment, **options)
        return done.returncode, done.stdout.strip()

    def run(self, command):
        status, output = self.attempt(command)
        assert status == 0, f"`{command}` on {self.name} has exited with status {status}: {output}"
        return output

    def wait_until_ready(self):
        def is_ready():
            assert self.process.poll() is None, f"{self.name} has exited with status {self.process.returncode}"
            return self.attempt("leveret check --ready")[0] == 0

        wait_for(is_ready, f"{self.name} to be ready", interval=0.25)


def create_hosts(directory):
    """Creates the network and the hosts, of which the last is spare. `viaN` is an address of the load balancer that prefers host N."""
    numbers = [*STORAGE_NODES, ACCESS_NODE, SPARE_NODE]
    (directory / "hosts").touch()
    shell(f"cc -std=c23 -O -shared -fPIC -o {directory}/hanging_disk.so {Path(__file__).parent}/programs/hanging_disk.c")
    addresses = "".join(f"ip address add {NETWORK}.{100 + number}/24 dev site\n" for number in numbers)
    shell(f"mount --bind {directory}/hosts /etc/hosts\nip link set lo up\nip link add site up type bridge\n{addresses}")
    hosts = [Host(directory, number) for number in numbers]
    publish_names(hosts)
    return hosts


def publish_names(hosts):
    """Lets each host's name lead to its present address, and clears the caches of hardware addresses."""
    names = [f"{host.address} {host.name}\n{NETWORK}.{100 + number} via{number}\n" for number, host in enumerate(hosts, 1)]
    Path("/etc/hosts").write_text("127.0.0.1 localhost " + os.uname().nodename + "\n" + "".join(names))
    shell("ip neighbour flush all\n" + "".join(f"nsenter -n -t {host.holder.pid} ip neighbour flush all\n" for host in hosts))


def start_load_balancer(directory, hosts):
    lines = ["global", "maxconn 2000", "log stdout format raw daemon notice", "defaults", "mode tcp", "log global"]
    lines += ["option log-health-checks", "option redispatch 1", "timeout connect 5s", "timeout client 3h", "timeout server 3h"]
    for number, preferred in enumerate(hosts, 1):
        for protocol, port in PORTS.items():
            lines += [f"listen {protocol}{number}", f"bind via{number}:{port}"]
            # The next host takes over, so that a producer and its consumer stay apart where they can.
            for host in hosts[number - 1 :] + hosts[: number - 1]:
                lines.append(f"server {host.name} {host.name}:{port} check {'' if host is preferred else 'backup'}")
    server = Server(directory / "haproxy")
    (server.directory / "haproxy.cfg").write_text("\n".join(lines) + "\n")
    return server.launch(["haproxy", "-db", "-f", server.directory / "haproxy.cfg"], "Health check")


def copy_binary(source, target):
    """Puts a binary, which may be packed with zstd, where `nobody` can run it."""
    if Path(source).suffix == ".zst":
        subprocess.run(["zstd", "--quiet", "--decompress", source, "-o", target], check=True, timeout=DEADLINE)
    else:
        shutil.copy(source, target)
    target.chmod(0o755)
    return target
