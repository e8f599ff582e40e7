"""A node gets its credentials from each of Amazon's sources, and reaches the bucket through a proxy.

No such service can run here. One local server stands for all of them, and the tests give its address to the node.
"""

import base64
import contextlib
import http.server
import json
import socket
import ssl
import threading
from urllib.parse import parse_qs, urlsplit

import pytest

from certificates import Authority
from nodes import Leveret
from processes import wait_for
from s3_rules import AccessKey, Request, error_document, refusal_of
from stream_cluster import relay
from test_tiered_storage import succeeds

pytestmark = pytest.mark.long

TOKEN, ROLE, LOGIN = "the-token-of-the-pod", "arn:aws:iam::1:role/broker", "user:a-proxy-password"
CREDENTIALS = {"AccessKeyId": "temporary", "SecretAccessKey": "temporary-secret", "Expiration": "2099-01-01T00:00:00Z"}
TEMPORARY_KEY = AccessKey(CREDENTIALS["AccessKeyId"], CREDENTIALS["SecretAccessKey"], "session")
# `config check` lists the bucket, and writes, reads and deletes an object.
CHECK_METHODS = ["GET", "PUT", "GET", "POST"]


class Handler(http.server.BaseHTTPRequestHandler):
    """A source of credentials, a bucket for one object and a proxy. It records each request in `server.seen`."""

    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def reply(self, status, text="", headers=None):
        self.send_response(status)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.send_header("Content-Length", len(text))
        self.end_headers()
        self.wfile.write(text.encode())

    def reply_as_bucket(self, request: Request) -> None:
        if refusal := refusal_of(request, TEMPORARY_KEY):
            return self.reply(refusal[0], error_document(refusal[1]))
        if request.method == "POST":
            return self.reply(200, "<DeleteResult><Deleted><Key>any</Key></Deleted></DeleteResult>")
        if request.path == "/messages":
            return self.reply(200, "<ListBucketResult/>")
        if request.method == "PUT":
            self.server.stored = request.body.decode()
            return self.reply(200, headers={"ETag": '"1"'})
        size = len(self.server.stored)
        return self.reply(206, self.server.stored, {"Content-Range": f"bytes 0-{size - 1}/{size}"})

    def handle_request(self):
        self.server.seen.append((self.command, self.path, self.headers))
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        url = urlsplit(self.path)
        query, as_json = parse_qs(url.query), json.dumps(CREDENTIALS | {"Token": "session"})
        if url.path.startswith("/messages"):
            headers = {name.lower(): value for name, value in self.headers.items()}
            return self.reply_as_bucket(Request(self.command, url.path, url.query, headers, body))
        if query.get("WebIdentityToken") == [TOKEN] and query.get("RoleArn") == [ROLE]:
            fields = "".join(f"<{name}>{value}</{name}>" for name, value in (CREDENTIALS | {"SessionToken": "session"}).items())
            result = f"<AssumeRoleWithWebIdentityResult><Credentials>{fields}</Credentials></AssumeRoleWithWebIdentityResult>"
            return self.reply(200, f"<AssumeRoleWithWebIdentityResponse>{result}</AssumeRoleWithWebIdentityResponse>")
        known = {"/task": as_json, "/latest/api/token": "token", "/latest/meta-data/iam/security-credentials/": "broker"}
        known |= {"/latest/meta-data/iam/security-credentials/broker": as_json}
        known |= {"/pod": as_json} if self.headers["Authorization"] == TOKEN else {}
        return self.reply(200, known[url.path]) if url.path in known else self.reply(403, error_document("AccessDenied"))

    do_GET = do_PUT = do_POST = handle_request  # noqa: N815

    def do_CONNECT(self):
        self.server.seen.append((self.command, self.path, self.headers))
        with socket.create_connection(("127.0.0.1", int(self.path.rsplit(":", 1)[1]))) as server, contextlib.suppress(OSError):
            self.reply(200)
            relay(self.connection, server)
        self.close_connection = True


@contextlib.contextmanager
def serving(authority=None):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.seen, server.url = [], f"http{'s' if authority else ''}://127.0.0.1:{server.server_port}"
        if authority:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(authority.server_certificate, authority.server_key)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def node_for(directory, source, url, token=TOKEN, **settings):
    settings = {"bucket": "messages", "endpoint": url, "credentials": source} | settings
    settings |= {} if source == "pod_identity" else {"credentials_endpoint": url}
    node = Leveret(directory / "node", {f"leveret.tier.{key}": value for key, value in settings.items()})
    (token_file := directory / "token").write_text(token)
    node.environment |= {"AWS_WEB_IDENTITY_TOKEN_FILE": str(token_file), "AWS_ROLE_ARN": ROLE}
    node.environment |= {"AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{url}/pod", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE": str(token_file)}
    node.environment |= {"AWS_CONTAINER_CREDENTIALS_RELATIVE_URI": "/task"}
    return node


def check(node):
    return succeeds(node, "config", "check", node.config)


@pytest.mark.parametrize("source", ["web_identity", "pod_identity", "ecs", "instance"])
def test_a_node_signs_with_temporary_credentials(tmp_path, source):
    with serving() as server, serving() as proxy:
        assert "leveret.tier" not in check(node_for(tmp_path, source, server.url))
        assert [method for method, path, _ in server.seen if path.startswith("/messages")] == CHECK_METHODS
        check(node_for(tmp_path, source, server.url, proxy=proxy.url, endpoint=proxy.url))
        assert len(proxy.seen) == len(CHECK_METHODS) + (source == "web_identity"), "only STS and the bucket are behind the proxy"


@pytest.mark.parametrize("source", ["web_identity", "pod_identity"])
def test_a_refused_token_is_reported_and_a_renewed_one_is_used(tmp_path, source):
    with serving() as server, node_for(tmp_path, source, server.url, token="an-expired-token").start() as node:
        wait_for(lambda: "check leveret.tier.credentials" in node.cli("doctor")[1], "a finding")
        assert "an-expired-token" not in node.log()
        (tmp_path / "token").write_text(TOKEN)
        wait_for(lambda: "tiered storage works again" in node.log(), "new credentials")


@pytest.mark.parametrize("has_tls", [False, True])
def test_only_the_proxy_sees_its_password(tmp_path, has_tls):
    authority = Authority(tmp_path) if has_tls else None
    with serving(authority) as server, serving() as proxy:
        settings = {"proxy": proxy.url.replace("://", f"://{LOGIN}@")} | ({"cacertfile": authority.file} if has_tls else {})
        node = node_for(tmp_path, "web_identity", server.url, **settings)
        assert "leveret.tier" not in check(node)
        assert {method == "CONNECT" for method, *_ in proxy.seen} == {has_tls}
        assert {headers["Proxy-Authorization"] for *_, headers in proxy.seen} == {f"Basic {base64.b64encode(LOGIN.encode()).decode()}"}
        assert [headers["Proxy-Authorization"] for *_, headers in server.seen] == ([None] * (1 + len(CHECK_METHODS)) if has_tls else [])
        with node.start():
            assert LOGIN not in succeeds(node, "config", "show") + node.log()
