"""Compares the rates of a backup and a restore with the mirror's, and measures their memory.

Run it with `cargo xtask bench backup`. Every time is that of a whole process, from its start until it has copied the topic.
"""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import time
from contextlib import closing
from typing import Any, NamedTuple

from confluent_kafka import Consumer, TopicPartition
from harness import KLAMM, Broker, klamm
from klamm_nodes import Process, wait_until

PARTITIONS = 4
MANY_PARTITIONS = 2000
RECORD_BYTES = 1000
POLL_SECONDS = 0.02
STORE = "backups"


class Run(NamedTuple):
    seconds: float
    peak_mib: float
    report: dict[str, Any]


def run_backup(broker: Broker, *arguments: str) -> Run:
    os.sync()
    started = time.monotonic()
    command = [KLAMM, "backup", *arguments, STORE, "-b", broker.address, "--output", "json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        output = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    assert status == 0, output
    return Run(time.monotonic() - started, usage.ru_maxrss / 1024, json.loads(output))


def mirror_seconds(source: Broker, target: Broker, topic: str, records: int) -> float:
    def is_copied() -> bool:
        if topic not in client.list_topics(timeout=30).topics:
            return False
        return (
            sum(client.get_watermark_offsets(TopicPartition(topic, index), 30)[1] for index in range(PARTITIONS))
            >= records
        )

    with closing(Consumer({"bootstrap.servers": target.address, "group.id": "bench", "log_level": 0})) as client:
        assert not is_copied()
        os.sync()
        started = time.monotonic()
        with Process("mirror", [KLAMM, "mirror", "run", "--from", source.address, "-b", target.address]).start():
            wait_until("the mirror has caught up", is_copied, pause_s=POLL_SECONDS)
            return time.monotonic() - started


def produce(source: Broker, topic: str, records: int) -> None:
    klamm("bench", "produce", "--topic", topic, "-n", str(records), "--size", str(RECORD_BYTES), "-b", source.address)


def discard(target: Broker, topic: str) -> None:
    klamm("topic", "delete", topic, "--yes", "-b", target.address)
    shutil.rmtree(STORE, ignore_errors=True)


def compare_rates(source: Broker, target: Broker, rounds: int, records: int) -> None:
    klamm("topic", "create", "rates", "--partitions", str(PARTITIONS), "-b", source.address)
    produce(source, "rates", records)
    results = []
    for number in range(rounds):
        seconds = [mirror_seconds(source, target, "rates", records)]
        discard(target, "rates")
        seconds += [run_backup(source, "create").seconds, run_backup(target, "restore", "--yes").seconds]
        discard(target, "rates")
        results.append([records * RECORD_BYTES / 1e6 / duration for duration in seconds])
        print(f"round {number}: {', '.join(f'{rate:.0f}' for rate in results[-1])} MB/s", flush=True)
    discard(source, "rates")

    medians = [statistics.median(column) for column in zip(*results, strict=True)]
    print("\n| Command | MB per second | Ratio to the mirror |\n|---|---|---|")
    for name, rate in zip(("mirror", "backup create", "backup restore"), medians, strict=True):
        print(f"| {name} | {rate:.0f} | {rate / medians[0]:.2f} |")


def measure_memory(source: Broker, target: Broker, partitions: int, records: int) -> None:
    topic = f"memory-{partitions}-{records}"
    klamm("topic", "create", topic, "--partitions", str(partitions), "-b", source.address, "--timeout", "2m")
    produce(source, topic, records)
    first = run_backup(source, "create")
    produce(source, topic, records // 100)
    second = run_backup(source, "create")
    restore = run_backup(target, "restore", "--yes")
    for broker in (source, target):
        discard(broker, topic)

    read = " | ".join(f"{run.report['backups'][0]['read_bytes'] / 1e6:.1f}" for run in (first, second))
    costs = " | ".join(f"{run.peak_mib:.0f} MiB, {run.seconds:.1f} s" for run in (first, second, restore))
    print(f"| {partitions} | {read} | {costs} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="cargo xtask bench backup", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--records", type=int, default=500_000, help="the largest topic has ten times as many")
    arguments = parser.parse_args()
    records = arguments.records

    source, target = (Broker({"log.dirs": name, "log.segment.delete.delay.ms": 0}) for name in ("source", "target"))
    compare_rates(source, target, arguments.rounds, records)
    print(
        "\n| Partitions | MB read | MB read after 1% more | First backup | Second | Restore |\n|---|---|---|---|---|---|"
    )
    for partitions, count in (PARTITIONS, records), (PARTITIONS, 10 * records), (MANY_PARTITIONS, records):
        measure_memory(source, target, partitions, count)


main()
