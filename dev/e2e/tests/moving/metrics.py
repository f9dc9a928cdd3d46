"""Prometheus scrapes a cluster of one Kafka node and two Klamm nodes, which have the same agent option and rules."""

import http.server
import json
import os
import pathlib
import threading
import urllib.parse
import urllib.request

import confluent_kafka
from confluent_kafka.admin import AdminClient, NewTopic
from harness import KLAMM, opener
from klamm_nodes import Kafka, Klamm, Process, free_address, free_port, wait_until
from mixed_cluster import JAVA, SMALL_AND_QUICK, MixedCluster

# The labels are named after their positions too, so the names differ unless the properties are in Kafka's order.
PROPERTY = r"(?:, (\w+)=([^,]+))?"
# Kafka has histograms for every API. Reading them all would make each scrape much slower.
SKIPPED = ["*Share*", "*Txn*", "*Token", "*Acls", "Streams*", "Sasl*", "Delete*", "*Voter", "*Quotas", "Describe*"]
SKIPPED += ["*Reassignments", "*Telemetry*", "*Epoch", "Alter*", "*Group", "Update*", "Broker*"]
RULES = rf"""
lowercaseOutputName: true
includeObjectNames: ["kafka.*:*"]
excludeObjectNames: {json.dumps([f"kafka.network:type=RequestMetrics,request={name},*" for name in SKIPPED])}
rules:
  - pattern: '^kafka.server<type=raft-metrics><>current-state: (\w+)'
    name: kafka_state
    value: 1
    labels: {{state: $1}}
  - pattern: '^kafka.[\w.]+<type=\w+, name=(\w+)PerSec{PROPERTY * 2}><>Count'
    name: kafka_$1
    type: COUNTER
    labels: {{$2: $3, second_$4: $5}}
  - pattern: '^kafka.([\w.]+)<type=([\w-]+)(?:, name=([\w-]+))?{PROPERTY * 4}><>([\w-]+)'
    name: kafka_$1_$2_$3_$12
    labels: {{$4: $5, second_$6: $7, third_$8: $9, fourth_$10: $11}}
"""


class KafkaRelay(http.server.BaseHTTPRequestHandler):
    """Answers a scrape at once with the Kafka node's latest metrics, and then reads them again.

    Prometheus gives up on a scrape when the next is due. On a busy machine, the JMX exporter always takes longer.
    """

    latest = "text/plain", b""
    reading = threading.Lock()

    def do_GET(self):
        content_type, body = KafkaRelay.latest
        self.send_response(200)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

        if self.reading.acquire(blocking=False):
            request = urllib.request.Request(f"http://{targets[1]}/metrics", headers={"Accept": self.headers["Accept"]})
            try:
                with opener.open(request) as response:
                    KafkaRelay.latest = response.headers["Content-Type"], response.read()
            finally:
                self.reading.release()

    def log_message(self, *_):
        pass


def start(node, product):
    agent = f"-javaagent:{os.environ['JMX_EXPORTER']}={targets[node.id]}:rules.yml"
    node.run(Kafka([*JAVA, agent]) if product == "Kafka" else Klamm(KLAMM, wrapper=["env", f"KAFKA_OPTS={agent}"]))


def query(expression):
    url = f"http://127.0.0.1:{prometheus.port}/api/v1/query?query={urllib.parse.quote(expression)}"
    return json.load(opener.open(url))["data"]["result"]


def expect(expression, expected):
    """Waits until the expression has these values, in the order of the nodes."""

    def values():
        by_node = sorted(query(expression), key=lambda series: series["metric"].get("job"))
        return [float(series["value"][1]) for series in by_node]

    def describe():
        return f"{expression} is {expected} instead of {values()}; the scrapes took {query('scrape_duration_seconds')}"

    wait_until(describe, lambda: values() == expected, 90)


def shapes(node_id):
    found = query(f'{{__name__=~"kafka_.*",job="{node_id}"}}')
    return {(series["metric"]["__name__"], *sorted(series["metric"])) for series in found}


pathlib.Path("rules.yml").write_text(RULES)
cluster = MixedCluster(settings=SMALL_AND_QUICK | {"min.insync.replicas": 1})
targets = {node.id: free_address() for node in cluster.nodes}
for node, product in zip(cluster.nodes, ["Kafka", "Klamm", "Klamm"], strict=True):
    start(node, product)
cluster.wait_until_healthy()

relay = http.server.ThreadingHTTPServer(("127.0.0.1", 0), KafkaRelay)
threading.Thread(target=relay.serve_forever, daemon=True).start()
scraped = targets | {1: f"127.0.0.1:{relay.server_port}"}
jobs = [{"job_name": str(node_id), "static_configs": [{"targets": [target]}]} for node_id, target in scraped.items()]
pathlib.Path("prometheus.yml").write_text(json.dumps({"global": {"scrape_interval": "5s"}, "scrape_configs": jobs}))
port = free_port()
options = ["--config.file=prometheus.yml", "--storage.tsdb.path=series", f"--web.listen-address=127.0.0.1:{port}"]
prometheus = Process("prometheus", ["prometheus", *options], port).start()

admin = AdminClient(cluster.client)
admin.create_topics([NewTopic("orders", 2, replica_assignment=[[1, 2, 3], [2, 1, 3]])])["orders"].result()
producer = confluent_kafka.Producer(cluster.client | {"enable.idempotence": True})
for number in range(200):
    producer.produce("orders", b"record", partition=number % 2)
assert producer.flush(60) == 0
cluster.command("consume", "orders", "--group", "readers", "--from-beginning", "--exit")
wait_until("Prometheus is ready", lambda: "ready to receive" in prometheus.log.read_text())

expect('kafka_messagesin_total{topic="orders"}', [100, 100])
expect('kafka_bytesout_total{topic="orders"} / kafka_bytesin_total', [1, 1])
expect('sum by (job) (kafka_log_log_logendoffset_value{topic="orders"})', [200, 200, 200])
expect('sum by (job) (kafka_cluster_partition_replicascount_value{topic="orders"})', [3, 3, 0])
expect("kafka_server_replicamanager_partitioncount_value", [5, 5, 5])
expect("kafka_controller_kafkacontroller_globalpartitioncount_value", [5, 5, 5])
expect("sum(kafka_controller_kafkacontroller_activecontrollercount_value)", [1])
expect('sum(kafka_state{state="follower"})', [2])
expect("sum(kafka_server_group_coordinator_metrics_group_count)", [1])
expect('kafka_controller_kafkacontroller_lastappliedrecordlagms_value{job!="1"}', [0, 0])
# An idle follower's fetch waits for half a second.
for phase, expected in [("remote", 1), ("local", 0)]:
    times = f'kafka_network_requestmetrics_{phase}timems_75thpercentile{{request="FetchFollower",job!="3"}}'
    expect(f"{times} > bool 400", [expected, expected])

ours = shapes(2)
assert len(ours) > 250, len(ours)
# The relay's metrics are older than Klamm's.
wait_until(lambda: f"Kafka also has {ours - shapes(1)}", lambda: ours <= shapes(1))

expect("kafka_server_replicamanager_underreplicatedpartitions_value", [0, 0, 0])
cluster.node(3).stop()
expect("kafka_server_replicamanager_underreplicatedpartitions_value > bool 0", [1, 1])
start(cluster.node(3), "Klamm")
expect("kafka_server_replicamanager_underreplicatedpartitions_value", [0, 0, 0])
expect('kafka_isrexpands_total{job="2"} > bool 0', [1])
