"""Gives the tables in `verdicts.py` to RabbitMQ. With `pytest -s`, the test prints both verdicts as a Markdown table."""

import pytest

from brokers import RabbitMQ
from verdicts import TABLES, prepare, verdict_of


@pytest.mark.parametrize("name", TABLES)
def test_rabbitmq_agrees_except_for_the_known_differences(tmp_path, servers, name):
    table = TABLES[name]
    with RabbitMQ(tmp_path, table.settings(servers), table.advanced).start() as node:
        prepare(node)
        observed = {login.name: verdict_of(node, servers, login) for login in table.logins}
    print()
    for login in table.logins:
        print(f"| {name} | {login.name} | {login.verdict} | {observed[login.name]} | {login.rabbitmq[1] if login.rabbitmq else ''} |")
    assert observed == {login.name: login.rabbitmq[0] if login.rabbitmq else login.verdict for login in table.logins}
