"""Follows the manual's disaster drill between two replicated clusters, while an application processes records in transactions."""

import json
import pathlib
import signal
import sys
import time

from confluent_kafka import Producer
from harness import KLAMM, klamm, manual_commands
from klamm_nodes import Process, wait_until
from support import KlammCluster, client, is_refused, read

PARTITIONS = [("orders", 0), ("orders", 1), ("invoices", 0), ("audit", 0)]
KEEP = ["--partial-transactions", "keep"]
steps = manual_commands("operate/standby-cluster.md", "The drill")


def next_step(verb, *options):
    addresses = {"main:9092": main.address, "standby:9092": standby.address}
    words = [addresses.get(word, word) for word in steps.pop(0)[1:]]
    assert words[1] == verb, words
    if verb == "run":
        return Process(f"mirror-{len(steps)}", [KLAMM, *words]).start()
    return json.loads(klamm(*words, *options, "--output", "json").stdout)


def audit_position(*options):
    report = standby.run("mirror", "failover", "--dry-run", *options, "--output", "json").stdout
    return json.loads(report)["positions"][0]


def transactional(cluster, name):
    producer = client(Producer, cluster, transactional_id=name, linger_ms=0, retry_backoff_ms=10)
    producer.init_transactions(60)
    return producer


class Application:
    """Two workers that write their invoices to the same partition, so their transactions overlap."""

    def __init__(self, cluster):
        self.cluster = cluster
        command = [sys.executable, "-B", pathlib.Path(__file__).with_name("worker.py"), cluster.address]
        self.workers = [Process(f"worker-{index}", [*command, str(index)]).start() for index in range(2)]

    def wait_for_progress(self):
        before = self.cluster.committed("billing")
        wait_until(
            "orders are processed",
            lambda: all(
                self.cluster.committed("billing").get(key, 0) > before.get(key, 0) + 10 for key in PARTITIONS[:2]
            ),
        )
        return self

    def stop(self):
        for worker in self.workers:
            assert worker.stop() == 0, worker.log.read_text()


def contents(cluster):
    return {key: read(cluster, *key)[1] for key in PARTITIONS}


def check_nothing_is_skipped(cluster):
    offsets, records = cluster.committed("billing"), contents(cluster)
    invoices = {record[3] for record in records["invoices", 0]}
    processed = {record[3] for key in PARTITIONS[:2] for record in records[key] if record[0] < offsets[key]}
    assert processed and processed <= invoices and b"aborted" not in invoices, processed - invoices


def begin(producer, topic, value):
    producer.begin_transaction()
    producer.produce(topic, value)
    assert producer.flush(60) == 0


main, standby = KlammCluster("main", 3), KlammCluster("standby", 2)
for topic, count in ("orders", 2), ("invoices", 1), ("audit", 1):
    main.create(topic, count)
mirror = next_step("run")
application = Application(main).wait_for_progress()
wait_until(
    "the group has been copied", lambda: sum(offset > 0 for offset in standby.committed("billing").values()) == 2
)
assert len(next_step("status")["topics"]) == 3
assert is_refused(standby, "orders")

# The copy of `audit` stops at offset 3, inside the second transaction, which begins inside the first.
first, second, third = (transactional(main, name) for name in ("first", "second", "third"))
begin(first, "audit", "aborted")
begin(second, "audit", "committed")
first.abort_transaction(60)
wait_until("the marker is written", lambda: main.end("audit") == 3)
begin(third, "audit", "open")
second.commit_transaction(60)
# The open transaction also holds back the invoices, while the group moves on.
third.produce("invoices", "open")
assert third.flush(60) == 0
wait_until("the copy has reached the open transaction", lambda: standby.end("audit") == 3)
wait_until("the mirror has reported that", lambda: audit_position(*KEEP)["missing_at_least"] == 2)
# This gives the mirror time to copy offsets that it must not.
time.sleep(5)

# The mirror is paused, so that it wakes up with old knowledge.
mirror.send_signal(signal.SIGSTOP)
third.commit_transaction(60)
application.wait_for_progress()
for process in main.nodes + application.workers:
    process.kill()
# A rollback would remove the second transaction's record. Keeping it makes the reversal reopen that transaction.
assert audit_position()["rolled_back"] > 0
positions = {row["partition"]: row for row in next_step("failover", *KEEP)["positions"]}
assert (positions["audit-0"]["copied_to"], positions["audit-0"]["missing_at_least"]) == (3, 2), positions
arrived = contents(standby)
check_nothing_is_skipped(standby)
standby.set("audit", "retention.ms", "123456789")
application = Application(standby).wait_for_progress()

main.start()
mirror.send_signal(signal.SIGCONT)
wait_until("the mirror is fenced", lambda: "nothing is copied" in mirror.log.read_text())
assert (standby.end("audit"), standby.settings("audit")["retention.ms"]) == (3, "123456789")
mirror.stop()

# Ending the open transactions makes the report comparable with what a consumer sees.
for index in range(2):
    transactional(main, f"worker-{index}")
original = contents(main)
removed = {row["partition"]: row for row in next_step("reverse")["removed"]}
for key in PARTITIONS:
    name = "{}-{}".format(*key)
    end = positions[name]["copied_to"]
    assert arrived[key] == [record for record in original[key] if record[0] < end], name
    expected = {
        "first_offset": end,
        "last_offset": main.end(*key) - 1,
        "records": len(original[key]) - len(arrived[key]),
        "undecided": 0,
    }
    assert removed[name] == expected | {"partition": name}, (removed[name], expected)
assert contents(main) == original
wrong_way = klamm("mirror", "reverse", "--from", main.address, "-b", standby.address, "--yes", check=False)
assert wrong_way.returncode == 1 and "must name the cluster that is in use" in wrong_way.stdout, wrong_way

assert len(next_step("reverse")["done"]) == 3
assert is_refused(main, "orders")
mirror = next_step("run")
application.wait_for_progress().stop()
next_step("finish")
mirror.stop()
assert (contents(main), main.committed("billing")) == (contents(standby), standby.committed("billing"))

application = Application(main).wait_for_progress()
assert next_step("reverse")["removed"] == []
mirror = next_step("run")
application.wait_for_progress().stop()
wait_until("the standby follows again", lambda: contents(main) == contents(standby))
check_nothing_is_skipped(main)
main.run("cluster", "verify")
assert not steps
print(
    f"{sum(row['records'] for row in removed.values())} records did not reach the standby, and the report named each of them"
)
