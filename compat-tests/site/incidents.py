"""What happens to the site's hosts without an operator. The cluster must recover by itself."""

import time

from applications import run_client
from hosts import publish_names
from processes import wait_for
from verdict import WAIT_MAX

# The seconds for which the names of two hosts lead to their former addresses.
OUTDATED_NAMES_SECONDS = 5


def reboot(host, missed):
    """The host loses power, and the backlog grows by the messages with the numbers in `missed` until it returns."""
    host.kill()
    run_client("fill_backlog", missed.start, missed.stop, "via1")
    host.start()
    host.wait_until_ready()


def hang_disk(host, healthy):
    host.hang_marker.touch()
    wait_for(lambda: "stalled" in healthy.attempt("leveret doctor")[1], f"doctor to report the disk of {host.name}", interval=1)
    assert healthy.attempt("leveret queues check_if_node_is_quorum_critical")[0] == 69, f"{healthy.name} may stop beside a hung disk"
    began = time.monotonic()
    run_client("use_temporary_queues", 20, healthy.name)
    assert time.monotonic() < began + WAIT_MAX, f"the hung disk has delayed the declarations on {healthy.name}"
    host.hang_marker.unlink()
    host.wait_until_ready()


def swap_addresses(hosts):
    """Two hosts are recreated with each other's addresses, and the name service is late."""
    pair = hosts[1:3]
    for host, address in [(pair[0], pair[1].address), (pair[1], pair[0].address)]:
        host.kill()
        host.change_address(address)
    for host in pair:
        host.start()
    time.sleep(OUTDATED_NAMES_SECONDS)
    publish_names(hosts)
    for host in pair:
        host.wait_until_ready()
