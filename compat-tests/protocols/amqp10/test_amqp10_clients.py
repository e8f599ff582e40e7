"""Stock AMQP 1.0 clients. Each scenario is a program in `clients` that prints "passed".

The tests need Maven, Go, npm and Cargo, and fetch the clients. Qpid Proton compiles a C library, for which it needs OpenSSL's headers.
"""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from processes import DEADLINE

pytest_plugins = ["amqp10_fixtures"]
pytestmark = pytest.mark.long

BUILD_DEADLINE = 1800


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Runs a command in a copy of `clients`, and returns its output."""
    sources = shutil.copytree(Path(__file__).with_name("clients"), tmp_path_factory.mktemp("clients") / "sources")

    def run(*command, timeout=DEADLINE):
        done = subprocess.run(command, cwd=sources, capture_output=True, text=True, timeout=timeout)
        assert done.returncode == 0, done.stdout + done.stderr
        print(done.stderr)
        return done.stdout

    return run


@pytest.fixture(scope="module")
def python(run):
    run(sys.executable, "-m", "venv", "venv", timeout=BUILD_DEADLINE)
    run("venv/bin/pip", "install", "-q", "-r", "requirements.txt", timeout=BUILD_DEADLINE)
    return ["venv/bin/python", "python_clients.py"]


@pytest.fixture(scope="module")
def javascript(run):
    run("npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", timeout=BUILD_DEADLINE)
    return ["node", "scenario.mjs"]


@pytest.fixture(scope="module")
def java(run):
    run("mvn", "-B", "-ntp", "-q", "dependency:copy-dependencies", "-DoutputDirectory=jars", timeout=BUILD_DEADLINE)
    run("javac", "-cp", "jars/*", "QpidJms.java", "RabbitMqClient.java", timeout=BUILD_DEADLINE)
    return ["java", "-XX:TieredStopAtLevel=1", "-cp", ".:jars/*"]


@pytest.fixture(scope="module")
def go(run):
    run("go", "build", "-C", "go", "-buildvcs=false", "-o", "scenario", timeout=BUILD_DEADLINE)
    return ["go/scenario"]


def url(amqp, login="guest:guest@"):
    return f"amqp://{login}127.0.0.1:{amqp.node.port}"


@pytest.mark.parametrize("scenario", ["proton_blocking", "proton_requests", "proton_transactions", "rabbitmq_client"])
def test_the_python_clients(amqp, run, python, scenario):
    assert run(*python, url(amqp), amqp.name, scenario) == "passed\n"


def test_rhea(amqp, run, javascript):
    assert run(*javascript, url(amqp), amqp.queue("quorum")) == "passed\n"


def test_rhea_over_websocket(leveret_amqp, run, javascript):
    assert run(*javascript, f"ws://127.0.0.1:{leveret_amqp.node.ports['web_amqp']}/ws", leveret_amqp.queue("quorum")) == "passed\n"


def test_rabbitmqs_java_client(amqp, run, java):
    assert run(*java, "RabbitMqClient", url(amqp), amqp.name) == "passed\n"


@pytest.mark.parametrize(
    "scenario", ["messages", "timedReceives", "temporaryQueues", "anonymousProducers", "transactions", "prefetch", "browsers", "selectors"]
)
def test_qpid_jms(amqp, run, java, scenario):
    assert run(*java, "QpidJms", url(amqp, ""), amqp.name, scenario) == "passed\n"


@pytest.mark.parametrize("scenario", ["timedReceives", "transactions"])
def test_qpid_jms_without_prefetch_over_websocket(leveret_amqp, run, java, scenario):
    address = f"amqpws://127.0.0.1:{leveret_amqp.node.ports['web_amqp']}/ws?jms.prefetchPolicy.all=0"
    assert run(*java, "QpidJms", address, leveret_amqp.name, scenario) == "passed\n"


@pytest.mark.parametrize("client", ["go-amqp", "rabbitmq"])
def test_the_go_clients(amqp, run, go, client):
    assert run(*go, url(amqp), amqp.name, client) == "passed\n"


def test_fe2o3(leveret_amqp, run):
    cargo = ["cargo", "run", "--quiet", "--locked", "--manifest-path", "rust/Cargo.toml"]
    assert run(*cargo, url(leveret_amqp), leveret_amqp.queue("quorum"), timeout=BUILD_DEADLINE) == "passed\n"
