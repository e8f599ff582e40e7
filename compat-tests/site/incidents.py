"""What happens to the site's hosts without an operator. Each incident lasts until its alert fires, and the cluster must then recover."""

import time

from applications import run_client
from hosts import publish_names
from processes import wait_for
from verdict import WAIT_MAX


def reboot(host, missed, alerts):
    """The host loses power, and the backlog grows by the messages with the numbers in `missed` until it returns."""
    host.kill()
    run_client("fill_backlog", missed.start, missed.stop, "via1")
    alerts.wait_for("LeveretNodeUnreachable")
    host.start()
    host.wait_until_ready()


def hang_disk(host, healthy, alerts):
    host.hang_marker.touch()
    wait_for(lambda: "stalled" in healthy.attempt("leveret doctor")[1], f"doctor to report the disk of {host.name}", interval=1)
    assert healthy.attempt("leveret queues check_if_node_is_quorum_critical")[0] == 69, f"{healthy.name} may stop beside a hung disk"
    began = time.monotonic()
    run_client("use_temporary_queues", 20, healthy.name)
    assert time.monotonic() < began + WAIT_MAX, f"the hung disk has delayed the declarations on {healthy.name}"
    alerts.wait_for("LeveretDiskStalled")
    host.hang_marker.unlink()
    host.wait_until_ready()


def swap_addresses(hosts, alerts):
    """Two hosts are recreated with each other's addresses, and the name service is late."""
    pair = hosts[1:3]
    for host, address in [(pair[0], pair[1].address), (pair[1], pair[0].address)]:
        host.kill()
        host.change_address(address)
    for host in pair:
        host.start()
    alerts.wait_for("LeveretNoMajority")
    publish_names(hosts)
    for host in pair:
        host.wait_until_ready()
