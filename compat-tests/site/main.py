"""A small production site: three storage nodes and an access node behind HAProxy, eleven applications, and an operator's calendar.

The site starts on the latest release. In the ordinary calendar, the operator upgrades it and restarts it, and it suffers some incidents.
It then runs through cycles of trickle, burst and silence, with a backup in each. The maintenance calendar has the tasks of a year.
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
from alerts import Alerts
from applications import KINDS, Application, run_client
from hosts import ACCESS_NODE, copy_binary, create_hosts, start_load_balancer
from pipeline import Pipeline
from processes import wait_for
from tools import LATEST_RELEASE
from verdict import WAIT_MAX, Cause, Verdict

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
    def __init__(self, directory, binary, release):
        *self.hosts, self.spare = create_hosts(directory)
        self.directory, self.applications, self.verdict = directory, [], Verdict(self.hosts)
        self.binary, self.release = copy_binary(binary, directory / "leveret"), copy_binary(release, directory / "release")
        self.alerts, self.is_level_held = Alerts(directory, self.hosts), False
        self.pipeline, self.upgraded_at = None, None

    def open(self, backlog):
        # The release has faults of its own, so the first disturbance lasts until it has been replaced.
        self.verdict.begin_disturbance("forming a cluster, and the upgrade", Cause.RELEASE_CHANGE)
        announce("forming a cluster of the latest release")
        procedures.form_cluster(self.hosts, self.release)
        start_load_balancer(self.directory, self.hosts)
        run_client("fill_backlog", 0, backlog, "via2")

        def start(number, kind):
            # Every host gets producers and consumers, and no application has both on one.
            return Application(kind, self.directory, f"via{number % 4 + 1}", f"via{(number + 1 + number // 4 % 3) % 4 + 1}")

        with concurrent.futures.ThreadPoolExecutor(3) as pool:
            self.applications = list(pool.map(start, itertools.count(), KINDS))
        self.pipeline = Pipeline(self.directory, self.hosts[0])
        self.applications.append(self.pipeline)

    @contextlib.contextmanager
    def load(self, is_burst=False):
        """Submits jobs to all applications, a trickle or a burst at a time."""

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
        wait_for(lambda: not self.complaint_of_doctor(self.hosts[0]), "doctor to approve the cluster", interval=1)
        wait_for(lambda: not self.alerts.is_paging(), "the critical alerts to end")
        self.verdict.end_disturbance()

    def complaint_of_doctor(self, host):
        status, output = host.attempt("leveret doctor")
        is_only_the_hold = self.is_level_held and output.count("next:") == 1 and "feature_level holds it" in output
        return None if status == 0 or is_only_the_hold else " ".join(output.split())

    def disturb(self, name, cause, event, *arguments):
        announce(name)
        self.verdict.begin_disturbance(name, cause)
        event(*arguments)
        self.end_disturbance()

    def pass_phase(self, name, event=None):
        announce(name)
        end = time.monotonic() + PHASE_SECONDS
        if event:
            event()
        for host in itertools.cycle(self.hosts):
            if complaint := self.complaint_of_doctor(host):
                self.verdict.fail(f"doctor on {host.name}: {complaint}")
            time.sleep(max(min(DOCTOR_INTERVAL, end - time.monotonic()), 0))
            if time.monotonic() >= end:
                return

    def follow_ordinary_calendar(self, minutes):
        self.open(BACKLOG - MISSED)
        with self.load():
            announce("upgrade")
            procedures.upgrade(self.hosts, self.binary)
            self.end_disturbance()
            self.upgraded_at = time.monotonic()
            self.disturb("rolling restart", Cause.TASK, procedures.restart_in_turn, self.hosts)
            missed = range(BACKLOG - MISSED, BACKLOG)
            self.disturb("reboot with a backlog", Cause.TASK, incidents.reboot, self.hosts[2], missed, self.alerts)
            self.disturb("hung disk", Cause.INCIDENT, incidents.hang_disk, self.hosts[1], self.hosts[0], self.alerts)
            self.disturb("swapped addresses", Cause.INCIDENT, incidents.swap_addresses, self.hosts, self.alerts)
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

    def follow_maintenance_calendar(self, _minutes):
        def roll_back_and_upgrade():
            procedures.roll_back(self.hosts, self.release)
            procedures.upgrade(self.hosts, self.binary)
            self.is_level_held = False

        def restore():
            procedures.restore_elsewhere(self.hosts[0], self.spare, self.release, BACKLOG)

        self.open(BACKLOG)
        with self.load():
            announce("upgrade that holds the feature level")
            procedures.begin_upgrade(self.hosts, self.binary)
            self.is_level_held = True
            self.end_disturbance()
            self.pass_phase("trickle, and a backup that the earlier release restores", restore)
        with self.load(is_burst=True):
            self.pass_phase("bursts")
        with self.load():
            self.disturb("rollback, and a second upgrade", Cause.RELEASE_CHANGE, roll_back_and_upgrade)
            self.upgraded_at = time.monotonic()
            self.disturb("join_cluster and reset", Cause.TASK, procedures.join_and_leave, self.spare, self.binary, self.hosts[0])
            self.disturb("an added and removed node", Cause.TASK, procedures.add_and_remove_node, self.spare, self.binary, self.hosts[0])
            self.disturb("two replaced disks", Cause.TASK, procedures.replace_disks, self.hosts[1:3])
            self.disturb("a new secret", Cause.TASK, procedures.change_secret, self.hosts)
            self.disturb("TLS between nodes", Cause.TASK, procedures.turn_on_tls, self.hosts)
            announce("renewed certificates")
            procedures.renew_certificates(self.hosts)

    def close(self):
        announce("consuming the backlog")
        with self.load():
            run_client("consume_backlog", BACKLOG, f"via{ACCESS_NODE}")
        last_jobs = [job for application in self.applications for job in application.jobs[-20:]]
        wait_for(lambda: all(job.done_at or job.sent_at + WAIT_MAX < time.monotonic() for job in last_jobs), "the last jobs")


CALENDARS = {"ordinary": Site.follow_ordinary_calendar, "maintenance": Site.follow_maintenance_calendar}


def main():
    parser = argparse.ArgumentParser("run.sh", description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--calendar", choices=CALENDARS, default="ordinary")
    parser.add_argument("--minutes", type=int, default=10, help="how long the ordinary calendar lasts; it has at least two cycles")
    parser.add_argument("--keep", action="store_true", help="keep the logs and data even if the test passes")
    arguments = parser.parse_args()
    release = next(Path(os.environ.get("COMPAT_RELEASED", "."), LATEST_RELEASE).glob("leveret*.zst"), None)
    if not release:
        parser.error(f"COMPAT_RELEASED must name a directory with {LATEST_RELEASE}/leveret.zst")
    directory = Path(tempfile.mkdtemp(prefix="site-"))
    directory.chmod(0o755)
    site = Site(directory, arguments.binary, release)
    try:
        CALENDARS[arguments.calendar](site, arguments.minutes)
        site.close()
    except AssertionError as error:
        site.verdict.fail(f"the calendar: {error}")
        # A message that only its queue counts as unacknowledged has been leased, but not sent.
        print(site.hosts[0].attempt("leveret ctl list_queues name messages messages_unacknowledged consumers")[1])
        print(site.hosts[0].attempt("leveret ctl list_channels name consumer_count prefetch_count messages_unacknowledged")[1])
    announce("results")
    for application in site.applications:
        site.verdict.check_application(application)
    if site.upgraded_at:
        site.verdict.check_pipeline(site.pipeline, site.upgraded_at)
    site.verdict.check_disturbances(site.applications, site.alerts.fired)
    site.verdict.check_logs()
    if site.verdict.problems or arguments.keep:
        print(f"The logs are in {directory}.")
    else:
        shutil.rmtree(directory, ignore_errors=True)
    print(f"The site has run for {(time.monotonic() - BEGAN) / 60:.0f} minutes, with {len(site.verdict.problems)} problems.")
    return int(bool(site.verdict.problems))


if __name__ == "__main__":
    sys.exit(main())
