"""The operator's procedures, with the commands of the manual."""

from processes import wait_for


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
    wait_for(lambda: hosts[0].attempt("leveret doctor")[0] == 0, "doctor to approve the new cluster", interval=1)


def take_backup(host):
    """docs/operations/backup.md"""
    host.run("leveret backup all.backup")
    host.run("leveret restore all.backup --data-dir restored")
    host.run("rm -r all.backup restored")


def restart_in_turn(hosts, binary):
    """docs/operations/upgrades.md, step 4"""
    for host in hosts:
        host.stop()
        host.install(binary)
        host.start()
        host.wait_until_ready()


def upgrade(hosts, binary):
    """docs/operations/upgrades.md"""
    hosts[0].run(f"{binary} config check {hosts[0].configuration}")
    take_backup(hosts[0])
    restart_in_turn(hosts, binary)
    wait_for(lambda: "disabled" not in hosts[0].run("leveret ctl list_feature_flags"), "the feature level to rise", interval=2)
