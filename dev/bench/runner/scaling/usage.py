"""Reads the threads and the written bytes of nodes from /proc."""

import threading
from pathlib import Path
from typing import Self

from klamm_nodes import Node
from nodes import read_field

PEAK_THREADS = "Peak threads of any node"
SAMPLE_PAUSE_S = 0.02


class ThreadSampler:
    """Finds the highest number of threads that any of the nodes has during a block."""

    def __init__(self, *nodes: Node) -> None:
        self.pids = [node.pid for node in nodes]
        self.peak = 0
        self.has_ended = threading.Event()
        self.thread = threading.Thread(target=self.run)

    def __enter__(self) -> Self:
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.has_ended.set()
        self.thread.join()
        self.sample()

    def run(self) -> None:
        while not self.has_ended.wait(SAMPLE_PAUSE_S):
            self.sample()

    def sample(self) -> None:
        for pid in self.pids:
            try:
                self.peak = max(self.peak, read_field(Path(f"/proc/{pid}/status"), "Threads"))
            except (FileNotFoundError, ProcessLookupError):
                # The workload has killed this node.
                continue


def written_bytes(node: Node) -> int:
    """Return the bytes that the node has passed to `write` and its variants since it started."""
    return read_field(Path(f"/proc/{node.pid}/io"), "wchar")
