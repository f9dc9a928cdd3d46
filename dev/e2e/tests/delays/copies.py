"""Scheduled records with a failover, a planned switch back, a backup and an export."""

import time

from confluent_kafka import Producer
from klamm_nodes import wait_until
from queue_support import ENABLE, lines, pending, refusal, values
from support import KlammCluster, Mirror, client

first = KlammCluster("first")
second = KlammCluster("second")
first.run("topic", "create", "jobs", "-p", "2", "-c", ENABLE)
expected = []


def schedule(cluster, name):
    """Schedules 300 records over six seconds."""
    records = [f"klamm-delay-ms={number * 7919 % 6000} {number % 2} {name}-{number}" for number in range(300)]
    cluster.run("produce", "jobs.scheduled", "-f", "%h %p %s\\n", stdin=lines(records))
    expected.extend(record.split()[2] for record in records)


def check_delivered(cluster, topic="jobs"):
    wait_until(lambda: f"only the distant record is left: {pending(cluster, topic)}", lambda: pending(cluster, topic) == [1, 0], 60)
    assert values(cluster, topic) == sorted(expected)


first.run("produce", "jobs", "-p", "0", "--delay", "1d", stdin="distant")
exported = first.run("export").stdout
assert "klamm.schedule.enable" in exported and "jobs.scheduled" not in exported, exported

# A selection must not lose the schedule topic by accident.
assert "jobs.scheduled" in refusal(first, "backup", "create", "store", "--topics", "jobs")
with Mirror(first, second, ["--topics", "jobs"]) as mirror:
    mirror.wait_for(lambda: "jobs.scheduled" in mirror.log.read_text() and second.end("jobs") == 0)

# The standby's schedule topic gets ahead of its target, and the backup is made in the middle of the deliveries.
with Mirror(first, second, ["--topics", "jobs.scheduled"], ["--topic-config", "retention.ms=1"]) as mirror:
    schedule(first, "a")
    time.sleep(1)
    first.run("backup", "create", "store")
    mirror.wait_for(lambda: min(second.end("jobs.scheduled", index) for index in range(2)) > 160)
check_delivered(first)
assert values(second) == []
second.run("mirror", "failover")
check_delivered(second)

third = KlammCluster("third")
third.run("backup", "restore", "store", "--rename", "jobs=restored", "--yes")
check_delivered(third, "restored")

# On the way back, only one cluster delivers at a time.
first.run("mirror", "reverse", "--from", second.address, "--yes")
with Mirror(second, first) as mirror:
    code, result = mirror.call("finish")
    assert code != 0 and "klamm.schedule.enable=false" in str(result), result
    schedule(second, "b")
    time.sleep(1)
    second.set("jobs", "klamm.schedule.enable", "false")
    time.sleep(1)
    code, result = mirror.call("finish")
    assert code == 0, result
check_delivered(first)
assert len(values(second)) < len(expected)
assert "jobs.scheduled" in refusal(second, "backup", "create", "paused", "--topics", "jobs")

# Records that were pending at an earlier time may have been deleted since.
first.set("jobs.scheduled", "delete.retention.ms", "1000")
first.run("topic", "trim", "jobs.scheduled", "-p", "1", "--before", "1", "--yes")
first.run("backup", "create", "trimmed")
assert "pending at the time" in refusal(third, "backup", "restore", "trimmed", "--until", "1m", "--yes")

# The size limit applies to a batch as it was sent.
first.run("topic", "create", "mail", "-c", ENABLE, "-c", "max.message.bytes=10000")
producer = client(Producer, first, compression_type="zstd", linger_ms=1000)
for _ in range(100):
    producer.produce("mail.scheduled", "x" * 1000, headers={"klamm-delay-ms": "3600000"})
producer.flush()
wait_until("the whole batch is pending", lambda: pending(first, "mail") == [100])

# A standby does not deliver what the source has discarded, and does not repeat a queue's work unasked.
first.run("config", "set", "group", "g", "share.auto.offset.reset=earliest", "klamm.share.retry.backoff.ms=1h")
first.run("produce", "mail", stdin=lines(["bad", "good"]))
refusal(first, "consume", "mail", "--share", "g", "--exit", "--exec", "grep -q good")
with Mirror(first, third, ["--topics", "mail.*"]) as mirror:
    mirror.wait_for(lambda: third.end("mail.scheduled") == 100)
    first.run("config", "unset", "topic", "mail", "klamm.schedule.enable")
    first.run("topic", "delete", "mail.scheduled", "--yes")
    mirror.wait_for(lambda: third.settings("mail")["klamm.schedule.enable"] == "false")
    code, result = mirror.call("finish")
    assert code != 0 and "1 finished records again" in str(result), result
