"""The web service behind the HTTP backend. It also publishes a key set."""

import contextlib
import json
import ssl
import threading
from collections import namedtuple
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

PASSWORD = "service p&ss=w%rd+?"
Request = namedtuple("Request", "method path parameters")


def usual_answer(path, parameters):
    """Accepts users whose names start with `web`, and denies everything with `secret` in its name."""
    user = parameters["username"]
    if path == "user":
        special = {"web-admin": "allow administrator", "web-201": (201, "allow"), "web-500": (500, "allow"), "web-upper": " ALLOW\n"}
        special |= {"web-html": "<html>allow</html>", "web-reason": "deny the account is locked", "web-allowance": "allowance"}
        return special.get(user, "allow management") if user.startswith("web") and parameters.get("password") == PASSWORD else "deny"
    return "deny" if any("secret" in parameters.get(name, "") for name in ["vhost", "name", "routing_key"]) else "allow"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        self.respond(*self.path.partition("?")[::2])

    def do_POST(self):
        assert self.headers["content-type"] == "application/x-www-form-urlencoded"
        self.respond(self.path, self.rfile.read(int(self.headers["content-length"])).decode())

    def respond(self, path, form):
        service = self.server
        request = Request(self.command, path.lstrip("/"), dict(parse_qsl(form, keep_blank_values=True)))
        service.requests.append(request)
        service.running.wait()
        answer = json.dumps({"keys": service.keys}) if request.path == "keys" else service.answer(request.path, request.parameters)
        status, body = answer if isinstance(answer, tuple) else (200, answer)
        self.send_response(status)
        self.send_header("content-length", len(body.encode()))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


class Service(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, authority=None):
        super().__init__(("127.0.0.1", 0), Handler)
        self.requests, self.keys, self.answer, self.running = [], [], usual_answer, threading.Event()
        self.url = f"https://localhost:{self.server_port}" if authority else f"http://127.0.0.1:{self.server_port}"
        if authority:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(authority.server_certificate, authority.server_key)
            self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.running.set()
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()

    def handle_error(self, *_):
        """Brokers are killed with their connections open."""

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def settings(self):
        return {f"auth_http.{path}_path": f"{self.url}/{path}" for path in ["user", "vhost", "resource", "topic"]}

    def asked(self, path, **wanted):
        """Returns the parameters of the matching requests."""
        return [one.parameters for one in self.requests if one.path == path and wanted.items() <= one.parameters.items()]

    def deny(self, **wanted):
        self.answer = lambda path, parameters: "deny" if wanted.items() <= parameters.items() else usual_answer(path, parameters)

    @contextlib.contextmanager
    def hung(self):
        self.running.clear()
        try:
            yield
        finally:
            self.running.set()
