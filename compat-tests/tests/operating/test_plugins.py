"""Enabling, disabling and configuring the listeners of the protocol plugins."""

import contextlib
import json
import socket
import struct

import pytest

import amqp10_wire
import brokers
from nodes import LISTENER_KEYS
from processes import free_port, wait_for
from stomp_wire import TcpStream, WebSocketStream, encode
from stream_wire import Code, Key, StreamClient, text

LISTENER_NAMES = {"mqtt": "mqtt", "stomp": "stomp", "web_mqtt": "http/web-mqtt", "web_stomp": "http/web-stomp"}
LISTENER_NAMES |= {"stream": "stream", "web_amqp": "http/web-amqp"}
MQTT_CONNECT = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00"
MQTT_ACCEPTED = b"\x20\x02\x00\x00"
PROXY_HEADERS = {
    1: b"PROXY TCP4 192.0.2.7 192.0.2.1 4711 80\r\n",
    2: b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c" + bytes([192, 0, 2, 7, 192, 0, 2, 1]) + struct.pack(">HH", 4711, 80),
}


class PluginNode(brokers.Leveret):
    """A node whose configuration names the listeners in `named`. `listed` is the content of the enabled plugins file."""

    def __init__(self, directory, named=LISTENER_KEYS, listed=None, settings=None, advanced="[]."):
        self.ports, self.streams = {plugin: free_port() for plugin in LISTENER_KEYS}, contextlib.ExitStack()
        listeners = {LISTENER_KEYS[plugin]: f"127.0.0.1:{self.ports[plugin]}" for plugin in named}
        timeouts = {"mqtt.login_timeout": "infinity", "stomp.login_timeout": "infinity"}
        super().__init__(directory, listeners | timeouts | (settings or {}), advanced.format(**self.ports))
        self.plugins_file = directory / "enabled_plugins"
        self.environment["RABBITMQ_ENABLED_PLUGINS_FILE"] = str(self.plugins_file)
        if listed is not None:
            self.plugins_file.write_text(f"[{plugin_list(listed)}].")

    def __exit__(self, *_):
        self.streams.close()
        self.stop()

    def listening(self):
        """Returns the plugins that the API lists. Exactly their ports must be open."""
        names = {listener["protocol"] for listener in self.api("GET", "overview")["listeners"]}
        listed = {plugin for plugin, name in LISTENER_NAMES.items() if name in names}
        wait_for(lambda: {plugin for plugin, port in self.ports.items() if is_open(port)} == listed, f"only {listed} to listen")
        return listed

    def plugins(self, *arguments):
        status, output = self.cli("plugins", *arguments)
        assert status == 0, output
        return output

    def log_in(self, plugin, preamble=b""):
        """Returns the stream of a connected client, or None if the broker refuses it."""
        port, is_mqtt = self.ports[plugin], plugin.endswith("mqtt")
        try:
            if plugin == "stream":
                return self.log_in_to_stream(preamble)
            if plugin == "web_amqp":
                return self.log_in_to_web_amqp(preamble)
            if plugin.startswith("web"):
                stream = WebSocketStream(port, {"Sec-WebSocket-Protocol": "mqtt, v12.stomp"}, preamble=preamble)
            else:
                stream = TcpStream(port, preamble=preamble)
        except ConnectionError, IndexError, amqp10_wire.Ended:
            return None
        self.streams.callback(stream.close)
        stream.write(MQTT_CONNECT if is_mqtt else encode("CONNECT"))
        return stream if stream.read().startswith(MQTT_ACCEPTED if is_mqtt else b"CONNECTED") else None

    def log_in_to_stream(self, preamble):
        client = self.streams.enter_context(StreamClient(self.ports["stream"], preamble=preamble))
        return client if client.greet().authenticate() == Code.OK and client.tune().request(Key.OPEN, text("/")).code == Code.OK else None

    def log_in_to_web_amqp(self, preamble):
        stream = WebSocketStream(self.ports["web_amqp"], {"Sec-WebSocket-Protocol": "amqp"}, preamble=preamble)
        connection = self.streams.enter_context(amqp10_wire.Connection(stream))
        return connection.open().stream if connection.authenticate() == 0 else None


def plugin_list(names):
    return ",".join(f"rabbitmq_{name}" for name in ["management", *names])


def is_open(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def wait_until_closed(stream):
    while stream.read():
        pass


def test_no_listener_opens_by_default(tmp_path):
    with PluginNode(tmp_path, named=[]).start() as node:
        assert node.listening() == set()
        assert "mqtt" not in (enabled := node.plugins("list", "--enabled", "--minimal")) and "stomp" not in enabled
        assert "rabbitmq_stream" not in enabled.split()


@pytest.mark.parametrize("plugin", ["mqtt", "stomp", "stream", "web_amqp"])
def test_without_a_list_a_listener_key_enables_its_plugin(tmp_path, plugin):
    with PluginNode(tmp_path, named=[plugin]).start() as node:
        assert node.listening() == {plugin}
        assert node.log_in(plugin)
        assert f"rabbitmq_{plugin}" in node.plugins("list", "--enabled", "--minimal").split()


@pytest.mark.parametrize(
    ("listed", "expected"),
    [([], set()), (["stomp"], {"stomp"}), (["web_mqtt"], {"mqtt", "web_mqtt"}), (["web_stomp", "mqtt"], {"mqtt", "stomp", "web_stomp"})],
)
def test_the_enabled_plugins_file_decides_and_a_web_plugin_implies_its_tcp_plugin(tmp_path, listed, expected):
    with PluginNode(tmp_path, listed=listed).start() as node:
        assert node.listening() == expected
        assert all(node.log_in(plugin) for plugin in expected)


@pytest.mark.parametrize(("value", "expected"), [(plugin_list(["mqtt"]), {"mqtt"}), ("ALL", set(LISTENER_KEYS))])
def test_the_environment_overrides_the_file(tmp_path, value, expected):
    node = PluginNode(tmp_path, listed=["stomp"])
    node.environment["RABBITMQ_ENABLED_PLUGINS"] = value
    with node.start():
        assert node.listening() == expected


def test_a_web_plugin_works_without_its_tcp_listener(tmp_path):
    settings = {"mqtt.listeners.tcp": "none", "stomp.listeners.tcp": "none"}
    with PluginNode(tmp_path, ["web_mqtt", "web_stomp"], ["web_mqtt", "web_stomp"], settings).start() as node:
        assert node.listening() == {"web_mqtt", "web_stomp"}
        assert node.log_in("web_mqtt") and node.log_in("web_stomp")


@pytest.mark.parametrize("protocol", ["mqtt", "stomp"])
def test_plugins_are_enabled_and_disabled_on_a_running_node(tmp_path, protocol):
    web, other = f"web_{protocol}", "stomp" if protocol == "mqtt" else "mqtt"
    with PluginNode(tmp_path, listed=[other]).start() as node:
        bystander = node.log_in(other)
        node.plugins("enable", f"rabbitmq_{protocol}", f"rabbitmq_{web}")
        assert node.listening() == {other, protocol, web}
        assert {f"rabbitmq_{protocol}", f"rabbitmq_{web}"} <= set(node.plugins("list", "--enabled", "--minimal").split())
        tcp_client, web_client = node.log_in(protocol), node.log_in(web)

        node.plugins("disable", f"rabbitmq_{web}")
        wait_until_closed(web_client)
        assert node.listening() == {other, protocol}
        assert tcp_client.port in [row["peer_port"] for row in node.api("GET", "connections")]

        node.plugins("disable", f"rabbitmq_{protocol}")
        wait_until_closed(tcp_client)
        assert node.listening() == {other}
        wait_for(lambda: [row["peer_port"] for row in node.api("GET", "connections")] == [bystander.port], "one connection to remain")

        node.plugins("enable", f"rabbitmq_{protocol}")
        assert node.log_in(protocol)
        node.stop()
        assert node.start().listening() == {other, protocol}


def test_the_stream_management_plugin_implies_the_stream_plugin(tmp_path):
    with PluginNode(tmp_path, listed=["stream_management"]).start() as node:
        assert node.listening() == {"stream"} and node.log_in("stream")


def test_the_stream_plugin_is_enabled_and_disabled_on_a_running_node(tmp_path):
    with PluginNode(tmp_path, listed=[]).start() as node:
        node.plugins("enable", "rabbitmq_stream", "rabbitmq_stream_management")
        assert {"rabbitmq_stream", "rabbitmq_stream_management"} <= set(node.plugins("list", "--enabled", "--minimal").split())
        client = node.log_in("stream")
        assert node.listening() == {"stream"} and client.create("kept") == Code.OK
        node.plugins("disable", "rabbitmq_stream")
        client.until_closed()
        assert node.listening() == set()
        node.stop()
        assert node.start().listening() == set()
        node.plugins("enable", "rabbitmq_stream")
        assert node.log_in("stream").create("kept") == Code.STREAM_EXISTS


def test_disabling_a_tcp_plugin_also_disables_its_web_plugin(tmp_path):
    with PluginNode(tmp_path, listed=["web_stomp"]).start() as node:
        node.plugins("disable", "rabbitmq_stomp")
        assert node.listening() == set()


def test_a_disabled_plugin_accepts_no_login_on_a_socket_that_was_already_open(tmp_path):
    with PluginNode(tmp_path, listed=["stomp"]).start() as node, contextlib.closing(TcpStream(node.ports["stomp"])) as early:
        assert node.log_in("stomp")
        node.plugins("disable", "rabbitmq_stomp")
        assert node.listening() == set()
        early.write(encode("CONNECT"))
        assert not early.read().startswith(b"CONNECTED")


def test_changing_one_plugin_keeps_those_that_listener_keys_enabled(tmp_path):
    with PluginNode(tmp_path, named=["mqtt", "stomp"]).start() as node:
        node.plugins("disable", "rabbitmq_stomp")
        assert node.listening() == {"mqtt"}


def test_enabling_a_plugin_whose_port_is_taken_fails(tmp_path):
    with PluginNode(tmp_path, listed=[]).start() as node, socket.create_server(("127.0.0.1", node.ports["stomp"])):
        status, output = node.cli("plugins", "enable", "rabbitmq_stomp")
        assert status != 0 and str(node.ports["stomp"]) in output, output


def test_advanced_config_sets_listeners_and_options(tmp_path):
    advanced = """[
        {{rabbitmq_mqtt, [{{tcp_listeners, [{{"127.0.0.1", {mqtt}}}]}}, {{allow_anonymous, false}}]}},
        {{rabbitmq_stomp, [{{tcp_listeners, [{{"127.0.0.1", {stomp}}}]}}, {{default_user, [{{login, "visitor"}}, {{passcode, "hi"}}]}}]}},
        {{rabbitmq_stream, [{{tcp_listeners, [{{"127.0.0.1", {stream}}}]}}, {{advertised_host, <<"example">>}}, {{heartbeat, 7}}]}},
        {{rabbitmq_web_mqtt, [{{tcp_config, [{{ip, "127.0.0.1"}}, {{port, {web_mqtt}}}]}}]}},
        {{rabbitmq_web_stomp, [{{tcp_config, [{{ip, {{127,0,0,1}}}}, {{port, {web_stomp}}}]}}, {{ws_frame, binary}}]}}
    ]."""
    with PluginNode(tmp_path, [], ["web_mqtt", "web_stomp", "stream"], advanced=advanced).start() as node:
        node.add_user("visitor", "hi")
        assert node.listening() == set(LISTENER_KEYS) - {"web_amqp"}
        assert not node.log_in("mqtt")
        assert node.log_in("web_stomp").received[0][0] == 2
        assert [row["user"] for row in node.api("GET", "connections")] == ["visitor"]
        assert (client := node.log_in("stream")).offer[1] == 7 and client.create("s") == Code.OK
        assert client.metadata("s")["s"][1] == ("example", node.ports["stream"])


@pytest.mark.parametrize("plugin", LISTENER_KEYS)
def test_max_connections_limits_a_plugin_until_a_connection_ends(tmp_path, plugin):
    with PluginNode(tmp_path, settings={f"{plugin}.max_connections": 2}).start() as node:
        first, second = node.log_in(plugin), node.log_in(plugin)
        assert first and second and not node.log_in(plugin)
        assert node.accepts("guest", "guest")
        first.close()
        wait_for(lambda: node.log_in(plugin), "a free place")


@pytest.mark.parametrize("version", PROXY_HEADERS)
def test_the_proxy_protocol_gives_the_clients_address(tmp_path, version):
    settings = {f"{plugin}.proxy_protocol": "true" for plugin in LISTENER_KEYS} | {"loopback_users": "none"}
    with PluginNode(tmp_path, settings=settings).start() as node:
        for plugin in LISTENER_KEYS:
            assert not node.log_in(plugin, b"no header of the PROXY protocol\r\n")
            stream = node.log_in(plugin, PROXY_HEADERS[version])
            assert [row["name"] for row in node.api("GET", "connections")] == ["192.0.2.7:4711 -> 192.0.2.1:80"]
            stream.close()
            wait_for(lambda: not node.api("GET", "connections"), "the connection to end")


def test_guest_cannot_log_in_from_a_proxied_address(tmp_path):
    with PluginNode(tmp_path, settings={f"{plugin}.proxy_protocol": "true" for plugin in LISTENER_KEYS}).start() as node:
        for plugin in LISTENER_KEYS:
            assert not node.log_in(plugin, PROXY_HEADERS[1])
            assert node.log_in(plugin, b"PROXY TCP4 127.0.0.1 127.0.0.1 4711 80\r\n")


def test_health_checks_follow_the_listeners(tmp_path):
    with PluginNode(tmp_path, listed=["web_stomp"]).start() as node:
        for plugin, port in node.ports.items():
            is_up, protocol = plugin.endswith("stomp"), plugin.replace("_", "-")
            for check in [f"port-listener/{port}", f"protocol-listener/{protocol}"]:
                assert node.request("GET", f"health/checks/{check}")[0] == (200 if is_up else 503), check
            assert (node.cli("diagnostics", "check_protocol_listener", protocol)[0] == 0) == is_up, protocol
        assert node.cli("diagnostics", "check_port_connectivity", "--address", "127.0.0.1")[0] == 0
        listeners = json.loads(node.cli("diagnostics", "listeners", "--formatter", "json")[1])["listeners"]
        assert {row["protocol"]: row["port"] for row in listeners}["http/web-stomp"] == node.ports["web_stomp"]
