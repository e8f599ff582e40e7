"""The package from `cargo deb` under systemd, with the commands of the manual."""

import json
import time

from client import PASSWORD, USER, Client

CONFIGURATION = "/etc/rabbitmq/rabbitmq.conf"
CLUSTER = f"""
cluster_formation.peer_discovery_backend = classic_config
cluster_formation.classic_config.nodes.1 = rabbit@host1
cluster_formation.classic_config.nodes.2 = rabbit@host2
cluster_formation.classic_config.nodes.3 = rabbit@host3
leveret.cluster.secret = a-long-random-string
default_user = {USER}
default_pass = {PASSWORD}
"""


def install(host, release="new"):
    host.run(f"dpkg -i /mnt/{release}.deb")
    host.until("leveret check --ready")


def await_cluster(hosts):
    for host in hosts:
        host.until("leveret check --ready && rabbitmqctl await_online_nodes 3 --timeout 5")


def has_level_9(host):
    return host.attempt("rabbitmqctl list_feature_flags | grep 'leveret_level_9.enabled'")[0] == 0


def test_a_cluster_is_upgraded_rolled_back_and_given_a_new_disk(hosts):
    hosts = hosts(3)
    for host in hosts:
        host.write(CONFIGURATION, CLUSTER)
        host.run("dpkg --unpack /mnt/old.deb && (dpkg --configure leveret >/dev/null 2>&1 &)")
    await_cluster(hosts)
    client = Client([(host.address, 5672) for host in hosts])
    for release in "new", "old", "new":
        for host in hosts:
            host.run("leveret upgrade await_online_quorum_plus_one -t 120 && systemctl stop leveret")
            install(host, release)
            client.await_confirms()
        assert not has_level_9(hosts[0])
    hosts[0].run("leveret ctl enable_feature_flag all")
    assert has_level_9(hosts[0])
    hosts[1].run("leveret upgrade await_online_quorum_plus_one -t 120")
    hosts[1].run("systemctl stop leveret && rm -rf /var/lib/leveret && systemctl start leveret")
    await_cluster(hosts)
    hosts[0].until("leveret doctor")
    client.check()


def test_hosts_that_started_alone_form_a_cluster_when_each_is_configured_in_turn(hosts):
    hosts = hosts(3)
    for host in hosts:
        install(host)
    for host in hosts:
        host.write(CONFIGURATION, CLUSTER)
        host.run("systemctl restart leveret")
    await_cluster(hosts)
    assert hosts[0].run("rabbitmqctl --silent list_users").split() == [USER, "[administrator]"]


def test_a_node_takes_a_data_disk_and_a_log_file_and_survives_reloads(hosts):
    [host] = hosts(1)
    install(host)
    host.write(CONFIGURATION, "leveret.data_dir = /disk/leveret\nlog.file = /var/log/rabbitmq/leveret.log\nlog.console = true\n")
    host.write("/etc/systemd/system/leveret.service.d/watchdog.conf", "[Service]\nWatchdogSec=8\n")
    host.run("install -d -o leveret -g leveret /disk/leveret && systemctl daemon-reload && systemctl restart leveret")
    host.run("leveret publish orders kept && test -d /disk/leveret/sets && test -s /var/log/rabbitmq/leveret.log")
    process = host.run("systemctl show -P MainPID leveret")
    for _ in range(12):
        host.run("systemctl reload leveret")
        time.sleep(1)
    host.write(CONFIGURATION, "heartbeat = often\n")
    host.run("systemctl reload leveret")
    host.until("journalctl --unit leveret --priority err | grep 'failed to reload'")
    assert host.run("systemctl show -P MainPID leveret") == process
    lines = host.run("journalctl --output json --unit leveret --grep 'Server startup complete'").splitlines()
    assert {json.loads(line)["PRIORITY"] for line in lines} == {"6"}


def test_the_package_replaces_rabbitmq_only_on_the_operators_decision_and_survives_its_purge(hosts):
    [host] = hosts(1)
    host.run("DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends --no-download rabbitmq-server")
    host.run("systemctl start rabbitmq-server && rabbitmqctl add_vhost shop")
    host.run("apt-get install --yes /mnt/new.deb")
    host.until("systemctl is-failed leveret")
    host.run("journalctl --unit leveret --priority err | grep /var/lib/rabbitmq/mnesia.*leveret.migrate")
    host.write(CONFIGURATION, "leveret.ignore_rabbitmq_data = true\n")
    host.run("systemctl start leveret && leveret publish orders kept")
    host.run("apt-get purge --yes rabbitmq-server && systemctl restart leveret")
    assert host.run("leveret get orders") == "kept"


def test_a_data_directory_that_the_old_package_ignored_does_not_hide_the_data(hosts):
    [host] = hosts(1)
    host.write(CONFIGURATION, "leveret.data_dir = /disk/leveret\n")
    install(host, "old")
    host.run("leveret publish orders kept && install -d -o leveret -g leveret /disk/leveret && dpkg -i /mnt/new.deb")
    host.until("journalctl --unit leveret --priority err | grep '/var/lib/leveret has a node'")
    host.run("mv /var/lib/leveret/* /disk/leveret && systemctl start leveret")
    assert host.run("leveret get orders") == "kept"
