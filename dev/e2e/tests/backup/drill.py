"""Backs up three busy nodes to SeaweedFS while leaders and the command are killed, and restores them as the manual says.

Java's consumer reads the result. The long run adds kafka-go, which must be compiled first.
"""

import itertools
import json
import os
import pathlib
import shutil
import sys
import threading

from common import QUICK, Workload, local_start
from confluent_kafka import Producer
from harness import KLAMM, klamm, manual_commands
from klamm_nodes import CLUSTER_ID, Cluster, Klamm, Node, Process, free_address, wait_until
from reading import Start, build_readers, start_readers
from seaweed import SECRET, Seaweed
from support import client, read

PAGE = "operate/backup-and-recovery.md"
URL = "s3://archive/production"
LOGS = [("orders", 0), ("orders", 1), ("invoices", 0), ("events", 0), ("jobs", 0)]
SCHEMA = '{"type":"fixed","name":"id","size":4}'
DECLARATION = """
topics.orders.partitions = 2
topics.invoices = {}
topics.jobs = {}
topics.table.config = { cleanup.policy = "compact", segment.ms = 300, min.cleanable.dirty.ratio = 0 }
topics.events.config = { remote.storage.enable = true, local.retention.bytes = 1, segment.bytes = "1MiB" }
groups.workers.config.share.auto.offset.reset = "earliest"
acls = { allow = "billing", as = "consumer", topic = "orders", group = "billing" }
"""


class Site(Cluster):
    """Three voters. The commands connect to the site that was started last."""

    def __init__(self, name, *arguments):
        os.mkdir(name)
        product = Klamm(KLAMM, ["--cluster-id", CLUSTER_ID, *arguments])
        super().__init__(Node(f"{name}/node-{number}", product, number) for number in (1, 2, 3))
        self.address = os.environ["KLAMM_BOOTSTRAP_SERVER"] = self.bootstrap
        registry = free_address()
        self.registry = ["--registry", f"http://{registry}"]

        settings = QUICK | {
            "klamm.remote.storage.url": pathlib.Path(name, "tier").absolute().as_uri(),
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS",
            "default.replication.factor": 3,
            "min.insync.replicas": 2,
            "log.cleaner.backoff.ms": 200,
            "group.share.heartbeat.interval.ms": 500,
            "group.share.min.heartbeat.interval.ms": 500,
        }
        for topic in ("offsets.topic", "transaction.state.log", "share.coordinator.state.topic"):
            settings[f"{topic}.num.partitions"] = 1
        self.configure(lambda node: settings | {"klamm.registry.listener": registry if node.id == 1 else ""}).start()
        self.wait_until(
            "the nodes are ready", lambda: all("serves cluster" in node.log.read_text() for node in self.nodes)
        )

    def kill_leader(self, topic):
        def leader():
            return report("topic", "describe", topic)["partitions"][0]["leader"]

        node = self.node(wait_until(f"{topic} has a leader", leader))
        node.kill()
        node.start().ready()


class TableWriter(threading.Thread):
    """Overwrites and deletes a few keys, and remembers what it has written at each offset."""

    def __init__(self, site):
        super().__init__(daemon=True)
        self.producer = client(Producer, site, enable_idempotence=True)
        self.history = {}
        self.is_done = threading.Event()
        self.start()

    def run(self):
        numbers = itertools.count()
        while not self.is_done.wait(0.05):
            number = next(numbers)
            self.producer.produce(
                "table", str(number) if number % 4 else None, str(number % 13), on_delivery=self.remember
            )
            self.producer.flush()

    def remember(self, error, record):
        assert error is None, error
        self.history[record.offset()] = record.key(), record.value()


def report(*arguments):
    return json.loads(klamm(*arguments, "--output", "json").stdout)


def follow(heading):
    return [report(*words[1:]) for words in manual_commands(PAGE, heading)]


def start_slow(name, *arguments):
    """Starts a backup command that takes several seconds."""
    return Process(name, [KLAMM, "backup", *arguments, URL, "--throttle", "300KiB"]).start()


def table_of(records):
    return {key: value for key, value in dict(records).items() if value is not None}


def work_off(*options):
    return set(klamm("consume", "jobs", "--share", "workers", *options).stdout.split())


seaweed = Seaweed()
for name in [name for name in os.environ if name.startswith("AWS_")]:
    del os.environ[name]
os.environ |= {
    "AWS_ENDPOINT_URL": f"http://127.0.0.1:{seaweed.port}",
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": SECRET,
}
pathlib.Path("cluster.toml").write_text(DECLARATION)
pathlib.Path("id.avsc").write_text(SCHEMA)
old = Site("old", "--apply", "cluster.toml")
klamm("apply", "cluster.toml", "--check")
klamm("schema", "register", "orders-value", "id.avsc", *old.registry)

jobs = {str(number) for number in range(30)}
klamm("produce", "jobs", stdin="\n".join(jobs))
finished_jobs = work_off("--max-records", "10")
table = TableWriter(old)
wait_until("SeaweedFS accepts objects", lambda: klamm("backup", "create", URL, check=False).returncode == 0)
Workload(old.address, "events").write(3)
old.wait_until("records are only in the tier", lambda: all(local_start(node.data / "events-0") for node in old.nodes))

worker = [sys.executable, "-B", pathlib.Path(__file__).parents[1] / "mirror/worker.py", old.address]
workers = [Process(f"worker-{index}", [*worker, str(index)]).start() for index in range(2)]
wait_until("orders are processed", lambda: all(len(read(old, *log)[1]) > 3 for log in LOGS[:3]))

# The first run is killed, and the second loses the leader that it is reading from.
with start_slow("killed", "create"):
    wait_until("the run has saved its progress", lambda: seaweed.names("production/runs"))
assert len(report("backup", "list", URL)["backups"]) == 1
with start_slow("disturbed", "create") as disturbed:
    wait_until("the next run has begun", lambda: len(seaweed.names("production/runs")) != 1)
    old.kill_leader("events")
    assert disturbed.wait() == 0, disturbed.log.read_text()

klamm("cluster", "health", "--wait")
committed = {log: read(old, *log)[1] for log in LOGS}
table_end = max(table.history.copy())
old.kill_leader("invoices")
[backup] = follow("Back up")[0]["backups"]
assert backup["read_bytes"] < backup["size_bytes"] / 2, backup

table.is_done.set()
table.join()
for process in (*workers, old):
    process.kill()
shutil.rmtree("old")

new = Site("new")
assert "--accept-other-topics" in klamm("backup", "create", URL, check=False).stderr
with start_slow("interrupted", "restore", "--yes"):
    wait_until("records arrive", lambda: any(path.stat().st_size for path in new.node(1).data.glob("events-0/*.log")))
    new.kill_leader("events")
_, outcome = follow("Restore a cluster")
klamm("cluster", "health", "--wait")

restored = {log: read(new, *log)[1] for log in LOGS}
for log, records in committed.items():
    assert records and restored[log][: len(records)] == records, log
(_, end), records = read(new, "table", 0)
written = [record for offset, record in sorted(table.history.items()) if offset < end]
assert end > table_end and table_of(record[2:4] for record in records) == table_of(written)

# Whatever a group will not read again must have had its effect.
offsets = {row["partition"]: row["committed"] for row in report("group", "describe", "billing")["partitions"]}
processed = {record[3] for index in offsets for record in restored["orders", index] if record[0] < offsets[index]}
invoices = {record[3] for record in restored["invoices", 0]}
assert processed and processed <= invoices and b"aborted" not in invoices
remaining_jobs = work_off("--exit")
assert finished_jobs | remaining_jobs == jobs != remaining_jobs

assert "since its restore" in klamm("apply", "cluster.toml", "--check", check=False).stderr
for row in outcome["retention"]:
    klamm(*row["to_expire_records_again"].split()[1:], "--yes")
klamm("apply", "cluster.toml", "--check")
assert json.loads(klamm("schema", "get", "orders-value", *new.registry).stdout) == json.loads(SCHEMA)
follow("Restore a topic")
assert read(new, "orders-old", 0)[1] == []

clients = ["Java"]
if "KLAMM_LONG" in os.environ:
    build_readers()
    clients.append("kafka-go")
for name in clients:
    for start, reader in start_readers(
        name, new.node(1), [Start(topic, 0) for topic, index in LOGS if index == 0]
    ).items():
        expected = [
            (offset, timestamp, value.hex()) for offset, (_, timestamp), _, value, _ in restored[start.topic, 0]
        ]

        def received(reader=reader):
            # kafka-go also delivers the markers of transactions, as it does from Kafka.
            assert not reader.crash()
            return [
                (record.offset, record.timestamp, record.value)
                for record in reader.records()
                if record.key != "00000001"
            ]

        wait_until(f"{name} has read {start.topic}", lambda expected=expected: expected[-1] in received())
        assert received() == expected, (name, start)
        print(f"{name} has read {len(expected)} of {len(expected)} records of {start.topic} at their offsets")
