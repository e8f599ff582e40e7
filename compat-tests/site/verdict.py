"""Decides whether the applications and the nodes have behaved.

While nodes stop or fail, a job may fail, wait or run twice, and the nodes may warn. A confirmed job of a reliable application must be
done all the same. At any other time, nothing of this may happen.
A routine task pages nobody, and pauses an application only for a reconnect.
The pipeline's results are stored once and in order, whatever happens.
"""

import collections
import contextlib
import enum
import itertools
import os
import re
import time
from dataclasses import dataclass
from pathlib import Path

from pipeline import STOP_WARNING, Pipeline

# Seconds from the submission of a job to its result. Some jobs have a delay of two seconds.
WAIT_MAX, BURST_WAIT_MAX = 10, 45
# Seconds without any result. rstream needs ten to notice each failed attempt to reconnect, and the nodes restart in quick succession.
PAUSE_MAX = 45
MIB = 1 << 20
# What a node may keep beyond its first level: a share of that, and an amount. A broker set frees its log in whole segments.
SLACK = {"memory": (0.25, 32 * MIB), "disk": (0.1, 192 * MIB), "descriptors": (0.1, 16)}
SETTLING_MAX = 30
COMPLAINT = re.compile(r"\[(warning|error|critical)\]|panicked|repair|completing an interrupted")
EXAMPLES_MAX = 3


class Cause(enum.Enum):
    TASK = enum.auto()
    # A task during which the latest release serves clients. That release has faults of its own.
    RELEASE_CHANGE = enum.auto()
    INCIDENT = enum.auto()


@dataclass
class Disturbance:
    name: str
    cause: Cause
    start: float
    # The length of each node's log at the start and at the end.
    log_offsets: dict
    end: float = float("inf")


def resources(host):
    process = Path("/proc", str(host.process.pid))
    disk = 0
    for path in host.data.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            disk += path.stat().st_blocks * 512
    memory = int(re.search(r"RssAnon:\s+(\d+)", (process / "status").read_text())[1]) << 10
    return {"memory": memory, "disk": disk, "descriptors": len(os.listdir(process / "fd"))}


def exceeded(first, now):
    return [name for name, (share, amount) in SLACK.items() if now[name] > first[name] * (1 + share) + amount]


def longest_pause(application, disturbance):
    results = [at for job in application.jobs for at in job.done_at if disturbance.start < at < disturbance.end]
    start = max([disturbance.start, *(job.sent_at for job in application.jobs[:1])])
    times = [start, *sorted(results), min(disturbance.end, time.monotonic())]
    return max(later - earlier for earlier, later in itertools.pairwise(times))


class Verdict:
    def __init__(self, hosts):
        self.hosts, self.disturbances, self.problems, self.levels = hosts, [], [], {}

    def begin_disturbance(self, name, cause):
        offsets = {host: [host.log.stat().st_size if host.log.exists() else 0, None] for host in self.hosts}
        self.disturbances.append(Disturbance(name, cause, time.monotonic(), offsets))

    def end_disturbance(self):
        disturbance = self.disturbances[-1]
        disturbance.end = time.monotonic()
        for host, offsets in disturbance.log_offsets.items():
            offsets[1] = host.log.stat().st_size

    def is_disturbed(self, start, end):
        return any(one.start <= end and start <= one.end for one in self.disturbances)

    def fail(self, problem):
        self.problems.append(problem)
        print(f"FAILED {problem}")

    def report(self, subject, problem, examples):
        if examples:
            self.fail(f"{subject}: {len(examples)} {problem}, such as {', '.join(map(str, examples[:EXAMPLES_MAX]))}")

    def check_disturbances(self, applications, fired):
        for one in self.disturbances:
            pause, name = max(((longest_pause(each, one), each.kind.name) for each in applications), default=(0, "no application"))
            alerts = sorted({alert for at, alert, _ in fired if one.start <= at <= one.end})
            print(f"    {one.name}: longest pause {pause:.1f} s ({name}); alerts: {', '.join(alerts) or 'none'}")
            if one.cause == Cause.TASK and pause > PAUSE_MAX:
                self.fail(f"{one.name}: {name} has paused for {pause:.0f} s")
        incidents = [one for one in self.disturbances if one.cause == Cause.INCIDENT]
        critical = [(at, alert) for at, alert, severity in fired if severity == "critical"]
        pages = {alert for at, alert in critical if not any(one.start <= at <= one.end for one in incidents)}
        self.report("Prometheus", "critical alerts without an incident", sorted(pages))

    def check_resources(self):
        """Compares each node with the first time of this call. Call it after a silence."""
        for host in self.hosts:
            now = resources(host)
            first = self.levels.setdefault(host, now)
            # A node needs more memory while it cleans a segment of its log.
            deadline = time.monotonic() + SETTLING_MAX
            while exceeded(first, now) and time.monotonic() < deadline:
                time.sleep(1)
                now = resources(host)
            memory, disk = now["memory"] // MIB, now["disk"] // MIB
            print(f"    {host.name}: {memory} MiB of memory, {disk} MiB on disk, {now['descriptors']} descriptors")
            for name in exceeded(first, now):
                self.fail(f"{host.name} has not returned to its level of {name}: {first[name]} at first, and {now[name]} now")

    def check_logs(self):
        for host in self.hosts:
            log = bytearray(host.log.read_bytes())
            panics = [line for line in log.decode(errors="replace").splitlines() if "panicked" in line]
            for disturbance in reversed(self.disturbances):
                del log[slice(*disturbance.log_offsets[host])]
            lines = itertools.filterfalse(STOP_WARNING.search, log.decode(errors="replace").splitlines())
            self.report(host.name, "complaints in the log", panics or list(filter(COMPLAINT.search, lines)))

    def check_application(self, application):
        name, faults, waits = application.kind.name, {"lost": [], "failed": [], "late": [], "repeated": []}, {False: [0], True: [0]}
        for number, job in enumerate(application.jobs):
            wait_max = BURST_WAIT_MAX if job.is_in_burst else WAIT_MAX
            if self.is_disturbed(job.sent_at, min([job.sent_at + wait_max, *job.done_at])):
                faults["lost"] += [number] * (application.kind.is_reliable and job.is_confirmed and not job.done_at)
                continue
            if job.failure or not job.done_at:
                faults["failed"].append(f"{number} ({job.failure or 'no result'})")
                continue
            wait = job.done_at[0] - job.sent_at
            waits[job.is_in_burst].append(wait)
            faults["late"] += [f"{number} ({wait:.1f} s)"] * (wait > wait_max)
            faults["repeated"] += [number] * any(not self.is_disturbed(at, at) for at in job.done_at[1:])
        done = sum(bool(job.done_at) for job in application.jobs)
        longest = f"longest wait {max(waits[False]):.1f} s, in a burst {max(waits[True]):.1f} s"
        print(f"    {name}: {done} of {len(application.jobs)} jobs done; {longest}")
        for fault, jobs in faults.items():
            self.report(name, f"jobs {fault}", jobs)
        exits = [at for program in application.programs for at in program.exits if not self.is_disturbed(at, at)]
        self.report(name, "exits without a cause", [f"{time.monotonic() - at:.0f} s ago" for at in exits])

    def check_pipeline(self, pipeline: Pipeline, upgraded_at: float) -> None:
        """Adds to `check_application`, which finds lost results. Only feature level 9 keeps the order when the standby takes over."""
        name, jobs, counts = pipeline.kind.name, pipeline.jobs, collections.Counter(pipeline.results)
        self.report(name, "results stored twice", [number for number, count in counts.items() if count > 1])
        # An event that was not confirmed can reach its queue after the events of the producer's next connection.
        ordered = [number for number in counts if jobs[number].is_confirmed and jobs[number].sent_at > upgraded_at]
        highest = itertools.accumulate(ordered, max)
        self.report(name, "results overtaken", [f"{one} (by {top})" for one, top in zip(ordered, highest, strict=True) if one < top])
        takeovers = sum(at > upgraded_at for program in pipeline.programs for at in program.stops)
        print(f"    {name}: {takeovers} takeovers and {len(ordered)} of {len(counts)} results judged for their order")
        if not takeovers:
            self.fail(f"{name}: no worker has been stopped since the upgrade")
