"""Celery with results. Of ten tasks, one is retried and one has a countdown."""

import concurrent.futures
import sys

from amqp import RecoverableConnectionError
from celery import Celery, signals
from kombu.exceptions import OperationalError

from events import amqp_url, jobs, report

ROLE, HOST = sys.argv[1:]
RESULT_TIMEOUT = 10
# The producers take turns, as a web server's processes do, so each finds a node's restart at once. Threads would share a pool, whose idle
# connections stay broken until the next burst. Kombu drops the first replacement of each, and the node warns about that.
PROCESSES = 7
app = Celery("shop", broker=amqp_url(HOST), backend="rpc://")


@app.task(name="double", bind=True)
def double(self, number):
    if number % 10 == 3 and not self.request.retries:
        raise self.retry(countdown=1)
    return 2 * number


def call(number):
    try:
        result = double.apply_async([number], countdown=2 if number % 10 == 7 else None).get(timeout=RESULT_TIMEOUT)
        assert result == 2 * number, f"the result is {result}"
        report("done", number)
    except Exception as error:
        report("failed", number, repr(error))
        # If the result backend's connection breaks during a wait, Celery never replaces it.
        if isinstance(error, (RecoverableConnectionError, OperationalError)) or "must be restarted" in str(error):
            app.backend.result_consumer.on_after_fork()


if ROLE == "worker":
    signals.worker_ready.connect(lambda **_: report("ready"), weak=False)
    app.worker_main(["worker"])
else:
    processes = [concurrent.futures.ProcessPoolExecutor(1) for _ in range(PROCESSES)]
    for job in jobs():
        processes[job % PROCESSES].submit(call, job)
