"""The default inter-node listener, and nodes whose secrets or TLS settings differ."""

import contextlib
import socket
import subprocess

from nodes import Leveret, cluster
from processes import free_port, wait_for

TLS_FILES = {"cacertfile": "ca.crt", "certfile": "node.crt", "keyfile": "node.key"}


def is_listening(port):
    with contextlib.suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


def restart(node, settings):
    node.stop()
    node.config.write_text("".join(f"{key} = {value}\n" for key, value in (node.settings | settings).items()))
    return node.launch(node.serve_command(), "", node.environment)


def await_finding(node, text):
    wait_for(lambda: text in node.cli("doctor")[1], f"the finding `{text}`", interval=0.5)


def test_cookie_opens_the_inter_node_port_unless_it_is_in_use(tmp_path):
    port = free_port()
    node = Leveret(tmp_path, {"listeners.tcp.other": free_port()})
    node.environment |= {"HOME": str(tmp_path), "RABBITMQ_DIST_PORT": str(port)}
    with node.start():
        assert not is_listening(port)
        assert node.cli("keys", "create", "guest")[0] == 0
    (tmp_path / ".erlang.cookie").write_text("a cookie")
    with node.start():
        assert is_listening(port)
    with socket.create_server(("127.0.0.1", port)), node.start():
        assert "no other node can join this one" in node.log()
    (tmp_path / ".erlang.cookie").unlink()
    with node.start():
        assert not is_listening(port)
        assert "access keys" not in node.log()


def test_doctor_names_the_cause_of_a_mismatch_and_reports_an_unfinished_change(tmp_path):
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90"
    script = f"""
        {request} -subj /CN=CA -keyout ca.key -out ca.crt -addext keyUsage=critical,keyCertSign
        {request} -subj /CN=node -keyout node.key -out node.crt -CA ca.crt -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 \\
            -addext basicConstraints=CA:FALSE
    """
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True, capture_output=True)
    tls = {f"leveret.cluster.tls.{key}": tmp_path / name for key, name in TLS_FILES.items()}
    with cluster(tmp_path, 3) as (first, _, third):
        restart(third, tls)
        await_finding(first, "only one of the two nodes has the keys leveret.cluster.tls")
        wait_for(lambda: "the peer uses another kind of TLS" in third.log(), "the cause in the log")
        restart(third, {"leveret.cluster.secret": "another"})
        await_finding(first, "the two nodes have different secrets")
        status, output = first.cli("upgrade", "await_online_quorum_plus_one", "-t", "10")
        assert status == 69 and "Waiting, because node2@localhost is unreachable" in output, output
        restart(third, tls | {"leveret.cluster.tls.mode": "accept", "leveret.cluster.accepted_secret": "another"})
        assert first.cli("upgrade", "await_online_quorum_plus_one", "-t", "100")[0] == 0
        await_finding(first, "a change of the cluster's secret is unfinished")
        await_finding(first, "the change of TLS between nodes is unfinished")


def test_join_cluster_may_be_repeated_and_reset_keeps_the_quorum(tmp_path):
    with cluster(tmp_path, 2) as (first, second):
        assert second.cli("ctl", "stop_app")[0] == 0
        status, output = second.cli("ctl", "reset")
        assert status != 0 and "no quorum without this one" in output, output
        assert second.cli("ctl", "join_cluster", first.settings["leveret.cluster.listener"])[0] == 0
        assert second.cli("ctl", "start_app")[0] == 0
        await_finding(first, "No problems found. Reachable nodes: 2")
