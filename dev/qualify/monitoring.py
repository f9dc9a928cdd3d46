"""Prometheus with the packaged alert rules, in which every minute has become a second."""

import json
import re
import urllib.parse
from pathlib import Path

from brokers import PASSWORD
from harness import opener
from klamm_nodes import Process, free_port, wait_until

RULES = Path(__file__).parents[2] / "packaging/prometheus-alerts.yml"
MINUTES = {"m": 1, "h": 60, "d": 1440}


class Prometheus(Process):
    def __init__(self, programs: dict[str, str]) -> None:
        """`programs` has the address of each job besides the nodes."""
        rules = re.sub(r"\b(\d+)([mhd])\b", lambda time: f"{int(time[1]) * MINUTES[time[2]]}s", RULES.read_text())
        Path("rules.yml").write_text(rules.replace("* 3600", "* 60"))
        # The worker of a secure cluster asks for a login.
        login = {"basic_auth": {"username": "admin", "password": PASSWORD}}
        jobs = [{"job_name": job, "static_configs": [{"targets": [target]}]} for job, target in programs.items()]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [
                {"job_name": "klamm", "file_sd_configs": [{"files": ["targets/nodes.json"]}]},
                *(job | login for job in jobs),
            ],
        }
        Path("prometheus.yml").write_text(json.dumps(config))
        Path("targets").mkdir()

        port = free_port()
        options = [
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=metrics",
            f"--web.listen-address=127.0.0.1:{port}",
        ]
        super().__init__("prometheus", ["prometheus", *options], port)
        self.start().ready()
        wait_until("Prometheus takes queries", lambda: "Server is ready" in self.log.read_text())

    def watch(self, addresses: list[str]) -> None:
        Path("targets/nodes.json").write_text(json.dumps([{"targets": addresses}]))

    def labels(self, query: str, label: str) -> set[str]:
        url = f"http://127.0.0.1:{self.port}/api/v1/query?query={urllib.parse.quote(query)}"
        with opener.open(url, timeout=60) as response:
            return {series["metric"][label] for series in json.load(response)["data"]["result"]}

    def alerts(self, state: str = "firing", **labels: str) -> set[str]:
        selector = "".join(f',{name}="{value}"' for name, value in labels.items())
        return self.labels(f'ALERTS{{alertstate=~"{state}"{selector}}}', "alertname")
