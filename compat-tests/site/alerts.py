"""A Prometheus with the shipped configuration and alert rules, and the record of the alerts that it has fired."""

import contextlib
import json
import shutil
import threading
import time
import urllib.request

from processes import Server, wait_for
from tools import ROOT

ADDRESS = "127.0.0.1:9090"


class Alerts:
    def __init__(self, directory, hosts):
        # `fired` has the time, the name and the severity of every alert at every look.
        self.firing, self.fired, server = {}, [], Server(directory / "prometheus")
        shipped, shipped_targets = (ROOT / "docker/prometheus.yml").read_text(), "node1:15692, node2:15692, node3:15692"
        assert shipped_targets in shipped
        configuration = server.directory / "prometheus.yml"
        configuration.write_text(shipped.replace(shipped_targets, ", ".join(f"{host.name}:15692" for host in hosts)))
        shutil.copy(ROOT / "docker/alerts.yml", server.directory)
        options = [f"--config.file={configuration}", f"--storage.tsdb.path={server.directory}/data", f"--web.listen-address={ADDRESS}"]
        server.launch(["prometheus", *options], "Server is ready")
        threading.Thread(target=self.follow, daemon=True).start()

    def follow(self):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        while True:
            with contextlib.suppress(OSError), opener.open(f"http://{ADDRESS}/api/v1/alerts", timeout=10) as response:
                labels = [alert["labels"] for alert in json.load(response)["data"]["alerts"] if alert["state"] == "firing"]
                self.firing = {one["alertname"]: one["severity"] for one in labels}
                self.fired += [(time.monotonic(), *alert) for alert in self.firing.items()]
            time.sleep(1)

    def wait_for(self, name):
        wait_for(lambda: name in self.firing, f"the alert {name}", interval=0.5)

    def is_paging(self):
        return "critical" in self.firing.values()
