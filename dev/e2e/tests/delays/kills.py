"""kcat schedules records, and Java's share consumer retries some of them, while the leaders are killed."""

import os
import pathlib
import re
import subprocess
import time

from confluent_kafka import Producer
from harness import java_command
from klamm_nodes import Process, wait_until
from queue_support import ENABLE, lines, pending, report, values
from support import KlammCluster, client

BACKOFF_MS = 3000

cluster = KlammCluster("node", 3, {"leader.imbalance.check.interval.seconds": 1})
cluster.run("topic", "create", "jobs", "--replica-assignment", "2:3:1,3:2:1", "-c", ENABLE)
settings = ["share.auto.offset.reset=earliest", "share.delivery.count.limit=10"]
cluster.run("config", "set", "group", "workers", *settings, f"klamm.share.retry.backoff.ms={BACKOFF_MS}ms,4s")
source = pathlib.Path(__file__).with_name("RetryingWorker.java")
worker = Process("worker", [*java_command("200m"), str(source), cluster.bootstrap]).start()
due_ms = {}


def schedule(delay_ms):
    batch = dict.fromkeys(map(str, range(len(due_ms), len(due_ms) + 20)), int(time.time() * 1000) + delay_ms)
    due_ms.update(batch)
    header = f"klamm-delay-ms={delay_ms}" if delay_ms % 400 else f"klamm-deliver-at={max(batch.values())}"
    options = ["-X", "enable.idempotence=true", "-X", "sticky.partitioning.linger.ms=0", "-z", "lz4"]
    command = ["kcat", "-P", "-b", cluster.bootstrap, "-t", "jobs.scheduled", "-H", header, *options]
    subprocess.run(command, input=lines(batch), text=True, check=True)


def events(kind):
    worker.check_alive()
    found = re.findall(rf"event (?:{kind}) (\S+) (\d+) (\d+)\n", worker.log.read_text())
    return [(value, int(attempt), int(at_ms)) for value, attempt, at_ms in found]


# A share group reads aborted records by default, so they must not be copied.
producer = client(Producer, cluster, transactional_id="t")
producer.init_transactions()
for value, end in [("aborted", producer.abort_transaction), ("committed", producer.commit_transaction)]:
    producer.begin_transaction()
    producer.produce("jobs.scheduled", value, headers={"klamm-delay-ms": "0"})
    producer.flush()
    end()
due_ms["committed"] = 0
wait_until("the consumer has started", lambda: events("failed"))

kill_count = 20 if "KLAMM_LONG" in os.environ else 3
for number in range(kill_count):
    for delay_ms in range(4000, 0, -200):
        schedule(delay_ms)
    leaders = [row["leader"] for row in report(cluster, "topic", "describe", "jobs.scheduled")["partitions"]]
    cluster.node(max(leaders[number % 2], 2)).kill()
    time.sleep(1)
    cluster.start()

wait_until("every job is done", lambda: {value for value, _, _ in events("done")} >= set(due_ms))
wait_until("nothing is pending", lambda: pending(cluster) == [0, 0])
assert values(cluster) == sorted(due_ms)

released_ms = {value: at_ms for value, _, at_ms in events("released")}
assert len(released_ms) > len(due_ms) / 10
for value, attempt, at_ms in events("failed|done"):
    assert at_ms >= due_ms[value], f"{value} was early"
    assert attempt == 1 or at_ms >= released_ms.get(value, 0) + BACKOFF_MS, f"{value} was retried early"
print(f"{kill_count} kills: {len(due_ms)} records arrived once, {len(released_ms)} retries waited, and none was early")
