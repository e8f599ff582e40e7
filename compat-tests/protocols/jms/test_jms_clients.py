"""RabbitMQ's JMS client, which speaks AMQP 0-9-1. The scenarios are in `jms_client`, and need Maven."""

import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

BUILD_DEADLINE = 1800


def run(directory, *command):
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=BUILD_DEADLINE)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    directory = shutil.copytree(Path(__file__).with_name("jms_client"), tmp_path_factory.mktemp("jms") / "sources")
    run(directory, "mvn", "-B", "-ntp", "-q", "dependency:copy-dependencies", "-DoutputDirectory=jars")
    run(directory, "javac", "-Xlint:all,-path", "-Werror", "-cp", "jars/*", "Scenario.java")
    return directory


@pytest.mark.parametrize("scenario", ["selectors", "browser", "delay"])
def test_rabbitmqs_jms_client(node, client, topic, scenario):
    assert run(client, "java", "-XX:TieredStopAtLevel=1", "-cp", ".:jars/*", "Scenario", str(node.port), topic, scenario) == "passed\n"
