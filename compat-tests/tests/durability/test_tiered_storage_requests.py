"""`leveret config check` sends each kind of request that Amazon S3 accepts, and names the one that a server refuses."""

import re
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodes import Leveret
from s3_rules import Refusal
from s3_server import S3Server

pytestmark = pytest.mark.long

DENIED = (403, "AccessDenied")
BULK_DELETION = re.compile(rb"POST ")


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with S3Server(tmp_path_factory.mktemp("s3")).start() as server:
        server.create_bucket()
        yield server


def check(directory: Path, s3: S3Server, **settings: str) -> tuple[int, str, list[str]]:
    """Returns the command's status and output, and the objects that it has left."""
    prefix = uuid.uuid4().hex
    node = Leveret(directory, s3.settings(prefix) | {f"leveret.tier.{key}": value for key, value in settings.items()})
    return *node.cli("config", "check", node.config), s3.keys(prefix, "")


@pytest.mark.parametrize("host", ["127.0.0.1", "LocalHost"])
def test_a_check_leaves_no_object(tmp_path: Path, s3: S3Server, host: str) -> None:
    status, output, left = check(tmp_path, s3, endpoint=f"http://{host}:{s3.proxy.port}")
    assert (status, left) == (0, []), output


@pytest.mark.parametrize(
    ("step", "requests"), [("list", rb"GET \S+list-type"), ("write", rb"PUT "), ("read", rb"GET \S+/check-"), ("delete", rb"POST |DELETE ")]
)
def test_a_check_names_the_step_that_fails(tmp_path: Path, s3: S3Server, step: str, requests: bytes) -> None:
    with s3.proxy.responding({re.compile(requests): DENIED}):
        status, output, left = check(tmp_path, s3)
    assert status != 0 and f"cannot {step} s3://" in output and "check the permissions" in output, output
    assert [key in output for key in left] == ([True] if step == "delete" else [])


@pytest.mark.parametrize("refusal", [(400, "NotImplemented"), (400, "InvalidArgument"), (405, "MethodNotAllowed"), (501, "NotImplemented")])
def test_a_server_without_bulk_deletion_gets_single_ones(tmp_path: Path, s3: S3Server, refusal: Refusal) -> None:
    with s3.proxy.responding({BULK_DELETION: refusal}):
        status, output, left = check(tmp_path, s3)
    assert (status, left) == (0, []), output


def test_a_missing_object_counts_as_deleted(tmp_path: Path, s3: S3Server) -> None:
    with s3.proxy.responding({BULK_DELETION: (400, "NotImplemented"), re.compile(rb"DELETE "): (404, "NoSuchKey")}):
        status, output, _ = check(tmp_path, s3)
    assert status == 0, output


def test_an_overloaded_server_gets_no_single_deletions(tmp_path: Path, s3: S3Server) -> None:
    with s3.proxy.responding({BULK_DELETION: (503, "SlowDown")}):
        _, output, left = check(tmp_path, s3)
    assert "SlowDown" in output and left, output
