import pytest

from nodes import Leveret


@pytest.fixture(scope="session")
def node(tmp_path_factory):
    """A node with default settings that all tests share. Tests use names of their own."""
    with Leveret(tmp_path_factory.mktemp("node")).start() as started:
        yield started
