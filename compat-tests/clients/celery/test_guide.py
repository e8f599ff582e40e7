"""The settings of the manual's guide to Celery work with countdowns, retries and a limit on concurrency."""
import base64
import json
import os
import pathlib
import re
import subprocess
import sys
import urllib.request

import pytest

from stage import PATIENCE, name

GUIDE = pathlib.Path(__file__).parents[3] / "docs/guides/frameworks.md"
MORE = """
app.conf.update(task_default_queue={queue!r}, task_default_exchange={queue!r}, task_default_routing_key={queue!r})
app.conf.task_routes = {routes!r}

@app.task(bind=True)
def fail_once(self, countdown):
    if not self.request.retries:
        raise self.retry(countdown=countdown)
    return "retried"
"""
CALLS = f"""
from tasks import add, fail_once
assert add.delay(1, 1).get({6 * PATIENCE}) == 2
for _ in range(3):
    add.apply_async([1, 2], countdown=3600)
    fail_once.delay(3600)
assert fail_once.delay(1).get({6 * PATIENCE}) == "retried"
assert add.delay(2, 3).get({6 * PATIENCE}) == 5
"""


def put(path, body):
    headers = {"Content-Type": "application/json", "Authorization": "Basic " + base64.b64encode(b"guest:guest").decode()}
    request = urllib.request.Request(os.environ["BROKER_MANAGEMENT_URL"] + path, json.dumps(body).encode(), headers, method="PUT")
    urllib.request.urlopen(request, timeout=PATIENCE).close()


@pytest.mark.skipif(os.environ["COMPAT_MODE"] != "quorum", reason="only in mode quorum")
@pytest.mark.parametrize("is_routed", [False, True])
def test_waiting_tasks_block_neither_a_worker_nor_a_limit(tmp_path, is_routed):
    default = name("guide").replace(".", "-")
    queue = f"{default}-routed" if is_routed else default
    more = MORE.format(queue=default, routes={"tasks.*": {"queue": queue}} if is_routed else None)
    source = re.search(r"```py\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]
    (tmp_path / "tasks.py").write_text(re.sub(r'amqp://[^"]*', os.environ["BROKER_URL"], source) + more)
    put(f"/api/policies/%2F/{queue}", {"pattern": f"^{queue}$", "apply-to": "queues", "definition": {"max-in-flight": 2}})
    command = [sys.executable, *f"-m celery -A tasks worker --concurrency 2 --without-mingle -Q {queue} --hostname {queue}@compat".split()]
    with subprocess.Popen(command, cwd=tmp_path) as worker:
        try:
            subprocess.run([sys.executable, "-c", CALLS], cwd=tmp_path, check=True)
        finally:
            worker.terminate()
