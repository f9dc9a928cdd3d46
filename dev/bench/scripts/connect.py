"""Measures postgres-source beside Debezium. Run it with `cargo xtask bench connect`.

Both write JSON without schemas, exactly once, from the same database to the same broker. They take turns, and
Debezium's JVM is warmed up by a first round that is not counted.
"""

import argparse
import statistics
import subprocess
import time
from pathlib import Path

import confluent_kafka
from harness import JSON, Broker, JavaWorker, KlammWorker, Postgres, Worker, parse
from klamm_nodes import wait_until

ROWS_PER_TRANSACTION = 100
LATENCY_RATE = 200
LATENCY_SECONDS = 10
COLUMNS = "id bigserial primary key, customer int, amount numeric(10, 2), placed timestamptz, note text"
INSERT = (
    "insert into {table} (customer, amount, placed, note) "
    "select n, n / 7.0, now(), repeat(md5(n::text), 3) from generate_series(1, {rows}) n;"
)
SETTINGS = {
    "key.converter": JSON,
    "value.converter": JSON,
    "key.converter.schemas.enable": "false",
    "value.converter.schemas.enable": "false",
    # These tune Debezium, which by default polls every 500 ms and sends batches of 16 KiB.
    "poll.interval.ms": "5",
    "producer.override.batch.size": str(256 << 10),
}


class Bench:
    def __init__(self) -> None:
        self.broker = Broker({"klamm.durability": "page_cache"})
        self.database = Postgres({"max_wal_size": "4GB"})
        self.client = confluent_kafka.Consumer({"bootstrap.servers": self.broker.address, "group.id": "bench"})

    def create(self, worker: Worker, table: str, rows: int) -> None:
        """Create a table with some rows, and wait until a new connector has read them."""
        self.database.sql(f"create table {table} ({COLUMNS});" + INSERT.format(table=table, rows=rows))
        worker.create(table, self.database.source(table, SETTINGS | {"table.include.list": f"public.{table}"}))
        wait_until("the topic exists", lambda: topic_of(table) in self.client.list_topics().topics)
        self.wait_for_last_row(table)

    def end_offset(self, table: str) -> int:
        offset: int = self.client.get_watermark_offsets(confluent_kafka.TopicPartition(topic_of(table), 0))[1]
        return offset

    def wait_for_last_row(self, table: str) -> None:
        """Read only the end of the topic, so that the client takes almost no CPU time."""
        last = int(self.database.sql(f"select max(id) from {table}"))

        def has_arrived() -> bool:
            start = max(self.end_offset(table) - 3, 0)
            if start < last - 3:
                return False
            self.client.assign([confluent_kafka.TopicPartition(topic_of(table), 0, start)])
            records = self.client.consume(3, 0.05)
            return any(not it.error() and parse(it.key())["id"] == last for it in records)

        wait_until(f"the last row of {table} has arrived", has_arrived, 600)
        self.client.unassign()

    def backlog(self, worker: Worker, table: str, rows: int) -> tuple[float, float]:
        """Return the CPU time per record in microseconds, and the records per second, for changes that wait."""
        worker.stop_connector(table)
        self.database.sql(INSERT.format(table=table, rows=ROWS_PER_TRANSACTION) * (rows // ROWS_PER_TRANSACTION))
        before = self.end_offset(table)
        worker.call("PUT", f"/connectors/{table}/resume")
        first = wait_until("records flow", lambda: (end := self.end_offset(table)) > before and end)
        started, cpu_before = time.monotonic(), worker.cpu_seconds()
        self.wait_for_last_row(table)
        count = rows - (first - before)
        return (worker.cpu_seconds() - cpu_before) / count * 1e6, count / (time.monotonic() - started)

    def latency(self, table: str) -> float:
        """Return the 99th percentile of the milliseconds from a commit to a consumer."""
        settings = {"bootstrap.servers": self.broker.address, "group.id": "latency", "fetch.wait.max.ms": 100}
        consumer = confluent_kafka.Consumer(settings)
        consumer.assign([confluent_kafka.TopicPartition(topic_of(table), 0, self.end_offset(table))])
        consumer.poll(1)
        Path("insert.sql").write_text(INSERT.format(table=table, rows=1))
        count = LATENCY_RATE * LATENCY_SECONDS
        command = [f"{self.database.bin}/pgbench", "-n", "-f", "insert.sql", f"-R{LATENCY_RATE}", f"-t{count}"]
        delays: list[float] = []
        with subprocess.Popen(command, env=self.database.environment(), stdout=subprocess.DEVNULL):
            while len(delays) < count:
                record = consumer.poll(60)
                delays.append(time.time() * 1e3 - parse(record.value())["source"]["ts_us"] / 1e3)
        consumer.close()
        return statistics.quantiles(delays, n=100)[98]


def topic_of(table: str) -> str:
    return f"{table}.public.{table}"


def peak_mib(worker: Worker) -> float:
    return worker.resident_mib("VmHWM")


def main() -> None:
    parser = argparse.ArgumentParser(prog="cargo xtask bench connect", description=__doc__)
    parser.add_argument("--rows", type=int, default=300_000, help="rows in each round")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    bench = Bench()
    workers = {"klamm": KlammWorker(bench.broker), "debezium": JavaWorker(bench.broker, ["-Xmx512m"]).ready()}
    for name, worker in workers.items():
        bench.create(worker, name, 1)
    results: dict[str, list[tuple[float, float, float]]] = {name: [] for name in workers}
    for number in range(arguments.rounds + 1):
        for name, worker in workers.items():
            result = (*bench.backlog(worker, name, arguments.rows), bench.latency(name))
            worker.stop_connector(name)
            print(f"round {number}, {name}: {result[0]:.1f} us, {result[1]:.0f}/s, p99 {result[2]:.1f} ms", flush=True)
            results[name] += [result] if number > 0 else []
    medians = [[*map(statistics.median, zip(*results[name], strict=True)), peak_mib(workers[name])] for name in workers]
    metrics = [
        "CPU time per record, us",
        "Records per second",
        "p99 from commit to consumer, ms",
        "Peak resident memory, MiB",
    ]
    print("\n| Metric | Klamm | Debezium | Ratio |\n|---|---|---|---|")
    for metric, ours, theirs in zip(metrics, *medians, strict=True):
        print(f"| {metric} | {ours:,.1f} | {theirs:,.1f} | {ours / theirs:.2f} |")
    workers["debezium"].kill()
    large = 10 * arguments.rows
    bench.create(workers["klamm"], "large", large)
    bench.database.sql(INSERT.format(table="large", rows=large))
    bench.wait_for_last_row("large")
    print(f"\nPeak after a snapshot and a transaction of {large:,} rows each: {peak_mib(workers['klamm']):.1f} MiB")
    bench.client.close()


main()
