"""The site's fast application. A transacted worker publishes each event's result to a queue in another broker set.

The worker is the single active consumer of the events. Every few seconds it is stopped in a commit, and a standby takes over.
"""

import re
from pathlib import Path

from applications import Application, Kind, Program, python
from hosts import ACCESS_NODE, Host

PROGRAM = "pipeline_steps.py"
KIND = Kind("pipeline", python(PROGRAM, "producer"), python(PROGRAM, "reader"), 3000, is_reliable=True, trickle=50)
# A node warns of each stopped worker, as RabbitMQ does. Only the workers have this user, and their other exits are judged.
STOP_WARNING = re.compile(r"closing AMQP connection \(.*user: 'worker'\)")


class Pipeline(Application):
    def __init__(self, directory: Path, operator: Host) -> None:
        # The numbers of the results that the queue has stored, in its order.
        self.results: list[int] = []
        super().__init__(KIND, directory, "via2", "via3")
        # A failover may repeat or reorder results. See docs/guides/transactions.md.
        operator.run("""leveret ctl set_policy pipeline '^(events|ledger)$' '{"failover": "wait"}' --apply-to queues""")
        operator.run("leveret cluster move events 1")
        operator.run("leveret cluster move ledger 2")
        operator.run("leveret ctl add_user worker shop-password")
        operator.run("leveret ctl set_permissions worker .* .* .*")
        for host in ("via1", f"via{ACCESS_NODE}"):
            self.programs.append(Program(python(PROGRAM, "worker", host), directory / f"pipeline-worker-{host}.log", self.record))

    def record(self, event: str, number: str, reason: str = "") -> None:
        # The reader gets a result again if it has lost its connection before its acknowledgement.
        if event == "done" and not (reason == "redelivered" and self.jobs[int(number)].done_at):
            self.results.append(int(number))
        super().record(event, number, reason)
