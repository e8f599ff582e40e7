"""The network of the machines, and their end."""

import subprocess

import pytest

from machines import Machine


@pytest.fixture(scope="session", autouse=True)
def network():
    commands = "link set lo up\nlink add name site up type bridge\naddress add 10.79.0.254/24 dev site\n"
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)


@pytest.fixture
def hosts(tmp_path):
    """Boots a number of machines with systemd."""
    machines = []

    def boot(count):
        machines.extend(Machine(tmp_path, number, has_systemd=True) for number in range(1, count + 1))
        return machines

    yield boot
    for machine in machines:
        print(machine.attempt("journalctl --no-pager --lines 30 --unit leveret")[1])
        machine.remove()


@pytest.fixture(scope="module")
def engine_host(tmp_path_factory):
    """A machine for a container engine."""
    machine = Machine(tmp_path_factory.mktemp("engine"), 1, has_systemd=False)
    yield machine
    machine.remove()
