"""A small production site: three storage nodes and an access node behind HAProxy, ten applications, and an operator's calendar.

The site starts on the latest release. The operator upgrades it and restarts it, and it suffers some incidents. It then runs through
cycles of trickle, burst and silence, with a backup in each.
"""

import argparse
import concurrent.futures
import contextlib
import itertools
import os
import shutil
import sys
import tempfile
import threading
import time
from pathlib import Path

import incidents
import procedures
from applications import KINDS, Application, run_client
from hosts import ACCESS_NODE, copy_binary, create_hosts, start_load_balancer
from processes import wait_for
from tools import LATEST_RELEASE
from verdict import WAIT_MAX, Verdict

# The second figure is the part of the backlog that a rebooting node misses.
BACKLOG, MISSED = 100_000, 30_000
# The broker's periodic tasks for these features run at least once a minute.
PHASE_SECONDS = 65
TRICKLE_INTERVAL, BURST_INTERVAL, DOCTOR_INTERVAL = 0.5, 22, 13
# Two cycles are needed to see whether the resources return to their level.
CYCLES_MIN = 2
BEGAN = time.monotonic()


def announce(text):
    print(f"{time.strftime('%T')} {text}")


class Site:
    def __init__(self, directory, binary):
        self.directory, self.hosts, self.applications = directory, create_hosts(directory), []
        self.binary, self.verdict = copy_binary(binary, directory / "leveret"), Verdict(self.hosts)

    def open(self, release):
        procedures.form_cluster(self.hosts, copy_binary(release, self.directory / "release"))
        start_load_balancer(self.directory, self.hosts)
        run_client("fill_backlog", 0, BACKLOG - MISSED, "via2")

        def start(number, kind):
            # Every host gets producers and consumers, and no application has both on one.
            return Application(kind, self.directory, f"via{number % 4 + 1}", f"via{(number + 1 + number // 4 % 3) % 4 + 1}")

        with concurrent.futures.ThreadPoolExecutor(3) as pool:
            self.applications = list(pool.map(start, itertools.count(), KINDS))

    @contextlib.contextmanager
    def load(self, is_burst=False):
        """Submits jobs to all applications, one or a burst at a time."""

        def submit():
            while True:
                for application in self.applications:
                    application.submit(is_burst)
                if has_ended.wait(BURST_INTERVAL if is_burst else TRICKLE_INTERVAL):
                    return

        has_ended, thread = threading.Event(), threading.Thread(target=submit, daemon=True)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()

    def end_disturbance(self):
        """Waits until every application has done all its jobs of the last seconds, and the cluster is healthy again."""

        def has_recovered(application):
            now = time.monotonic()
            recent = [job for job in application.jobs if now - 2 * WAIT_MAX < job.sent_at < now - WAIT_MAX / 2]
            return recent and all(job.done_at for job in recent)

        since = time.monotonic()
        wait_for(lambda: time.monotonic() > since + WAIT_MAX, "clients to notice the last restart")
        for application in self.applications:
            wait_for(lambda one=application: has_recovered(one), f"{application.kind.name} to work again")
        wait_for(lambda: self.hosts[0].attempt("leveret doctor")[0] == 0, "doctor to approve the cluster", interval=1)
        self.verdict.end_disturbance()

    def pass_phase(self, name, event=None):
        announce(name)
        end = time.monotonic() + PHASE_SECONDS
        if event:
            event()
        for host in itertools.cycle(self.hosts):
            self.verdict.check_doctor(host)
            time.sleep(max(min(DOCTOR_INTERVAL, end - time.monotonic()), 0))
            if time.monotonic() >= end:
                return

    def follow_calendar(self, release, minutes):
        # The release has faults of its own, so the first disturbance lasts until it has been replaced.
        self.verdict.begin_disturbance()
        announce("forming a cluster of the latest release")
        self.open(release)
        with self.load():
            announce("upgrade")
            procedures.upgrade(self.hosts, self.binary)
            self.end_disturbance()
            for name, event in {
                "rolling restart": lambda: procedures.restart_in_turn(self.hosts, self.binary),
                "reboot with a backlog": lambda: incidents.reboot(self.hosts[2], range(BACKLOG - MISSED, BACKLOG)),
                "hung disk": lambda: incidents.hang_disk(self.hosts[1], self.hosts[0]),
                "swapped addresses": lambda: incidents.swap_addresses(self.hosts),
            }.items():
                announce(name)
                self.verdict.begin_disturbance()
                event()
                self.end_disturbance()
        for cycle in itertools.count():
            if cycle >= CYCLES_MIN and time.monotonic() + 1.5 * PHASE_SECONDS > BEGAN + 60 * minutes:
                break
            host = self.hosts[cycle % len(self.hosts)]
            with self.load():
                self.pass_phase(f"trickle, and a backup on {host.name}", lambda host=host: procedures.take_backup(host))
            with self.load(is_burst=True):
                self.pass_phase("bursts")
            self.pass_phase("silence")
            self.verdict.check_resources()
        announce("consuming the backlog")
        with self.load():
            run_client("consume_backlog", BACKLOG, f"via{ACCESS_NODE}")
        last_jobs = [job for application in self.applications for job in application.jobs[-20:]]
        wait_for(lambda: all(job.done_at or job.sent_at + WAIT_MAX < time.monotonic() for job in last_jobs), "the last jobs")


def main():
    parser = argparse.ArgumentParser("run.sh", description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--minutes", type=int, default=10, help="how long the site runs; it needs at least 10")
    parser.add_argument("--keep", action="store_true", help="keep the logs and data even if the test passes")
    arguments = parser.parse_args()
    release = next(Path(os.environ.get("COMPAT_RELEASED", "."), LATEST_RELEASE).glob("leveret*.zst"), None)
    if not release:
        parser.error(f"COMPAT_RELEASED must name a directory with {LATEST_RELEASE}/leveret.zst")
    directory = Path(tempfile.mkdtemp(prefix="site-"))
    directory.chmod(0o755)
    site = Site(directory, arguments.binary)
    try:
        site.follow_calendar(release, arguments.minutes)
    except AssertionError as error:
        site.verdict.fail(f"the calendar: {error}")
        print(site.hosts[0].attempt("leveret ctl list_queues name messages consumers")[1])
    announce("results")
    for application in site.applications:
        site.verdict.check_application(application)
    site.verdict.check_logs()
    if site.verdict.problems or arguments.keep:
        print(f"The logs are in {directory}.")
    else:
        shutil.rmtree(directory, ignore_errors=True)
    print(f"The site has run for {(time.monotonic() - BEGAN) / 60:.0f} minutes, with {len(site.verdict.problems)} problems.")
    return int(bool(site.verdict.problems))


if __name__ == "__main__":
    sys.exit(main())
