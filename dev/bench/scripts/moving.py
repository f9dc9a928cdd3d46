"""Measures both ways of moving in from Kafka. Run it with `cargo xtask bench moving pause`, `mirror` or `distant`.

`pause` compares a producer's longest wait during a replacement with that during Kafka's own rolling restart. `mirror`
compares `klamm mirror` with MirrorMaker 2. `distant` compares it with librdkafka's consumer, on one busy partition
beside many idle ones of a distant source.
"""

import argparse
import os
import signal
import statistics
import sys
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

from confluent_kafka import Consumer, TopicPartition
from harness import KLAMM, Broker, klamm
from klamm_nodes import Klamm, Node, Process, free_address, free_port, wait_until, write_properties
from mixed_cluster import PRODUCTS, Load, MixedCluster

PARTITIONS = 4
RECORD_BYTES = 1000
IDLE_PARTITIONS = 200
ROUND_TRIP_MS = 40
POLL_SECONDS = 0.005
ROUND_SECONDS_MAX = 900
# The size of a fetch bounds the rate from a distant source. librdkafka's default is 1 MiB, and the mirror's is 8 MiB.
CONSUMER_SETTINGS: dict[str, dict[str, int]] = {
    "librdkafka": {},
    "librdkafka with fetches of 8 MiB": {"max.partition.fetch.bytes": 8 << 20, "fetch.queue.backoff.ms": 1},
}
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


def roll(cluster: MixedCluster, load: Load, product: str) -> float:
    """Restart every node as `product`, and return the longest time that a record waited, in seconds."""
    load.longest_pause = 0
    for node in cluster.in_order():
        node.stop()
        node.run(PRODUCTS[product])
        cluster.wait_until_healthy()
        cluster.command("cluster", "elect", "--yes", check=False)
        time.sleep(2)
    longest_pause: float = load.longest_pause
    print(f"to {product}: {longest_pause:.2f} s", flush=True)
    return longest_pause


def measure_pauses(rounds: int) -> None:
    cluster = MixedCluster(settings={"offsets.topic.num.partitions": 3, "transaction.state.log.num.partitions": 3}).start()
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


def has_records(client: Consumer, topic: str, count: int) -> bool:
    return record_count(client, topic) >= count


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
    mirrors = {topic: Process(topic, command).start() for topic, command in commands.items()}
    client = Consumer({"bootstrap.servers": target.address, "group.id": "bench", "log_level": 0})
    wait_until("both topics exist on the target", lambda: set(mirrors) <= set(client.list_topics().topics))
    gigabytes = records * RECORD_BYTES / 1e9
    results: dict[str, list[tuple[float, float]]] = {topic: [] for topic in mirrors}
    for number in range(rounds + 1):
        for topic, mirror in mirrors.items():
            mirror.send_signal(signal.SIGSTOP)
            options = ["--topic", topic, "-n", str(records), "--size", str(RECORD_BYTES), "-b", source.address]
            klamm("bench", "produce", *options)
            os.sync()
            cpu_before, started = mirror.cpu_seconds(), time.monotonic()
            mirror.send_signal(signal.SIGCONT)
            total = records * (number + 1)
            wait_until(f"{topic} is copied", partial(has_records, client, topic, total))
            result = (mirror.cpu_seconds() - cpu_before) / gigabytes, 1000 * gigabytes / (time.monotonic() - started)
            print(f"round {number}, {topic}: {result[0]:.2f} s/GB, {result[1]:.0f} MB/s", flush=True)
            # The first round warms up the JVM.
            results[topic] += [result] if number > 0 else []
    client.close()
    medians = [map(statistics.median, zip(*rows, strict=True)) for rows in results.values()]
    print("\n| Metric | Klamm | MirrorMaker 2 | Ratio |\n|---|---|---|---|")
    for metric, ours, theirs in zip(("CPU time per GB, s", "MB per second"), *medians, strict=True):
        print(f"| {metric} | {ours:,.2f} | {theirs:,.2f} | {ours / theirs:.2f} |")


def start_distant_source() -> tuple[str, str]:
    """Start a broker, and return its direct address and its address behind a delaying relay."""
    relay_port = free_port()
    source = Node("source", Klamm(KLAMM))
    near = free_address()
    far = f"127.0.0.1:{relay_port}"
    settings = {
        "listeners": f"PLAINTEXT://{near},FAR://{source.address}",
        "advertised.listeners": f"PLAINTEXT://{near},FAR://{far}",
        "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,FAR:PLAINTEXT",
        "klamm.durability": "page_cache",
    }
    source.configure(settings).start().ready()

    relay = [sys.executable, Path(__file__).with_name("relay.py"), relay_port, source.port, ROUND_TRIP_MS]
    Process("relay", list(map(str, relay)), relay_port).start().ready()
    return near, far


def steady_rate(poll_position: Callable[[], int], offsets: range) -> float:
    """Return the MB per second from the first progress to the end of `offsets`, which leaves out connecting."""
    deadline = time.monotonic() + ROUND_SECONDS_MAX

    def reach(offset: int) -> int:
        while (position := poll_position()) < offset:
            assert time.monotonic() < deadline, f"timed out before offset {offset}"
        return position

    first = reach(offsets.start + 1)
    started = time.monotonic()
    assert first < offsets.stop, "all records arrived at once; raise --records"
    reach(offsets.stop)
    return (offsets.stop - first) * RECORD_BYTES / 1e6 / (time.monotonic() - started)


def consumer_rate(address: str, settings: dict[str, int], offsets: range) -> float:
    common = {"bootstrap.servers": address, "group.id": "bench", "enable.auto.commit": False}
    with closing(Consumer(common | settings)) as consumer:
        idle = [TopicPartition("idle", index, 0) for index in range(IDLE_PARTITIONS)]
        consumer.assign([*idle, TopicPartition("busy", 0, offsets.start)])

        def poll_position() -> int:
            records = consumer.consume(10_000, POLL_SECONDS)
            return records[-1].offset() + 1 if records and not records[-1].error() else 0

        return steady_rate(poll_position, offsets)


def measure_distant(rounds: int, records: int) -> None:
    near, far = start_distant_source()
    target = Broker({"log.dirs": "target", "klamm.durability": "page_cache"})
    for topic, count in {"busy": 1, "idle": IDLE_PARTITIONS}.items():
        klamm("topic", "create", topic, "--partitions", str(count), "-b", near)
    clusters = ["--from", far, "-b", target.address]
    mirror = Process("mirror", [KLAMM, "mirror", "run", *clusters]).start()
    wait_until("the mirror is running", lambda: klamm("mirror", "status", *clusters, check=False).returncode == 0)
    client = Consumer({"bootstrap.servers": target.address, "group.id": "bench", "log_level": 0})

    def poll_copy() -> int:
        time.sleep(POLL_SECONDS)
        end_offset: int = client.get_watermark_offsets(TopicPartition("busy", 0), 30)[1]
        return end_offset

    # The first request connects, which must not delay a measurement.
    poll_copy()
    results = []
    for number in range(rounds):
        offsets = range(records * number, records * (number + 1))
        mirror.send_signal(signal.SIGSTOP)
        klamm("bench", "produce", "--topic", "busy", "-n", str(records), "--size", str(RECORD_BYTES), "-b", near)
        os.sync()
        mirror.send_signal(signal.SIGCONT)

        rates = [steady_rate(poll_copy, offsets)]
        os.sync()
        rates += [consumer_rate(far, settings, offsets) for settings in CONSUMER_SETTINGS.values()]
        print(f"round {number}: {', '.join(f'{rate:.1f}' for rate in rates)} MB/s", flush=True)
        results.append(rates)
    client.close()

    medians = [statistics.median(column) for column in zip(*results, strict=True)]
    print("\n| Reader | MB per second | The mirror's ratio to it |\n|---|---|---|")
    for name, rate in zip(("klamm mirror", *CONSUMER_SETTINGS), medians, strict=True):
        print(f"| {name} | {rate:.1f} | {medians[0] / rate:.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(prog="cargo xtask bench moving", description=__doc__)
    parser.add_argument("what", choices=["pause", "mirror", "distant"])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--records", type=int, default=500_000, help="records in each round of the mirrors")
    arguments = parser.parse_args()
    if arguments.what == "pause":
        measure_pauses(arguments.rounds)
    elif arguments.what == "distant":
        measure_distant(arguments.rounds, arguments.records)
    else:
        measure_mirrors(arguments.rounds, arguments.records)


main()
