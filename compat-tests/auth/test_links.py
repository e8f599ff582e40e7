"""Verification of the other broker by shovels and migrations. Federation links open their connections in the same way."""

import pytest

from brokers import Leveret
from certificates import Authority
from processes import free_port, wait_for


@pytest.fixture(scope="module")
def remote(tmp_path_factory, authority):
    """A broker whose certificate is from `authority`."""
    settings = {"ssl_options.certfile": authority.server_certificate, "ssl_options.keyfile": authority.server_key}
    with Leveret(tmp_path_factory.mktemp("remote"), settings | {"listeners.ssl.default": f"127.0.0.1:{free_port()}"}).start() as node:
        yield node


@pytest.fixture
def uri(remote):
    return f"amqps://guest:guest@{remote.settings['listeners.ssl.default']}"


def check_shovels(node, uri, expected):
    """`expected` maps a URI's query to `running`, or to a part of the error."""
    for number, (query, state) in enumerate(expected.items()):
        value = {"src-uri": "amqp://", "src-queue": "from", "dest-uri": f"{uri}?{query}", "dest-queue": "to"}
        node.api("PUT", f"parameters/shovel/%2F/{number}", {"value": value})

        def has_state(name=str(number), state=state):
            return any(row["name"] == name and state in (row.get("reason") or row["state"]) for row in node.api("GET", "shovels"))

        wait_for(has_state, f"the shovel with '{query}' to report '{state}'")


def test_link_verifies_the_certificate_unless_its_uri_says_verify_none(start, uri, authority, tmp_path):
    expected = {
        "": "not trusted",
        f"cacertfile={Authority(tmp_path).file}": "the named CA did not sign it",
        f"cacertfile={tmp_path}/absent.pem": "absent.pem",
        f"cacertfile={authority.file}&server_name_indication=other": "not valid for the host name",
        f"cacertfile={authority.file}": "running",
        "verify=verify_none": "running",
    }
    check_shovels(start({}), uri, expected)


def test_options_in_advanced_config_apply_unless_the_uri_overrides_them(uri, authority, tmp_path):
    advanced = f'[{{amqp_client, [{{ssl_options, [{{cacertfile, "{authority.file}"}}, {{verify, verify_peer}}]}}]}}].'
    with Leveret(tmp_path / "node", {}, advanced).start() as node:
        check_shovels(node, uri, {"": "running", f"cacertfile={Authority(tmp_path).file}": "the named CA did not sign it"})


def test_node_can_turn_verification_off_for_links_that_do_not_ask_for_it(start, uri):
    check_shovels(start({"amqp_client.ssl_options.verify": "verify_none"}), uri, {"": "running", "verify=verify_peer": "not trusted"})


def test_migration_verifies_its_amqp_address_with_cacertfile(start, remote, uri, authority):
    node = start({})
    command = ["migrate", "--dry-run", "--from", f"http://guest:guest@127.0.0.1:{remote.management_port}", "--amqp", uri]
    assert "not trusted" in node.cli(*command)[1]
    status, output = node.cli(*command, "--cacertfile", authority.file)
    assert status == 0, output
