"""Stock clients use QoS 0 to 2, a retained message, a will and a resumed session.

MQTT.js needs `npm ci` in `clients`, and `mosquitto_pub` and `mosquitto_sub` must be on the path.
"""

import contextlib
import queue
import socket
import subprocess
from pathlib import Path

import paho.mqtt.client as paho
import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

import paho_support
from mqtt_wire import V5, V31, V311
from processes import DEADLINE

SOURCES = Path(__file__).parent / "clients"


def run(*command, timeout=DEADLINE):
    done = subprocess.run([str(word) for word in command], cwd=SOURCES, capture_output=True, text=True, timeout=timeout)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class PahoClient(contextlib.AbstractContextManager):
    """A connected client. `next()` returns the outcome of its next callback."""

    def __init__(self, port, version, transport, client_id, will_topic=None):
        is_persistent, self.events = will_topic is None, queue.Queue()
        options, session = {}, {"clean_session": not is_persistent}
        if version == V5:
            options, session = {"clean_start": not is_persistent, "properties": Properties(PacketTypes.CONNECT)}, {}
            options["properties"].SessionExpiryInterval = 3600 * is_persistent
        session |= {"protocol": version, "transport": transport, "reconnect_on_failure": False}
        self.paho = paho.Client(paho.CallbackAPIVersion.VERSION2, client_id, **session)
        self.paho.on_connect = lambda _client, _data, flags, *_: self.events.put(flags.session_present)
        self.paho.on_message = lambda _client, _data, message: self.events.put((message.payload, message.qos, message.retain))
        self.paho.ws_set_options("/ws")
        self.paho.connect_timeout = DEADLINE
        if will_topic:
            self.paho.will_set(will_topic, "gone", 1)
        self.paho.connect("127.0.0.1", port, keepalive=600, **options)
        self.paho.loop_start()
        self.session_present = self.next()

    def next(self):
        return self.events.get(timeout=DEADLINE)

    def publish(self, *arguments):
        self.paho.publish(*arguments).wait_for_publish(DEADLINE)

    def __exit__(self, *_):
        paho_support.disconnect(self.paho)


@pytest.mark.parametrize(("version", "transport"), [(V31, "tcp"), (V311, "tcp"), (V5, "tcp"), (V5, "websockets")])
def test_paho_for_python(node, topic, version, transport):
    connection = (node.ports["mqtt" if transport == "tcp" else "web_mqtt"], version, transport)
    with PahoClient(*connection, f"{topic}p", will_topic=topic) as publisher:
        publisher.publish(topic, "retained", 1, True)
        with PahoClient(*connection, topic) as subscriber:
            subscriber.paho.subscribe(topic, 2)
            assert subscriber.next() == (b"retained", 1, True)
            for qos in [2, 1, 0]:
                publisher.publish(topic, "live", qos)
                assert subscriber.next() == (b"live", qos, False)
        publisher.publish(topic, "offline", 2)
        with PahoClient(*connection, topic) as subscriber:
            assert subscriber.session_present == (version != V31)
            assert subscriber.next() == (b"offline", 2, False)
            with socket.fromfd(publisher.paho.socket().fileno(), socket.AF_INET, socket.SOCK_STREAM) as stream:
                stream.shutdown(socket.SHUT_RDWR)
            assert subscriber.next() == (b"gone", 1, False)


@pytest.mark.parametrize(("scheme", "version"), [("mqtt", V311), ("mqtt", V5), ("ws", V311), ("ws", V5)])
def test_mqtt_js(node, topic, scheme, version):
    url = f"mqtt://127.0.0.1:{node.ports['mqtt']}" if scheme == "mqtt" else f"ws://127.0.0.1:{node.ports['web_mqtt']}/ws"
    assert run("node", "scenario.mjs", url, version, topic) == "passed\n"


@pytest.mark.parametrize("version", ["31", "311", "5"])
def test_mosquitto_clients(node, clients, topic, version):
    common = ["-h", "127.0.0.1", "-p", str(node.ports["mqtt"]), "-V", version, "-t", topic]
    session = ["mosquitto_sub", *common, "-c", "-i", topic, "-q", "2", "-F", "%p %q %r"]
    run(*session, "-E")
    for qos in [2, 1, 0]:
        run("mosquitto_pub", *common, "-q", qos, "-m", "offline")
    assert sorted(run(*session, "-C", 3).splitlines()) == [f"offline {qos} 0" for qos in range(3)]

    run("mosquitto_pub", *common, "-q", 1, "-m", "retained", "-r")
    will = ["--will-topic", f"{topic}/will", "--will-payload", "gone"]
    with subprocess.Popen(["mosquitto_sub", *common, *will, "-F", "%p %r"], stdout=subprocess.PIPE) as process:
        try:
            watcher = clients.subscriber(f"{topic}/will")
            assert process.stdout.readline() == b"retained 1\n"
        finally:
            process.kill()
        assert watcher.receive().payload == b"gone"


@pytest.fixture(scope="module")
def java_class_path(tmp_path_factory):
    directory = tmp_path_factory.mktemp("jars")
    run("mvn", "-B", "-ntp", "-q", "dependency:copy-dependencies", f"-DoutputDirectory={directory}", timeout=5 * DEADLINE)
    return f"{directory}/*"


@pytest.mark.long
@pytest.mark.parametrize("program", ["PahoV3.java", "PahoV5.java"])
def test_paho_for_java(node, topic, java_class_path, program):
    assert run("java", "-cp", java_class_path, program, f"tcp://127.0.0.1:{node.ports['mqtt']}", topic) == "passed\n"
