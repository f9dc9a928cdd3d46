"""Tests that postgres-source spares its database, names what it misses, and takes snapshots beside its stream."""

import json
import re

from harness import Broker, KlammWorker, Postgres, klamm, parse
from klamm_nodes import wait_until, write_properties

broker = Broker()
worker = KlammWorker(broker)
# A transaction that asks for a synchronous commit waits until it is cancelled.
database = Postgres({"synchronous_standby_names": "absent", "synchronous_commit": "local"}, newest=True)


class Shop:
    """A database with its own source."""

    def __init__(self, name, script, settings=None):
        self.name = name
        database.sql(f"create database {name}")
        self.sql(script)
        self.config = database.source(name, {"database.dbname": name} | (settings or {}))
        worker.create(name, self.config)
        is_streaming = f"select count(*) from pg_stat_replication join pg_stat_activity using (pid) where datname = '{name}' and sent_lsn > '0/0'"
        wait_until(lambda: f"{name} is streaming: {worker.task(name)}", lambda: database.sql(is_streaming) == "1")

    def sql(self, script):
        return database.sql(script, self.name)

    def run(self, verb, *arguments, check=True):
        return klamm("connector", "--worker", worker.url, verb, self.name, *arguments, check=check)

    def events(self, topic, count):
        reader = broker.reader(f"{self.name}.{topic}")
        records = reader.read(count)
        reader.consumer.close()
        return [parse(record.value())["payload"] for record in records if record.value()]

    def rows(self, table, count):
        return [
            (event["op"], (event["after"] or event["before"])["id"]) for event in self.events(f"public.{table}", count)
        ]

    def signal(self, kind, data=None):
        self.sql(f"insert into signals values (gen_random_uuid(), '{kind}', $${json.dumps(data or {})}$$)")

    def reports(self, text):
        worker.wait_for_trace(self.name, text)

    def becomes_quiet(self):
        wait_until(
            lambda: f"no warning is left: {worker.task(self.name)}", lambda: "trace" not in worker.task(self.name)
        )

    def metric(self, name):
        found = re.search(rf'_task_{name}{{connector="{self.name}".* (\d+)', worker.call("GET", "/metrics")[1])
        return int(found[1]) if found else -1


def the_applications_writes_keep_working():
    shop = Shop(
        "harm",
        """create table posts (id int primary key, title text, slug text generated always as (lower(title)) stored);
        alter table posts replica identity full; insert into posts values (1, 'A');
        create table t (id int primary key); insert into t values (1)""",
    )
    shop.sql("update posts set title = 'B'")
    assert [event["after"]["slug"] for event in shop.events("public.posts", 2)] == ["a", "b"]

    shop.sql("alter table t drop constraint t_pkey")
    shop.reports("public.t is not captured")
    shop.sql("update t set id = 2; alter table t add primary key (id)")
    assert shop.rows("t", 2) == [("r", 1), ("r", 2)]

    rival = shop.config | {"name": "rival", "database.hostname": "localhost"}
    assert "the connector harm has the slot" in worker.errors(rival)["slot.name"]
    shop.run("pause")
    shop.sql("select pg_logical_emit_message(true, 'filler', repeat('x', 20000000))")
    return shop


def tables_may_be_created_later_and_locks_stop_no_other():
    settings = {
        "publication.autocreate.mode": "all_tables",
        "table.include.list": "public.a,public.b",
        "wal_level": "x",
    }
    shop = Shop("late", "", settings)
    shop.reports("no table matches public.b")
    file = write_properties("late.properties", shop.config)
    warnings = klamm("connector", "--worker", worker.url, "validate", file).stderr
    assert "no table matches public.a" in warnings and "wal_level has no effect" in warnings, warnings

    shop.run("pause")
    shop.sql("create table a (id serial primary key); create table b (id serial primary key); insert into a values (1)")
    lock = database.session("lock table a", "late")
    shop.run("resume")
    assert shop.rows("a", 1) == [("c", 1)]
    shop.run("snapshot", "a")
    shop.reports("the snapshot of public.a is waiting: it is locked")
    shop.sql("insert into b values (2); create table keyless (id int)")
    shop.run("snapshot", "b", "--wait")
    assert sorted(shop.rows("b", 2)) == [("c", 2), ("r", 2)]
    shop.reports('makes updates and deletes fail: "public"."keyless"')
    lock.close()
    assert shop.rows("a", 2) == [("c", 1), ("r", 1)]


def what_came_and_went_during_a_pause_is_found():
    shop = Shop(
        "unseen",
        """create type mood as enum ('sad'); create table labels (id int primary key, v mood); insert into labels values (1, 'sad');
        create table names (id int primary key, v int); create table parts (id int primary key) partition by list (id);
        create table calm (id int primary key, v varchar(5), w int) partition by list (id);
        create table calm_1 partition of calm for values in (1); insert into calm values (1);
        create table gone (id int primary key, v int); alter table gone replica identity full""",
        {"connector.class": "postgres-source", "klamm.stale.tables": "report"},
    )
    shop.run("pause")
    shop.sql(
        """alter type mood rename value 'sad' to 'glad';
        alter table names rename v to w; insert into names values (1, 1); alter table names rename w to v;
        create table parts_1 partition of parts for values in (1); insert into parts values (1); drop table parts_1;
        create table calm_2 partition of calm for values in (2); insert into calm values (2);
        alter table calm alter v type text, drop w, add x int; create index on calm (x);
        insert into gone values (1); drop table gone"""
    )
    shop.run("resume")
    assert parse(broker.reader("unseen.public.gone").read(1)[0].key())["payload"] == {"id": 1}
    listing = shop.run("tables", check=False)
    assert (listing.returncode, re.findall(r"public.(\w+) +stale", listing.stdout)) == (
        1,
        ["labels", "names", "parts"],
    ), listing
    assert shop.metric("stale_tables") == 3

    shop.run("snapshot", "labels", "--wait")
    assert shop.events("public.labels", 2)[1]["after"]["v"] == "glad"
    shop.run("accept", "--yes")
    shop.becomes_quiet()
    assert "does not capture" in shop.run("snapshot", "missing", check=False).stderr


def signals_take_snapshots_that_never_go_back_in_time():
    settings = {
        "signal.data.collection": "public.signals",
        "table.include.list": "public.t",
        "snapshot.mode": "no_data",
    }
    shop = Shop(
        "signal",
        """create table signals (id text primary key, type text, data text);
        create table t (id int primary key, version int); insert into t select generate_series(1, 60), 0""",
        settings | {"incremental.snapshot.chunk.size": "3", "signal.enabled.channels": "source,kafka"},
    )
    shop.reports("the topic signal-signal does not exist")
    shop.signal("execute-snapshot", {"data-collections": ["public.typo"]})
    shop.reports("no captured table matches public.typo")
    conditions = [{"data-collection": "public.t", "filter": "id > 10"}]
    shop.signal("execute-snapshot", {"data-collections": ["public.t"], "additional-conditions": conditions})
    shop.sql("update t set version = version + 1 where id % 5 = 0; select pg_sleep(0.005);" * 100)

    events = shop.events("public.t", 1250)
    assert [event["after"]["id"] for event in events if event["source"]["snapshot"] == "incremental"] == list(
        range(11, 61)
    )
    for key in range(5, 61, 5):
        versions = [event["after"]["version"] for event in events if event["after"]["id"] == key]
        assert versions == sorted(versions), (key, versions)

    data = {"data-collections": ["public.t"], "type": "blocking"}
    signals = [("signal", {"type": "execute-snapshot", "data": data}), ("other", {"type": "pause-snapshot"})]
    broker.produce("signal-signal", [{"key": key, "value": json.dumps(value)} for key, value in signals])
    assert shop.rows("t", 1310)[1250:] == [("r", key) for key in range(1, 61)]
    shop.becomes_quiet()


def a_snapshot_waits_for_a_transaction_that_is_streamed_but_not_visible():
    shop = Shop("sync", "create table t (id int primary key, v int); insert into t values (1, 1)")
    writer = database.session("set synchronous_commit = on; update t set v = 2", "sync")
    print("commit;", file=writer.process.stdin, flush=True)
    shop.events("public.t", 2)
    shop.run("snapshot", "--all")
    shop.reports("transactions that have written to it are still open")
    database.sql("select pg_cancel_backend(pid) from pg_stat_activity where wait_event = 'SyncRep'")
    assert [event["after"]["v"] for event in shop.events("public.t", 3)] == [1, 2, 2]


def a_long_snapshot_gives_way_to_a_migration():
    script = "create table signals (id text primary key, type text, data text); create table t (id int primary key); insert into t values (1)"
    shop = Shop("way", script, {"signal.data.collection": "public.signals"})
    shop.signal("execute-snapshot", {"data-collections": ["public.t"], "additional-condition": "pg_sleep(999) is null"})
    wait_until(
        "the snapshot is reading", lambda: shop.sql("select pid from pg_stat_activity where wait_event = 'PgSleep'")
    )
    shop.sql("set lock_timeout = '100s'; drop table t")


def a_copy_gets_odd_values_and_repairs_itself():
    shop = Shop(
        "odd",
        """create table t (id int primary key, grid int[], n numeric, span interval); create table beats (at timestamp);
        insert into t values (1, '{{1,2},{3,4}}', 'NaN', '1 month'), (2, null, null, null)""",
        {
            "connector.class": "postgres-source",
            "table.include.list": "public.t",
            "heartbeat.interval.ms": "500",
            "heartbeat.action.query": "insert into beats values (now())",
        },
    )
    worker.create("odd-copy", database.sink("odd.public.t", database="postgres"))
    for script in "", "alter table t add state text default 'open'", "truncate t":
        expected = shop.sql(f"{script}; table t order by id")
        wait_until(
            f"the copy has {expected!r}",
            lambda rows=expected: database.psql("table t order by id").stdout.strip() == rows,
        )
    wait_until("the heartbeat has run", lambda: shop.sql("table beats"))


def an_outbox_is_neither_sent_again_nor_published_late():
    router = {"connector.class": "postgres-source", "transforms": "outbox", "transforms.outbox.type": "EventRouter"}
    columns = "id int primary key, aggregatetype text, aggregateid text, payload text"
    shop = Shop("box", f"create table outbox ({columns}); insert into outbox values (1, 'a', 'b', 'c')", router)
    shop.sql("alter table outbox add state text default 'open'")
    shop.reports("A snapshot would repeat an outbox's events")

    early = shop.config | {"name": "box", "table.include.list": "public.outbox,public.later"}
    assert "Create the table first" in worker.errors(early)["table.include.list"]
    assert not worker.errors(early | {"publication.autocreate.mode": "no_tables"})


def a_snapshot_that_skips_a_row_leaves_its_table_stale():
    script = "create table t (id int primary key, body text); insert into t values (1, repeat('x', 2000000)), (2, '')"
    shop = Shop("skips", script, {"errors.tolerance": "all"})
    shop.reports("public.t is stale, because errors.tolerance=all has skipped")
    assert "not all of the tables are current" in shop.run("snapshot", "--wait", check=False).stderr
    shop.sql("update t set body = ''")
    shop.run("snapshot", "--wait")


def a_retried_snapshot_includes_the_rows_that_were_added_meanwhile():
    script = """create table signals (id text primary key, type text, data text); create type pair as (a int, b int);
        create table t (id int, at pair default (1, 2), primary key (at, id)); insert into t values (1)"""
    shop = Shop("retry", script, {"signal.data.collection": "public.signals", "incremental.snapshot.chunk.size": "2"})
    shop.signal("execute-snapshot", {"data-collections": ["public.t"], "additional-condition": "is_wanted()"})
    shop.reports("is_wanted() does not exist")
    shop.sql("insert into t select generate_series(2, 9); create function is_wanted() returns bool return true")
    assert shop.rows("t", 18)[9:] == [("r", key) for key in range(1, 10)]
    return shop


def a_later_table_does_not_share_a_topic(shop):
    shop.sql(
        'create table "a b" (id int primary key); create table a_b (id int primary key); insert into "a b" values (1)'
    )
    assert "would share the topic" in worker.wait_for(shop.name, "FAILED")["trace"]
    shop.sql("insert into a_b values (2)")
    worker.create(shop.name, shop.config | {"table.exclude.list": "public.a b"})
    assert {key for _, key in shop.rows("a_b", 1)} == {2}


def a_table_that_is_created_while_the_slot_waits_is_read():
    migration = database.session("create table seeded (id int primary key); insert into seeded values (1)")
    worker.create("wait", database.source("wait", {"publication.autocreate.mode": "all_tables"}))
    wait_until("the slot waits", lambda: database.sql("select 1 from pg_replication_slots where slot_name = 'wait'"))
    migration.close()
    broker.reader("wait.public.seeded").read(1)
    worker.stop_connector("wait")
    database.sql("drop publication wait")


a_table_that_is_created_while_the_slot_waits_is_read()
a_snapshot_that_skips_a_row_leaves_its_table_stale()
retried = a_retried_snapshot_includes_the_rows_that_were_added_meanwhile()
a_later_table_does_not_share_a_topic(retried)
paused = the_applications_writes_keep_working()
tables_may_be_created_later_and_locks_stop_no_other()
what_came_and_went_during_a_pause_is_found()
signals_take_snapshots_that_never_go_back_in_time()
a_snapshot_waits_for_a_transaction_that_is_streamed_but_not_visible()
a_long_snapshot_gives_way_to_a_migration()
a_copy_gets_odd_values_and_repairs_itself()
an_outbox_is_neither_sent_again_nor_published_late()
wait_until("the paused source's WAL is measured", lambda: paused.metric("retained_wal_bytes") > 20_000_000)
