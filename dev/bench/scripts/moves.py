#!/usr/bin/env python3
"""Measure partition moves on Klamm and beside Kafka, and print one line per result.

    cargo xtask bench moves [rates] [latency] [speed]

That command passes Klamm's binary and the directory of Kafka's jars first. Each run starts a controller and two
brokers on loopback, and librdkafka is the client. The measurements are:

rates    The rate of a throttled move over 20 s, as a share of the throttle, for each
         combination of products and each side that throttles.
latency  The p99 of acks=all to brokers 1 and 2, in rounds with and without a throttled move
         from broker 1 to broker 2.
speed    The time of an unthrottled move, on each product.
"""

import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from klamm_nodes import CLUSTER_ID, Cluster, Kafka, Klamm, Node, Product

CONTROLLER = 9
MIB = 1 << 20


class Brokers:
    """The running brokers, and the commands that change them."""

    def __init__(self, klamm: str, cluster: Cluster) -> None:
        self.klamm = klamm
        self.cluster = cluster
        self.bootstrap = cluster.node(1).address
        self.admin = AdminClient({"bootstrap.servers": self.bootstrap, "log_level": 0})

    def run(self, line: str) -> None:
        command = [self.klamm, *line.split(), "-b", self.bootstrap]
        subprocess.run(
            command, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )

    def create(self, topic: str, replicas: list[int], mebibytes: int) -> None:
        self.admin.create_topics([NewTopic(topic, 1, replica_assignment=[replicas])])[
            topic
        ].result()
        settings = {
            "bootstrap.servers": self.bootstrap,
            "batch.size": 65536,
            "linger.ms": 20,
        }
        producer = Producer(settings)
        for _ in range(mebibytes):
            for _ in range(1024):
                producer.produce(topic, bytes(1024))
            producer.flush()

    def throttle(self, topic: str, side: str, rate: int | None) -> None:
        """Throttle one side of the moves from broker 1 to broker 2, or remove the throttle."""
        broker = 1 if side == "leader" else 2
        key = f"{side}.replication.throttled"
        if rate is None:
            self.run(f"config unset broker {broker} {key}.rate")
        else:
            self.run(f"config set topic {topic} {key}.replicas=*")
            self.run(f"config set broker {broker} {key}.rate={rate}")
        time.sleep(1)

    def move(self, topic: str, broker: int) -> None:
        self.run(f"cluster reassign --topic {topic} --broker {broker} --yes")

    def size(self, broker: int, topic: str) -> int:
        segments = (self.cluster.node(broker).data / f"{topic}-0").glob("*.log")
        return sum(segment.stat().st_size for segment in segments)

    def leader(self, topic: str) -> int:
        leader: int = self.admin.list_topics(topic).topics[topic].partitions[0].leader
        return leader


@contextmanager
def start(klamm: str, libs: str, products: list[str]) -> Iterator[Brokers]:
    """Start a broker for each product. The controller is Kafka's if any broker is."""
    by_name: dict[str, Product] = {
        "klamm": Klamm(klamm, ["--cluster-id", CLUSTER_ID]),
        "kafka": Kafka(["java", "-Xmx512m", "-cp", f"{libs}/*"]),
    }
    with tempfile.TemporaryDirectory() as folder:
        controller = by_name["kafka" if "kafka" in products else "klamm"]
        nodes = [Node(f"{folder}/controller", controller, CONTROLLER, "controller")]
        for node_id, name in enumerate(products, 1):
            nodes.append(Node(f"{folder}/broker-{node_id}", by_name[name], node_id, "broker"))

        with Cluster(nodes) as cluster:
            cluster.configure({"klamm.http.listener": "", "klamm.registry.listener": ""}).format().start()
            brokers = Brokers(klamm, cluster)
            cluster.wait_until(
                "all brokers have joined", lambda: len(brokers.admin.list_topics(timeout=120).brokers) == len(products)
            )
            time.sleep(2)
            yield brokers


def rates(klamm: str, libs: str) -> None:
    rate = 4 * MIB
    for products in (["klamm", "klamm"], ["klamm", "kafka"], ["kafka", "klamm"]):
        with start(klamm, libs, products) as cluster:
            for side, product in zip(("leader", "follower"), products, strict=True):
                if product != "klamm":
                    continue
                cluster.create(side, [1], 120)
                cluster.throttle(side, side, rate)
                cluster.move(side, 2)
                time.sleep(2)
                before, started = cluster.size(2, side), time.monotonic()
                time.sleep(20)
                share = (
                    (cluster.size(2, side) - before)
                    / (time.monotonic() - started)
                    / rate
                )
                print(
                    f"from {products[0]} to {products[1]}, the {side} throttles: {share:.3f}",
                    flush=True,
                )
                cluster.throttle(side, side, None)


def p99_ms(producer: Producer, seconds: float) -> float:
    samples: list[float] = []
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        started = time.perf_counter()
        producer.produce("live", bytes(1024))
        producer.flush()
        samples.append(time.perf_counter() - started)
        time.sleep(0.002)
    return statistics.quantiles(samples, n=100)[-1] * 1000


def latency(klamm: str, libs: str) -> None:
    with start(klamm, libs, ["klamm", "klamm"]) as cluster:
        cluster.create("live", [1, 2], 1)
        producer = Producer(
            {"bootstrap.servers": cluster.bootstrap, "acks": "all", "linger.ms": 0}
        )
        ratios: list[float] = []
        for number in range(5):
            topic = f"bulk{number}"
            cluster.create(topic, [1], 80)
            for side in ("leader", "follower"):
                cluster.throttle(topic, side, 10 * MIB)
            usual = p99_ms(producer, 6)
            cluster.move(topic, 2)
            moving = p99_ms(producer, 6)
            print(
                f"p99: {usual:.2f} ms, and {moving:.2f} ms during a move at 10 MiB/s",
                flush=True,
            )
            ratios.append(moving / usual)
            while cluster.leader(topic) != 2:
                time.sleep(0.1)
        print(f"median ratio of the p99: {statistics.median(ratios):.2f}", flush=True)


def speed(klamm: str, libs: str) -> None:
    for product in ("klamm", "kafka"):
        with start(klamm, libs, [product, product]) as cluster:
            cluster.create("bulk", [1], 512)
            seconds: list[float] = []
            for broker in (2, 1, 2, 1, 2):
                started = time.monotonic()
                cluster.move("bulk", broker)
                while cluster.leader("bulk") != broker:
                    time.sleep(0.02)
                seconds.append(time.monotonic() - started)
                time.sleep(2)
            print(
                f"{product} moves 512 MiB in {' '.join(f'{it:.2f}' for it in seconds)} s",
                flush=True,
            )


def main() -> None:
    measurements = {"rates": rates, "latency": latency, "speed": speed}
    if len(sys.argv) < 3 or not set(sys.argv[3:]) <= measurements.keys():
        sys.exit(__doc__)
    for name in sys.argv[3:] or measurements:
        measurements[name](sys.argv[1], sys.argv[2])


if __name__ == "__main__":
    main()
