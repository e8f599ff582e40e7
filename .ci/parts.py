"""Assigns every test that plain `cargo test` leaves out to .ci/run or to a part of .ci/full.

A test of `compat-tests/tests` belongs to the part with the longest prefix of its name. A part should take at most 15 minutes on two cores.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

import tools

# The binary of the profile `quick`, in a command.
BROKER = "{broker}"
# This selection of packages gives all steps the same features, so that each crate is compiled once.
CARGO_TEST = "cargo test --profile quick --workspace"


@dataclass(frozen=True)
class Suites:
    """Tests of `compat-tests/tests`, by the prefixes of their names."""

    prefixes: str
    variables: tools.Variables = field(default_factory=dict)
    # Whether this runs tests that belong to another step again, with other variables.
    repeats: bool = False


@dataclass(frozen=True)
class Command:
    """A command line. `covers` names the test targets and scripts that it runs, as `runner.find_unassigned` does."""

    line: str
    covers: str = ""
    variables: tools.Variables = field(default_factory=dict)


@dataclass(frozen=True)
class Part:
    description: str
    steps: list[Suites | Command]
    installers: list[Callable[[], tools.Variables]] = field(default_factory=list)


LINTS = """
    security::auth_backends::the_authentication_suite_passes_its_lints monitoring::page::page_code clients::protocols::the_
    clients::python_clients::the_python_of_all_suites
"""
CLIENTS = "clients::amqprs:: clients::python_clients::every clients::stock_clients::"
DEPLOYMENTS = f"sh compat-tests/deployments/run.sh {BROKER}"
ACCESS_NODE = {"COMPAT_NODES": "4"}

PARTS = {
    "run": Part(
        "What .ci/run adds to the README's test command",
        [
            Command(f"{CARGO_TEST} --test seeds --bin leveret-sim --bin leveret-bench", "seeds leveret-sim leveret-bench"),
            Suites(f"{LINTS} delivery::bursts:: durability::crash:: manual:: released:: clients::sqs:: clients::sns:: delivery::streams::"),
        ],
        [tools.latest_release],
    ),
    "clients": Part(
        "Stock clients of AMQP 0-9-1 and the HTTP APIs, on one node",
        [Suites(f"{CLIENTS} clients::http_client::")],
        [tools.rabbitmqadmin],
    ),
    "access-node": Part(
        "The same clients, through a node without a replica",
        [Suites(CLIENTS, ACCESS_NODE, repeats=True), Command(f"{CARGO_TEST} --test basics lapin_", variables=ACCESS_NODE)],
        [tools.rabbitmqadmin],
    ),
    "node": Part(
        "One node: storage, configuration, commands and monitoring",
        [
            Suites("""
                durability:: monitoring:: operating:: security:: clients::purges:: delivery::fair_queues:: delivery::rewind::
                links::shovel_limits::
            """),
            Command("cargo test --package compat-tests --lib", "compat_tests"),
            Command("cargo test --package raw-amqp --lib", "raw_amqp"),
        ],
        [tools.prometheus],
    ),
    "cluster": Part(
        "Membership, placement and queue moves",
        [
            Suites("""
                clustering:: delivery::redeclaration:: delivery::unchanged_requests:: delivery::workers:: links::shovel_nodes::
            """)
        ],
    ),
    "faults": Part(
        "Random faults and outages",
        [
            Suites("""
                clustering::stale_topology:: delivery::clocks:: delivery::repeated_work:: delivery::stale_commands:: durability::deadlines::
                durability::downtime:: durability::faults:: durability::outages::
            """)
        ],
    ),
    "releases": Part(
        "Full-stop upgrades from the earlier releases, and the archived and tiered data of all",
        [
            Suites("released::upgrades::earlier::"),
            # The releases' scripts wait only a few seconds for a response, so these tests run one at a time.
            Suites(
                """
                released::data::v0_1_0::archived released::data::v0_2_0::archived released::data::v0_3_0::archived
                released::data::v0_4_0::archived released::data::v0_4_0::tiered
                released::data::v0_5_0::archived released::data::v0_5_0::tiered
                """,
                {"RUST_TEST_THREADS": "1"},
            ),
        ],
    ),
    "protocols": Part(
        "AMQP 1.0, MQTT, STOMP, the stream protocol and tiered storage",
        # The tests of the second step have time limits of a few seconds, so they run alone.
        [Suites("clients::protocols::"), Suites("clients::protocols::tests_for_an_idle_host")],
    ),
    "site": Part(
        "A small production site with stock frameworks",
        [Command(f"sh compat-tests/site/run.sh {BROKER}", "compat-tests/site/run.sh")],
        [tools.latest_release, tools.site_tools],
    ),
    "maintenance": Part(
        "The same site, with a rollback, replaced disks, a new secret and TLS",
        [Command(f"sh compat-tests/site/run.sh {BROKER} --calendar maintenance")],
        [tools.latest_release, tools.site_tools],
    ),
    "web-ui": Part("The web UI in a browser", [Suites("monitoring::page::")]),
    "rabbitmq": Part(
        "Comparison with RabbitMQ, migration and federation",
        [Suites("clients::differential:: links::federation:: links::migration::")],
    ),
    "peers": Part(
        "The suites of the other protocols and of authentication, on RabbitMQ and Mosquitto",
        [Suites("clients::protocols::tests_with_peers"), Suites("security::auth_backends::every", repeats=True)],
        [tools.peers],
    ),
    "libraries": Part(
        "The client libraries' own tests",
        [Command(f"sh compat-tests/clients/own/run.sh {BROKER}", "compat-tests/clients/own/run.sh")],
    ),
    "tools": Part(
        "Monitoring and provisioning tools",
        [Command(f"sh compat-tests/clients/tools/run.sh {BROKER}", "compat-tests/clients/tools/run.sh")],
    ),
    "image": Part(
        "The image under Docker and Compose",
        [Command(f"{DEPLOYMENTS} image", "compat-tests/deployments/run.sh")],
        [tools.latest_release, tools.machine, tools.image_tools],
    ),
    "package": Part(
        "The Debian package under systemd",
        [Command(f"{DEPLOYMENTS} package")],
        [tools.latest_release, tools.machine, tools.cargo_deb],
    ),
    "kubernetes": Part(
        "The Helm chart, the manifests and the pods of RabbitMQ's operator on Kubernetes",
        [Command(f"{DEPLOYMENTS} kubernetes")],
        [tools.latest_release, tools.machine, tools.image_tools, tools.kubernetes],
    ),
}
