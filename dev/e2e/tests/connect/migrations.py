"""Mixes writes, migrations, pauses, snapshots, kills and failovers while a database is copied to another server.

At each checkpoint, every table of the copy must equal the original, or a task must have named it. Only the named tables
are then repaired, which must leave all tables equal and no warning.

The argument is the seed that chooses the steps, though not their timing. To narrow down a failure,
KLAMM_CONNECT_ACTIONS is a regular expression for the names of the actions to use.
"""

import collections
import concurrent.futures
import decimal
import itertools
import json
import os
import pathlib
import random
import re
import sys
import threading
import time

from harness import IS_LONG, Broker, KlammWorker, Postgres, Session, klamm
from klamm_nodes import wait_until

STEP_COUNT = 220 if IS_LONG else 22
SEED = int(sys.argv[1])
STEPS_PER_CHECKPOINT = 8
# A task can name a table again for a migration or a failover that it had not yet seen at the first repair.
REPAIRS_MAX = 3

PLAIN = ["orders", "users", "items", "stock"]
# `events` is partitioned, `journal` has no key, and `steady` is never migrated.
MIGRATED = [*PLAIN, "events", "journal"]
TABLES = [*MIGRATED, "steady"]
SOURCES = {"shop": [*PLAIN, "events", "steady"], "keyless": ["journal"]}
CONNECTORS = [*SOURCES, *(f"{source}-copy" for source in SOURCES)]
PARTITIONS = {f"events_{index}": (100 * index, 100 * index + 100) for index in range(3)}
COLUMNS = "amount int default 10, note text default 'none', weight real, due date default '2020-02-02'"
DEFAULTS = {"int": "7", "text": "'open'", "boolean": "true", "date": "'2021-03-04'", "real": "random(0, 99)"}
WIDER_TYPES = {"integer": "bigint", "bigint": "numeric", "real": "numeric", "date": "timestamp"}

rng = random.Random(SEED)
column_names = (f"column_{number}" for number in itertools.count())
totals = collections.Counter()
started = time.monotonic()
# These describe the time since the last checkpoint.
migrated = set()
paused = set()
has_failed_over = False


def log(text):
    print(f"{time.monotonic() - started:6.1f} s: {text}", flush=True)


class Application:
    """Writes to all tables through two connections."""

    def start(self):
        self.is_stopping = threading.Event()
        pool = concurrent.futures.ThreadPoolExecutor()
        self.writers = [pool.submit(self.write, random.Random(rng.random())) for _ in range(2)]
        pool.shutdown(wait=False)

    def write(self, choices):
        session = Session(original)
        session.sql(f"select setseed({choices.random()})")
        count = 0
        while not self.is_stopping.wait(0.01) and threading.main_thread().is_alive():
            session.sql(f"call change('{choices.choice(TABLES)}')")
            count += 1
        session.close()
        return count

    def stop(self):
        self.is_stopping.set()
        totals["transactions"] += sum(writer.result(180) for writer in self.writers)


# Each migration returns its SQL. It asks the catalog for the current state, because a failover can undo earlier ones.


def source_of(table):
    return next(source for source, tables in SOURCES.items() if table in tables)


def pick_table(tables=MIGRATED):
    """Prefers a table that has not been migrated, because the repair of one migration would hide a missed one."""
    untouched = [table for table in tables if table not in migrated]
    table = rng.choice(untouched if untouched and rng.random() < 0.8 else tables)
    migrated.add(table)
    return table


def columns(table):
    return dict(line.split("|") for line in original.sql(f"select * from value_columns('{table}')").splitlines())


def pick_column():
    table = pick_table()
    return table, *rng.choice(list(columns(table).items()))


def create_table(table):
    if table == "journal":
        return f"create table journal (id int, {COLUMNS}); alter table journal replica identity full"
    return f"create table {table} (id int primary key, {COLUMNS})"


def add_column():
    return f"alter table {pick_table()} add {next(column_names)} {rng.choice(list(DEFAULTS))}"


def add_column_with_default():
    kind, default = rng.choice(list(DEFAULTS.items()))
    return f"alter table {pick_table()} add {next(column_names)} {kind} default {default}"


def drop_column():
    table, column, _ = pick_column()
    return f"alter table {table} drop {column}" if len(columns(table)) > 2 else add_column()


def drop_and_add_column():
    table, column, kind = pick_column()
    return f"alter table {table} drop {column}; alter table {table} add {column} {kind}"


def rename_column():
    table, column, _ = pick_column()
    return f"alter table {table} rename {column} to {next(column_names)}"


def retype_column():
    table, column, kind = pick_column()
    return f"alter table {table} alter {column} type {WIDER_TYPES.get(kind, 'text')}"


def retype_column_with_using():
    table, column, kind = pick_column()
    # The first choice keeps the type, so only the values show that anything has happened.
    change = rng.choice([f"{kind} using case when id % 2 = 0 then {column} end", f"int using length({column}::text)"])
    return f"alter table {table} alter {column} drop default, alter {column} type {change}"


def widen_key():
    table = pick_table(PLAIN)
    return f"alter table {table} alter id type bigint; call fill('{table}', 5000000000, 5000000002)"


def truncate():
    table = pick_table()
    return f"truncate {table}" + ("" if table == "events" else f"; call fill('{table}', 1, {rng.choice([0, 60])})")


def swap_table():
    table = pick_table(PLAIN)
    return (
        f"create table incoming (like {table} including all); call fill('incoming', 50, 150); commit; begin; "
        f"alter table {table} rename to outgoing; alter table incoming rename to {table}; commit; begin; "
        "drop table outgoing"
    )


def drop_and_create_table():
    table = pick_table([*PLAIN, "journal"])
    return f"drop table {table}; {create_table(table)}; call fill('{table}', 30, 120)"


def pick_partition():
    migrated.add("events")
    partition = rng.choice(list(PARTITIONS))
    return partition, bool(original.sql(f"select 1 from pg_inherits where inhrelid = to_regclass('{partition}')"))


def create_partition(partition):
    start, end = PARTITIONS[partition]
    return (
        f"drop table if exists {partition}; create table {partition} (like events including all); "
        f"call fill('{partition}', {start}, {start + 40}); "
        f"alter table events attach partition {partition} for values from ({start}) to ({end})"
    )


def attach_partition():
    return create_partition(pick_partition()[0])


def detach_partition():
    partition, is_attached = pick_partition()
    return f"alter table events detach partition {partition}" if is_attached else create_partition(partition)


def truncate_partition():
    partition, is_attached = pick_partition()
    return f"truncate {partition}" if is_attached else create_partition(partition)


def leave_publication():
    table = pick_table()
    # The source also alters the publication: it may not have added a new table yet, or may add this one back first.
    leave, enter = (
        f"do $$ begin alter publication {source_of(table)} {verb} table {table}; "
        "exception when undefined_object or duplicate_object then null; end $$"
        for verb in ("drop", "add")
    )
    delete = f"lock table {table} in share mode; delete from {table} where id % 9 = {rng.randrange(9)}"
    return f"{leave}; commit; begin; {delete}; commit; begin; {enter}"


def vacuum_full():
    return f"commit; vacuum full {pick_table()}; begin"


MIGRATIONS = [
    *(add_column, add_column_with_default, drop_column, drop_and_add_column, rename_column),
    *(retype_column, retype_column_with_using, widen_key, truncate, swap_table, drop_and_create_table),
    *(attach_partition, detach_partition, truncate_partition, leave_publication, vacuum_full),
]


def perform(action):
    log(action.__name__)
    if action in MIGRATIONS:
        script = action()
        log(f"    {script}")
        original.sql(f"select setseed({rng.random()}); set lock_timeout = '100s'; begin; {script}; commit")
        totals["migrations"] += 1
    else:
        action()


def call(method, path, body=None):
    return workers[0].call(method, f"/connectors/{path}", body)


def pause(name):
    log(f"    {name}")
    assert call("PUT", f"{name}/pause")[0] == 202
    paused.add(name)


def pause_source():
    pause(rng.choice(list(SOURCES)))


def pause_sink():
    pause(f"{rng.choice(list(SOURCES))}-copy")


def resume():
    while paused:
        name = paused.pop()
        log(f"resume {name}")
        assert call("PUT", f"{name}/resume")[0] == 202


def request_snapshot():
    table = rng.choice(TABLES)
    status, body = call("POST", f"{source_of(table)}/tables/snapshot", {"tables": [f"public.{table}"]})
    log(f"    {table}: {status} {body}")
    # The source may have failed, or may not have found a replaced table yet.
    assert status < 300 or (status < 500 and (has_failed_over or table in migrated)), body


def kill_worker():
    worker = rng.choice(workers)
    log(f"    {worker.log.stem}")
    worker.kill()
    worker.start().ready()
    totals["kills"] += 1


def promote_standby(is_behind=False):
    global original, standby, has_failed_over
    # Otherwise a source may not be running, and the failover may lose its slot.
    if not has_failed_over and not paused & set(SOURCES):
        for slot in SOURCES:
            standby.wait_for_slot(slot)

    if is_behind:
        standby.hold_back()
        if rng.random() < 0.3:
            perform(rng.choice(MIGRATIONS))
        time.sleep(rng.uniform(0.5, 1))
    application.stop()
    if not is_behind:
        standby.catch_up()

    # The new log grows beyond the sources' offsets before they reconnect, so its length does not reveal a loss.
    writes = "".join(f"call change('{table}'); " for table in TABLES)
    standby.promote(f"{writes} call fill('journal', 0, 0); select pg_switch_wal()")
    original.remove()
    original = standby
    standby = original.standby()
    has_failed_over = True
    totals["promotions"] += 1
    application.start()


def promote_lagging_standby():
    promote_standby(is_behind=True)


FAULTS = [pause_source, pause_sink, request_snapshot, kill_worker, promote_standby, promote_lagging_standby]


def normalize(text):
    """A column of the copy may have a wider type, which spells the same value differently."""
    if text and re.fullmatch(r"\d+\.\d+", text):
        return f"{decimal.Decimal(text).normalize():f}"
    return text and re.sub(r"(?<=-\d\d)T", " ", text).removesuffix(" 00:00:00")


def read_rows(server, table, names):
    """A missing table counts as empty and a missing column as null, because only a record makes a sink create them."""
    value = "case when length(value) > 50 then 'large ' || md5(value) else value end"
    result = server.psql(
        f"select (select json_object_agg(key, {value}) from json_each_text(to_json(t))) from {table} t"
    )
    assert result.returncode == 0 or "does not exist" in result.stderr, result.stderr
    rows = map(json.loads, result.stdout.splitlines())
    return collections.Counter(tuple(normalize(row.get(name)) for name in names) for row in rows)


class Expected:
    """A table of the original, while the application is stopped."""

    def __init__(self, table):
        self.table = table
        self.names = ["id", *columns(table)]
        self.rows = read_rows(original, table, self.names)

    def difference(self):
        actual = read_rows(copy, self.table, self.names)
        if actual == self.rows:
            return ""
        missing, extra = (sorted(rows.elements(), key=str) for rows in (self.rows - actual, actual - self.rows))
        return (
            f"\n{self.table} has {self.rows.total()} rows of {self.names}"
            f"\n  {len(missing)} missing in the copy: {missing[:3]}\n  {len(extra)} extra in the copy: {extra[:3]}"
        )


def tasks(name):
    status, body = call("GET", f"{name}/status")
    return body["tasks"] if status == 200 and body["tasks"] else [{"state": "UNASSIGNED"}]


def asks_for_snapshot(source):
    return any(task["state"] == "FAILED" and "klamm connector snapshot" in task["trace"] for task in tasks(source))


def named_tables(source):
    traces = " ".join(task.get("trace") or "" for task in tasks(source))
    return [table for table in SOURCES[source] if f"public.{table} is stale" in traces]


def table_states(source):
    """Returns the state of each table, or nothing while the source has a request to process."""
    status, body = call("GET", f"{source}/tables")
    if status != 200 or body["pending_requests"]:
        return {}
    return {table["name"].removeprefix("public."): table["state"] for table in body["tables"]}


def is_healthy(task):
    # The standby must be able to fall behind, so the run does not follow the advice to prevent that.
    lines = (task.get("trace") or "").splitlines()
    return task["state"] == "RUNNING" and all("synchronized_standby_slots" in line for line in lines)


def is_settled():
    is_quiet = all(is_healthy(task) for name in CONNECTORS for task in tasks(name))
    return is_quiet and all(set(table_states(source).values()) == {"current"} for source in SOURCES)


def repair(source):
    """Does what the source's status asks for, and returns the tables that this repairs."""
    command = ["connector", "snapshot", source, "--worker", workers[0].url]
    if asks_for_snapshot(source):
        log(f"    repair {source}: {tasks(source)[0].get('trace')}")
        assert has_failed_over, f"{source} has failed without a failover"
        klamm(*command)
        wait_until(f"{source} has restarted", lambda: not asks_for_snapshot(source))
        return SOURCES[source]

    states = table_states(source)
    tables = [table for table in named_tables(source) if states.get(table) == "stale"]
    if tables:
        log(f"    repair {tables}: {tasks(source)[0].get('trace')}")
        assert has_failed_over or "steady" not in tables, "a table is stale without a migration"
        klamm(*command, *(f"public.{table}" for table in tables))
    return tables


def checkpoint():
    """A table that is wrong but never named gets no repair, so the wait fails with its difference."""
    global has_failed_over
    log("checkpoint")
    resume()
    application.stop()
    expected = [Expected(table) for table in TABLES]
    repairs = collections.Counter()

    def is_repaired():
        for source in SOURCES:
            repairs.update(repair(source))
            assert max(repairs.values(), default=0) <= REPAIRS_MAX, f"repairs do not help: {repairs}"
        for name in CONNECTORS:
            for task in tasks(name):
                is_repairable = name in SOURCES and "klamm connector snapshot" in (task.get("trace") or "")
                assert task["state"] != "FAILED" or is_repairable, f"{name} has failed: {task['trace']}"
        return is_settled() and not any(table.difference() for table in expected)

    def goal():
        differences = "".join(table.difference() for table in expected)
        return f"all tables are equal and no warning is left; only {list(repairs)} were named{differences}"

    wait_until(goal, is_repaired)
    totals.update(checkpoints=1, repairs=len(repairs), unaided=len(TABLES) - len(repairs))
    migrated.clear()
    has_failed_over = False


def report_failure(*exception):
    """Shows the state of the connectors, while the servers are still running."""
    sys.__excepthook__(*exception)
    print(f"--- failed with seed {SEED} in a run of {STEP_COUNT} steps")
    for path in sorted(pathlib.Path().glob("*.log")):
        print(f"--- {path}", *(line[:400] for line in path.read_text().splitlines()[-20:]), sep="\n")
    activity = "select pid, state, wait_event, left(query, 80) from pg_stat_activity where datid > 0"
    slots = "select slot_name, active_pid, confirmed_flush_lsn, pg_current_wal_lsn() from pg_replication_slots"
    for server, query in (original, slots), (original, activity), (copy, activity), (copy, "table klamm_offsets"):
        print(f"--- {query}\n{server.psql(query).stdout}", end="")
    for name in CONNECTORS:
        print(f"--- {name}: {tasks(name)}")
    for source in SOURCES:
        print(f"--- {source}: {call('GET', f'{source}/tables')}\n{call('GET', f'{source}/offsets')}")


def create_tables():
    original.sql(pathlib.Path(__file__).with_suffix(".sql").read_text())
    statements = [f"select setseed({rng.random()})", f"{create_table('events')} partition by range (id)"]
    statements += [create_partition(partition) for partition in list(PARTITIONS)[:2]]
    statements += [f"{create_table(table)}; call fill('{table}', 1, 150)" for table in TABLES if table != "events"]
    original.sql("; ".join(statements))


def create_connectors():
    for source, tables in SOURCES.items():
        has_key = source != "keyless"
        settings = {
            "connector.class": "postgres-source",
            "table.include.list": ",".join(f"public.{table}" for table in tables),
            "slot.failover": "true",
            # One source repairs its tables by itself, and the other only names them.
            "klamm.stale.tables": "snapshot" if has_key == bool(SEED % 2) else "report",
            "incremental.snapshot.chunk.size": "40",
            "topic.creation.default.partitions": "3" if has_key else "1",
            "topic.creation.default.replication.factor": "1",
        }
        workers[0].create(source, original.source(source, settings))

        topics = [f"{source}.public.{table}" for table in tables]
        reader = broker.reader(*topics)
        wait_until(f"{source} has created its topics", lambda reader=reader: reader.poll_once() and not reader.missing)
        reader.consumer.close()
        sink = copy.sink(",".join(topics), {"tasks.max": "2" if has_key else "1"}, "postgres")
        workers[0].create(f"{source}-copy", sink)


broker = Broker()
workers = [KlammWorker(broker, f"worker-{index}", {"session.timeout.ms": 3000}) for index in range(2)]
original = Postgres(newest=True)
standby = original.standby()
copy = Postgres()
sys.excepthook = report_failure

create_tables()
application = Application()
application.start()
create_connectors()
checkpoint()

pattern = os.environ.get("KLAMM_CONNECT_ACTIONS", "")
actions = [action for action in MIGRATIONS + FAULTS if re.search(pattern, action.__name__)]
# The order has its own generator, so that a shorter run is the beginning of a longer one.
shuffler = random.Random(SEED)
rounds = (shuffler.sample(actions, len(actions)) for _ in itertools.count())
steps = itertools.islice(itertools.chain.from_iterable(rounds), STEP_COUNT)
while batch := list(itertools.islice(steps, STEPS_PER_CHECKPOINT)):
    application.start()
    for action in batch:
        time.sleep(rng.uniform(0, 0.5))
        if rng.random() < 0.25:
            resume()
        perform(action)
    checkpoint()

log(
    f"the copy is equal after {STEP_COUNT} steps of seed {SEED}: {totals['transactions']} transactions, "
    f"{totals['migrations']} migrations, {totals['kills']} kills and {totals['promotions']} promotions; "
    f"at {totals['checkpoints']} checkpoints, {totals['repairs']} tables were named and repaired, "
    f"and {totals['unaided']} were equal without a repair"
)
