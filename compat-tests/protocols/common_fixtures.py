"""The shared node, and MQTT clients of it and of the peers."""

import pytest

from mqtt_peers import DIFFERENCES, PEER_TIMEOUT, RACES, Mosquitto, known_difference
from mqtt_wire import Clients, unique
from nodes import Leveret, RabbitMQ

PEERS = {"mosquitto": Mosquitto, "rabbitmq": RabbitMQ}


@pytest.fixture(scope="session")
def node(tmp_path_factory):
    """A node with default settings that all tests share. Tests use names of their own."""
    with Leveret(tmp_path_factory.mktemp("node")).start() as started:
        yield started


@pytest.fixture(scope="session", params=["leveret", *(pytest.param(name, marks=pytest.mark.peers) for name in PEERS)])
def mqtt_broker(request, tmp_path_factory):
    """The name of a broker, and the broker."""
    if request.param == "leveret":
        yield request.param, request.getfixturevalue("node")
    else:
        with PEERS[request.param](tmp_path_factory.mktemp(request.param)).start() as started:
            yield request.param, started


@pytest.fixture
def mqtt(request, mqtt_broker):
    """MQTT connections to each broker in turn. A peer must fail exactly the tests that `mqtt_peers.DIFFERENCES` lists."""
    name, broker = mqtt_broker
    for table in [DIFFERENCES, RACES] if name in PEERS else []:
        if reason := known_difference(table, name, request.node):
            request.applymarker(pytest.mark.xfail(reason=f"{name} {reason}", strict=table is DIFFERENCES))
    with Clients(broker, PEER_TIMEOUT) if name in PEERS else Clients(broker) as clients:
        yield clients


@pytest.fixture
def clients(node):
    """MQTT connections to the shared node."""
    with Clients(node) as opened:
        yield opened


@pytest.fixture
def topic():
    """A first topic level that no other test uses."""
    return unique()
