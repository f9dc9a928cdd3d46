"""`klamm group redrive` with an interruption, deleted records, and dead letters that are not the group's."""

import os
import signal
import subprocess

from confluent_kafka import Producer
from harness import KLAMM
from klamm_nodes import wait_until
from queue_support import lines, refusal, report
from support import KlammCluster

COUNT = 150

cluster = KlammCluster("node")
cluster.run("topic", "create", "jobs", "other")
cluster.run("topic", "create", "dlq.jobs", "-c", "errors.deadletterqueue.group.enable=true")
cluster.run("config", "set", "group", "g", "share.auto.offset.reset=earliest", "errors.deadletterqueue.topic.name=dlq.jobs")
redrive = ["group", "redrive", "g"]


def reject(values):
    end = cluster.end("dlq.jobs") + len(values)
    cluster.run("produce", "jobs", "-k", "key", "-H", "trace=1", stdin=lines(values))
    cluster.run("consume", "jobs", "--share", "g", "--exit", "--exec", "exit 65")
    wait_until("the dead letters are written", lambda: cluster.end("dlq.jobs") == end)


def drain():
    return cluster.run("consume", "jobs", "--share", "g", "--exit", "-f", "%k %s %h\\n").stdout.splitlines()


def forge(topic, group):
    fields = {"topic": topic, "partition": 0, "offset": 0, "group": group}
    cluster.run("produce", "dlq.jobs", *[f"-H__dlq.errors.{name}={value}" for name, value in fields.items()], stdin="x")


forge("jobs", "another")
reject(range(COUNT))
assert report(cluster, *redrive, "--dry-run")["plan"] == [{"topic": "jobs", "dead_letters": COUNT}]

slow = subprocess.Popen([KLAMM, *redrive, "--yes", "--rate", "5", "-b", cluster.address])
wait_until("some records are back", lambda: cluster.end("jobs") > COUNT + 2)
slow.send_signal(signal.SIGINT)
assert slow.wait() != 0 and cluster.end("jobs") < 2 * COUNT
for _ in range(2):
    cluster.run(*redrive, "--yes")
assert drain() == [f"key {number} trace=1" for number in range(COUNT)]

reject(["bare"])
cluster.set("g", "errors.deadletterqueue.copy.record.enable", "true", "group")
reject(["copied"])
forge("other", "g")
cluster.delete_records("jobs", -1)
assert "no longer has the record" in refusal(cluster, *redrive, "--yes")
cluster.set("jobs", "cleanup.policy", "compact")
assert "--allow-compacted" in refusal(cluster, *redrive, "--yes")
assert report(cluster, *redrive, "--yes", "--skip-missing", "--allow-compacted")["redriven"] == [
    {"topic": "jobs", "sent": 1, "without_headers": 0, "skipped": 1},
    {"topic": "other", "sent": 0, "without_headers": 0, "skipped": 1},
]
assert drain() == ["key copied trace=1"] and cluster.end("other") == 0

# A record that cannot be written does not make each run repeat those after it.
cluster.set("jobs", "cleanup.policy", "delete")
reject([os.urandom(200_000).hex(), "after"])
cluster.set("jobs", "max.message.bytes", "1000")
for _ in range(2):
    assert "klamm group reset g.redrive" in refusal(cluster, *redrive, "--yes")
cluster.run("group", "reset", "g.redrive", "--shift", "1", "--yes")
cluster.run(*redrive, "--yes")
assert drain() == ["key after trace=1"]

# The record of an open transaction waits, and that of an aborted one stays out.
producer = Producer({"bootstrap.servers": cluster.address, "transactional.id": "payments"})
producer.init_transactions(60)
producer.begin_transaction()
producer.produce("jobs", "rolled-back")
producer.flush(60)
letters = cluster.end("dlq.jobs")
cluster.run("consume", "jobs", "--share", "g", "-n", "1", "--exec", "exit 65")
wait_until("the dead letter is written", lambda: cluster.end("dlq.jobs") > letters)
assert "still open" in refusal(cluster, *redrive, "--yes")
producer.abort_transaction(60)
producer.close()
reject(["paid"])
assert report(cluster, *redrive, "--yes")["redriven"][0]["skipped"] == 1
assert drain() == ["key paid trace=1"]

# Pending records are listed, and named before they are discarded.
cluster.run("topic", "create", "mail", "-c", "klamm.schedule.enable=true")
for delay in ["2h", "0s", "1h"]:
    cluster.run("produce", "mail", "--delay", delay, stdin=delay)
wait_until("one is delivered", lambda: len(report(cluster, "topic", "scheduled", "mail")["pending"]) == 2)
wait_until("two are counted", lambda: "discards 2 pending" in cluster.run("topic", "delete", "mail", "--dry-run").stderr)
assert [row["value"] for row in report(cluster, "topic", "scheduled", "mail", "-n", "1")["pending"]] == ["1h"]
assert "discards 1 of 2" in cluster.run("topic", "trim", "mail.scheduled", "--before", "2", "--dry-run").stderr

assert "only 4 of the 5" in refusal(cluster, "config", "set", "group", "g", "klamm.share.retry.backoff.ms=1,2,3,4,5")
