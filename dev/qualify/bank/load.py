"""The bank's applications, and the journal of what they have done.

tellers --one transaction for each transfer--> debits, credits, balances (compacted), receipts
debits --the copier, exactly once--> copies

Every account starts at zero and belongs to one teller, so the balances always add up to zero.
"""

import itertools
import random
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from threading import Event, Thread
from typing import Self

from confluent_kafka import Message, TopicPartition
from klamm_nodes import wait_until

from .clients import PARTITIONS, JavaProducer, PythonProducer, Reader, Value, value_format
from .sites import PATIENCE_S, POLL_S, Site

TOPICS = ["debits", "credits", "balances", "receipts", "copies"]
COMPACTION = ["cleanup.policy=compact", "segment.ms=500", "min.cleanable.dirty.ratio=0.01"]
COPIER = "copier"
COPIER_BATCH_RECORDS = 5
COPIER_PAUSE_S = 0.1
# The longest time that each teller waits in the middle of a transfer. The first teller uses the Java client.
TELLER_PAUSES_S = [0.15, 0.15, 0.5, 3.0]
ACCOUNTS_PER_TELLER = 4
ABORTED_SHARE = 0.2
# The fields change this often, so that Avro schemas are registered throughout a run.
SCHEMA_LIFETIME_S = 5
OPEN_TRANSACTION_TIMEOUT_S = 86_400


@dataclass(frozen=True)
class Entry:
    topic: str
    value: Value


@dataclass
class Journal:
    """What the tellers have written, by the number of the transfer. Other threads read copies of these collections."""

    entries: dict[int, list[Entry]] = field(default_factory=dict)
    # A transfer is added before its commit is sent. If the cluster is lost then, both outcomes are right.
    committing: set[int] = field(default_factory=set)
    acknowledged_at: dict[int, float] = field(default_factory=dict)
    commit_latencies_s: list[float] = field(default_factory=list)

    def acknowledged(self) -> set[int]:
        return set(self.acknowledged_at.copy())


def copy(records: list[Message], reader: Reader, producer: PythonProducer) -> None:
    """Begins a transaction with the copies of the records, and with the offsets after them."""
    producer.begin()
    offsets = {}
    for record in records:
        partition, offset, key, value = record.partition(), record.offset(), record.key(), record.value()
        assert partition is not None and offset is not None and key is not None and value is not None
        producer.send("copies", offset % PARTITIONS, key, value)
        offsets[partition] = TopicPartition("debits", partition, offset + 1)
    producer.flush()
    producer.send_offsets(list(offsets.values()), reader.consumer)


def resume_copier(site: Site) -> int:
    """Copies the rest of the input, and returns the number of those records."""
    with closing(Reader(site, ["debits"], COPIER)) as reader:
        producer = PythonProducer(site, COPIER, Event())
        if records := reader.to_end():
            copy(records, reader, producer)
            producer.commit()
    return len(records)


class Load:
    """Runs the tellers and the copier during a `with` block."""

    def __init__(self, site: Site, seed: str, is_avro: bool) -> None:
        self.journal = Journal()
        self._site = site
        self._seed = seed
        self._is_avro = is_avro
        self._numbers = itertools.count()
        self._started_at = time.monotonic()
        self._stopped = Event()
        self._threads: list[Thread] = []
        self._working: set[str] = set()
        self._errors: list[str] = []

    def __enter__(self) -> Self:
        create = partial(self._site.run, "topic", "create", "--partitions", str(PARTITIONS))
        create(*(topic for topic in TOPICS if topic != "balances"))
        create("balances", *(f"--config={setting}" for setting in COMPACTION))

        self._java = JavaProducer(self._site, "teller-0")
        for teller in range(len(TELLER_PAUSES_S)):
            self._spawn(f"teller-{teller}", partial(self._run_teller, teller))
        self._spawn(COPIER, self._run_copier)
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._java.kill()
        for thread in self._threads:
            thread.join(PATIENCE_S)

    def wait_until_busy(self) -> None:
        def is_busy() -> bool:
            self.check()
            return len(self._working) == len(self._threads)

        wait_until(lambda: f"all applications have committed, not only {self._working}", is_busy, PATIENCE_S, POLL_S)

    def check(self) -> None:
        """Neither a backup nor a mirror may make an application fail."""
        self._site.cluster.check_alive()
        assert not self._errors, "; ".join(self._errors)

    def open_transaction(self) -> PythonProducer:
        """Writes a credit that is never committed, to a partition that the tellers use and the copier does not read."""
        number = next(self._numbers)
        entry = self._entry("credits", number, account=0, cents=1)
        self.journal.entries[number] = [entry]

        producer = PythonProducer(self._site, "stuck", self._stopped, OPEN_TRANSACTION_TIMEOUT_S)
        producer.begin()
        producer.send("credits", 0, b"0", value_format(self._site, self._is_avro).encode("credits", entry.value))
        producer.flush()
        return producer

    def _spawn(self, name: str, work: Callable[[str], None]) -> None:
        def run() -> None:
            try:
                work(name)
            except Exception as error:  # noqa: BLE001 - `check` reports it
                self._errors.append(f"{name} has failed: {error!r}")

        self._threads.append(Thread(target=run, daemon=True))
        self._threads[-1].start()

    def _entry(self, topic: str, number: int, account: int, cents: int) -> Entry:
        revision = int((time.monotonic() - self._started_at) / SCHEMA_LIFETIME_S)
        return Entry(topic, {"transfer": number, "account": account, "cents": cents, f"{topic}_{revision}": 1})

    def _run_teller(self, teller: int, name: str) -> None:
        rng = random.Random(f"{self._seed} {name}")
        producer = self._java if teller == 0 else PythonProducer(self._site, name, self._stopped)
        values = value_format(self._site, self._is_avro)
        accounts = range(teller * ACCOUNTS_PER_TELLER, (teller + 1) * ACCOUNTS_PER_TELLER)
        balances: Counter[int] = Counter()

        def write(entries: list[Entry]) -> None:
            for entry in entries:
                account = entry.value["account"]
                data = values.encode(entry.topic, entry.value)
                producer.send(entry.topic, account % PARTITIONS, str(account).encode(), data)
            # An abort would discard the records that have not been sent.
            producer.flush()

        while not self._stopped.is_set():
            number = next(self._numbers)
            payer, payee = rng.sample(accounts, 2)
            cents = rng.randrange(1, 10_000)
            withdrawal = [
                self._entry("debits", number, payer, -cents),
                self._entry("balances", number, payer, balances[payer] - cents),
            ]
            deposit = [
                self._entry("credits", number, payee, cents),
                self._entry("balances", number, payee, balances[payee] + cents),
                self._entry("receipts", number, payer, cents),
            ]
            self.journal.entries[number] = withdrawal + deposit

            producer.begin()
            write(withdrawal)
            self._stopped.wait(rng.uniform(0, TELLER_PAUSES_S[teller]))
            write(deposit)
            if rng.random() < ABORTED_SHARE:
                producer.abort()
                continue

            self.journal.committing.add(number)
            self._commit(name, producer)
            self.journal.acknowledged_at[number] = time.monotonic()
            balances.update({payer: -cents, payee: cents})

    def _run_copier(self, name: str) -> None:
        rng = random.Random(f"{self._seed} {name}")
        producer = PythonProducer(self._site, name, self._stopped)
        with closing(Reader(self._site, ["debits"], name)) as reader:
            records: list[Message] = []
            while not self._stopped.is_set():
                # The records of an aborted transaction are copied again.
                if not (records := records or reader.poll(COPIER_BATCH_RECORDS)):
                    continue

                copy(records, reader, producer)
                self._stopped.wait(rng.uniform(0, COPIER_PAUSE_S))
                if rng.random() < ABORTED_SHARE:
                    producer.abort()
                else:
                    self._commit(name, producer)
                    records = []

    def _commit(self, name: str, producer: PythonProducer | JavaProducer) -> None:
        start = time.monotonic()
        producer.commit()
        self.journal.commit_latencies_s.append(time.monotonic() - start)
        self._working.add(name)
