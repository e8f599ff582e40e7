"""Leveret's verdicts on the logins in `verdicts.py`."""

import contextlib
import functools

import pytest

from brokers import Leveret
from verdicts import TABLES, prepare, verdict_of

CASES = [pytest.param(name, login, id=f"{name}: {login.name}") for name, table in TABLES.items() for login in table.logins]


@pytest.fixture(scope="module")
def node_for(tmp_path_factory, servers):
    with contextlib.ExitStack() as stack:

        @functools.cache
        def start(name):
            table = TABLES[name]
            node = stack.enter_context(Leveret(tmp_path_factory.mktemp(name), table.settings(servers), table.advanced).start())
            prepare(node)
            return node

        yield start


@pytest.mark.parametrize(("table", "login"), CASES)
def test_login_gets_its_verdict(node_for, servers, table, login):
    node = node_for(table)
    assert verdict_of(node, servers, login) == login.verdict, node.log()[-1000:]
