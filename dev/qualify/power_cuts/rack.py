"""The nodes under test with their disks, and a further disk for the remote store of tiered topics."""

import signal

from brokers import PARTITIONS, attempt
from checks import PROMPT_CLEANUP
from harness import KLAMM
from klamm_nodes import CLUSTER_ID, Cluster, Klamm, Node, Settings, write_properties

from .disks import Disk

# How long the cluster and its clients may take to recover from a cut.
RECOVERY_S = 120
SETTINGS = {
    "auto.create.topics.enable": "false",
    "num.partitions": PARTITIONS,
    "offsets.topic.num.partitions": 2,
    "transaction.state.log.num.partitions": 2,
    "share.coordinator.state.topic.num.partitions": 2,
    # Background tasks work often, so that cuts interrupt them.
    **PROMPT_CLEANUP,
    "log.cleaner.backoff.ms": 500,
    "metadata.log.max.record.bytes.between.snapshots": 20_000,
    "leader.imbalance.check.interval.seconds": 3,
    # Short sessions leave more time for cuts.
    "broker.heartbeat.interval.ms": 500,
    "broker.session.timeout.ms": 3_000,
    "group.share.min.heartbeat.interval.ms": 500,
    "group.share.heartbeat.interval.ms": 500,
}


class Rack(Cluster):
    def __init__(self, file_system: str, disk_counts: list[int], overrides: Settings) -> None:
        product = Klamm(KLAMM, ["--cluster-id", CLUSTER_ID])
        self.disks: dict[Node, list[Disk]] = {}
        for node_id, count in enumerate(disk_counts, start=1):
            node = Node(f"node-{node_id}", product, node_id)
            names = [f"node-{node_id}-{number}" for number in range(count)]
            self.disks[node] = [Disk(name, file_system, has_cache=True) for name in names]
        self.store = Disk("store", file_system)
        super().__init__(self.disks, RECOVERY_S)

        for node in self.nodes:
            node.configure({**self._settings(node), **overrides}, self.voters if len(self.nodes) > 1 else None)
        write_properties("admin.client", {"bootstrap.servers": self.bootstrap})

    def disks_of(self, nodes: list[Node]) -> list[Disk]:
        return [disk for node in nodes for disk in self.disks[node]]

    def reserve_bytes(self, node: Node) -> int:
        """Returns the size of the node's smallest reserve file."""
        paths = [disk.path / "data/klamm-reserve" for disk in self.disks[node]]
        return min(path.stat().st_size if path.exists() else 0 for path in paths)

    def cut_power(self, nodes: list[Node]) -> None:
        """Leaves the nodes stopped, with their disks mounted again. The store fails only together with all nodes."""
        disks = self.disks_of(nodes) + ([self.store] if nodes == self.nodes else [])

        # The nodes die first, because a node without power cannot react to the errors of its disk.
        for node in nodes:
            node.send_signal(signal.SIGKILL)
        for disk in disks:
            disk.cut_power()

        for node in nodes:
            code = node.wait()
            assert code in (0, -signal.SIGKILL), f"node {node.id} had exited with {code}; see {node.log}"
            with node.log.open("a") as log:
                print("--- power cut", file=log)
        for disk in disks:
            disk.restore_power()

    def wait_for_success(self, *arguments: str) -> None:
        """Repeats a `klamm` command until it succeeds."""

        def describe() -> str:
            result = attempt(*arguments)
            return f"`klamm {' '.join(arguments)}` passes: {result.stdout[-2000:]}{result.stderr[-2000:]}"

        self.wait_until(describe, lambda: attempt(*arguments).returncode == 0, 0.3)

    def _settings(self, node: Node) -> Settings:
        return {
            **SETTINGS,
            "log.dirs": ",".join(str(disk.path.absolute() / "data") for disk in self.disks[node]),
            "default.replication.factor": len(self.nodes),
            "min.insync.replicas": min(2, len(self.nodes)),
            "klamm.remote.storage.url": f"file://{self.store.path.absolute()}/objects",
        }
