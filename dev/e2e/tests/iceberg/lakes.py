"""A bucket for tables, and the engines that read them."""

import importlib
import io
import json
import struct
from pathlib import Path
from urllib.request import Request

import confluent_kafka
import duckdb
import fastavro
from harness import opener
from klamm_nodes import wait_until
from seaweed import SECRET, Seaweed


class Lake(Seaweed):
    def __init__(self, bucket="archive"):
        super().__init__(bucket=bucket)
        self.url = f"s3://{bucket}/topics"
        self.endpoint = f"http://127.0.0.1:{self.port}"
        self.properties = {
            "s3.endpoint": self.endpoint,
            "s3.region": "us-east-1",
            "s3.access-key-id": "test",
            "s3.secret-access-key": SECRET,
        }

    def sink(self, pattern, more=None):
        return {
            "connector.class": "iceberg-sink",
            "topics.regex": pattern,
            "store.url": self.url,
            "store.endpoint": self.endpoint,
            "store.access.key": "test",
            "store.secret.key": SECRET,
            "commit.interval.ms": "200",
        } | (more or {})

    def duckdb(self):
        database = open_duckdb()
        options = f"key_id 'test', secret '{SECRET}', endpoint '127.0.0.1:{self.port}', url_style 'path', use_ssl false"
        database.sql(f"create secret (type s3, {options})")
        return database


def open_duckdb():
    database = duckdb.connect(config={"autoinstall_known_extensions": False, "extension_directory": "extensions"})
    for name in "httpfs", "avro", "iceberg":
        package = Path(importlib.import_module(f"duckdb_extension_{name}").__file__).parent
        database.sql(f"load '{next(package.rglob('*.duckdb_extension'))}'")
    database.sql("set TimeZone = 'UTC'")
    return database


def register(broker, topic, schema, kind="AVRO"):
    """Returns the bytes that precede each record with that schema."""

    def call(method, path, body):
        headers = {"Content-Type": "application/json"}
        request = Request(broker.registry + path, json.dumps(body).encode(), headers, method=method)
        return json.load(opener.open(request, timeout=60))

    call("PUT", "/config", {"compatibility": "NONE"})
    text = schema if isinstance(schema, str) else json.dumps(schema)
    registered = call("POST", f"/subjects/{topic}-value/versions", {"schema": text, "schemaType": kind})
    return struct.pack(">bi", 0, registered["id"])


def avro(schema, record):
    out = io.BytesIO()
    fastavro.schemaless_writer(out, schema, record)
    return out.getvalue()


def record_type(name, **fields):
    return {"type": "record", "name": name, "fields": [{"name": key, "type": value} for key, value in fields.items()]}


def wait_until_copied(broker, worker, name, *topics):
    """Waits until the sink's group has no lag. Its offsets follow the tables' commits."""
    client = confluent_kafka.Consumer(
        {"bootstrap.servers": broker.address, "group.id": f"connect-{name}", "log_level": 0}
    )
    metadata = client.list_topics(timeout=60).topics
    partitions = [confluent_kafka.TopicPartition(topic, it) for topic in topics for it in metadata[topic].partitions]
    ends = [client.get_watermark_offsets(it, 60)[1] for it in partitions]

    def is_copied():
        assert worker.task(name).get("state") != "FAILED", worker.task(name)
        return [it.offset for it in client.committed(partitions, 60)] == ends

    wait_until(lambda: f"{name} has caught up: {worker.task(name)}", is_copied, 90)
    client.close()
