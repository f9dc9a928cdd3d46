"""DuckDB, ClickHouse, pyiceberg and Java's library must each read what was produced, for every type and format."""

import datetime
import json
import os
import subprocess
from decimal import Decimal
from pathlib import Path

import chdb
import pyarrow as pa
from harness import Broker, KlammWorker, klamm
from lakes import Lake, avro, record_type, register, wait_until_copied
from pyiceberg.table import StaticTable
from seaweed import SECRET

INSTANT = datetime.datetime(2027, 1, 6, 12, 30, 15, 123000, datetime.UTC)
NOW = datetime.datetime.now(datetime.UTC).replace(microsecond=456000)
JAVA_TYPES = {
    "BigDecimal": Decimal,
    "LocalDate": datetime.date.fromisoformat,
    "LocalTime": datetime.time.fromisoformat,
    "LocalDateTime": datetime.datetime.fromisoformat,
    "OffsetDateTime": datetime.datetime.fromisoformat,
}
PROTOBUF = """syntax = "proto3";
import "google/protobuf/timestamp.proto";
import "google/type/date.proto";
message Order {
  uint64 order_id = 1; repeated Line lines = 2; map<string, int32> counts = 3;
  google.protobuf.Timestamp placed = 4; google.type.Date due = 5;
  message Line { string sku = 1; repeated double prices = 2; }
}"""
JSON_SCHEMA = {"properties": {"price": {"type": "number"}, "tags": {"type": "array", "items": {"type": "string"}}}}
expected = {}


def logical(base, kind, **more):
    return {"type": base, "logicalType": kind} | more


def send(topic, value, row, **more):
    rows = expected.setdefault(topic, [])
    rows.append({"_offset": len(rows), "_partition": 0, "_timestamp": NOW, "_headers": []} | row)
    broker.produce(topic, [{"value": value, "timestamp": round(NOW.timestamp() * 1000)} | more])


def send_avro(topic, schema, records, rows=None):
    prefix = register(broker, topic, schema)
    for record, row in zip(records, rows or records, strict=True):
        value = prefix + avro(schema, record)
        send(topic, value, row | ({"_raw": value} if "_error" in row else {}))


def produce_types():
    line = record_type("Line", sku="string", prices={"type": "array", "items": ["null", "double"]})
    columns = {
        "flag": ("boolean", True),
        "small": ("int", -(2**31)),
        "large": ("long", 2**63 - 1),
        "single": ("float", 1.5),
        "text": ("string", "Zoë 🎉"),
        "data": ("bytes", b"\0\xff"),
        "state": ({"type": "enum", "name": "State", "symbols": ["NEW", "PAID"]}, "PAID"),
        "cents": (logical("bytes", "decimal", precision=9, scale=2), Decimal("-1234567.89")),
        "micros": (logical("bytes", "decimal", precision=18, scale=6), Decimal("0.000001")),
        "huge": (logical("fixed", "decimal", name="H", size=16, precision=38, scale=1), Decimal(f"-{'9' * 27}.9")),
        "day": (logical("int", "date"), datetime.date(1969, 12, 31)),
        "clock": (logical("int", "time-millis"), datetime.time(23, 59, 59, 999000)),
        "instant": (logical("long", "timestamp-micros"), INSTANT),
        "local": (logical("long", "local-timestamp-millis"), INSTANT.replace(tzinfo=None)),
        "lines": ({"type": "array", "items": line}, [{"sku": "a", "prices": [0.1, None]}, {"sku": "", "prices": []}]),
        "counts": ({"type": "map", "values": {"type": "array", "items": "long"}}, {"a": [1, 2], "b": []}),
        "address": (
            record_type("Address", city="string", geo=record_type("Geo", lat="double")),
            {"city": "Köln", "geo": {"lat": 50.9}},
        ),
    }
    schema = record_type("All", **{name: ["null", kind] for name, (kind, _) in columns.items()})
    send_avro("types", schema, [{name: value for name, (_, value) in columns.items()}, dict.fromkeys(columns)])
    send(
        "types",
        None,
        {"_key": "gone", "_headers": [{"key": "h", "value": b"1"}] * 2},
        key="gone",
        headers=[("h", b"1")] * 2,
    )


def produce_changes(round_number):
    def schema(count, ratio, digits, **more):
        price = logical("bytes", "decimal", precision=digits, scale=2)
        return record_type("Row", count=count, ratio=ratio, price=price, **more)

    old = {"count": 7, "ratio": 0.5, "price": Decimal("9.99")}
    if round_number == 0:
        return send_avro(
            "changes", schema("int", "float", 5, item=record_type("Item", a="int")), [old | {"item": {"a": 1}}]
        )

    new = {"count": 2**40, "ratio": 0.1, "price": Decimal(f"{'9' * 20}.99"), "item": {"a": 2, "b": "x"}, "note": "new"}
    wide = schema("long", "double", 22, item=record_type("Item", a="int", b="string"), note="string")
    send_avro("changes", wide, [new])
    conflict = {"_error": "note has the type int, but its column has string"}
    return send_avro("changes", schema("int", "float", 5, note="int"), [old | {"note": 1}], [old | conflict])


def produce_other_formats():
    register(broker, "proto", PROTOBUF, "PROTOBUF")
    order = {"lines": [{"sku": "a", "prices": [1.5]}], "counts": {"x": 1}}
    text = json.dumps(order | {"orderId": str(2**64 - 1), "placed": "2027-01-06T12:30:15.123Z", "due": "2027-02-01"})
    options = ["--value-format=protobuf", "--readable", "--registry", broker.registry, "-b", broker.address]
    klamm(
        "produce",
        "encoded",
        f"--value-schema-id={int.from_bytes(register(broker, 'proto', PROTOBUF, 'PROTOBUF'))}",
        *options,
        stdin=text,
    )
    row = order | {"order_id": Decimal(2**64 - 1), "placed": INSTANT, "due": datetime.date(2027, 2, 1)}
    send("proto", broker.reader("encoded").read(1)[0].value(), row)

    prefix = register(broker, "json", JSON_SCHEMA, "JSON")
    send("json", prefix + b'{"price": 9.99, "tags": ["a"]}', {"price": 9.99, "tags": ["a"]})
    send("json", prefix + b'{"price": 1, "other": [true]}', {"price": 1.0, "_extra": '{"other":[true]}'})

    day = {"field": "day", "type": "int32", "name": "io.debezium.time.Date"}
    envelope = json.dumps({"schema": {"type": "struct", "fields": [day]}, "payload": {"day": 1}})
    undeclared = envelope.replace('"day": 1', '"day": 1, "other": 2').encode()
    reason = "value: the record has properties or types that its schema does not declare"
    send("connect.json", undeclared, {"_raw": undeclared, "_error": reason})
    send("connect.json", envelope, {"day": datetime.date(1970, 1, 2)})

    for text in ' {"page":  "/", "n": 1.10}', "007", "", envelope:
        send("web-clicks", text, {"_value": text})
    send("web-clicks", b"\xff\xfe", {"_raw": b"\xff\xfe", "_key": "0x0000000000000007"}, key=(7).to_bytes(8))
    unknown = b"\0\0\0\0\x63 no such schema"
    send("web-clicks", unknown, {"_raw": unknown, "_error": "value: schema registry: Schema 99 not found (40403)"})


def comparable(value, engine=""):
    """Leaves nulls out. ClickHouse has no null lists, maps or structs, and no type for times of day or local times."""
    if isinstance(value, dict) and len(value) == 1 and (kind := next(iter(value))) in JAVA_TYPES:
        return comparable(JAVA_TYPES[kind](value[kind]))
    if isinstance(value, list) and value and isinstance(value[0], tuple):
        value = dict(value)
    if isinstance(value, dict):
        items = {key: comparable(item, engine) for key, item in value.items()}
        return {
            key: it for key, it in items.items() if it is not None and (engine != "clickhouse" or it not in ([], {}))
        }
    if isinstance(value, list):
        return [comparable(item, engine) for item in value]
    if engine == "clickhouse" and isinstance(value, datetime.datetime):
        return value.replace(tzinfo=None)
    if engine == "clickhouse" and isinstance(value, str):
        return value.encode().hex()
    return value.hex() if isinstance(value, bytes) else value


def check(engine, topic, rows):
    found = sorted((comparable(row, engine) for row in rows), key=lambda row: row["_offset"])
    wanted = [comparable(row, engine) for row in expected[topic]]
    if engine == "pyiceberg":
        # It reads a null list of structs as an empty one.
        found = [{key: it for key, it in row.items() if (key, it) != ("lines", [])} for row in found]
    if engine == "clickhouse":
        found, wanted = (
            [{key: it for key, it in row.items() if key != "clock"} for row in rows] for rows in (found, wanted)
        )
    for row, other in zip(found, wanted, strict=True):
        differences = {key: (row.get(key), other.get(key)) for key in row | other if row.get(key) != other.get(key)}
        assert not differences, f"{engine} reads {topic} differently: {differences}"


def read_with_clickhouse(table):
    source = f"icebergS3('{lake.endpoint}/archive/topics/{table}', 'test', '{SECRET}')"
    settings = "output_format_arrow_string_as_string = 0, session_timezone = 'UTC'"
    rows = (
        pa.ipc.open_file(chdb.query(f"select * from {source} settings {settings}", "Arrow").bytes())
        .read_all()
        .to_pylist()
    )
    return [row | {"counts": {key.decode(): it for key, it in row.get("counts", [])}} for row in rows]


def check_readers():
    tables = {topic: topic.replace(".", "_").replace("-", "_") for topic in expected}
    java = [
        "java",
        "-XX:TieredStopAtLevel=1",
        "-cp",
        f"{os.environ['ICEBERG_LIBS']}/*",
        Path(__file__).with_name("ReadTable.java"),
    ]
    reading = subprocess.Popen([*java, *(f"{directory}/{it}" for it in tables.values())], stdout=subprocess.PIPE)

    database = lake.duckdb()
    for topic, table in tables.items():
        for location in f"{lake.url}/{table}", f"{directory}/{table}":
            check("duckdb", topic, database.sql(f"from iceberg_scan('{location}')").to_arrow_table().to_pylist())
        check(
            "pyiceberg",
            topic,
            StaticTable.from_metadata(f"{lake.url}/{table}", lake.properties).scan().to_arrow().to_pylist(),
        )
        check("clickhouse", topic, read_with_clickhouse(table))
    for topic, line in zip(tables, reading.communicate()[0].splitlines(), strict=True):
        check("java", topic, json.loads(line))


def check_refusals():
    for settings, key, text in [
        ({"store.secret.key": "wrong"}, "store.url", "correct store.secret.key"),
        ({"store.secret.key": "", "store.access.key": ""}, "store.url", "worker's own credentials are not used"),
        ({"store.url": "s3://absent"}, "store.url", "absent"),
        ({"store.region": "evil.example/"}, "store.region", "only letters"),
        ({"store.url": f"file://{directory}/../other"}, "store.url", "klamm.store.allowed.paths"),
    ]:
        assert text in (errors := worker.errors(lake.sink("t", settings))).get(key, ""), errors
    assert SECRET not in json.dumps(worker.call("GET", "/connectors/bucket/config"))

    worker.stop_connector("folder")
    status, body = worker.call("DELETE", "/connectors/folder/offsets")
    assert status != 200 and "twice" in body["message"], body
    broker.produce("web.clicks", [{"value": "x"}])
    worker.create("clash", folder_sink | {"topics.regex": "web[.]clicks"})
    assert "has the topic web-clicks" in worker.wait_for("clash", "FAILED")["trace"]


def check_that_removed_fields_stay_out():
    schema = record_type("Person", id="int", email="string")
    good = register(broker, "people", schema) + avro(schema, {"id": 1, "email": "zoe@example.org"})
    broker.produce(
        "people", [{"value": it} for it in (good, good + b"!", '{"id": 2, "email": "zoe@example.org"}', "zoe@")]
    )
    hiding = {"transforms": "hide", "transforms.hide.type": "ReplaceField$Value", "transforms.hide.exclude": "email"}
    worker.create("people", lake.sink("people", registry | hiding))
    wait_until_copied(broker, worker, "people", "people")
    rows = lake.duckdb().sql(f"from iceberg_scan('{lake.url}/people') order by _offset").to_arrow_table().to_pylist()
    assert [(it["id"], it["_value"], bool(it["_error"])) for it in rows] == [
        (1, None, False),
        (None, None, True),
        (None, '{"id":2}', False),
        (None, None, True),
    ]
    assert "zoe" not in str(rows)


lake = Lake()
broker = Broker()
directory = Path("my tables").resolve()
worker = KlammWorker(broker, settings={"klamm.store.allowed.paths": directory})
produce_types()
produce_changes(0)
produce_other_formats()

registry = {"value.converter.schema.registry.url": broker.registry}
pattern = "types|changes|proto|json|connect.json|web-clicks"
folder_sink = {key: it for key, it in lake.sink(pattern, registry).items() if not key.startswith("store.")} | {
    "store.url": f"file://{directory}"
}
sinks = {"bucket": lake.sink(pattern, registry), "folder": folder_sink}
for name, config in sinks.items():
    worker.create(name, config)
    wait_until_copied(broker, worker, name, *expected)
produce_changes(1)
for name in sinks:
    wait_until_copied(broker, worker, name, "changes")
expected["changes"][0]["item"]["b"] = None

worker.wait_for_trace("bucket", "the table changes has new rows with _error")
check_readers()
check_that_removed_fields_stay_out()
check_refusals()
