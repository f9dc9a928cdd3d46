"""Kafka delivers the waiting retries and keeps the scheduled records, which Klamm delivers when it returns."""

import json
import types

from harness import KLAMM, java_command, klamm, opener
from klamm_nodes import Kafka, Klamm, Node, free_address, wait_until
from queue_support import ENABLE, lines, pending, refusal, report, values

http = free_address()
settings = {"klamm.http.listener": http, "share.coordinator.state.topic.min.isr": 1, "log.retention.ms": 3_600_000}
for topic in ("offsets.topic", "share.coordinator.state.topic"):
    settings |= {f"{topic}.num.partitions": 1, f"{topic}.replication.factor": 1}
kafka = Kafka(java_command("400m"))
node = Node("node", kafka).configure(settings).format().run(Klamm(KLAMM)).ready()
cluster = types.SimpleNamespace(run=lambda *arguments, **options: klamm(*arguments, "-b", node.address, **options))
consume = ["consume", "jobs", "--share", "workers", "--exit"]

cluster.run("topic", "create", "jobs")
assert ENABLE in refusal(cluster, "produce", "jobs", "--delay", "1h", stdin="x")
assert "--delay" in refusal(cluster, "produce", "jobs", "--at", "1h", stdin="x")
cluster.run("config", "set", "topic", "jobs", ENABLE)
assert "klamm.schedule.max.delay.ms" in refusal(cluster, "produce", "jobs", "--delay", "31d", stdin="x")
cluster.run("produce", "jobs", "--delay", "1h", stdin="later")

cluster.run("config", "set", "group", "workers", "share.auto.offset.reset=earliest", "klamm.share.retry.backoff.ms=1h")
cluster.run("produce", "jobs", stdin=lines(["bad-1", "good", "bad-2"]))
refusal(cluster, *consume, "--exec", "grep -q good")
cluster.run("produce", "jobs", stdin=lines(range(50_000)))
assert len(cluster.run(*consume).stdout.split()) == 50_000

described = report(cluster, "group", "describe", "workers")
assert (described["retries"][0]["waiting_for_retry"], described["scheduled"][0]["scheduled"]) == (2, 1), described


def group_page():
    page = json.load(opener.open(f"http://{http}/c/local/groups/workers?format=json"))
    return page if "scheduled" in page else None


page = wait_until("the console knows the schedule topic", group_page)
assert '"waiting_for_a_retry": 2' in json.dumps(page["queue"]) and '"pending": 1' in json.dumps(page["scheduled"]), page

blockers = refusal(cluster, "migrate", "check", "--to", "kafka")
assert "never deliver scheduled records" in blockers and "klamm.share.retry.backoff.ms" in blockers, blockers

node.stop()
node.run(kafka).ready()
assert cluster.run("consume", "jobs", "--share", "workers", "-n", "2").stdout.split() == ["bad-1", "bad-2"]
assert cluster.run(*consume).stdout == ""
cluster.run("produce", "jobs", "--delay", "1s", stdin="through-kafka")
assert values(cluster, "jobs.scheduled") == ["later", "through-kafka"]

node.stop()
node.run(Klamm(KLAMM)).ready()
wait_until("Klamm delivers again", lambda: pending(cluster) == [1] and "through-kafka" in values(cluster))
