"""Access keys of users who may log in only from localhost."""

import hashlib
import hmac
import socket
import time
import urllib.error
import urllib.request

import pytest

from brokers import Leveret, chain
from processes import free_port


class WithQueueListener(Leveret):
    def serve_command(self):
        return self.command("--prometheus", f"127.0.0.1:{self.metrics_port}")


def list_queues(host, key):
    """Returns the status of a signed request."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    body, scope = b"Action=ListQueues", [now[:8], "us-east-1", "sqs", "aws4_request"]
    canonical = f"POST\n/\n\nhost:{host}\nx-amz-date:{now}\n\nhost;x-amz-date\n{hashlib.sha256(body).hexdigest()}"
    signature = f"AWS4{key['secret']}".encode()
    for part in [*scope, f"AWS4-HMAC-SHA256\n{now}\n{'/'.join(scope)}\n{hashlib.sha256(canonical.encode()).hexdigest()}"]:
        signature = hmac.digest(signature, part.encode(), "sha256")
    login = f"AWS4-HMAC-SHA256 Credential={key['id']}/{'/'.join(scope)}, SignedHeaders=host;x-amz-date, Signature={signature.hex()}"
    request = urllib.request.Request(f"http://{host}/", body, {"authorization": login, "x-amz-date": now})
    try:
        return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60).status
    except urllib.error.HTTPError as error:
        return error.code


def own_address():
    """Returns an address of this host that is not on loopback. Connecting a datagram socket sends nothing."""
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        if probe.connect_ex(("192.0.2.1", 9)):
            pytest.skip("this host has only loopback")
        return probe.getsockname()[0]


@pytest.mark.parametrize(
    ("settings", "refused"),
    [({}, ["guest"]), (chain("internal_loopback"), ["app", "guest"]), ({"loopback_users.guest": "false"}, [])],
    ids=["default", "internal_loopback", "no loopback user"],
)
def test_key_works_only_where_its_user_may_log_in(tmp_path, settings, refused):
    port = free_port()
    with WithQueueListener(tmp_path, {"leveret.http.tcp.port": port, "leveret.http.tcp.ip": "0.0.0.0"} | settings).start() as node:
        node.add_user("app", "password")
        node.api("PUT", "permissions/%2f/app", dict.fromkeys(["configure", "write", "read"], ".*"))
        for user in ["app", "guest"]:
            key = node.api("POST", "leveret/keys", {"user": user})
            assert list_queues(f"127.0.0.1:{port}", key) == 200
            assert list_queues(f"{own_address()}:{port}", key) == (403 if user in refused else 200)
