"""Scheduled records with a failover, a planned switch back, a backup and an export."""

import time

from klamm_nodes import wait_until
from queue_support import ENABLE, lines, pending, refusal, values
from support import KlammCluster, Mirror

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
    wait_until(lambda: f"only the distant record is left: {pending(cluster, topic)}", lambda: pending(cluster, topic) == [1, 0])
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
assert "jobs.scheduled" in refusal(third, "backup", "restore", "store", "--topics", "jobs", "--yes")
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
