"""Measures iceberg-sink beside Iceberg's Java sink. Run it with `cargo xtask bench iceberg`.

Both read the same Avro records with ten fields, and write Parquet with zstd to a directory. The JVM is warmed up by a first
round that is not counted. Its converter is `AvroConverter.java`, which does less than Confluent's.
"""

import io
import json
import os
import random
import statistics
import struct
import subprocess
from pathlib import Path

import confluent_kafka
import fastavro
from harness import STRING, Broker, JavaWorker, KlammWorker, Worker, klamm
from klamm_nodes import wait_until

RECORDS = 1_000_000
ROUNDS = 3
TOPICS = 20
FIELDS = {
    "id": "long",
    "customer": "int",
    "email": "string",
    "country": "string",
    "sku": "string",
    "quantity": "int",
    "price": "double",
    "is_paid": "boolean",
    "placed": "long",
    "note": "string",
}
SCHEMA = {"type": "record", "name": "Order", "fields": [{"name": name, "type": kind} for name, kind in FIELDS.items()]}
TABLES = Path("tables").resolve()


def encode_records(prefix: bytes) -> list[bytes]:
    rng = random.Random(1)
    schema = fastavro.parse_schema(SCHEMA)
    words = ["leave", "at", "the", "door", "gift", "wrap", "call", "first", "fragile", "thanks"]
    records = []
    for number in range(RECORDS):
        customer = rng.randrange(100_000)
        values = [number, customer, f"user{customer}@example.org", rng.choice(["DE", "FR", "US", "JP"])]
        values += [f"sku-{rng.randrange(2000)}", rng.randrange(1, 9), rng.randrange(99_999) / 100, rng.random() < 0.9]
        values += [1_799_000_000_000 + 13 * number, " ".join(rng.choices(words, k=4))]
        out = io.BytesIO()
        fastavro.schemaless_writer(out, schema, dict(zip(FIELDS, values, strict=True)))
        records.append(prefix + out.getvalue())
    return records


def produce(broker: Broker, topics: list[str], records: list[bytes]) -> None:
    settings = {"bootstrap.servers": broker.address, "queue.buffering.max.messages": 2 * RECORDS, "linger.ms": 50}
    producer = confluent_kafka.Producer(settings)
    for index, record in enumerate(records):
        producer.produce(topics[index % len(topics)], record)
    assert producer.flush(120) == 0


def row_count(folder: Path) -> int:
    count = 0
    for hint in folder.rglob("version-hint.text"):
        snapshots = json.loads(hint.with_name(f"v{hint.read_text()}.metadata.json").read_text()).get("snapshots")
        count += int(snapshots[-1]["summary"]["total-records"]) if snapshots else 0
    return count


def sink(broker: Broker, name: str, pattern: str) -> dict[str, str]:
    return {
        "connector.class": "iceberg-sink",
        "topics.regex": pattern,
        "store.url": f"file://{TABLES}/{name}",
        "commit.interval.ms": "5000",
        "value.converter.schema.registry.url": broker.registry,
    }


def java_sink(name: str) -> dict[str, str]:
    return {
        "connector.class": "org.apache.iceberg.connect.IcebergSinkConnector",
        "topics": "orders",
        "key.converter": STRING,
        "value.converter": "AvroConverter",
        "value.converter.schema": json.dumps(SCHEMA),
        "iceberg.catalog.type": "hadoop",
        "iceberg.catalog.warehouse": f"{TABLES}/{name}",
        "iceberg.tables": "topics.orders",
        "iceberg.tables.auto-create-enabled": "true",
        "iceberg.control.topic": "control",
        "iceberg.control.commit.interval-ms": "5000",
        "iceberg.control.commit.timeout-ms": "2000",
    }


def copy(worker: Worker, name: str, config: dict[str, str]) -> tuple[float, float]:
    """Returns the records per CPU second, and the bytes per record."""
    before = worker.cpu_seconds()
    worker.create(name, config)
    wait_until(lambda: f"{name} is done: {worker.task(name)}", lambda: row_count(TABLES / name) >= RECORDS, pause_s=0.3)
    rate = RECORDS / (worker.cpu_seconds() - before)
    worker.call("DELETE", f"/connectors/{name}")
    return rate, sum(it.stat().st_size for it in (TABLES / name).rglob("*.parquet")) / RECORDS


def measure_memory(broker: Broker, records: list[bytes]) -> None:
    topics = [f"many-{number}" for number in range(TOPICS)]
    klamm("topic", "create", *topics, "-b", broker.address)
    with KlammWorker(broker, "many", {"klamm.store.allowed.paths": TABLES}) as worker:
        for _ in range(10):
            produce(broker, topics, records)
        config = sink(broker, "many", "many-.*") | {"commit.interval.ms": "300000"}
        worker.create("many", config)
        for count in RECORDS, 10 * RECORDS:
            wait_until("the records are read", lambda count=count: records_read(worker) >= count, pause_s=0.05)  # type: ignore[misc]
            print(f"peak memory after {count:,} records in {TOPICS} topics: {worker.resident_mib('VmHWM'):.1f} MiB")


def records_read(worker: Worker) -> int:
    lines = worker.call("GET", "/metrics")[1].splitlines()
    return sum(int(line.split()[-1]) for line in lines if line.startswith("klamm_connect_task_records_total"))


def main() -> None:
    broker = Broker({"klamm.durability": "page_cache"})
    klamm("topic", "create", "orders", "control", "-b", broker.address)
    Path("order.avsc").write_text(json.dumps(SCHEMA))
    klamm("schema", "register", "orders-value", "order.avsc", "--registry", broker.registry)
    records = encode_records(struct.pack(">bi", 0, 1))
    produce(broker, ["orders"], records)

    Path(os.environ["JAVA_PLUGINS"]).mkdir()
    libs = os.environ["JAVA_LIBS"]
    subprocess.run(
        ["javac", "-proc:none", "-cp", f"{libs}/*", "-d", "classes", Path(__file__).with_name("AvroConverter.java")],
        check=True,
    )
    os.environ["JAVA_LIBS"] = f"classes:{libs}"
    # An idle task hears of a commit only when its worker flushes.
    settings = {"plugin.discovery": "only_scan", "exactly.once.source.support": "disabled"}
    with JavaWorker(broker, ["-Xmx1g"], settings | {"offset.flush.interval.ms": 1000}).ready() as java:
        theirs = [copy(java, f"java-{it}", java_sink(f"java-{it}")) for it in range(1 + ROUNDS)][1:]
        print(f"peak memory of Java: {java.resident_mib('VmHWM'):.0f} MiB")
    with KlammWorker(broker, settings={"klamm.store.allowed.paths": TABLES}) as worker:
        ours = [copy(worker, f"klamm-{it}", sink(broker, f"klamm-{it}", "orders")) for it in range(ROUNDS)]

    for index, measure in enumerate(["records per CPU second", "bytes per record"]):
        own, other = (statistics.median(it[index] for it in rounds) for rounds in (ours, theirs))
        print(f"{measure}: Klamm {own:,.1f}, Java {other:,.1f}, ratio {own / other:.2f}")
    measure_memory(broker, records)


main()
