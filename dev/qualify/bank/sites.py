"""The clusters, and the commands that run against them."""

import shutil
import subprocess
from pathlib import Path
from typing import Self

from klamm_nodes import CLUSTER_ID, Cluster, Klamm, Node, NodeError, free_address, wait_until

# How long a command or a client may take for one step.
PATIENCE_S = 90
POLL_S = 0.02
SETTINGS = {
    "offsets.topic.num.partitions": 2,
    "transaction.state.log.num.partitions": 2,
    "transaction.max.timeout.ms": 86_400_000,
    "log.initial.task.delay.ms": 0,
    "log.cleaner.backoff.ms": 300,
}


class Site:
    """A running cluster. Its disks are deleted at the end of a `with` block, unless the block has failed."""

    def __init__(self, klamm: Path, name: str, size: int) -> None:
        self.klamm = klamm
        self.name = name

        registry = free_address()
        settings = SETTINGS | {"default.replication.factor": size}
        product = Klamm(klamm, ["--cluster-id", CLUSTER_ID] if size > 1 else [])
        self.cluster = Cluster(Node(f"{name}-node-{number}", product, number) for number in range(1, size + 1))
        for node in self.cluster.nodes:
            listener = {"klamm.registry.listener": registry if node.id == 1 else ""}
            node.configure({**settings, **listener}, self.cluster.voters if size > 1 else None)

        self.registry = f"http://{registry}"
        self.address = self.cluster.start(POLL_S).bootstrap
        if size > 1:
            wait_until(f"{name} has all its brokers", self._has_all_brokers, PATIENCE_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        self.cluster.kill()
        if error_type is None:
            for node in self.cluster.nodes:
                shutil.rmtree(node.data)

    def command(self, *arguments: str) -> list[str]:
        return [str(self.klamm), *arguments, "--bootstrap-server", self.address]

    def run(self, *arguments: str) -> str:
        """Returns the output of a command, including its warnings, and appends it to NAME-commands.log."""
        result = self._attempt(*arguments)
        output = result.stdout + result.stderr
        with open(f"{self.name}-commands.log", "a") as log:
            print("klamm", *arguments, f"\n{output}", file=log)
        if result.returncode != 0:
            raise NodeError(f"`klamm {' '.join(arguments)}` exited with {result.returncode}: {output[-600:].strip()}")
        return output

    def _attempt(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = self.command(*arguments)
        return subprocess.run(command, input="", capture_output=True, errors="replace", timeout=PATIENCE_S, check=False)

    def _has_all_brokers(self) -> bool:
        return self._attempt("topic", "create", "probe", "--dry-run").returncode == 0
