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
    auth_backends::the_authentication_suite_passes_its_lints page::page_code protocols::the_ python_clients::the_python_of_all_suites
"""
CLIENTS = "amqprs:: python_clients::every stock_clients::"
ACCESS_NODE = {"COMPAT_NODES": "4"}

PARTS = {
    "run": Part(
        "What .ci/run adds to the README's test command",
        [
            Command(f"{CARGO_TEST} --test seeds --bin leveret-sim --bin leveret-bench", "seeds leveret-sim leveret-bench"),
            Suites(f"{LINTS} bursts:: crash:: manual:: released:: sqs:: sns:: streams::"),
        ],
        [tools.latest_release],
    ),
    "clients": Part(
        "Stock clients of AMQP 0-9-1 and the HTTP APIs, on one node",
        [Suites(f"{CLIENTS} http_client::")],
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
                alarms:: auth_backends:: backup:: blocks:: certificates:: cli:: connection_close:: damage:: dead_letters:: disk_full::
                doctor:: events:: fair_queues:: http_limits:: interceptors:: log_messages:: operations:: otlp:: prometheus:: purges::
                rescue:: rewind:: safe_commands:: shovel_limits:: start_scripts:: startup_config::
            """),
            Command("cargo test --package compat-tests --lib", "compat_tests"),
        ],
        [tools.prometheus],
    ),
    "cluster": Part(
        "Membership, placement and queue moves",
        [
            Suites("""
                cluster:: cluster_members:: kubernetes:: membership:: redeclaration:: replica_moves:: scheduling:: sets:: shovel_nodes::
                surplus_sets:: workers:: zones::
            """)
        ],
    ),
    "faults": Part(
        "Random faults and outages",
        [Suites("clocks:: deadlines:: downtime:: faults:: outages:: repeated_work:: stale_commands:: stale_topology::")],
    ),
    "releases": Part(
        "Upgrades from the earlier releases, and the archived and tiered data of all",
        [
            Suites("released::rolling_upgrade::earlier::"),
            # The releases' scripts wait only a few seconds for a response, so these tests run one at a time.
            Suites(
                """
                released::data::v0_1_0::archived released::data::v0_2_0::archived released::data::v0_3_0::archived
                released::data::v0_4_0::archived released::data::v0_4_0::tiered
                """,
                {"RUST_TEST_THREADS": "1"},
            ),
        ],
    ),
    "protocols": Part(
        "AMQP 1.0, MQTT, STOMP, the stream protocol and tiered storage",
        # The tests of the second step have time limits of a few seconds, so they run alone.
        [Suites("protocols::"), Suites("protocols::tests_for_an_idle_host")],
    ),
    "site": Part(
        "A small production site with stock frameworks",
        [Command(f"sh compat-tests/site/run.sh {BROKER}", "compat-tests/site/run.sh")],
        [tools.latest_release, tools.site_tools],
    ),
    "web-ui": Part("The web UI in a browser", [Suites("page::")]),
    "rabbitmq": Part("Comparison with RabbitMQ, migration and federation", [Suites("differential:: federation:: migration::")]),
    "peers": Part(
        "The suites of the other protocols and of authentication, on RabbitMQ and Mosquitto",
        [Suites("protocols::tests_with_peers"), Suites("auth_backends::every", repeats=True)],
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
        "The Docker image",
        [Command(f"docker/test-image.sh --binary {BROKER} --base target/tools/debian", "docker/test-image.sh")],
        [tools.image_tools],
    ),
}
