"""Commits through SeaweedFS's REST catalog, while pyiceberg deletes rows and adds a column between the commits."""

import subprocess

from harness import Broker, KlammWorker, klamm
from lakes import Lake, avro, record_type, register, wait_until_copied
from pyiceberg.catalog import load_catalog
from pyiceberg.schema import Schema
from pyiceberg.types import NestedField, StringType


def produce(ids, **more):
    schema = record_type("Order", id="long", customer="string", **dict.fromkeys(more, "string"))
    prefix = register(broker, "orders", schema)
    orders = [{"id": it, "customer": f"c{it % 2}"} | more for it in ids]
    broker.produce("orders", [{"value": prefix + avro(schema, it), "partition": it["id"] % 2} for it in orders])
    wait_until_copied(broker, worker, "lake", "orders")


def ids_in_table():
    table = catalog.load_table("topics.orders")
    ids = sorted(table.scan().to_arrow()["id"].to_pylist())
    assert lake.duckdb().sql(f"select id from iceberg_scan('{table.metadata_location}') order by id").fetchall() == [
        (it,) for it in ids
    ]
    return ids


lake = Lake("lake")
master = f"-master=127.0.0.1:{lake.ports['master.port']}.{lake.ports['master.port.grpc']}"
subprocess.run(
    ["weed", "shell", master],
    input=b"s3tables.bucket -create -name lake -account 000000000000",
    check=True,
    capture_output=True,
)
uri = f"http://127.0.0.1:{lake.ports['s3.port.iceberg']}"
catalog = load_catalog("lake", uri=uri, prefix="lake", **lake.properties)

broker = Broker()
worker = KlammWorker(broker)
klamm("topic", "create", "orders", "foreign", "-p", "2", "-b", broker.address)
settings = {
    "iceberg.catalog.uri": uri,
    "iceberg.catalog.prefix": "lake",
    "value.converter.schema.registry.url": broker.registry,
}
config = lake.sink("orders", settings | {"tasks.max": "2"})
assert "no such catalog" in worker.errors(config | {"iceberg.catalog.uri": broker.registry})["iceberg.catalog.uri"]
worker.create("lake", config)

produce(range(10))
catalog.load_table("topics.orders").delete("customer = 'c1' or id = 0")
with catalog.load_table("topics.orders").update_schema() as update:
    update.add_column("remark", StringType()).rename_column("_partition", "part")
produce(range(10, 14), note="n")
assert ids_in_table() == [2, 4, 6, 8, 10, 11, 12, 13]

worker.kill()
worker.start().ready()
for start in range(14, 20, 2):
    produce(range(start, start + 2), remark="r")
assert ids_in_table() == [2, 4, 6, 8, *range(10, 20)]
columns = catalog.load_table("topics.orders").scan().to_arrow().to_pydict()
assert "_partition" not in columns and columns["part"] == [it % 2 for it in columns["id"]], columns

catalog.create_table("topics.foreign", Schema(NestedField(1, "a", StringType())))
worker.create("foreign", lake.sink("foreign", settings))
assert "was not created by this sink" in worker.wait_for("foreign", "FAILED")["trace"]
