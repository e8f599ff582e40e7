"""Runs parts of `parts.py`, and prints one summary. It first checks that every test belongs to a part or to plain `cargo test`."""

import argparse
import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from parts import BROKER, CARGO_TEST, PARTS, Command, Part, Suites
from tools import ROOT, Variables

# No step takes a quarter of this on an idle host.
STEP_TIMEOUT = "90m"
FAILED_TEST = re.compile(r"test (\S+) \.\.\. FAILED.*|(FAILED.*)")
# A test that the harness has skipped, or that a suite in another language has.
SKIPPED_TEST = re.compile(r"compat: (.*(?:: skipped,|SKIP|Skipped:|\.\.\. ignored).*)|^((?:--- SKIP|SKIPPED).*)")


@dataclass
class Build:
    broker: str
    suites: str
    tests: list[str]


@dataclass
class Outcome:
    seconds: float = 0
    failures: list[str] = field(default_factory=list)
    skips: list[str] = field(default_factory=list)


def output_of(line: str) -> str:
    return subprocess.run(shlex.split(line), cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout


def build() -> Build:
    output = output_of(f"{CARGO_TEST} --no-run --test basics --test suites --message-format json-render-diagnostics")
    artifacts = [message for message in map(json.loads, output.splitlines()) if message.get("executable")]
    programs = {artifact["target"]["name"]: artifact["executable"] for artifact in artifacts}
    listed = output_of(f"{shlex.quote(programs['suites'])} --list --format terse").splitlines()
    return Build(programs["leveret"], programs["suites"], [line.removesuffix(": test") for line in listed])


def all_steps() -> list[Suites | Command]:
    return [step for part in PARTS.values() for step in part.steps]


def owning_prefixes() -> list[str]:
    return [prefix for step in all_steps() if isinstance(step, Suites) and not step.repeats for prefix in step.prefixes.split()]


def tests_of(step: Suites, tests: list[str]) -> list[str]:
    own = step.prefixes.split()
    prefixes = own if step.repeats else owning_prefixes()
    return [test for test in tests if max(filter(test.startswith, prefixes), key=len, default=None) in own]


def find_unassigned(tests: list[str]) -> Iterator[str]:
    """Yields a message for each test that no level runs, and for each prefix that is outdated or ambiguous."""
    owning = owning_prefixes()
    yield from (f"no part has the test {test}" for test in tests if not test.startswith(tuple(owning)))
    yield from (f"two parts have the prefix {prefix}" for prefix in set(owning) if owning.count(prefix) > 1)
    for prefix in {prefix for step in all_steps() if isinstance(step, Suites) for prefix in step.prefixes.split()}:
        if not any(test.startswith(prefix) for test in tests):
            yield f"no test has the prefix {prefix}"

    covered = {"suites"} | {name for step in all_steps() if isinstance(step, Command) for name in step.covers.split()}
    workspace = json.loads(output_of("cargo metadata --no-deps --format-version 1"))
    for package in workspace["packages"]:
        is_default = package["id"] in workspace["workspace_default_members"]
        for target in package["targets"]:
            has_tests = target["test"] or target["kind"] == ["test"]
            if has_tests and not (is_default and target["test"]) and target["name"] not in covered:
                yield f"no part has the test target {target['name']} of {package['name']}"

    for script in [*ROOT.glob("compat-tests/*/run.sh"), *ROOT.glob("compat-tests/clients/*/run.sh")]:
        if str(script.relative_to(ROOT)) not in covered:
            yield f"no part has the script {script.relative_to(ROOT)}"

    rust = {path: path.read_text() for top in ("src", "compat-tests", "benches") for path in rust_files(ROOT / top)}
    yield from (f"{path} ignores a test, which no level would run" for path, text in rust.items() if re.search(r"(?m)^\s*#\[ignore", text))
    for suite in ROOT.glob("compat-tests/clients/*/"):
        is_script_or_cache = (suite / "run.sh").exists() or suite.name == "__pycache__"
        if suite.is_dir() and not is_script_or_cache and not any(f'"{suite.name}"' in text for text in rust.values()):
            yield f"no test runs the client suite {suite.name}"


def rust_files(directory: Path) -> Iterator[Path]:
    for parent, directories, files in os.walk(directory):
        directories[:] = [name for name in directories if name not in ("target", "node_modules", ".installed")]
        yield from (Path(parent, name) for name in files if name.endswith(".rs"))


def run_step(step: Suites | Command, built: Build, variables: Variables, outcome: Outcome) -> None:
    if isinstance(step, Suites):
        name, command = "the integration suites", [built.suites, "--exact", *tests_of(step, built.tests)]
        # cargo would take this from .cargo/config.toml.
        variables = {"RUST_TEST_THREADS": os.environ.get("RUST_TEST_THREADS", "5")} | variables
    else:
        name = step.line.replace(BROKER, shlex.quote(built.broker))
        command = shlex.split(name)
    environment = os.environ | {"LEVERET_BIN": built.broker} | variables | step.variables
    failures = []
    with subprocess.Popen(
        ["timeout", "--foreground", STEP_TIMEOUT, *command],
        cwd=ROOT / "compat-tests" if isinstance(step, Suites) else ROOT,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
    ) as process:
        for line in process.stdout or []:
            print(line, end="", flush=True)
            if failed := FAILED_TEST.match(line):
                failures.append(failed[1] or failed[2])
            elif skipped := SKIPPED_TEST.search(line):
                outcome.skips.append(skipped[1] or skipped[2])
    if process.returncode != 0:
        outcome.failures += failures or [f"{name}: exit status {process.returncode}"]


def run_part(part: Part, built: Build) -> Outcome:
    outcome, began = Outcome(), time.monotonic()
    variables: Variables = {}
    try:
        for install in part.installers:
            variables |= install()
    except (subprocess.SubprocessError, OSError) as error:
        outcome.failures.append(f"an installation failed: {error}")
    else:
        for step in part.steps:
            run_step(step, built, variables, outcome)
    outcome.seconds = time.monotonic() - began
    return outcome


def main() -> int:
    listing = "\n".join(f"  {name:12} {part.description}" for name, part in PARTS.items())
    parser = argparse.ArgumentParser(".ci/full", epilog=f"parts:\n{listing}", formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", metavar="PART", nargs="*", help="the default is every part except `run`")
    names: list[str] = parser.parse_args().parts or [name for name in PARTS if name != "run"]
    if unknown := [name for name in names if name not in PARTS]:
        parser.error(f"there is no part {unknown[0]}; the parts are {', '.join(PARTS)}")
    try:
        built = build()
    except subprocess.CalledProcessError:
        print("The build failed.", file=sys.stderr)
        return 1
    if problems := sorted(find_unassigned(built.tests)):
        print(*problems, "Assign each test to a part in .ci/parts.py.", sep="\n", file=sys.stderr)
        return 1

    outcomes = {}
    for name in names:
        print(f"\n== {name}: {PARTS[name].description}", flush=True)
        outcomes[name] = run_part(PARTS[name], built)
    print("\n== Summary")
    for name, outcome in outcomes.items():
        print(f"{name:12} {'FAILED' if outcome.failures else 'passed'} in {outcome.seconds / 60:.1f} minutes")
        for label, lines in (("failed", outcome.failures), ("skipped", outcome.skips)):
            for line in dict.fromkeys(lines):
                print(f"    {label}: {line}")
    return int(any(outcome.failures for outcome in outcomes.values()))


if __name__ == "__main__":
    sys.exit(main())
