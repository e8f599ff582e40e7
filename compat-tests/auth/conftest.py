"""Tests of the authentication backends against real servers. `LEVERET_BIN` names the broker.

If `RABBITMQ_SERVER` names a `rabbitmq-server`, the tables in `verdicts.py` also run against it.
"""

import contextlib
import itertools
import logging
import os

import pytest

from brokers import Leveret
from certificates import Authority
from directory import Directory
from service import Service
from tokens import Provider
from verdicts import Servers

# pika logs a stack trace for every refused login.
logging.getLogger("pika").setLevel(logging.CRITICAL)


def pytest_collection_modifyitems(config, items):
    if not os.environ.get("RABBITMQ_SERVER"):
        comparisons = [item for item in items if item.path.name == "test_rabbitmq.py"]
        config.hook.pytest_deselected(items=comparisons)
        items[:] = [item for item in items if item not in comparisons]


@pytest.fixture(scope="session")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(scope="session")
def directory(tmp_path_factory, authority):
    with Directory(tmp_path_factory.mktemp("slapd"), authority) as server:
        yield server


@pytest.fixture(scope="session")
def tls_directory(tmp_path_factory, authority):
    with Directory(tmp_path_factory.mktemp("slapd"), authority, requires_tls=True) as server:
        yield server


@pytest.fixture(scope="session")
def provider(tmp_path_factory, authority):
    with Provider(tmp_path_factory.mktemp("provider"), authority) as server:
        yield server


@pytest.fixture(scope="session")
def servers(tmp_path_factory, authority, directory, tls_directory, provider):
    """The servers that the verdict tables share."""
    with Service() as service, Service(authority) as key_service:
        yield Servers(tmp_path_factory.mktemp("keys"), authority, directory, tls_directory, provider, service, key_service)


@pytest.fixture
def service():
    with Service() as server:
        yield server


@pytest.fixture
def start(tmp_path):
    """Starts brokers that end with the test."""
    numbers = itertools.count()
    with contextlib.ExitStack() as stack:
        yield lambda settings: stack.enter_context(Leveret(tmp_path / str(next(numbers)), settings).start())
