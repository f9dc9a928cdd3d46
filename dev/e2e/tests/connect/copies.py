"""Tests that postgres-sink's copy equals the original, or that a task says why not.

The script plays the source, so that it decides each record's partition and where each snapshot lies. Each scenario has
its own topic, table and sink, and several run at the same time.
"""

import concurrent.futures
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile

import confluent_kafka
from confluent_kafka.admin import AdminClient, NewTopic
from harness import Broker, KlammWorker, Postgres, klamm
from klamm_nodes import wait_until

broker = Broker()
worker = KlammWorker(broker, settings={"consumer.heartbeat.interval.ms": 300})
locales = os.environ["LOCPATH"] = tempfile.mkdtemp()
os.chmod(locales, 0o755)
database = Postgres({"max_prepared_transactions": 1})
admin = AdminClient({"bootstrap.servers": broker.address})
producer = confluent_kafka.Producer({"bootstrap.servers": broker.address})
LOGICAL = {
    "date": {"type": "int32", "name": "io.debezium.time.Date"},
    "timestamp": {"type": "int64", "name": "io.debezium.time.Timestamp"},
    "nanos": {"type": "int64", "name": "io.debezium.time.NanoTimestamp"},
    "zoned": {"type": "string", "name": "io.debezium.time.ZonedTimestamp"},
    "json": {"type": "string", "name": "io.debezium.data.Json"},
    "ints": {"type": "array", "items": {"type": "int32"}},
    "vector": {"type": "array", "items": {"type": "double"}, "name": "io.debezium.data.DoubleVector"},
    "status": {"type": "string", "default": "open"},
}


def struct(name, types):
    fields = [LOGICAL.get(kind, {"type": kind}) | {"field": field, "optional": True} for field, kind in types.items()]
    return {"type": "struct", "name": name, "optional": True, "fields": fields}


class Copy:
    """The first field is the key. The table is `t`, in a schema that also has the sink's own tables."""

    def __init__(self, name, partitions=1, has_key=True, **types):
        self.name = name
        self.topic = f"{name}.t"
        self.types = types or {"id": "int32"}
        self.has_key = has_key
        self.range = {"id": 0}
        self.create_topic(partitions)
        self.sql(f"create schema {name}")

    def create_topic(self, partitions):
        admin.create_topics([NewTopic(self.topic, partitions)])[self.topic].result()
        self.ends = [0] * partitions

    def sql(self, script):
        return database.sql(f"set search_path = {self.name}; {script}")

    def start(self, more=None):
        config = database.sink(self.topic, more, f"postgres?currentSchema={self.name}")
        worker.create(self.name, {key: value for key, value in config.items() if value is not None})

    def send(self, after, before=None, partition=0, through=producer, **more):
        row = struct("t.Value", self.types)
        fields = [row | {"field": "before"}, row | {"field": "after"}, {"field": "op", "type": "string"}]
        rows = {"before": before and dict(zip(self.types, before)), "after": after and dict(zip(self.types, after))}
        operation = "c" if not before else "u" if after else "d"
        value = {
            "schema": {"type": "struct", "name": "t.Envelope", "fields": fields},
            "payload": rows | {"op": operation},
        }
        name, kind = next(iter(self.types.items()))
        key = {"schema": struct("t.Key", {name: kind}), "payload": {name: (after or before)[0]}}
        through.produce(self.topic, json.dumps(value), json.dumps(key) if self.has_key else None, partition, **more)
        assert through.flush(60) == 0
        self.ends[partition] += 1

    def truncate(self):
        value = {"schema": struct("t.Envelope", {"op": "string"}), "payload": {"op": "t"}}
        broker.produce(self.topic, [{"value": json.dumps(value)}])
        self.ends[0] += 1

    def store_range(self, value):
        producer.produce("klamm-connect-configs", value and json.dumps(value), f"klamm-snapshot-{self.topic}")
        assert producer.flush(60) == 0

    def begin(self):
        description = admin.describe_topics(confluent_kafka.TopicCollection([self.topic]))[self.topic].result()
        topic_id = str(description.topic_id).replace("+", "-").replace("/", "_")
        self.range = {"id": self.range["id"] + 1, "topic_id": topic_id, "has_key": self.has_key, "start": [*self.ends]}
        self.store_range(self.range)

    def end(self):
        self.store_range(self.range | {"end": self.ends})

    def snapshot(self, *rows):
        self.begin()
        for index, row in enumerate(rows):
            self.send(row, partition=index % len(self.ends))
        self.end()

    def trim(self):
        partition = confluent_kafka.TopicPartition(self.topic, 0, self.ends[0])
        next(iter(admin.delete_records([partition]).values())).result()

    def traces(self):
        tasks = worker.call("GET", f"/connectors/{self.name}/status")[1].get("tasks", [])
        return "\n".join(f"{task['state']} {task['trace']}" for task in tasks if task.get("trace"))

    def expect(self, expected, query="select * from t order by t"):
        def actual():
            result = database.psql(f"set search_path = {self.name}; {query}")
            return " ".join(result.stdout.split()) + result.stderr

        wait_until(lambda: f"{self.name} has {expected}: {actual()} {self.traces()}", lambda: actual() == expected)

    def reports(self, pattern):
        return wait_until(
            lambda: f"{self.name} reports {pattern}: {self.traces()}", lambda: re.search(pattern, self.traces())
        )

    def follow_advice(self, pattern):
        """Runs the SQL that the pattern finds in a failure, and restarts the sink."""
        self.sql(self.reports(f"FAILED .*{pattern}")[1])
        worker.call("POST", f"/connectors/{self.name}/restart")

    def stop(self):
        worker.stop_connector(self.name)

    def resume(self):
        worker.call("PUT", f"/connectors/{self.name}/resume")


def snapshots_remove_stale_rows():
    copy = Copy("sweep", 3)
    for number in range(4):
        copy.send([number], partition=number % 3)
    copy.start({"tasks.max": 2})
    copy.expect("0 1 2 3")
    copy.begin()
    copy.send([4])
    copy.expect("0 1 2 3 4")
    copy.begin()
    copy.send([5])
    copy.expect("0 1 2 3 4 5")
    copy.stop()
    copy.send([1], partition=1)
    copy.end()
    copy.resume()
    copy.expect("1 5")
    copy.snapshot()
    copy.expect("")
    copy.expect("0", "select count(*) from klamm_snapshot_keys")


def a_replay_is_swept_again_and_a_cancelled_snapshot_is_not():
    copy = Copy("replay")
    copy.send([1])
    copy.snapshot([2])
    copy.start()
    copy.expect("2")
    copy.stop()
    assert worker.call("DELETE", "/connectors/replay/offsets")[0] == 200
    copy.send([3])
    copy.resume()
    copy.expect("2 3")
    copy.begin()
    copy.send([4])
    copy.expect("1", "select count(*) from klamm_snapshot_keys")
    copy.store_range(None)
    copy.expect("0", "select count(*) from klamm_snapshot_keys")
    copy.expect("2 3 4")


def nothing_is_removed_after_a_gap():
    copy = Copy("gap", id="int32", n="int32")
    copy.sql("create table t (id int primary key, n int check (n > 0))")
    copy.send([1, 1])
    copy.snapshot([1, -1], [2, 2])
    copy.start({"errors.tolerance": "all", "klamm.remove.stale.rows": "true"})
    copy.reports("gap.t may have stale rows.*skipped")
    copy.begin()
    copy.send([3, 3])
    copy.expect("1|1 2|2 3|3")
    copy.sql("delete from klamm_snapshot_keys")
    copy.end()
    copy.reports("has changed during the snapshot")
    copy.expect("1|1 2|2 3|3")


def nothing_is_removed_from_a_shared_table():
    first, second = Copy("first"), Copy("second")
    first.send([1])
    second.send([2], headers={"__klamm.snapshot": "1"})
    first.start()
    first.expect("1")
    second.start({"table.name.format": "first.t"})
    first.expect("1 2")
    second.reports("another group of workers")
    first.snapshot([1])
    first.reports("connect-second also writes")
    first.truncate()
    first.reports("FAILED .*was truncated.*connect-second also writes")
    first.expect("1 2")
    second.stop()
    first.follow_advice(r"run: (.*)\. To keep")
    first.expect("")


def two_topics_share_a_table_only_on_request():
    copy = Copy("twice")
    copy.send([1])
    copy.start()
    copy.expect("1")
    copy.topic = "us.twice.t"
    copy.create_topic(1)
    copy.send([2])
    copy.start({"topics": "twice.t,us.twice.t"})
    copy.reports("FAILED .*us.twice.t would replace.*also writes the topic twice.t")
    copy.expect("1")
    copy.start({"topics": "twice.t,us.twice.t", "table.name.format": "t"})
    copy.expect("1 2")


def a_user_with_few_rights_gets_the_fix():
    copy = Copy("weak")
    copy.sql("""create role weak login password 'feeble'; grant usage on schema weak to weak;
        create table klamm_offsets (group_id text, topic text, partition int, next_offset bigint, primary key (group_id, topic, partition));
        grant select, insert, update on klamm_offsets to weak; create table t (id int primary key); grant all on t to weak""")
    copy.send([1])
    copy.snapshot([2])
    copy.start({"connection.user": "weak", "connection.password": "feeble", "klamm.remove.stale.rows": "true"})
    copy.expect("1 2")
    copy.sql(copy.reports(r"Run: (.*)\. Fix")[1])
    copy.snapshot([2])
    copy.expect("2")
    copy.reports("^$")


def columns_follow_their_fields():
    old = {"id": "int32", "at": "date", "n": "int32"}
    copy = Copy("types", 2, **old, gone="string")
    copy.send([1, 0, 1, "old"])
    copy.types = {"id": "int64", "at": "timestamp", "n": "string"}
    copy.send([1, 1000, "one"])
    copy.send([2**40, 0, "two"])
    copy.start()
    copy.expect(f"1|1970-01-01 00:00:01|one| {2**40}|1970-01-01 00:00:00|two|")
    copy.stop()
    copy.send(None, [1, 0, ""], partition=1)
    copy.types = old
    copy.snapshot([1, 1, 1])
    copy.resume()
    copy.expect("1|1970-01-02|1||integer|integer", "select *, pg_typeof(id), pg_typeof(n) from t")


def a_chosen_column_stays_while_values_fit():
    copy = Copy("chosen", id="int64", price="double")
    copy.sql("create table t (id smallint primary key, price numeric(5, 2), own text default 'mine')")
    copy.send([1, 1.5])
    copy.send([2, 1.555])
    copy.start({"auto.evolve": "false"})
    copy.reports('FAILED.*ALTER COLUMN "price" TYPE numeric')
    copy.start()
    copy.expect("1|1.50|mine|smallint 2|1.555|mine|smallint", "select *, pg_typeof(id) from t order by id")


def money_needs_two_decimal_places():
    subprocess.run(["localedef", "-i", "ja_JP", "-f", "UTF-8", f"{locales}/ja_JP.UTF-8"], check=True)
    copy = Copy("yen", id="int32", price="int32")
    copy.sql("""create role yen superuser login password 'yen'; alter role yen set lc_monetary = 'ja_JP.UTF-8';
        create domain amount as money; create domain price as amount;
        create table t (id int primary key, price price)""")
    copy.send([1, 1234])
    copy.start({"connection.user": "yen", "connection.password": "yen"})
    copy.follow_advice("run: (ALTER .*;)")
    copy.expect("1|1234")

    dollars = Copy("dollars", id="int32", price="double")
    dollars.sql("create table t (id int primary key, price money)")
    dollars.send([1, 12.34])
    dollars.start()
    dollars.expect("1|$12.34")


def keys_within_a_microsecond_do_not_share_a_row():
    for kind, keys in [("nanos", [1000, 1001, 1002]), ("zoned", [f"2027-01-02T03:04:05.00000100{n}Z" for n in "012"])]:
        copy = Copy(kind, at=kind, n="int32")
        copy.send([keys[0], 0])
        copy.start({"errors.tolerance": "all"})
        copy.expect("0", "select n from t")
        copy.send([keys[1], 1])
        copy.send([keys[2], 2])
        copy.reports("FAILED .*cannot hold nanoseconds")

        copy.stop()
        copy.sql("alter table t rename to old; create table t (at text primary key, n int)")
        assert worker.call("DELETE", f"/connectors/{kind}/offsets")[0] == 200
        copy.resume()
        copy.expect("0 1 2", "select n from t order by n")


def a_snapshot_does_not_round_nanoseconds():
    copy = Copy("fine", at="int64")
    copy.send([5])
    copy.start()
    copy.expect("5")
    copy.types["at"] = "nanos"
    copy.snapshot([1700])
    copy.expect("1970-01-01 00:00:00.000001700+00")


def a_key_changes_with_a_snapshot():
    copy = Copy("keys", 2, id="int32", code="string")
    copy.send([1, "a"])
    copy.send([2, "b"])
    copy.types = {"number": "int32", "code": "string"}
    copy.send([3, "c"])
    copy.start()
    copy.reports('RUNNING warning: keys.t .*RENAME COLUMN "id" TO "number"')
    copy.snapshot([1, "a"], [3, "c"])
    copy.expect("1|a 3|c")
    copy.types = {"code": "string", "number": "int32"}
    copy.snapshot(["a", 1], ["d", 1])
    copy.expect("1|a 1|d")
    copy.reports("^$")


def a_restored_copy_replays_or_fails():
    copy = Copy("restored")
    copy.send([1])
    copy.start()
    copy.expect("1")
    copy.stop()
    copy.sql("drop table klamm_offsets; update t set id = 2")
    copy.resume()
    copy.expect("1 2")
    copy.stop()
    copy.sql("drop table t, klamm_offsets")
    copy.trim()
    copy.resume()
    copy.reports("FAILED.*no longer has the offsets 0 to 0")
    copy.start({"consumer.override.auto.offset.reset": "earliest"})
    copy.snapshot([1])
    copy.expect("1")


def trimmed_markers_are_no_loss_but_a_recreated_topic_is():
    copy = Copy("trimmed")
    transactional = confluent_kafka.Producer({"bootstrap.servers": broker.address, "transactional.id": "trimmed"})
    transactional.init_transactions()
    copy.start()
    for number, finish in enumerate([transactional.commit_transaction, transactional.abort_transaction]):
        transactional.begin_transaction()
        copy.send([number], through=transactional)
        finish()
        copy.ends[0] += 1
        copy.expect(str(copy.ends[0]), "select max(next_offset) from klamm_offsets")
    copy.stop()
    copy.trim()
    copy.send([2])
    copy.resume()
    copy.expect("0 2")
    admin.delete_topics([copy.topic])[copy.topic].result()
    copy.create_topic(1)
    copy.reports("FAILED.*created again")


def debezium_s_sink_is_taken_over():
    copy = Copy("java", Id="int32")
    copy.send([1])
    copy.send([2])
    copy.types |= {"Status": "status"}
    copy.send([3, "paid"])
    copy.sql("create table java_t (id int primary key); insert into java_t values (0)")
    offsets = confluent_kafka.ConsumerGroupTopicPartitions(
        "connect-java", [confluent_kafka.TopicPartition(copy.topic, 0, 1)]
    )
    admin.alter_consumer_group_offsets([offsets])["connect-java"].result()
    own = {
        "connector.class": "io.debezium.connector.jdbc.JdbcSinkConnector",
        "primary.key.mode": "record_key",
        "schema.evolution": "basic",
    }
    copy.start(own | dict.fromkeys(["pk.mode", "auto.create", "auto.evolve"]))
    copy.expect("0|open 2|open 3|paid", "select id, status from java_t order by id")


def rows_without_a_key_are_found_by_their_values():
    copy = Copy("keyless", has_key=False, n="int32", note="json")
    for _ in range(3):
        copy.send([1, None])
    copy.start()
    copy.expect("1| 1| 1|")
    copy.send([2, "{}"], [1, None])
    copy.send(None, [1, None])
    copy.expect("1| 2|{}")
    copy.send(None, [9, None])
    copy.reports("was not found")
    copy.snapshot([3, None], [3, None])
    copy.expect("3| 3|")
    copy.reports("^$")


def odd_values_arrive():
    copy = Copy("odd", id="int32", tags="json", document="json", grid="ints", embedding="vector")
    copy.sql("""create extension hstore schema public; create table parent (id int primary key);
        create table t (id int primary key references parent, tags public.hstore)""")
    copy.send([1, '{"a":null}', r'"\u0000"', [1, 2], [1, 0.5]], headers={"__klamm.text.grid": "{{1},{2}}"})
    copy.start()
    copy.reports("klamm.session.replication.role=replica")
    copy.start({"klamm.session.replication.role": "replica"})
    copy.expect(r'1|"a"=>NULL|"\u0000"|{{1},{2}}|[1,0.5]', "table t")


def shapes_and_times_of_a_real_source_arrive():
    copy = Copy("shapes")
    columns = "id int primary key, a box, b lseg, c path, d polygon, e circle, f line, g date, h time, i timestamp"
    database.sql("create database original")
    database.sql(
        f"""create schema shapes; create table shapes.t ({columns}); insert into shapes.t values
        (1, '1,2,3,4', '1,2,3,4.5', '(1,2,3,4)', '0,0,1,1,2,0', '1,2,3', '{{1,2,3}}', '0001-02-03 BC', '1:02', '2020-01-02 3:04')""",
        "original",
    )
    copy.sql("create table t (id int primary key, a box, e text)")
    worker.create("real", database.source("real", {"database.dbname": "original", "time.precision.mode": "isostring"}))
    broker.reader("real.shapes.t").read(1)
    copy.start({"topics": "real.shapes.t"})
    copy.expect(database.sql("table shapes.t", "original"), "select id, a, b, c, d, e, f, g, h, i from t")


def a_sink_does_not_write_to_its_source_s_table():
    def start(more):
        worker.create(copy.name, database.sink("own.public.t", {"klamm.adopt.tables": "true"} | more, "own"))

    def expect(table, expected):
        def actual():
            return database.psql(f"table {table}", "own").stdout.strip()

        wait_until(lambda: f"{table} has {expected}: {actual()} {copy.traces()}", lambda: actual() == expected)

    copy = Copy("own")
    database.sql("create database own")
    database.sql(
        """create table t (id int primary key) partition by hash (id);
        create table leaf partition of t for values with (modulus 1, remainder 0); insert into t values (1);
        create schema copy; create table copy.t (id int primary key)""",
        "own",
    )
    worker.create(
        "own-source", database.source("own", {"connector.class": "postgres-source", "database.dbname": "own"})
    )
    broker.reader("own.public.t").read(1)
    database.sql("delete from t; insert into t values (2)", "own")

    start({})
    copy.reports("FAILED .*come from public.t in this database")
    start({"table.name.format": "leaf", "transforms": "u", "transforms.u.type": "ExtractNewRecordState"})
    copy.reports("FAILED .*come from public.leaf in this database")
    expect("t", "2")

    # The copy is published too, and starts a chain.
    start({"table.name.format": "copy.t"})
    expect("copy.t", "2")

    # Records without an envelope have only their names. An unused table cannot be their original.
    worker.stop_connector("own-source")
    for table in "unused", "used":
        database.sql(
            f"create table copy.{table} (id int primary key); alter publication own add table copy.{table}", "own"
        )
        broker.produce(f"other.copy.{table}", [{"key": '{"id": 3}', "value": '{"id": 3}'}])
    database.sql("insert into copy.used values (1); delete from copy.used", "own")
    start({"topics": "other.copy.unused"})
    expect("copy.unused", "3")
    start({"topics": "other.copy.used"})
    database.sql(copy.reports("FAILED .*come from copy.used .*run: (.*)")[1], "own")
    worker.call("POST", "/connectors/own/restart")
    expect("copy.used", "3")


def a_locked_table_does_not_hold_up_the_others():
    locked, free = Copy("locked"), Copy("locked_not")
    locked.sql("create table t (id int primary key); begin; lock table t; prepare transaction 'lock'")
    locked.send([1])
    heartbeat = {
        "schema": struct("io.debezium.connector.common.Heartbeat", {"ts_ms": "int64"}),
        "payload": {"ts_ms": 1},
    }
    broker.produce(free.topic, [{"value": json.dumps(heartbeat)}])
    locked.start({"topics": None, "topics.regex": "locked.*"})
    locked.reports("warning: locked.t is locked")
    free.send([2])
    free.expect("2")
    database.sql("commit prepared 'lock'")
    locked.expect("1")
    locked.reports("^$")


def a_java_class_removes_stale_rows_only_on_request():
    copy = Copy("asked")
    java = {"connector.class": "io.confluent.connect.jdbc.JdbcSinkConnector"}
    copy.send([1])
    copy.snapshot([2])
    copy.start(java)
    copy.reports("RUNNING warning: asked.t may have stale rows, because klamm.remove.stale.rows")
    copy.expect("1 2")
    copy.stop()
    copy.start(java | {"klamm.remove.stale.rows": "true"})
    copy.snapshot([2])
    copy.resume()
    copy.expect("2")
    copy.reports("^$")


def a_table_that_the_sink_has_not_created_keeps_other_rows():
    copy = Copy("given")
    copy.sql("create table t (id int primary key); insert into t values (9)")
    # A first offset above 0 does not show that another sink has written the rows.
    copy.send([0])
    copy.trim()
    copy.send(None, [9])
    copy.start()
    copy.reports("FAILED given.t has rows that this sink has not written")
    copy.expect("9")

    copy.sql("insert into t values (8)")
    copy.snapshot([1])
    copy.start({"klamm.adopt.tables": "true"})
    copy.reports("given.t may have stale rows, because klamm.remove.stale.rows")
    copy.expect("1 8")

    # Earlier releases have stored no claim.
    copy.stop()
    copy.sql("delete from klamm_offsets where group_id like 'note claim %'")
    copy.truncate()
    copy.send([2])
    copy.start()
    copy.resume()
    copy.reports("FAILED .*was truncated.*klamm.remove.stale.rows is not set")
    copy.start({"klamm.remove.stale.rows": "false"})
    copy.expect("1 2 8")


def a_snapshot_without_records_does_not_empty_a_table_of_others():
    copy = Copy("emptied", has_key=False)
    copy.sql("create table t (id int); insert into t values (9)")
    copy.snapshot()
    copy.start({"klamm.remove.stale.rows": "true"})
    copy.reports("FAILED emptied.t has rows that this sink has not written")
    copy.expect("9")


def only_keys_without_an_effect_in_java_are_tolerated():
    for name, key in [
        ("io.confluent.connect.jdbc.JdbcSinkConnector", "timestamp.fields.list"),
        ("io.debezium.connector.jdbc.JdbcSinkConnector", "table.naming.strategy"),
    ]:
        config = database.sink("t", {"connector.class": name, "wal_level": "logical"}, "postgres")
        assert not worker.errors(config)
        assert list(worker.errors(config | {key: "x"})) == [key]
        assert worker.errors(config | {"klamm.remove.stale.rows": "true", "delete.enabled": "false"})


def rows_of_related_tables_are_not_stale():
    parent, child, view = Copy("parent"), Copy("child"), Copy("viewed")
    database.sql("""create table parent.t (id int primary key); create table child.t (primary key (id)) inherits (parent.t);
        create view viewed.t as table child.t""")
    for number, copy in enumerate([parent, child, view]):
        copy.send([number])
        copy.start({"klamm.adopt.tables": "true"})
    parent.expect("0 1 2")
    parent.snapshot([0])
    view.snapshot([2])
    parent.reports("connect-child also writes")
    view.reports("is a view")
    parent.expect("0 1 2")


def an_older_record_keeps_a_new_column_s_default():
    copy = Copy("lagging", 2, id="int32", n="int32")
    copy.sql("create table t (id int primary key, n int not null default 7)")
    copy.send([1, 1])
    copy.start()
    copy.expect("1|1")
    del copy.types["n"]
    copy.send([2], partition=1)
    copy.expect("1|1 2|7")


def a_cancelled_snapshot_does_not_empty_a_table_without_a_key():
    copy, other = Copy("cancelled", has_key=False), Copy("cancelled_not")
    copy.send([1])
    other.send([1])
    copy.start({"topics": f"{copy.topic},{other.topic}"})
    copy.expect("1")
    copy.begin()
    # The task has seen the first range when it has finished the second.
    other.snapshot([2])
    other.expect("2")
    copy.store_range(None)
    copy.send([2])
    copy.expect("1 2")


def a_topic_is_replaced_by_one_with_fewer_partitions():
    copy = Copy("fewer", 2)
    copy.send([1], partition=1)
    copy.start({"consumer.override.auto.offset.reset": "earliest"})
    copy.expect("1")
    copy.stop()
    admin.delete_topics([copy.topic])[copy.topic].result()
    copy.create_topic(1)
    copy.snapshot([2])
    copy.resume()
    copy.expect("2")


def a_restore_of_the_disks_is_noticed():
    def send(*numbers):
        values = [{"schema": struct("Value", {"id": "int32"}), "payload": {"id": number}} for number in numbers]
        own_broker.produce(copy.topic, [{"value": json.dumps(value)} for value in values])

    def restart(action):
        own_worker.stop_connector(copy.name)
        own_broker.stop()
        action()
        own_broker.start().ready()

    def restore_and_follow_the_advice(*new_numbers):
        restart(lambda: (own_worker.kill(), shutil.rmtree("disks"), shutil.copytree("saved", "disks")))
        if new_numbers:
            send(*new_numbers)
        own_worker.start().ready().call("PUT", "/connectors/disks/resume")
        advice = own_worker.wait_for(copy.name, "FAILED")["trace"]
        own_worker.stop_connector(copy.name)
        own_worker.call("PATCH", "/connectors/disks/offsets", json.loads(advice[advice.index("{") :]))
        own_worker.call("PUT", "/connectors/disks/resume")

    copy = Copy("disks")
    own_broker = Broker({"log.dirs": "disks"})
    own_worker = KlammWorker(own_broker, "disks")
    send(1)
    inserts = {"insert.mode": "insert", "pk.mode": "none", "delete.enabled": "false"}
    own_worker.create(copy.name, database.sink(copy.topic, inserts, "postgres?currentSchema=disks"))
    copy.expect("1")

    restart(lambda: shutil.copytree("disks", "saved"))
    send(2)
    own_worker.call("PUT", "/connectors/disks/resume")
    copy.expect("1 2")

    restore_and_follow_the_advice(3, 4)
    copy.expect("1 2 3 4")

    restore_and_follow_the_advice()
    send(5)
    copy.expect("1 2 3 4 5")


def a_sweep_reports_a_lock_and_outlasts_the_statement_timeout():
    copy = Copy("slow")
    copy.sql("""create role slow superuser login password 'tardy'; alter role slow set statement_timeout = '3s';
        create table t (id int primary key); insert into t values (1);
        create function pause() returns trigger language plpgsql as 'begin perform pg_sleep(3.1); return null; end';
        create trigger pause after delete on t execute function pause()""")
    session = database.session("select from slow.t for update")
    copy.snapshot([2])
    user = {"connection.user": "slow", "connection.password": "tardy"}
    copy.start(user | {"klamm.remove.stale.rows": "true", "klamm.adopt.tables": "true"})
    copy.reports("stale rows of slow.t .* lock")
    session.close()
    copy.expect("2")
    copy.reports("^$")


def merged_topics_keep_their_own_coordinates():
    left, right = Copy("merged"), Copy("merged_too")
    left.send([1])
    right.send([2])
    router = {"type": "org.apache.kafka.connect.transforms.RegexRouter", "regex": ".*", "replacement": "t"}
    own = {"topics": f"{left.topic},{right.topic}", "pk.mode": "kafka", "delete.enabled": None, "transforms": "r"}
    left.start(own | {f"transforms.r.{key}": value for key, value in router.items()})
    left.expect("merged.t|0|0|1 merged_too.t|0|0|2")


def updates_add_no_rows():
    copy = Copy("updates", id="int32", n="int32")
    copy.sql("create table t (id int, n int); insert into t values (1, 0), (2, 0), (3, 0)")
    copy.snapshot([1, 1], [1, 2], [4, 4])
    copy.send(None, [2, 0])
    copy.start({"insert.mode": "update"})
    copy.expect("1|2 3|0")


def a_sink_moves_to_other_workers_and_back():
    topics = {f"{kind}.storage.topic": f"other-{kind}" for kind in ["config", "offset", "status"]}
    other = KlammWorker(broker, "other", {"group.id": "other"} | topics)
    config = database.sink("", None, "postgres?currentSchema=moved")
    secrets = [f"--config={key}={config[key]}" for key in ["connection.url", "connection.password"]]
    copy = Copy("moved")
    copy.send([1])
    copy.start({"insert.mode": "insert", "pk.mode": None, "delete.enabled": None})
    copy.expect("1")
    for old, new, number, expected in (worker, other, 2, "1 2"), (other, worker, 3, "1 2 3"):
        klamm("connector", "move", "moved", "--from", old.url, "--to", new.url, "--same-converters", *secrets)
        copy.send([number])
        copy.expect(expected)


SCENARIOS = [
    a_restore_of_the_disks_is_noticed,
    a_sink_moves_to_other_workers_and_back,
    a_sink_does_not_write_to_its_source_s_table,
    snapshots_remove_stale_rows,
    a_replay_is_swept_again_and_a_cancelled_snapshot_is_not,
    nothing_is_removed_after_a_gap,
    nothing_is_removed_from_a_shared_table,
    two_topics_share_a_table_only_on_request,
    a_user_with_few_rights_gets_the_fix,
    columns_follow_their_fields,
    a_chosen_column_stays_while_values_fit,
    money_needs_two_decimal_places,
    keys_within_a_microsecond_do_not_share_a_row,
    a_snapshot_does_not_round_nanoseconds,
    a_key_changes_with_a_snapshot,
    a_restored_copy_replays_or_fails,
    trimmed_markers_are_no_loss_but_a_recreated_topic_is,
    debezium_s_sink_is_taken_over,
    rows_without_a_key_are_found_by_their_values,
    odd_values_arrive,
    shapes_and_times_of_a_real_source_arrive,
    a_locked_table_does_not_hold_up_the_others,
    a_java_class_removes_stale_rows_only_on_request,
    a_table_that_the_sink_has_not_created_keeps_other_rows,
    a_snapshot_without_records_does_not_empty_a_table_of_others,
    only_keys_without_an_effect_in_java_are_tolerated,
    rows_of_related_tables_are_not_stale,
    an_older_record_keeps_a_new_column_s_default,
    a_cancelled_snapshot_does_not_empty_a_table_without_a_key,
    a_topic_is_replaced_by_one_with_fewer_partitions,
    a_sweep_reports_a_lock_and_outlasts_the_statement_timeout,
    merged_topics_keep_their_own_coordinates,
    updates_add_no_rows,
]
selected = [scenario for scenario in SCENARIOS if re.search("|".join(sys.argv[1:]), scenario.__name__)]
# Each scenario polls with psql, so more of them would starve the worker.
with concurrent.futures.ThreadPoolExecutor(5) as pool:
    errors = [future.exception() for future in [pool.submit(scenario) for scenario in selected]]
assert not any(errors), "\n".join(
    f"{scenario.__name__}: {error!r}" for scenario, error in zip(selected, errors) if error
)
