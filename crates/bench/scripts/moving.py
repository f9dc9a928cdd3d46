"""Measures both ways of moving in from Kafka. Run it with `cargo xtask bench moving pause` or `... moving mirror`.

`pause` compares a producer's longest wait during a replacement with that during Kafka's own rolling restart. `mirror`
compares `klamm mirror` with MirrorMaker 2.
"""

import argparse
import os
import signal
import statistics
import time

from confluent_kafka import Consumer, TopicPartition
from harness import KLAMM, Broker, Process, klamm, wait_until, write_properties
from mixed_cluster import Cluster, Load

PARTITIONS = 4
RECORD_BYTES = 1000
MIRROR_MAKER_SETTINGS = {
    "clusters": "source,target",
    "source->target.enabled": "true",
    "source->target.topics": "mirrormaker",
    "replication.policy.class": "org.apache.kafka.connect.mirror.IdentityReplicationPolicy",
    "emit.heartbeats.enabled": "false",
    "emit.checkpoints.enabled": "false",
    "heartbeats.topic.replication.factor": 1,
    "sync.topic.acls.enabled": "false",
    # By default, MirrorMaker sends batches of 16 KiB.
    "target.producer.batch.size": 512 << 10,
    "replication.factor": 1,
} | {
    f"{topic}.replication.factor": 1
    for topic in ("config.storage", "offset.storage", "status.storage", "offset-syncs.topic")
}


def roll(cluster: Cluster, load: Load, product: str) -> float:
    """Restart every node as `product`, and return the longest time that a record waited, in seconds."""
    load.longest_pause = 0
    for node in cluster.in_order():
        node.stop()
        node.run(product)
        cluster.wait_until_healthy()
        cluster.command("cluster", "elect", "--yes", check=False)
        time.sleep(2)
    print(f"to {product}: {load.longest_pause:.2f} s", flush=True)
    return load.longest_pause


def measure_pauses(rounds: int) -> None:
    cluster = Cluster(settings={"offsets.topic.num.partitions": 3, "transaction.state.log.num.partitions": 3}).start()
    load = Load(cluster, creates_topics=False)
    time.sleep(10)
    pauses = [[roll(cluster, load, product) for product in ("Kafka", "Klamm", "Kafka")] for _ in range(rounds)]
    load.finish()
    medians = [statistics.median(column) for column in zip(*pauses, strict=True)]
    print("\n| Rolling restart | Longest pause, s | Ratio |\n|---|---|---|")
    for name, pause in zip(("Kafka to Kafka", "Kafka to Klamm", "Klamm to Kafka"), medians, strict=True):
        print(f"| {name} | {pause:.2f} | {pause / medians[0]:.2f} |")


def record_count(client: Consumer, topic: str) -> int:
    return sum(client.get_watermark_offsets(TopicPartition(topic, it), 30)[1] for it in range(PARTITIONS))


def measure_mirrors(rounds: int, records: int) -> None:
    source, target = (Broker({"log.dirs": name, "klamm.durability": "page_cache"}) for name in ("source", "target"))
    addresses = {"source.bootstrap.servers": source.address, "target.bootstrap.servers": target.address}
    file = write_properties("mirrormaker.properties", MIRROR_MAKER_SETTINGS | addresses)
    java = ["java", "-Xmx512m", "-cp", os.environ["MIRROR_MAKER_LIBS"] + "/*"]
    commands = {
        "klamm": [KLAMM, "mirror", "run", "--from", source.address, "-b", target.address, "--topics", "klamm"],
        "mirrormaker": [*java, "org.apache.kafka.connect.mirror.MirrorMaker", file, "--clusters", "target"],
    }
    for topic in commands:
        klamm("topic", "create", topic, "--partitions", str(PARTITIONS), "-b", source.address)
    mirrors = {topic: Process(topic, command, None).start() for topic, command in commands.items()}
    client = Consumer({"bootstrap.servers": target.address, "group.id": "bench", "log_level": 0})
    wait_until("both topics exist on the target", lambda: set(mirrors) <= set(client.list_topics().topics))
    gigabytes = records * RECORD_BYTES / 1e9
    results: dict[str, list[tuple[float, float]]] = {topic: [] for topic in mirrors}
    for number in range(rounds + 1):
        for topic, mirror in mirrors.items():
            mirror.process.send_signal(signal.SIGSTOP)
            options = ["--topic", topic, "-n", str(records), "--size", str(RECORD_BYTES), "-b", source.address]
            klamm("bench", "produce", *options)
            os.sync()
            cpu_before, started = mirror.cpu_seconds(), time.monotonic()
            mirror.process.send_signal(signal.SIGCONT)
            total = records * (number + 1)
            wait_until(f"{topic} is copied", lambda topic=topic, total=total: record_count(client, topic) >= total)
            result = (mirror.cpu_seconds() - cpu_before) / gigabytes, 1000 * gigabytes / (time.monotonic() - started)
            print(f"round {number}, {topic}: {result[0]:.2f} s/GB, {result[1]:.0f} MB/s", flush=True)
            # The first round warms up the JVM.
            results[topic] += [result] if number > 0 else []
    client.close()
    medians = [map(statistics.median, zip(*rows, strict=True)) for rows in results.values()]
    print("\n| Metric | Klamm | MirrorMaker 2 | Ratio |\n|---|---|---|---|")
    for metric, ours, theirs in zip(("CPU time per GB, s", "MB per second"), *medians, strict=True):
        print(f"| {metric} | {ours:,.2f} | {theirs:,.2f} | {ours / theirs:.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(prog="cargo xtask bench moving", description=__doc__)
    parser.add_argument("what", choices=["pause", "mirror"])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--records", type=int, default=500_000, help="records in each round of the mirrors")
    arguments = parser.parse_args()
    if arguments.what == "pause":
        measure_pauses(arguments.rounds)
    else:
        measure_mirrors(arguments.rounds, arguments.records)


main()
