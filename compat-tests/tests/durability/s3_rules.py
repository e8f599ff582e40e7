"""The rules by which Amazon S3 refuses requests. MinIO and SeaweedFS are more lenient, so the tests' S3 servers apply these first."""

import base64
import hashlib
import hmac
import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from urllib.parse import parse_qsl, quote, unquote

REGION = "us-east-1"
AUTHORIZATION = re.compile(r"AWS4-HMAC-SHA256 Credential=([^/]+)/([^,]+), ?SignedHeaders=([^,]+), ?Signature=(\w+)")
CLOCK_SKEW_MAX = timedelta(minutes=15)
KEY_BYTES_MAX, DELETED_KEYS_MAX = 1024, 1000
DIGESTS = {"content-md5": "md5", "x-amz-checksum-sha256": "sha256"}

# A status and an error code.
type Refusal = tuple[int, str]


@dataclass(frozen=True)
class AccessKey:
    id: str
    secret: str
    session_token: str | None = None


@dataclass(frozen=True)
class Request:
    """The names of its headers are in lower case."""

    method: str
    path: str
    query: str
    headers: dict[str, str]
    body: bytes

    def scope(self) -> str:
        return f"{self.headers['x-amz-date'][:8]}/{REGION}/s3/aws4_request"

    def signature(self, secret: str, names: list[str]) -> str:
        """Returns the Signature Version 4 over the headers with these names."""
        pairs = sorted((quote(name, safe=""), quote(value, safe="")) for name, value in parse_qsl(self.query, keep_blank_values=True))
        lines = [self.method, quote(unquote(self.path)), "&".join(map("=".join, pairs))]
        lines += [f"{name}:{' '.join(self.headers.get(name, '').split())}" for name in names]
        lines += ["", ";".join(names), self.headers["x-amz-content-sha256"]]
        digest, key = hashlib.sha256("\n".join(lines).encode()).hexdigest(), f"AWS4{secret}".encode()
        for part in [*self.scope().split("/"), f"AWS4-HMAC-SHA256\n{self.headers['x-amz-date']}\n{self.scope()}\n{digest}"]:
            key = hmac.digest(key, part.encode(), "sha256")
        return key.hex()


def error_document(code: str) -> str:
    return f"<Error><Code>{code}</Code></Error>"


def refusal_of(request: Request, key: AccessKey) -> Refusal | None:
    return check_signature(request, key) or check_body(request) or check_limits(request)


def check_signature(request: Request, key: AccessKey) -> Refusal | None:
    headers = request.headers
    if not (found := AUTHORIZATION.fullmatch(headers.get("authorization", ""))) or "x-amz-date" not in headers:
        return 403, "AccessDenied"
    key_id, scope, names, signature = found.groups()
    if "x-amz-content-sha256" not in headers:
        return 400, "InvalidRequest"
    if scope != request.scope():
        return 400, "AuthorizationHeaderMalformed"
    if key_id != key.id or headers.get("x-amz-security-token") != key.session_token:
        return 403, "InvalidAccessKeyId"
    if abs(datetime.fromisoformat(headers["x-amz-date"]) - datetime.now(UTC)) > CLOCK_SKEW_MAX:
        return 403, "RequestTimeTooSkewed"
    must_be_signed = {"host"} | {name for name in headers if name in ("content-md5", "content-type") or name.startswith("x-amz-")}
    if not must_be_signed <= set(names.split(";")):
        return 403, "AccessDenied"
    if signature != request.signature(key.secret, sorted(names.split(";"))):
        return 403, "SignatureDoesNotMatch"
    return None


def check_body(request: Request) -> Refusal | None:
    headers, has_body = request.headers, request.method in ("PUT", "POST")
    if "transfer-encoding" in headers:
        return 501, "NotImplemented"
    if has_body and "content-length" not in headers:
        return 411, "MissingContentLength"
    if headers["x-amz-content-sha256"] not in ("UNSIGNED-PAYLOAD", hashlib.sha256(request.body).hexdigest()):
        return 400, "XAmzContentSHA256Mismatch"
    digests = {algorithm: headers[name] for name, algorithm in DIGESTS.items() if name in headers}
    if any(base64.b64encode(hashlib.new(algorithm, request.body).digest()).decode() != sent for algorithm, sent in digests.items()):
        return 400, "BadDigest"
    # DeleteObjects always needs a digest. An upload needs one if the bucket has Object Lock.
    if has_body and not digests and "x-amz-copy-source" not in headers:
        return 400, "InvalidRequest"
    return None


def check_limits(request: Request) -> Refusal | None:
    if len(unquote(request.path).removeprefix("/").partition("/")[2].encode()) > KEY_BYTES_MAX:
        return 400, "KeyTooLongError"
    if (request.method, request.query) == ("POST", "delete") and not 1 <= request.body.count(b"<Object>") <= DELETED_KEYS_MAX:
        return 400, "MalformedXML"
    return None
