"""The kinds of power cuts. Each begins under load, and ends with all nodes started on disks with free space."""

import collections
import random
import re
import signal
import time
from collections.abc import Callable

from brokers import run
from confluent_kafka.admin import AdminClient, NewTopic
from klamm_nodes import Node
from reporting import progress

from .clients import Clients
from .rack import Rack

LOAD_S_MAX = 1.5
# About the time that a node needs to start or to stop.
TRANSITION_S_MAX = 0.3
# How long nodes run on full disks after the cut.
FULL_S = 2
# With a smaller reserve, a node may refuse to start until it has space.
RESERVE_BYTES_MIN = 1 << 20
# A cut seldom costs the reserve, so one of this many must leave it.
FULL_DISK_CUTS_MAX = 3
# Enough for the nodes to be still creating replicas at the cut.
WIDE_PARTITIONS = 24
DISK_FULL = re.compile(rb"No space left|is full")


class Cuts:
    def __init__(self, seed: str, rack: Rack, clients: Clients) -> None:
        self.random = random.Random(seed)
        self.rack = rack
        self.clients = clients
        self.counts: collections.Counter[str] = collections.Counter()
        self.lost_reserve_count = 0
        self.full_start_count = 0
        self.kinds = [
            self.under_load,
            self.under_one_load,
            self.after_new_topic,
            self.during_startup,
            self.during_shutdown,
            self.full_disks,
        ]
        if len(rack.nodes) > 1:
            self.kinds += [self.one_node_first, self.one_node_full]
        self.random.shuffle(self.kinds)

    @property
    def is_complete(self) -> bool:
        """Whether every kind was applied, and a node has started on a full disk."""
        return len(self.counts) == len(self.kinds) and self.full_start_count > 0

    def apply(self, kind: Callable[[], None]) -> str:
        """Cuts the power, and checks the cluster once it has recovered. Returns what was compared."""
        progress(kind.__name__)
        self.counts[kind.__name__] += 1
        self.clients.advance(self.clients.runners)
        self._linger(LOAD_S_MAX)
        kind()

        progress("  recovering")
        self.rack.wait_for_success("cluster", "health")
        progress("  comparing")
        summary = self.clients.compare()
        self.rack.wait_for_success("cluster", "verify")
        return summary

    def under_load(self) -> None:
        self._cut_all()
        self.rack.start()

    def under_one_load(self) -> None:
        """A flush for another client could hide a missing one."""
        self.clients.pause()
        self.clients.advance([self.random.choice(self.clients.runners)])
        self._linger(LOAD_S_MAX)
        self.under_load()

    def after_new_topic(self) -> None:
        """The controller does not yet know which log directories have the new replicas."""
        topic = f"wide-{self.counts.total()}"
        admin = AdminClient(self.clients.settings)
        admin.create_topics([NewTopic(topic, WIDE_PARTITIONS)])[topic].result()
        self.under_load()

        self.rack.wait_for_success("cluster", "health")
        run("topic", "delete", topic, "--yes")

    def during_startup(self) -> None:
        self._cut_all()
        for node in self.rack.nodes:
            node.start()
        self._linger(TRANSITION_S_MAX * self.random.random())
        self.under_load()

    def during_shutdown(self) -> None:
        for node in self.rack.nodes:
            node.send_signal(signal.SIGTERM)
        time.sleep(TRANSITION_S_MAX * self.random.random() ** 2)
        self.under_load()

    def one_node_first(self) -> None:
        """The other nodes take writes without it, and lose their power while it catches up."""
        self.rack.cut_power([self.random.choice(self.rack.nodes)])
        self.clients.advance(self.clients.runners)
        self.rack.start()
        self._linger(LOAD_S_MAX)
        self.under_load()

    def full_disks(self) -> None:
        self._cut_while_full(self.rack.nodes)
        assert self.full_start_count or self.counts["full_disks"] < FULL_DISK_CUTS_MAX, "no reserve survives a cut"

    def one_node_full(self) -> None:
        self._cut_while_full([self.random.choice(self.rack.nodes)])

    def _cut_while_full(self, nodes: list[Node]) -> None:
        self.rack.wait_until("the nodes have their reserves", lambda: all(map(self._has_reserve, nodes)))
        progress(f"  filling the disks of {[node.id for node in nodes]}")
        self._fill(nodes)
        self._linger(LOAD_S_MAX)
        self._cut_all()

        # The cut has freed the space of all that was not flushed.
        for disk in self.rack.disks_of(nodes):
            disk.fill()

        # If the cut fell between a release of the reserve and its refill, the filler now has that space.
        without_reserve = [node for node in nodes if not self._has_reserve(node)]
        self.lost_reserve_count += len(without_reserve)
        self.full_start_count += len(nodes) - len(without_reserve)
        for node in self.rack.nodes:
            if node not in without_reserve:
                node.start()
        time.sleep(FULL_S)

        for disk in self.rack.disks_of(nodes):
            disk.free()
        self.rack.start()

    def _has_reserve(self, node: Node) -> bool:
        return self.rack.reserve_bytes(node) >= RESERVE_BYTES_MIN

    def _fill(self, nodes: list[Node]) -> None:
        """Keeps taking the space that the nodes free, until a write has failed."""
        log_sizes = {node.log: node.log.stat().st_size for node in nodes}

        def is_noticed() -> bool:
            for disk in self.rack.disks_of(nodes):
                disk.fill()
            return any(DISK_FULL.search(log.read_bytes(), size) for log, size in log_sizes.items())

        self.rack.wait_until("a node reports its full disk", is_noticed, 0.3)

    def _cut_all(self) -> None:
        self.clients.pause()
        self.rack.cut_power(self.rack.nodes)

    def _linger(self, seconds_max: float) -> None:
        time.sleep(self.random.uniform(0, seconds_max))
        self.rack.check_alive()
