"""A real S3 server on the loopback address, behind a proxy that applies Amazon's rules and can fail.

`S3_SERVER` names the binary of MinIO or SeaweedFS.
"""

import contextlib
import hashlib
import http.client
import json
import os
import re
import socket
import threading
import time
from collections.abc import Iterator
from urllib.parse import quote

from processes import DEADLINE, Server, clean_environment, free_port, wait_for
from s3_rules import REGION, AccessKey, Refusal, Request, error_document, refusal_of

KEY_ID, SECRET, BUCKET = "testkey", "a-secret-for-tests", "messages"


def chunks_from(server: socket.socket) -> Iterator[bytes]:
    while data := server.recv(1 << 20):
        yield data


class FaultyProxy:
    """Its `fault` is None, "refuse", "hang", "truncate", or a pattern of the requests to refuse."""

    def __init__(self, target):
        self.target, self.fault, self.listener = target, None, socket.create_server(("127.0.0.1", 0))
        self.port, self.refused = self.listener.getsockname()[1], 0
        self.responses: dict[re.Pattern[bytes], Refusal] = {}
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, server = self.listener.accept()[0], socket.create_connection(("127.0.0.1", self.target))
                for arguments in [(self.accepted_requests(client), client, server), (chunks_from(server), server, client)]:
                    threading.Thread(target=self.forward, args=arguments, daemon=True).start()

    def accepted_requests(self, client: socket.socket) -> Iterator[bytes]:
        """Yields each whole request that the server should get, and refuses the others."""
        with client.makefile("rb") as reader:
            while first_line := reader.readline():
                lines = []
                while line := reader.readline().rstrip():
                    lines.append(line)
                headers = {name.lower(): value.strip() for name, _, value in (line.decode().partition(":") for line in lines)}
                body = reader.read(length := int(headers.get("content-length", 0)))
                if len(body) < length:
                    return
                method, target, _ = first_line.decode().split()
                path, _, query = target.partition("?")
                refusal = refusal_of(Request(method, path, query, headers, body), AccessKey(KEY_ID, SECRET))
                if refusal := refusal or next((one for pattern, one in self.responses.items() if pattern.match(first_line)), None):
                    document = error_document(refusal[1])
                    client.sendall(f"HTTP/1.1 {refusal[0]} Refused\r\nContent-Length: {len(document)}\r\n\r\n{document}".encode())
                else:
                    yield first_line + b"\r\n".join([*lines, b"", body])

    def forward(self, parts, source, sink):
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for data in parts:
                if self.fault == "refuse":
                    break
                if isinstance(fault := self.fault, re.Pattern) and fault.match(data):
                    self.refused += 1
                    break
                while self.fault == "hang":
                    time.sleep(0.1)
                if self.fault == "truncate" and len(data) > 2000:
                    sink.sendall(data[:2000])
                    break
                sink.sendall(data)
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    @contextlib.contextmanager
    def failing(self, fault):
        self.fault = fault
        try:
            yield
        finally:
            self.fault = None

    @contextlib.contextmanager
    def responding(self, responses: dict[re.Pattern[bytes], Refusal]) -> Iterator[None]:
        """Responds with an error to the requests whose first line matches a pattern."""
        self.responses = responses
        try:
            yield
        finally:
            self.responses = {}


class S3Server(Server):
    def start(self):
        binary, data, self.port = os.environ["S3_SERVER"], self.directory / "data", free_port()
        data.mkdir()
        if binary.endswith("weed"):
            # SeaweedFS also takes fixed ports, so run it in a network namespace.
            identity = {"name": "test", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin"]}
            (self.directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
            arguments = f"-dir={data} -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -master.volumeSizeLimitMB=256"
            arguments, self.port = f"{arguments} -volume.max=20 -s3 -s3.config={self.directory}/s3.json".split(), 8333
        else:
            arguments = [data, "--address", f"127.0.0.1:{self.port}", "--certs-dir", self.directory / "certs"]
        variables = {"MINIO_ROOT_USER": KEY_ID, "MINIO_ROOT_PASSWORD": SECRET, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
        return self.launch([binary, "server", *arguments], "", clean_environment() | variables)

    def create_bucket(self):
        def is_writable():
            with contextlib.suppress(OSError):
                self.request("PUT", "")
                return self.request("PUT", "first", b"x")[0] == 200

        wait_for(is_writable, "the S3 server")
        self.proxy = FaultyProxy(self.port)

    def settings(self, prefix):
        values = {"bucket": BUCKET, "prefix": prefix, "endpoint": f"http://127.0.0.1:{self.proxy.port}", "region": REGION}
        values |= {"access_key_id": KEY_ID, "secret_access_key": SECRET, "after": 0, "delete_after": 24}
        return {f"leveret.tier.{key}": value for key, value in values.items()}

    def request(self, method, key, body=b"", query=""):
        now, path = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), f"/{BUCKET}/{key}".rstrip("/")
        headers = {"host": f"127.0.0.1:{self.port}", "x-amz-content-sha256": hashlib.sha256(body).hexdigest(), "x-amz-date": now}
        request = Request(method, path, query, headers, body)
        signed = f"SignedHeaders={';'.join(headers)}, Signature={request.signature(SECRET, list(headers))}"
        headers["authorization"] = f"AWS4-HMAC-SHA256 Credential={KEY_ID}/{request.scope()}, {signed}"
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=DEADLINE)) as client:
            client.request(method, f"{path}?{query}".rstrip("?"), body, headers)
            response = client.getresponse()
            return response.status, response.read()

    def keys(self, prefix, suffix=".blk"):
        status, listing = self.request("GET", "", query=f"list-type=2&prefix={quote(prefix, safe='')}%2F")
        assert status == 200, listing
        return [key for key in re.findall("<Key>(.*?)</Key>", listing.decode()) if key.endswith(suffix)]
