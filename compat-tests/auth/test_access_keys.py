"""Access keys of users who may log in only from localhost."""

import pytest

from brokers import Leveret, chain
from processes import free_port


class WithQueueListener(Leveret):
    def serve_command(self):
        return self.command("--prometheus", f"127.0.0.1:{self.metrics_port}")


@pytest.mark.parametrize(
    ("settings", "reported"),
    [
        ({}, ["guest"]),
        (chain("internal_loopback"), ["app", "guest"]),
        ({"loopback_users.guest": "false"}, []),
        ({"leveret.http.tcp.ip": "127.0.0.1"}, []),
    ],
    ids=["default", "internal_loopback", "no loopback user", "local listener"],
)
def test_doctor_reports_a_key_that_lets_other_hosts_act_as_a_local_user(tmp_path, settings, reported):
    with WithQueueListener(tmp_path, {"leveret.http.tcp.port": free_port()} | settings).start() as node:

        def findings():
            return [one for one in node.api("GET", "leveret/doctor")["findings"] if one["kind"] == "authentication"]

        node.add_user("app", "password")
        assert findings() == []
        ids = {user: node.api("POST", "leveret/keys", {"user": user})["id"] for user in ["app", "guest"]}
        assert [user for one in findings() for user, key in ids.items() if key in one["what"]] == reported
