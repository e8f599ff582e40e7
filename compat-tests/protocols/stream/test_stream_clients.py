"""Stock clients of the stream protocol, on one node and behind a load balancer. `clients` has the scenarios of other languages."""

import asyncio
import contextlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest
import rstream

from nodes import cluster
from processes import DEADLINE
from stream_cluster import LoadBalancer
from stream_fixtures import StreamClients

pytest_plugins = ["stream_fixtures"]

SOURCES = Path(__file__).with_name("clients")
# rstream has time limits of a few seconds.
LANGUAGES = [pytest.param("python", marks=pytest.mark.idle_host), "javascript", "java", "go", "rust"]
BUILD_DEADLINE = 1800


def run(*command, directory=None, timeout=BUILD_DEADLINE):
    done = subprocess.run([str(word) for word in command], cwd=directory, capture_output=True, text=True, timeout=timeout)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="session")
def javascript(tmp_path_factory):
    directory = shutil.copytree(SOURCES / "js", tmp_path_factory.mktemp("js"), dirs_exist_ok=True)
    run("npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", directory=directory)
    return ["node", directory / "scenario.mjs"]


@pytest.fixture(scope="session")
def java(tmp_path_factory):
    jars = tmp_path_factory.mktemp("jars")
    run("mvn", "-B", "-ntp", "-q", "dependency:copy-dependencies", f"-DoutputDirectory={jars}", directory=SOURCES / "java")
    return ["java", "-cp", f"{jars}/*", SOURCES / "java" / "Scenario.java"]


@pytest.fixture(scope="session")
def go(tmp_path_factory):
    program = tmp_path_factory.mktemp("go") / "scenario"
    run("go", "build", "-buildvcs=false", "-o", program, directory=SOURCES / "go")
    return [program]


@pytest.fixture(scope="session")
def rust(tmp_path_factory):
    """`STREAM_RUST_SCENARIO` may name a program that is already built."""
    if built := os.environ.get("STREAM_RUST_SCENARIO"):
        return [built]
    target = tmp_path_factory.mktemp("rust")
    run("cargo", "build", "--locked", "--target-dir", target, directory=SOURCES / "rust")
    return [target / "debug" / "scenario"]


@pytest.fixture(scope="module")
def balancer(tmp_path_factory):
    """A load balancer whose address all five nodes advertise."""
    directory = tmp_path_factory.mktemp("balanced")
    with contextlib.closing(LoadBalancer()) as proxy, cluster(directory, 5, {"stream.advertised_port": proxy.port}) as nodes:
        proxy.targets = [node.ports["stream"] for node in nodes]
        yield proxy


class Collector(asyncio.Queue):
    def add(self, message, _):
        self.put_nowait(int(bytes(message.body)))

    async def take(self, count):
        return [await self.get() for _ in range(count)]


def numbered(*bounds):
    messages = {n: rstream.AMQPMessage(body=b"%d" % n, application_properties={"parity": str(n % 2)}) for n in range(*bounds)}
    for number, message in messages.items():
        message.publishing_id = number
    return list(messages.values())


async def rstream_scenario(port, name):
    login, found = {"host": "127.0.0.1", "port": port, "username": "guest", "password": "guest"}, Collector()
    reading = {"callback": found.add, "decoder": rstream.amqp_decoder}

    async def parity(message):
        return message.application_properties["parity"]

    async def from_first(*_):
        return rstream.OffsetSpecification(rstream.OffsetType.FIRST, 0)

    async with rstream.Producer(**login) as producer, rstream.Consumer(**login) as consumer:
        await producer.create_stream(stream := f"{name}-batches")
        await producer.send_sub_entry(stream, numbered(50), rstream.CompressionType.No)
        await producer.send_sub_entry(stream, numbered(50, 100), rstream.CompressionType.Gzip)
        await consumer.subscribe(stream, **reading)
        assert await found.take(100) == list(range(100))
        await consumer.store_offset(stream, "reader", 42)
        assert await consumer.query_offset(stream, "reader") == 42

    async with rstream.Producer(**login, filter_value_extractor=parity) as producer, rstream.Consumer(**login) as consumer:
        await producer.create_stream(stream := f"{name}-filtered")
        for end in [50, 100]:
            await producer.send_batch(stream, numbered(1, end), "writer")
        odd = rstream.FilterConfiguration(["1"], lambda message: message.application_properties[b"parity"] == b"1")
        await consumer.subscribe(stream, **reading, filter_input=odd)
        assert await found.take(50) == list(range(1, 100, 2))

    login |= {"super_stream": name, "super_stream_creation_option": rstream.SuperStreamCreationOption(3)}
    async with rstream.SuperStreamProducer(**login, routing_extractor=parity) as producer, rstream.SuperStreamConsumer(**login) as consumer:
        for message in numbered(100):
            await producer.send(message)
        properties = {"single-active-consumer": "true", "name": "group", "super-stream": name}
        await consumer.subscribe(**reading, properties=properties, consumer_update_listener=from_first)
        assert sorted(await found.take(100)) == list(range(100))


def run_scenario(request, language, port, name):
    if language == "python":
        asyncio.run(asyncio.wait_for(rstream_scenario(port, name), DEADLINE))
    else:
        assert run(*request.getfixturevalue(language), port, name, timeout=5 * DEADLINE).endswith("passed\n")


@pytest.mark.long
@pytest.mark.parametrize("language", LANGUAGES)
def test_a_stock_client_runs_its_scenario(request, streams, language):
    run_scenario(request, language, streams.node.ports["stream"], streams.name)


@pytest.mark.long
@pytest.mark.parametrize("language", LANGUAGES)
def test_a_stock_client_works_behind_a_load_balancer_without_knowing_of_it(request, balancer, language):
    balancer.used.clear()
    run_scenario(request, language, balancer.port, StreamClients(None).name)
    assert len(balancer.used) > 1
