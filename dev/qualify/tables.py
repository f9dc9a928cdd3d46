"""A second worker, whose `iceberg-sink` keeps topics as tables in the bucket. pyiceberg reads them."""

from brokers import PREVIOUS_KLAMM
from klamm_nodes import Process, free_address, write_properties
from seaweed import SECRET

GROUP = "connect-lake"
TOPICS = ["events", "ledger", "webhooks"]
URL = "s3://archive/tables"
# Short enough that a run of a few minutes expires snapshots and merges manifests.
COMMIT_INTERVAL_MS = 2000


class Tables:
    def __init__(self, store_port: int) -> None:
        self.endpoint = f"http://127.0.0.1:{store_port}"
        self.metrics_address = free_address()
        sink = {
            "connector.class": "iceberg-sink",
            "topics": ",".join(TOPICS),
            "store.url": URL,
            "store.endpoint": self.endpoint,
            "store.access.key": "test",
            "store.secret.key": SECRET,
            "commit.interval.ms": COMMIT_INTERVAL_MS,
            "tasks.max": 2,
        }
        worker = {"group.id": "tables", "listeners": f"http://{self.metrics_address}"}
        files = [write_properties("lake.properties", sink), write_properties("tables.properties", worker)]
        self.worker = Process("tables", [PREVIOUS_KLAMM, "connect", "--command-config", "app.client", *files])

    def rows(self, topic: str) -> list[str]:
        """Returns the partition, the offset and the value of each row."""
        # The other stages import this module too, and run without pyiceberg.
        from pyiceberg.table import StaticTable

        keys = {"s3.access-key-id": "test", "s3.secret-access-key": SECRET}
        store = {"s3.endpoint": self.endpoint, "s3.region": "us-east-1", **keys}
        rows = StaticTable.from_metadata(f"{URL}/{topic}", store).scan().to_arrow().to_pylist()
        return [f"{row['_partition']} {row['_offset']} {row['_value']}" for row in rows]
