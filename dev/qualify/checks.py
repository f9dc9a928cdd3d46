"""The checks at the end of a run. Each returns what it has found, or raises an error."""

import hashlib
import json
import re
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

import tables
import web
from brokers import PARTITIONS, PATIENCE_S, TIERED_PREFIX, attempt, bucket_settings, group_offsets, run
from klamm_nodes import wait_until
from ledger import Ledger, keys_after
from workload import BACKOFF_MS, GROUPS, SELECTION, TABLES, TIERED_TOPICS, Workload, single_node

PLAIN_TOPICS = [*TIERED_TOPICS, "jobs"]
COMPACTED_TOPICS = ["balances", "bank.public.accounts"]
# These are due over ten seconds, during which the standby is promoted.
FAILOVER_JOBS = 100
PROMPT_CLEANUP = {
    "log.initial.task.delay.ms": "0",
    "log.retention.check.interval.ms": "500",
    "log.segment.delete.delay.ms": "0",
    "remote.log.manager.task.interval.ms": "500",
}


def read(topic: str, line: str = "%p %o %s", client: str = "admin") -> list[str]:
    options = ["--from-beginning", "--exit", "-X", "isolation.level=read_committed", "-f", f"{line}\\n"]
    return run("consume", topic, *options, client=client).splitlines()


def latest(topic: str, client: str = "admin") -> dict[str, str]:
    return dict(line.split("\t") for line in read(topic, "%k\\t%s", client))


def history(client: str, topics: Iterable[str] = PLAIN_TOPICS) -> list[str]:
    """Returns the position, the timestamp and a digest of each record in the topics that are not compacted."""
    records = ((topic, *line.split("\t")) for topic in topics for line in read(topic, "%p %o %T\\t%k %s", client))
    return [f"{topic} {position} {hashlib.sha1(data.encode()).hexdigest()}" for topic, position, data in records]


def contents(client: str) -> list[str]:
    """Returns what a copy must reproduce. Compaction may have removed different records from it."""
    return history(client) + [f"{topic} {row}" for topic in COMPACTED_TOPICS for row in latest(topic, client).items()]


def expect(
    what: str, actual: Callable[[], Iterable[object]], expected: Iterable[object], wait_s: int = PATIENCE_S
) -> int:
    """Waits until `actual` has each expected item exactly once, in any order. Returns their number."""
    wanted = sorted(map(str, expected))
    assert wanted, f"{what}: there is nothing to compare"
    deadline = time.monotonic() + wait_s
    while (found := sorted(map(str, actual()))) != wanted:
        missing, extra = sorted(set(wanted) - set(found)), sorted(set(found) - set(wanted))
        assert time.monotonic() < deadline, (
            f"{what}: {len(found)} of {len(wanted)}; missing {missing[:3]}, unexpected {extra[:3]}"
        )
        time.sleep(1)
    return len(wanted)


def events(workload: Workload) -> str:
    sent = [f"{number % PARTITIONS} {number // PARTITIONS} {number}" for number in range(workload.ticks)]
    expect("acknowledged events", lambda: workload.acknowledged, sent, 0)
    expect("stored events", lambda: read("events"), sent, 0)
    expect("consumed events", workload.consume, sent)
    workload.consumer.close()
    expect("committed events", lambda: [sum(group_offsets("audit").values())], [len(sent)], 0)
    return f"{len(sent)} events were acknowledged, stored and consumed at their offsets"


def transactions(workload: Workload) -> str:
    return compare_ledger(workload.ledger)


def compare_ledger(ledger: Ledger) -> str:
    committed = ledger.committed | (ledger.undecided & set(map(int, read("ledger", "%s"))))
    records = [f"{partition} {number}" for number in committed for partition in range(PARTITIONS)]
    expect("the ledger", lambda: read("ledger", "%p %s"), records)
    expect("the keys", lambda: [row for row in latest("keys").items() if row[1]], keys_after(committed).items())
    return f"{len(committed)} transactions are whole, and {ledger.count - len(committed)} aborted ones are invisible"


def databases(workload: Workload) -> str:
    script = "".join(f"select to_jsonb({table}) from {table};" for table in TABLES)
    rows = workload.database.sql(script).splitlines()
    count = expect("copied rows", lambda: workload.database.psql(script, "copy").stdout.splitlines(), rows)
    return f"both databases have the same {count} rows"


def balances(workload: Workload) -> str:
    used = "select payer from transfers union select payee from transfers"
    rows = workload.database.sql(f"select id, balance from accounts where id in ({used})").splitlines()
    count = expect("balances", lambda: map("|".join, latest("balances").items()), rows)
    assert sum(map(int, latest("balances").values())) == 0
    return f"{count} balances equal the database's, and add up to zero"


def worker_events() -> list[tuple[str, int, int]]:
    found = re.findall(r"event (\w+) (\d+) \d+ (\d+)\n", Path("worker.log").read_text())
    return [(event, int(job), int(at_ms)) for event, job, at_ms in found]


def jobs(workload: Workload) -> str:
    def done() -> list[int]:
        return [job for event, job, _ in worker_events() if event == "done"]

    expect("stored jobs", lambda: read("jobs", "%s"), range(workload.ticks))
    expect("finished jobs", lambda: set(done()), range(workload.ticks))
    expect("the queue's start", lambda: [sum(group_offsets("workers").values())], [workload.ticks])

    due_ms = dict(workload.due_ms)
    accepted = set()
    for event, job, at_ms in worker_events():
        if event in ("done", "failed"):
            assert job not in accepted, f"job {job} came again after its acceptance was confirmed"
            assert at_ms >= due_ms.get(job, 0), f"job {job} came {due_ms[job] - at_ms} ms early"
        elif event == "accepted":
            accepted.add(job)
        else:
            due_ms[job] = at_ms + BACKOFF_MS

    repeats = len(done()) - workload.ticks
    return f"{workload.ticks} jobs were done, with {repeats} repeats; none of {len(due_ms)} delayed ones was early"


def webhooks(workload: Workload) -> str:
    records = (line.split(" ", 2) for line in read(web.TOPIC))
    return workload.web.check({(int(partition), int(offset)): body for partition, offset, body in records})


def iceberg_tables(workload: Workload) -> str:
    counts = [expect(f"the table {it}", partial(workload.tables.rows, it), read(it)) for it in tables.TOPICS]
    return f"the Iceberg tables have each of {sum(counts)} committed records once"


def replicas(_: Workload) -> str:
    # The balancer may still be copying a replica, which cannot be compared yet.
    wait_until("no replica is moving", lambda: "not verified" not in attempt("cluster", "verify").stdout, PATIENCE_S, 5)
    run("cluster", "verify")
    return "klamm cluster verify passes"


def acls(_: Workload) -> str:
    result = attempt("consume", "events", "--exit", client="guest")
    assert "AUTHORIZATION_FAILED" in result.stderr, result
    return "a user without ACLs is still denied"


def offsets(client: str) -> Iterable[object]:
    return [row for row in group_offsets(*GROUPS, client=client).items() if "repartition" not in row[0]]


def standby(_: Workload) -> str:
    expect("the standby's offsets", lambda: offsets("standby"), offsets("admin"))
    count = expect("the standby's records", lambda: contents("standby"), contents("admin"))
    return f"the standby has the same {count} records, and the groups' offsets"


def wait_for_tiering(client: str) -> None:
    """Waits until the tiered topics have no local records."""

    def local_bytes() -> list[int]:
        described = json.loads(run("topic", "describe", *TIERED_TOPICS, "--output", "json", client=client))
        return [row["local_bytes"] for row in described["tiered"]]

    expect(f"local bytes of {client}", local_bytes, [0] * PARTITIONS * len(TIERED_TOPICS))


def bucket(workload: Workload) -> str:
    """Drills a restore from the bucket alone. Deleting the drill's topics must leave the cluster's objects."""
    wait_for_tiering("admin")
    records = history("admin", TIERED_TOPICS)
    drill = single_node("drill", bucket_settings(workload.store_port, TIERED_PREFIX) | PROMPT_CLEANUP)
    # The archive alone cannot show that the ledger's transactions are whole. The comparison below does.
    run("remote", "restore", "--all", "--config", drill.file, "--accept-missing", "--yes", client="drill")
    count = expect("records from the bucket", lambda: history("drill", TIERED_TOPICS), records, 0)

    run("topic", "delete", *TIERED_TOPICS, "--yes", client="drill")
    return f"another cluster restored {count} records from the bucket alone"


def objects(_: Workload) -> str:
    run("remote", "check", "--config", "node-1.properties")
    return "klamm remote check passes"


def restore(store: str, name: str, settings: dict[str, str]) -> None:
    run("backup", "verify", store)
    single_node(name, settings)
    run("backup", "restore", store, "--replication-factor", "1", "--yes", client=name)


def restore_backup_under_load(workload: Workload, store: str, name: str, event_count: int) -> None:
    """The store's last backup must have the events that had been acknowledged when it began."""
    restore(store, name, {})
    promised = set(workload.acknowledged[:event_count])
    assert promised <= set(read("events", client=name)) <= set(workload.acknowledged), f"{store} has the wrong events"

    # The restored cluster delivers the pending jobs itself, at other offsets.
    foreign = [record for record in set(history(name)) - set(history("admin")) if not record.startswith("jobs ")]
    assert not foreign, f"{store} has foreign records: {foreign[:3]}"
    assert offsets(name), f"{store} has no group offsets"


def previous_backups(workload: Workload) -> str:
    restore_backup_under_load(workload, "previous-backups", "previous", workload.previous_backup)
    return f"the previous release's backups restore its first {workload.previous_backup} events"


def backups(workload: Workload) -> str:
    restore_backup_under_load(workload, "backups", "earlier", workload.backups[-1])

    run("backup", "create", "backups", *SELECTION)
    restore("backups", "final", bucket_settings(workload.store_port, "restored") | PROMPT_CLEANUP)
    wait_for_tiering("final")
    count = expect("restored records", lambda: contents("final"), contents("admin"), 0)
    expect("restored offsets", lambda: offsets("final"), offsets("admin"), 0)
    return f"{len(workload.backups)} backups succeeded under load, {workload.failed_backups} failed; {count} records were restored"


def failover(workload: Workload) -> str:
    """Promotes the standby while scheduled jobs are pending. This ends the mirror's work."""
    late = [f"late-{number}" for number in range(FAILOVER_JOBS)]
    for number, job in enumerate(late):
        workload.producer.produce("jobs.scheduled", job, headers={"klamm-delay-ms": str(100 * number)})
    workload.producer.flush(PATIENCE_S)
    expect("the standby's schedule", lambda: set(late) & set(read("jobs.scheduled", "%s", "standby")), late)

    run("mirror", "failover", client="standby")
    count = expect(
        "the promoted standby's jobs", lambda: read("jobs", "%s", "standby"), [*range(workload.ticks), *late]
    )
    return f"the promoted standby has each of {count} jobs once"


def logs() -> str:
    """A panic in a connection's task does not end its process."""
    panicked = [log.name for log in Path().glob("*.log") if b"panicked" in log.read_bytes()]
    assert not panicked, f"there are panics in {panicked}"
    return "no log has a panic"


# The copies come last, when the applications have stopped writing.
DATA_CHECKS = [events, transactions, databases, balances, jobs, webhooks, iceberg_tables, replicas, acls]
DATA_CHECKS += [standby, bucket, previous_backups, backups, objects]
