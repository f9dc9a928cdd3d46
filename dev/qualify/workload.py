"""The applications, and what they have been promised.

    PostgreSQL --source--> bank.public.accounts (compacted), bank.public.transfers (tiered) --sink--> a copy
    bank.public.transfers --streams--> balances (compacted)
    librdkafka --> jobs, jobs.scheduled --> Java's share consumer, which fails a third of its first attempts
    librdkafka --> events (tiered) --> a consumer group of librdkafka
    librdkafka --> noise, which the disk cap evicts
    librdkafka's transactions --> ledger (tiered), keys (compacted)
    signed requests --gateway--> webhooks --gateway--> a viewer of the feed
    events, ledger, webhooks --sink--> Iceberg tables

The mirror and the backups copy all of these but `noise`, `keys` and `webhooks`. Klamm's programs start on the previous
release.
"""

import json
import os
import random
import shutil
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path

import tables
from brokers import BOOTSTRAP, MECHANISM, PARTITIONS, PASSWORD, PATIENCE_S, PREVIOUS_KLAMM, attempt, group_offsets, run
from confluent_kafka import Consumer, KafkaError, Message, Producer
from harness import KLAMM, Postgres, Session, java_command
from klamm_nodes import Klamm, Node, Process, free_address, wait_until, write_properties
from ledger import Ledger
from web import Web

ACCOUNTS = 100
GROUPS = ["audit", "balances", "workers"]
TIERED_TOPICS = ["events", "ledger", "bank.public.transfers"]
TABLES = ["accounts", "transfers"]
SELECTION = ["--topics", r"bank\..*|balances|events|ledger|jobs.*"]
TICK_S = 0.05
TRANSACTION_INTERVAL_S = 0.3
WEBHOOK_INTERVAL_S = 0.1
VIEWER_PAUSE_S = 0.01
BACKOFF_MS = 2000
NOISE_BYTES = 16 << 10
BACKUP_INTERVAL_S = 30
LIBRDKAFKA = {
    "bootstrap.servers": BOOTSTRAP,
    "security.protocol": "SASL_SSL",
    "ssl.ca.location": "ca.pem",
    "sasl.mechanism": MECHANISM,
    "sasl.username": "app",
    "sasl.password": PASSWORD,
    "log_level": 0,
}


def single_node(name: str, settings: dict[str, str], binary: str = KLAMM) -> Node:
    """Starts a cluster of one node, which commands reach as the client `name`."""
    node = Node(name, Klamm(binary)).configure(settings).start().ready()
    write_properties(f"{name}.client", {"bootstrap.servers": node.address})
    return node


class Workload:
    def __init__(self, seed: int, store_port: int) -> None:
        self.random = random.Random(seed)
        self.store_port = store_port
        self.is_stopping = threading.Event()
        self.loops: list[Future[None]] = []
        self.mirror_address = free_address()

        # Each tick sends one event and one job with its number.
        self.ticks = 0
        self.due_ms: dict[int, int] = {}
        self.acknowledged: list[str] = []
        self.consumed: set[str] = set()
        # The positions that the applications had passed before the current fault.
        self.passed: dict[str, int] = {}
        # For each backup, the number of events that had been acknowledged when it began.
        self.backups: list[int] = []
        # That number for the previous release's last backup.
        self.previous_backup = 0
        self.failed_backups = 0

        create_topics()
        self.database = create_databases()
        self.session = Session(self.database)
        self.session_lock = threading.Lock()
        standby = single_node("standby", {}, PREVIOUS_KLAMM)
        link = ["--from-config", "admin.client", "-b", standby.address, "--listen", self.mirror_address]
        mirror = Process("mirror", [PREVIOUS_KLAMM, "mirror", "run", *link, *SELECTION])
        self.web = Web()
        self.tables = tables.Tables(store_port)
        others = [mirror, self.web.gateway, self.tables.worker, *applications(self.database)]
        self.programs = [standby, *(program.start() for program in others)]

        self.producer = Producer(LIBRDKAFKA | {"enable.idempotence": True, "message.timeout.ms": 0})
        self.consumer = Consumer(LIBRDKAFKA | {"group.id": "audit", "auto.offset.reset": "earliest"})
        self.consumer.subscribe(["events"])
        self.ledger = Ledger(LIBRDKAFKA)
        self._repeat(self._tick, TICK_S)
        self._repeat(self.ledger.transact, TRANSACTION_INTERVAL_S)
        self._repeat(self.web.send, WEBHOOK_INTERVAL_S)
        self._repeat(self.web.view, VIEWER_PAUSE_S)

    def back_up_with_previous_release(self) -> None:
        self._back_up(PREVIOUS_KLAMM)
        assert self.backups, "the previous release could not make a backup; see backups.log"
        self.previous_backup = self.backups.pop()

    def upgrade(self) -> None:
        """Upgrades the programs in turn, and lets the new release continue the backups."""
        replacements = {PREVIOUS_KLAMM: KLAMM, os.environ["PREVIOUS_BALANCES"]: os.environ["BALANCES"]}
        for program in [program for program in self.programs if program.command[0] in replacements]:
            if program is self.programs[-1]:
                wait_until("both releases share the streams tasks", has_two_working_instances, PATIENCE_S, 1)
                self.wait_for_progress()
            assert program.stop() == 0, f"{program.log.stem} did not stop cleanly"
            program.command = [replacements[str(program.command[0])], *program.command[1:]]
            program.start()

        shutil.copytree("backups", "previous-backups")
        self._back_up()
        assert self.backups, "the new release could not continue the backups; see backups.log"
        self._repeat(self._back_up, BACKUP_INTERVAL_S)

    def check_alive(self) -> None:
        for program in self.programs:
            program.check_alive()
        for loop in self.loops:
            if loop.done():
                loop.result()

    def wait_for_writes(self) -> None:
        """Waits until as many events are acknowledged as have been sent by now, and one more for each partition."""
        count = self.ticks + PARTITIONS

        def has_caught_up() -> bool:
            self.check_alive()
            return len(self.acknowledged) >= count

        wait_until("the producer has caught up", has_caught_up, PATIENCE_S)

    def wait_for_progress(self) -> None:
        """Waits until every application has advanced. A later fault could otherwise cure one that is stuck."""
        self.wait_for_writes()
        before = wait_until("every group has offsets, also on the standby", self._positions, PATIENCE_S, 2)
        stuck = dict(before)

        def have_advanced() -> bool:
            self.check_alive()
            for name, reached in self._positions().items():
                if reached > stuck.get(name, reached):
                    del stuck[name]
            return not stuck

        wait_until(lambda: f"these have advanced: {stuck}", have_advanced, PATIENCE_S, 2)
        self.passed = before

    def crash_database(self, down_s: float) -> None:
        with self.session_lock:
            self.session.close()
            self.database.crash()
            time.sleep(down_s)
            self.database.start()
            self.session = Session(self.database)

    def wait_for_backup(self) -> None:
        count = len(self.backups)
        wait_until("a backup succeeds", lambda: len(self.backups) > count, PATIENCE_S)

    def stop_input(self) -> None:
        self.is_stopping.set()
        for loop in self.loops:
            loop.result(PATIENCE_S)
        assert self.producer.flush(PATIENCE_S) == 0, "the producer has records left"

    def consume(self) -> set[str]:
        for record in self.consumer.consume(1000, 0):
            if not record.error():
                self._check_passed({f"audit events {record.partition()}": record.offset()})
                self.consumed.add(position(record))
        return self.consumed

    def _check_passed(self, positions: dict[str, int]) -> None:
        for name, reached in positions.items():
            assert reached >= self.passed.get(name, 0), f"{name} has gone back from {self.passed[name]} to {reached}"

    def _positions(self) -> dict[str, int]:
        """Returns nothing while a group is unavailable, which would otherwise be exempt from advancing."""
        groups = group_offsets(*GROUPS, tables.GROUP)
        standby = {f"standby {name}": offset for name, offset in group_offsets("audit", client="standby").items()}
        self._check_passed(groups | standby)
        if not standby or {name.split()[0] for name in groups} != {*GROUPS, tables.GROUP}:
            return {}

        rows = int(self.database.psql("select count(*) from transfers", "copy").stdout or 0)
        web = {"webhooks": len(self.web.acknowledged), "viewer": len(self.web.events)}
        return groups | standby | web | {"sink": rows, "ledger": len(self.ledger.committed)}

    def _repeat(self, step: Callable[[], None], interval_s: float) -> None:
        outcome: Future[None] = Future()

        def loop() -> None:
            try:
                while not self.is_stopping.wait(interval_s):
                    step()
                outcome.set_result(None)
            except Exception as error:  # noqa: BLE001 - the main thread raises it again
                outcome.set_exception(error)

        self.loops.append(outcome)
        threading.Thread(target=loop, daemon=True).start()

    def _tick(self) -> None:
        number = self.ticks
        with self.session_lock:
            self._transfer(number)

        options = {"partition": number % PARTITIONS, "on_delivery": self._delivered}
        self.producer.produce("events", str(number), **options)
        self.producer.produce("noise", bytes(NOISE_BYTES), **options)
        if number % 2:
            self.due_ms[number] = int(1000 * time.time()) + self.random.randrange(10_000)
            headers = {"klamm-deliver-at": str(self.due_ms[number])}
            self.producer.produce("jobs.scheduled", str(number), headers=headers, **options)
        else:
            self.producer.produce("jobs", str(number), **options)

        self.ticks += 1
        self.producer.poll(0)
        self.consume()

    def _transfer(self, number: int) -> None:
        payer, payee = self.random.sample(range(ACCOUNTS), 2)
        amount = self.random.randrange(1, 1000)
        self.session.sql(f"""
            begin;
            insert into transfers values ({number}, {payer}, {payee}, {amount});
            update accounts set balance = balance - {amount} where id = {payer};
            update accounts set balance = balance + {amount} where id = {payee};
            {"rollback" if number % 10 == 9 else "commit"}""")

    def _delivered(self, error: KafkaError | None, record: Message) -> None:
        assert error is None, f"a record for {record.topic()} was rejected: {error}"
        if record.topic() == "events":
            self.acknowledged.append(position(record))

    def _back_up(self, binary: str = KLAMM) -> None:
        """A backup may fail during a fault, as long as it says so."""
        count = len(self.acknowledged)
        result = attempt("backup", "create", "backups", *SELECTION, binary=binary)
        with open("backups.log", "a") as log:
            print(time.strftime("%T"), result.returncode, result.stdout, result.stderr, file=log)

        assert result.returncode in (0, 1), f"a backup has crashed or has a gap: {result}"
        if result.returncode == 0:
            self.backups.append(count)
        else:
            self.failed_backups += 1


def has_two_working_instances() -> bool:
    described = json.loads(run("group", "describe", "balances", "--output", "json"))
    return len({row["client"] for row in described["partitions"] if row["client"]}) == 2


def position(record: Message) -> str:
    number = int(record.value())
    # librdkafka knows no offset if it infers an acknowledgement from that of a later batch.
    offset = number // PARTITIONS if record.offset() is None else record.offset()
    return f"{record.partition()} {offset} {number}"


def create_topics() -> None:
    run("topic", "create", "jobs", "noise")
    run("config", "set", "topic", "jobs", "klamm.schedule.enable=true")
    run("config", "set", "broker", "default", "klamm.balance.enable=true")

    # Only these roll often, because the segments of a topic that keeps them would pile up.
    compacted = ["-c", "segment.ms=20s", "-c", "cleanup.policy=compact"]
    tiered = ["-c", "segment.ms=20s", "-c", "remote.storage.enable=true", "-c", "local.retention.ms=10s"]
    run("topic", "create", "balances", "bank.public.accounts", *compacted)
    run("topic", "create", "keys", *compacted, "-c", "delete.retention.ms=5s")
    run("topic", "create", *TIERED_TOPICS, *tiered)

    run("config", "set", "group", "workers", "share.auto.offset.reset=earliest", "share.delivery.count.limit=10")
    run("config", "set", "group", "workers", f"klamm.share.retry.backoff.ms={BACKOFF_MS}")
    resources = ["--topic", "*", "--group", "*", "--transactional-id", "*"]
    run("acl", "add", "--allow", "app", "--operation", "all", *resources)


def create_databases() -> Postgres:
    database = Postgres()
    database.sql(f"""
        create database copy;
        create table accounts (id int primary key, balance bigint not null);
        create table transfers (id int primary key, payer int, payee int, amount int);
        insert into accounts select generate_series(0, {ACCOUNTS - 1}), 0""")
    return database


def applications(database: Postgres) -> list[Process]:
    connectors = {"bank": database.source("bank")}
    connectors |= {table: database.sink(f"bank.public.{table}", {"table.name.format": table}) for table in TABLES}
    files = [write_properties(f"{name}.properties", {"name": name} | config) for name, config in connectors.items()]
    worker = Path(__file__).parents[1] / "e2e/tests/delays/RetryingWorker.java"
    # Compiling at each restart would take much of the time that a fault has to heal.
    classes = f".:{os.environ['JAVA_LIBS']}/*"
    subprocess.run(["javac", "-proc:none", "-cp", classes, "-d", ".", worker], check=True)
    return [
        Process("connect", [PREVIOUS_KLAMM, "connect", "--command-config", "app.client", *files]),
        Process("worker", [*java_command("200m"), "-cp", classes, worker.stem, BOOTSTRAP, "app.client"]),
        *(
            Process(name, [os.environ["PREVIOUS_BALANCES"], "app.client", f"{name}-state"])
            for name in ("streams-1", "streams-2")
        ),
    ]
