"""Leveret and RabbitMQ nodes, started from the same configuration files."""

import base64
import contextlib
import http.client
import json
import os
import subprocess
from pathlib import Path
from urllib.parse import quote

import pika
import pytest

from processes import DEADLINE, Server, clean_environment, free_port

GUEST = ("guest", "guest")
LOGIN_ERRORS = (pika.exceptions.ProbableAuthenticationError, pika.exceptions.AuthenticationError)


def chain(*backends, key="auth_backends"):
    """Returns the settings for a chain. A pair stands for `authn` and `authz`."""
    settings = {}
    for number, entry in enumerate(backends, 1):
        is_pair = isinstance(entry, tuple)
        settings |= {f"{key}.{number}.authn": entry[0], f"{key}.{number}.authz": entry[1]} if is_pair else {f"{key}.{number}": entry}
    return settings


@contextlib.contextmanager
def access_refused(text=""):
    with pytest.raises(pika.exceptions.ChannelClosedByBroker) as closed:
        yield
    assert closed.value.reply_code == 403 and text in closed.value.reply_text, closed.value


class Node(Server):
    def __init__(self, directory, settings, advanced="[]."):
        super().__init__(directory)
        self.port, self.management_port = free_port(), free_port()
        self.config, self.advanced = directory / "rabbitmq.conf", directory / "advanced.config"
        listeners = {"listeners.tcp.default": f"127.0.0.1:{self.port}", "management.tcp.ip": "127.0.0.1"}
        self.settings = listeners | {"management.tcp.port": self.management_port, "handshake_timeout": DEADLINE * 1000} | settings
        self.config.write_text("".join(f"{key} = {value}\n" for key, value in self.settings.items()))
        self.advanced.write_text(advanced + "\n")
        self.environment = clean_environment() | {"RABBITMQ_ADVANCED_CONFIG_FILE": str(self.advanced)}

    def connect(self, user, password, vhost="/"):
        """If `password` is a TLS context, its client certificate is the login."""
        options = {"virtual_host": vhost, "heartbeat": 0, "socket_timeout": DEADLINE, "stack_timeout": DEADLINE}
        if isinstance(password, str):
            options |= {"port": self.port, "credentials": pika.PlainCredentials(user, password)}
        else:
            options |= {"port": int(self.settings["listeners.ssl.default"].split(":")[1]), "ssl_options": pika.SSLOptions(password)}
            options |= {"credentials": pika.credentials.ExternalCredentials()}
        return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", **options))

    def channel(self, user, password, vhost="/"):
        channel = self.connect(user, password, vhost).channel()
        channel.confirm_delivery()
        return channel

    def accepts(self, user, password):
        try:
            self.connect(user, password).close()
        except LOGIN_ERRORS:
            return False
        return True

    def request(self, method, path, body=None, login=GUEST):
        """Returns the status and the body. `login` is a user and a password, or a bearer token."""
        header = f"Bearer {login}" if isinstance(login, str) else "Basic " + base64.b64encode(":".join(login).encode()).decode()
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.management_port, timeout=DEADLINE)) as client:
            headers = {"authorization": header, "content-type": "application/json"}
            client.request(method, f"/api/{path}", None if body is None else json.dumps(body), headers)
            response = client.getresponse()
            text = response.read()
            return response.status, json.loads(text) if text else None

    def api(self, method, path, body=None, login=GUEST):
        status, answer = self.request(method, path, body, login)
        assert status < 300, (method, path, status, answer)
        return answer

    def add_user(self, name, password, pattern=".*", tags=""):
        self.api("PUT", f"users/{quote(name)}", {"password": password, "tags": tags})
        self.api("PUT", f"permissions/%2F/{quote(name)}", dict.fromkeys(["configure", "write", "read"], pattern))


class Leveret(Node):
    def command(self, *arguments):
        return [os.environ["LEVERET_BIN"], "--data-dir", self.directory / "data", "--config", self.config, *arguments]

    def serve_command(self):
        return self.command("--prometheus", f"127.0.0.1:{self.metrics_port}", "--http", "off")

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.metrics_port = free_port()

    def start(self):
        return self.launch(self.serve_command(), "startup complete", self.environment)

    def run(self, command, stdin=""):
        """Returns the exit status and all output."""
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, env=self.environment, timeout=DEADLINE)
        return done.returncode, done.stdout + done.stderr

    def cli(self, *arguments, stdin=""):
        return self.run(self.command(*arguments), stdin)

    def metric(self, name, backend):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.metrics_port, timeout=DEADLINE)) as client:
            client.request("GET", "/metrics")
            lines = client.getresponse().read().decode().splitlines()
        [line] = [line for line in lines if line.startswith(f"leveret_auth_backend_{name}{{") and f'backend="{backend}"' in line]
        return float(line.split()[-1])


class RabbitMQ(Node):
    PLUGINS = "management auth_backend_oauth2 auth_backend_ldap auth_backend_http auth_backend_cache auth_mechanism_ssl"

    # Its name, the port of its epmd, and the directory of its Erlang cookie. The members of a cluster share the last two.
    membership = None

    def start(self):
        server, home = Path(os.environ["RABBITMQ_SERVER"]), self.directory
        name, epmd_port, cookie_directory = self.membership or ("verdicts@localhost", str(free_port()), home)
        (home / "plugins").write_text("[" + ",".join(f"rabbitmq_{plugin}" for plugin in self.PLUGINS.split()) + "].")
        variables = {"NODENAME": name, "DIST_PORT": free_port(), "MNESIA_BASE": home / "data", "LOG_BASE": home / "log"}
        variables |= {"CONFIG_FILE": self.config, "ENABLED_PLUGINS_FILE": home / "plugins", "PID_FILE": home / "pid", "LOGS": "-"}
        variables |= {"SERVER_ADDITIONAL_ERL_ARGS": "+sbwt none +sbwtdcpu none +sbwtdio none"}
        environment = self.environment | {f"RABBITMQ_{key}": str(value) for key, value in variables.items()}
        environment |= {"HOME": str(cookie_directory), "PATH": f"{server.parent}:{os.environ['PATH']}", "ERL_EPMD_PORT": epmd_port}
        self.epmd = subprocess.Popen(["epmd", "-address", "127.0.0.1", "-port", epmd_port], env=environment)
        return self.launch([server], "Server startup complete", environment)

    def stop(self):
        # The start script passes SIGTERM on to the Erlang VM.
        for process in [self.process, self.epmd]:
            process.terminate()
            process.wait()
