"""Machines with Debian 13, each on an overlay in namespaces of its own, joined by a bridge to the network namespace of the tests.

A machine changes nothing of the host. It sees only a child of the tests' control group, and the kernel's settings are read-only, except
for those of its network namespace. It has no route to any other network. $ARTIFACTS is mounted at /mnt.
"""

import os
import subprocess
import tempfile
import time
from functools import partial
from pathlib import Path

from tools import TOOLS

ARTIFACTS = Path(os.environ["ARTIFACTS"])
VARIABLES = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/opt/kubernetes/bin", "HOME": "/root", "container": "other"}
CONTROLLERS = ["cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids", "name=systemd"]
WITHOUT_CAPABILITIES = "setpriv --bounding-set -sys_time,-sys_module,-sys_rawio,-syslog,-audit_control,-audit_read"
HOSTS = "127.0.0.1 localhost\\n" + "".join(f"10.79.0.{number} host{number}\\n" for number in (1, 2, 3))

ENTER = """
hostname {name}
mount -t overlay overlay -o lowerdir={tools}/machine,upperdir={home}/upper,workdir={home}/work {home}/root
cd {home}/root
mount -t proc proc proc
mount --bind proc/sys/net tmp; mount -o bind,ro proc/sys proc/sys; mount --move tmp proc/sys/net
mount -t sysfs -o ro sysfs sys
{mount_groups}
for hidden in dev run; do mount -t tmpfs -o mode=755 tmpfs $hidden; done
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
mkdir dev/pts dev/shm; mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts; ln -s pts/ptmx dev/ptmx; ln -s /proc/self/fd dev/fd
mkdir -p old disk opt/kubernetes; mount --bind {artifacts} mnt; mount --bind {home}/disk disk
[ ! -d {tools}/kubernetes ] || mount -o bind,ro {tools}/kubernetes opt/kubernetes
pivot_root . old; cd /; umount -l /old; mount --make-rshared /
rm -f /etc/resolv.conf /usr/sbin/policy-rc.d; : >/etc/machine-id; : >/etc/resolv.conf; echo {name} >/etc/hostname
printf '{hosts}' >/etc/hosts
ip link set lo up
echo entered; exec >/dev/null 2>&1
"""

# The machine has these services only for the other tests. Without /sbin/init, Debian's packages start and stop nothing.
START_SYSTEMD = f"""
rm -rf /etc/systemd/system/*
ln -s /lib/systemd/systemd /sbin/init
for unit in systemd-sysctl.service systemd-binfmt.service systemd-modules-load.service getty.target timers.target; do
    ln -s /dev/null /etc/systemd/system/$unit
done
exec {WITHOUT_CAPABILITIES} /lib/systemd/systemd
"""


def until(condition, description, limit=120):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + limit
    while not (result := condition()):
        assert time.monotonic() < deadline, f"after {limit} s, it is still not true that {description}"
        time.sleep(0.5)
    return result


def own_groups():
    """Returns the directory of this process's control group for each controller. That of version 2 has the key ""."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    groups = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        for _, place, kind, options, *_ in mounts:
            if (kind == "cgroup" and set(controllers.split(",")) <= set(options.split(","))) or (kind == "cgroup2" and not controllers):
                groups[controllers] = Path(place + path)
    return groups


def remove_group(directory):
    """Returns whether it could remove a control group, which stays busy until the last thread of its processes has ended."""
    try:
        directory.rmdir()
    except OSError:
        return not directory.exists()
    return True


class Machine:
    """The host `hostN` at 10.79.0.N. /disk is on a real file system, which container engines need."""

    def __init__(self, work, number, has_systemd):
        self.name, self.address, self.home = f"host{number}", f"10.79.0.{number}", work / f"host{number}"
        for directory in "upper", "work", "root", "disk":
            (self.home / directory).mkdir(parents=True)
        groups = own_groups()
        version1 = {} if has_systemd else {key: path for key, path in groups.items() if set(key.split(",")) & set(CONTROLLERS)}
        self.groups = [path / f"{ARTIFACTS.name}-{self.name}" for path in version1.values() or [groups[""]]]
        for group in self.groups:
            group.mkdir()
            for name in "cpuset.cpus", "cpuset.mems":
                if version1 and (group / name).exists():
                    (group / name).write_text((group.parent / name).read_text())
        mounts = [f"mount --mkdir -t cgroup -o {key} cgroup sys/fs/cgroup/{key.removeprefix('name=')}" for key in version1]
        mount_groups = "; ".join(["mount -t tmpfs tmpfs sys/fs/cgroup", *mounts] if mounts else ["mount -t cgroup2 cgroup2 sys/fs/cgroup"])
        script = ENTER.format(name=self.name, home=self.home, tools=TOOLS, artifacts=ARTIFACTS, hosts=HOSTS, mount_groups=mount_groups)
        script += START_SYSTEMD if has_systemd else "exec catatonit -P"
        self.join_groups = ["sh", "-ec", "".join(f"echo $$ >{group}/cgroup.procs; " for group in self.groups) + 'exec "$@"', "sh"]
        namespaces = ["--net", "--mount", "--uts", "--ipc", "--cgroup", "--pid"]
        command = [*self.join_groups, "unshare", *namespaces, "--kill-child", "sh", "-ec", script]
        self.process = subprocess.Popen(command, env=VARIABLES, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        assert self.process.stdout.readline(), "the machine's namespaces could not be made"
        self.pid = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().strip()
        self.root = Path(f"/proc/{self.pid}/root")
        link = f"link add {self.name} up master site type veth peer name eth0 netns {self.pid}"
        subprocess.run(["ip", *link.split()], check=True)
        self.run(f"ip address add {self.address}/24 dev eth0 && ip link set eth0 up")
        if has_systemd:
            self.until("systemctl is-active multi-user.target")

    def inside(self, command, *options):
        return ["nsenter", "--target", self.pid, "--net", "--mount", "--uts", "--ipc", "--pid", *options, "bash", "-c", command]

    def attempt(self, command, limit=300):
        """Returns the exit status and the output of a shell command."""
        with tempfile.TemporaryFile("w+") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            status = subprocess.call(self.inside(command), env=VARIABLES, timeout=limit, **streams)
            output.seek(0)
            return status, output.read().strip()

    def run(self, command, limit=300):
        status, output = self.attempt(command, limit)
        assert status == 0, f"{self.name}: `{command}` exited with {status}: {output[-3000:]}"
        return output

    def until(self, command, limit=120):
        deadline = time.monotonic() + limit
        while time.monotonic() < deadline:
            status, output = self.attempt(command)
            if status == 0:
                return output
            time.sleep(0.5)
        return self.run(command)

    def spawn(self, name, command):
        """Starts a server in the machine's control groups. Its output is in /disk/NAME.log."""
        server = self.inside(f"exec {WITHOUT_CAPABILITIES} {command} >/disk/{name}.log 2>&1", "--cgroup")
        subprocess.Popen([*self.join_groups, *server], env=VARIABLES, stdin=subprocess.DEVNULL)

    def write(self, path, text):
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def remove(self):
        self.process.kill()
        self.process.wait()
        subprocess.run(["ip", "link", "delete", self.name], stderr=subprocess.DEVNULL)
        for group in self.groups:
            for directory, _, _ in group.walk(top_down=False):
                until(partial(remove_group, directory), f"{directory} is removed", 60)
