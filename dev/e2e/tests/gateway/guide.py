"""Runs the guide's file and commands against Apache Kafka, and follows a feed of it."""

import json
import os
import re
import subprocess
from pathlib import Path

from gateways import Gateway, Viewer, read_topic
from harness import KLAMM, java_command
from klamm_nodes import Kafka, Node, wait_until


def run_guide(is_wanted):
    lines = [line for line in os.environ["GUIDE_REQUEST"].splitlines() if is_wanted(line)]
    script = "\n".join(lines).replace("http://127.0.0.1:8082", gateway.url)
    environment = os.environ | {"PATH": f"{Path(KLAMM).parent}:{os.environ['PATH']}", "no_proxy": "*"}
    return subprocess.check_output(["sh", "-ec", script], env=environment, text=True)


kafka = Node("kafka", Kafka(java_command("300m"))).configure({"auto.create.topics.enable": "true"})
os.environ["KLAMM_BOOTSTRAP_SERVER"] = kafka.format().start().ready().address
gateway = Gateway(os.environ["GUIDE_FILE"] + "[feed.payments]\ntopic = 'payments'\nverify = 'none'")
run_guide(lambda line: line.startswith("echo"))

gateway.start().ready()
wait_until("the topic is missed", lambda: "does not exist" in gateway.problems())
early = Viewer(gateway.port, "/payments")
run_guide(lambda line: line.startswith("klamm topic"))
assert early.next() == "GAP"
wait_until("the gateway is healthy", lambda: not gateway.problems())

response = json.loads(run_guide(lambda line: not line.startswith(("klamm", "echo"))))
record = read_topic(kafka.address, "payments")[response["partition"], response["offset"]]
assert record.key() == b"pi_1" and early.next() == record.value().decode()

manual = (Path(__file__).parents[4] / "docs/applications/gateway.md").read_text()
assert set(re.findall(r"`(klamm_gateway_\w+)`", manual)) == set(re.findall(r"klamm_gateway_\w+", gateway.metrics()))
