"""The operator's procedures, with the commands of the manual."""

import shutil

import certificates
from hosts import SECRET
from processes import wait_for

AWAIT_SAFE_STOP = "leveret upgrade await_online_quorum_plus_one -t 3600"
TLS_PORTS = [15671, 25672]


def await_approval(host, what):
    wait_for(lambda: host.attempt("leveret doctor")[0] == 0, f"doctor to approve {what}", interval=1)


def form_cluster(hosts, binary):
    """docs/operations/clustering.md, docs/security/access-control.md and docs/security/access-keys.md"""
    *storage, access = hosts
    for group in (storage, [access]):
        for host in group:
            host.install(binary)
            host.start()
        for host in group:
            host.wait_until_ready()
    hosts[0].run("leveret ctl add_user shop shop-password")
    hosts[0].run("leveret ctl set_permissions shop .* .* .*")
    hosts[0].run("sh -c 'echo shop-secret | leveret keys import shop shop-key'")
    await_approval(hosts[0], "the new cluster")


def take_backup(host):
    """docs/operations/backup.md"""
    host.run("leveret backup all.backup")
    host.run("leveret restore all.backup --data-dir restored")
    host.run("rm -r all.backup restored")


def restore_elsewhere(host, spare, binary, backlog):
    """docs/operations/backup.md. The spare host starts from the backup with `binary`, and is emptied again."""
    host.run("leveret backup all.backup")
    shutil.move(host.home / "all.backup", spare.home)
    spare.install(binary)
    spare.run(f"leveret restore all.backup --data-dir {spare.data}")
    spare.start()
    spare.wait_until_ready()
    queues = spare.run("leveret ctl list_queues name messages")
    assert f"archive\t{backlog}" in queues, queues
    spare.stop()
    spare.run(f"rm -r all.backup {spare.data}")


def restart_in_turn(hosts, change=lambda host: None):
    """docs/operations/clustering.md, "Restarting nodes" """
    for host in hosts:
        host.run(AWAIT_SAFE_STOP)
        host.stop()
        change(host)
        host.start()
        host.wait_until_ready()


def switch_release(hosts, binary, feature_level):
    def change(host):
        host.install(binary)
        host.configure({"leveret.cluster.feature_level": feature_level})

    restart_in_turn(hosts, change)


def begin_upgrade(hosts, binary):
    """docs/operations/upgrades.md, steps 2 to 4"""
    hosts[0].run(f"{binary} config check {hosts[0].configuration}")
    await_approval(hosts[0], "the cluster before the upgrade")
    take_backup(hosts[0])
    switch_release(hosts, binary, "hold")


def upgrade(hosts, binary):
    """docs/operations/upgrades.md"""
    begin_upgrade(hosts, binary)
    hosts[0].run("leveret ctl enable_feature_flag all")
    assert "disabled" not in hosts[0].run("leveret ctl list_feature_flags")


def roll_back(hosts, release):
    """docs/operations/upgrades.md, "Rolling back" """
    assert "disabled" in hosts[0].run("leveret ctl list_feature_flags"), "the feature level has risen"
    switch_release(hosts, release, None)
    await_approval(hosts[0], "the cluster on the earlier release")


def join_and_leave(spare, binary, member):
    """docs/operations/clustering.md, with RabbitMQ's commands on a host that has only the cookie"""
    (spare.home / ".erlang.cookie").write_text(SECRET)
    spare.install(binary)
    spare.start()
    spare.wait_until_ready()
    for command in ["stop_app", "reset", f"join_cluster rabbit@{member.name}", "start_app"]:
        spare.run(f"leveret ctl {command}")
    assert f"rabbit@{spare.name}" in member.run("leveret ctl cluster_status")
    spare.wait_until_ready()
    for command in [AWAIT_SAFE_STOP, "leveret ctl stop_app", "leveret ctl reset"]:
        spare.run(command)
    spare.stop()


def add_and_remove_node(spare, binary, member):
    """docs/operations/clustering.md, "Adding a node" and "Removing a node" """

    def is_listed():
        return f"rabbit@{spare.name}" in member.run("leveret cluster status").partition("Broker sets")[0]

    shutil.rmtree(spare.data)
    spare.install(binary)
    spare.configure({"leveret.cluster.secret": SECRET, "leveret.cluster.join": f"{member.name}:25672"})
    spare.start()
    spare.wait_until_ready()
    wait_for(is_listed, f"the cluster to list {spare.name}", interval=1)
    member.run(f"leveret cluster forget rabbit@{spare.name}")
    wait_for(lambda: not is_listed(), f"{spare.name} to leave", interval=1)
    # The node exits with 1 if it learns of its removal before the signal arrives.
    spare.stop(statuses=(0, 1))
    shutil.rmtree(spare.data)


def replace_disks(hosts):
    """docs/operations/clustering.md, "Replacing a disk" """
    restart_in_turn(hosts, lambda host: shutil.rmtree(host.data))


def change_secret(hosts):
    """docs/security/cluster-secret.md"""
    new = "a new secret for tests only"
    for own, accepted in [(SECRET, new), (new, SECRET), (new, None)]:
        changes = {"leveret.cluster.secret": own, "leveret.cluster.accepted_secret": accepted}
        restart_in_turn(hosts, lambda host, changes=changes: host.configure(changes))
        assert ("unfinished" in hosts[0].attempt("leveret doctor")[1]) == bool(accepted)


def turn_on_tls(hosts):
    """docs/security/tls.md, "Between nodes" and "HTTP listeners" """
    for host in hosts:
        certificates.issue(host, 1)
    for mode in ["accept", None]:

        def change(host, mode=mode):
            files = certificates.settings(host, "leveret.cluster.tls") | certificates.settings(host, "management.ssl")
            host.configure(files | {"leveret.cluster.tls.mode": mode})

        restart_in_turn(hosts, change)
        assert ("unfinished" in hosts[0].attempt("leveret doctor")[1]) == bool(mode)


def renew_certificates(hosts):
    """docs/security/tls.md, "Renewing certificates". It needs no command."""
    for host in hosts:
        certificates.issue(host, 2)
    listeners = [(host, port) for host in hosts for port in TLS_PORTS]
    wait_for(lambda: all(certificates.presented_serial(*one) == 2 for one in listeners), "the renewed certificates", 60, interval=1)
