"""Measures a queue beside a waiting retry and after an outage, and the memory and lateness of scheduled records.

Run it with `cargo xtask bench delays`.
"""

import argparse
import json
import random
import re
import statistics
import subprocess
import time
from contextlib import closing

from confluent_kafka import AcknowledgeType, Consumer, Producer, ShareConsumer, TopicPartition
from harness import KLAMM, Broker, klamm
from klamm_nodes import wait_until

PASSING_RECORDS = 1_000_000
ROUNDS = 7
DUE_PER_SECOND = 5000
VALUE = "x" * 100
MEASURED_SECONDS = 60
OUTAGE_JOBS = 20_000
JOB_BYTES = 200


def passing_rate(broker: Broker, group: str, has_waiting: bool) -> float:
    """Returns the records per second that one consumer gets after the first record."""
    server = ["-b", broker.address]
    backoff = "1h" if has_waiting else ""
    klamm("config", "set", "group", group, f"klamm.share.retry.backoff.ms={backoff}", *server)
    klamm("group", "reset", group, "--share", "--topic", "full", "--to", "beginning", "--yes", *server)
    consume = ["consume", "full", "--share", group, *server]
    klamm(*consume, "-n", "1", "--exec", "false" if has_waiting else "true", check=False)

    started = time.monotonic()
    subprocess.run([KLAMM, *consume, "-n", str(PASSING_RECORDS), "-f", "%o"], stdout=subprocess.DEVNULL, check=True)
    seconds = time.monotonic() - started

    described = json.loads(klamm("group", "describe", group, "--output", "json", *server).stdout)
    assert described["groups"][0]["lag"] == len(described.get("retries", [])) == has_waiting, described
    return PASSING_RECORDS / seconds


def measure_retries(broker: Broker) -> None:
    klamm("topic", "create", "full", "-b", broker.address)
    size = ["-n", str(PASSING_RECORDS + 1), "--size", "1024", "-X", "batch.size=65536"]
    klamm("bench", "produce", "--topic", "full", *size, "-b", broker.address)

    rounds = [[passing_rate(broker, f"{number}-{waits}", waits) for waits in (False, True)] for number in range(ROUNDS)]
    usual, passing = map(statistics.median, zip(*rounds, strict=True))
    print(f"Behind a waiting retry: {passing:.0f} records/s, usually {usual:.0f}, ratio {passing / usual:.2f}")


def sent_bytes(broker: Broker) -> int:
    sockets = subprocess.check_output(["ss", "-Htin", "sport", f"{broker.port}"], text=True)
    return sum(map(int, re.findall(r"bytes_sent:(\d+)", sockets)))


def drain(broker: Broker, name: str, attempt: int) -> tuple[float, float, float]:
    """Fails all jobs until `attempt`. Returns its rate, its bytes for each byte of a job, and a new job's delay in ms."""
    settings = ["share.auto.offset.reset=earliest", "klamm.share.retry.backoff.ms=100,100,100,2s"]
    klamm("config", "set", "group", name, *settings, "-b", broker.address)
    producer = Producer({"bootstrap.servers": broker.address})
    for _ in range(OUTAGE_JOBS):
        producer.produce(name, bytes(JOB_BYTES))
    producer.flush()

    connection = {"bootstrap.servers": broker.address, "group.id": name, "share.acknowledgement.mode": "explicit"}
    with closing(ShareConsumer(connection | {"log_level": 3})) as worker:
        worker.subscribe([name])
        failures_left = OUTAGE_JOBS * (attempt - 1)
        while failures_left > 0:
            for job in worker.poll(1):
                worker.acknowledge(job, AcknowledgeType.RELEASE)
                failures_left -= 1
        worker.commit_sync()
        time.sleep(2.5)

        bytes_before = sent_bytes(broker)
        started = arrived = 0.0
        done = 0
        while done <= OUTAGE_JOBS:
            for job in worker.poll(1):
                if done == 0:
                    started = time.monotonic()
                    producer.produce(name, "new")
                if job.offset() == OUTAGE_JOBS:
                    arrived = time.monotonic()
                else:
                    assert job.delivery_count() == attempt
                worker.acknowledge(job, AcknowledgeType.ACCEPT)
                done += 1
        rate = OUTAGE_JOBS / (time.monotonic() - started)
        producer.flush()
        return rate, (sent_bytes(broker) - bytes_before) / OUTAGE_JOBS / JOB_BYTES, 1000 * (arrived - started)


def measure_outage(broker: Broker) -> None:
    rounds = [
        (drain(broker, f"usual-{number}", 1)[0], *drain(broker, f"outage-{number}", 5)) for number in range(ROUNDS)
    ]
    usual, rate, overhead, delay_ms = map(statistics.median, zip(*rounds, strict=True))
    print(f"After an outage: {rate:.0f} jobs/s on their last attempt, usually {usual:.0f}, ratio {rate / usual:.2f}")
    print(f"They took {overhead:.2f} times their bytes, and a new job came after {delay_ms:.0f} ms")


def pending_count(broker: Broker) -> int:
    described = klamm("topic", "describe", "jobs", "--output", "json", "-b", broker.address, check=False).stdout
    return sum(row["scheduled"] for row in json.loads(described or "{}").get("scheduled", []))


def schedule(broker: Broker, count: int, first_due_ms: int) -> None:
    """Schedules records in random order."""
    span_ms = 1000 * count // DUE_PER_SECOND
    command = [KLAMM, "produce", "jobs.scheduled", "-f", "%h %s\\n", "-b", broker.address]
    with subprocess.Popen(command, stdin=subprocess.PIPE, text=True) as producer:
        assert producer.stdin is not None
        times = (first_due_ms + int(random.random() * span_ms) for _ in range(count))
        producer.stdin.writelines(f"klamm-deliver-at={due_ms} {VALUE}\n" for due_ms in times)
    assert producer.returncode == 0
    wait_until("all records are pending, and none is due yet", lambda: pending_count(broker) == count)


def lateness_ms(broker: Broker, partitions: int) -> list[float]:
    """Returns how long after its time each record has reached a consumer."""
    delays: list[float] = []
    with closing(Consumer({"bootstrap.servers": broker.address, "group.id": "bench"})) as consumer:
        consumer.assign([TopicPartition("jobs", index, 0) for index in range(partitions)])
        while len(delays) < MEASURED_SECONDS * DUE_PER_SECOND:
            headers = dict(consumer.poll().headers())
            delays.append(1000 * time.time() - int(headers["klamm-due-at"]))
    return sorted(delays)


def measure_schedule(broker: Broker, count: int, partitions: int) -> None:
    klamm("topic", "create", "jobs", "-p", str(partitions), "-c", "klamm.schedule.enable=true", "-b", broker.address)
    idle_mib = broker.resident_mib()
    schedule(broker, count, int(1000 * time.time()) + 5000 + count // 200)

    cpu_before = broker.cpu_seconds()
    delays = lateness_ms(broker, partitions)
    cpu_us = 1e6 * (broker.cpu_seconds() - cpu_before) / len(delays)
    print(f"{count} pending records: at most {broker.resident_mib('VmHWM') - idle_mib:.0f} MiB above an idle broker")
    figures = [f"p{rank} {delays[(len(delays) - 1) * rank // 100]:.0f}" for rank in (0, 50, 99, 100)]
    print(f"Lateness in ms at {DUE_PER_SECOND} records/s: {', '.join(figures)}; {cpu_us:.1f} us of CPU for each")

    broker.kill()
    started = time.monotonic()
    broker.start().ready()
    wait_until("the schedule has been read", lambda: pending_count(broker) > 0.99 * count - len(delays))
    print(f"Delivering again {time.monotonic() - started:.1f} s after a kill")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=10_000_000)
    parser.add_argument("--partitions", type=int, default=1)
    options = parser.parse_args()

    with Broker() as broker:
        measure_retries(broker)
        measure_outage(broker)
    with Broker() as broker:
        measure_schedule(broker, options.records, options.partitions)


main()
