"""Kills and freezes workers, the broker and the store under load. Then it restores the topic, and recreates it."""

import itertools
import random
import signal
import threading
import time
from pathlib import Path

import chdb
import confluent_kafka
from harness import IS_LONG, Broker, KlammWorker, klamm
from klamm_nodes import wait_until
from lakes import Lake, wait_until_copied
from seaweed import SECRET

FAULT_COUNT = 40 if IS_LONG else 4
QUICK = {"consumer.override.session.timeout.ms": "2000", "consumer.override.heartbeat.interval.ms": "300"}
is_done = threading.Event()


def produce():
    producer = confluent_kafka.Producer(
        {"bootstrap.servers": broker.address, "enable.idempotence": True, "log_level": 0}
    )
    for number in itertools.count():
        producer.produce("events", str(number), partition=number % 2)
        if is_done.wait(0.005):
            assert producer.flush(120) == 0
            produced.extend(map(str, range(number + 1)))
            return


def stored_offset():
    status, body = workers[0].call("GET", "/connectors/lake/offsets")
    return status == 200 and min((it["offset"]["kafka_offset"] for it in body["offsets"]), default=0)


def wait_for_progress():
    start = wait_until("the offsets are known", stored_offset)
    wait_until(lambda: f"the table grows: {workers[0].task('lake')}", lambda: stored_offset() > start)


def kill(process):
    process.kill()
    process.start().ready()


def freeze(worker):
    worker.send_signal(signal.SIGSTOP)
    wait_for_progress()
    wait_for_progress()
    worker.send_signal(signal.SIGCONT)


def check_table():
    wait_until_copied(broker, workers[0], "lake", "events")
    values = lake.duckdb().sql(f"select _value from iceberg_scan('{lake.url}/events')").fetchall()
    assert sorted(value for (value,) in values) == sorted(produced), (len(values), len(produced))
    source = f"icebergS3('{lake.endpoint}/archive/topics/events', 'test', '{SECRET}')"
    assert str(chdb.query(f"select count(), uniqExact(_value) from {source}")).strip() == f"{len(values)},{len(values)}"


def add_records(label):
    produced.extend(f"{label} {it}" for it in range(10))
    broker.produce("events", [{"value": it, "partition": index % 2} for index, it in enumerate(produced[-10:])])


lake = Lake()
broker = Broker({"auto.create.topics.enable": "false"})
at = ["-b", broker.address]
klamm("topic", "create", "events", "-p", "2", *at)
workers = [
    KlammWorker(broker, f"worker-{it}", {"session.timeout.ms": 2000, "offset.storage.partitions": 2}) for it in (1, 2)
]
config = lake.sink("events", QUICK | {"tasks.max": "2", "commit.interval.ms": "0"})
workers[0].create("lake", config)

produced = []
producing = threading.Thread(target=produce, daemon=True)
producing.start()
faults = [(kill, workers[1]), (freeze, workers[1]), (kill, broker), (kill, lake), (kill, workers[0])]
for fault, victim in itertools.islice(itertools.cycle(faults), FAULT_COUNT):
    wait_for_progress()
    time.sleep(random.uniform(0, 1))
    fault(victim)
is_done.set()
producing.join()
check_table()
print(f"{FAULT_COUNT} faults: each of {len(produced)} records is in the table once")

# The restored topic lacks records that the table has, and gives their offsets to new ones.
backup = f"file://{Path('backup').resolve()}"
klamm("backup", "create", backup, "--topics", "events", *at)
add_records("after the backup")
check_table()
klamm("topic", "delete", "events", "--yes", *at)
workers[0].stop_connector("lake")
klamm("backup", "restore", backup, "--topics", "events", "--yes", *at)
add_records("after the restore")
workers[0].call("PUT", "/connectors/lake/resume")
check_table()

klamm("topic", "delete", "events", "--yes", *at)
klamm("topic", "create", "events", "-p", "2", *at)
add_records("in the new topic")
assert "auto.offset.reset=earliest" in workers[0].wait_for("lake", "FAILED")["trace"]
workers[0].create("lake", config | {"consumer.override.auto.offset.reset": "earliest"})
workers[0].wait_for("lake", "RUNNING")
check_table()
