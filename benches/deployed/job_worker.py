"""An ordinary Celery application for jobs.py. Each task appends its number, its tenant, its start and its end to a file."""

import importlib
import os
import time
from pathlib import Path

JOB_S = 0.2


def work(number: int, tenant: str) -> None:
    start = time.monotonic()
    time.sleep(JOB_S)
    with Path(os.environ["JOBS_LOG"]).open("a") as log:
        log.write(f"{number} {tenant} {start} {time.monotonic()}\n")


# Celery has no type annotations, and only this benchmark needs it.
app = importlib.import_module("celery").Celery()
app.conf.update(task_acks_late=True, worker_prefetch_multiplier=1, worker_enable_remote_control=False)
app.conf.broker_transport_options = {"confirm_publish": True}
app.task(work, name="work")
