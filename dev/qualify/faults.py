"""The faults. The cluster and the applications must recover from each before the next begins.

A fault is either brief, or lasts until its alert has fired and the cluster has taken writes in spite of it.
"""

import collections
import random
import shutil
import signal
import subprocess
import time
from collections.abc import Callable

from brokers import CAP_MIB, PATIENCE_S, Broker, Cluster, run
from harness import KLAMM
from klamm_nodes import Process, wait_until
from machines import OUTSIDE
from monitoring import Prometheus
from reporting import progress
from workload import Workload

BRIEF_S_MAX = 12
PAUSED_PROGRAMS = ["connect", "gateway", "mirror", "streams-1", "tables", "worker"]
# All are forward, because the certificates have only just become valid. Healing is the jump back.
CLOCK_SHIFTS_S = [60, 3600, 30 * 86400]


def crash(process: Process) -> None:
    # A kill would hide that the process has already exited.
    process.check_alive()
    process.kill()


class Faults:
    def __init__(self, seed: int, cluster: Cluster, workload: Workload, prometheus: Prometheus) -> None:
        self.random = random.Random(seed)
        self.cluster = cluster
        self.workload = workload
        self.prometheus = prometheus
        # This node is never restarted, so that a leak has time to show.
        self.veteran = self.random.choice(cluster.voters)
        self.expected_alerts: set[str] = set()
        self.remaining: list[Callable[[], None]] = []
        self.counts: collections.Counter[str] = collections.Counter()
        self.raised: collections.Counter[str] = collections.Counter()

    def inject_next(self) -> None:
        """Every kind comes once before any comes again."""
        if not self.remaining:
            self.remaining = [
                self.kill,
                self.kill_two,
                self.pause,
                self.partition,
                self.hanging_disk,
                self.full_disk,
                self.lost_disk,
                self.clock_jump,
                self.store_outage,
                self.database_crash,
                self.resize,
                self.kill_programs,
                self.pause_programs,
            ]
            self.random.shuffle(self.remaining)

        fault = self.remaining.pop()
        progress(fault.__name__)
        self.counts[fault.__name__] += 1
        fault()
        progress("  healing")
        self.cluster.wait_for_health()
        self.workload.wait_for_progress()
        # An alert that is left over would count for the next fault.
        wait_until(lambda: f"these alerts end: {self._alerts()}", lambda: not self._alerts(), PATIENCE_S, 1)
        if not self.remaining:
            self.workload.wait_for_backup()

    def kill(self) -> None:
        node = self._victim(is_restarted=True)
        crash(node)
        self._hold("KlammNodeDown", instance=node.http_address)
        node.start()

    def kill_two(self) -> None:
        nodes = [node for node in self.cluster.voters if node is not self.veteran]
        for node in nodes:
            crash(node)
        self._hold("KlammNoActiveController", is_writable=False)
        for node in nodes:
            node.start()

    def pause(self) -> None:
        node = self._victim()
        node.send_signal(signal.SIGSTOP)
        self._hold("KlammBrokerFenced", broker=str(node.id))
        node.send_signal(signal.SIGCONT)

    def partition(self) -> None:
        node = self._victim()
        peers = [other.machine.ip for other in self.cluster.running() if other is not node]
        node.machine.block(peers + self.random.choice([[], [OUTSIDE]]))
        self._hold("KlammBrokerFenced", broker=str(node.id))
        node.machine.block([])

    def hanging_disk(self) -> None:
        node = self._victim()
        node.machine.sickness.set(is_disk_hanging=True)
        self._hold("KlammDiskStalled", instance=node.http_address)
        node.machine.sickness.set()

    def full_disk(self) -> None:
        node = self._victim()
        filler = node.machine.disk / "filler"
        # The loop also takes the space that the node frees.
        script = 'while :; do cat /dev/zero >>"$0"; sleep 1; done'
        with subprocess.Popen(["sh", "-c", script, filler], stderr=subprocess.DEVNULL) as filling:
            try:
                self._hold("KlammLogDirectoryFull", is_writable=False, instance=node.http_address)
            finally:
                filling.kill()
        filler.unlink()

    def lost_disk(self) -> None:
        node = self._victim(is_restarted=True)
        crash(node)
        shutil.rmtree(node.data)
        self._hold("KlammUnderReplicatedPartitions")
        node.start()

        # The recovery is interrupted, on this node or on one that it copies from.
        time.sleep(self.random.uniform(0, 5))
        node = self._victim(is_restarted=True)
        crash(node)
        node.start()

    def clock_jump(self) -> None:
        node = self._victim()
        node.machine.sickness.set(clock_shift_s=self.random.choice(CLOCK_SHIFTS_S))
        self._hold("KlammClockWrong", instance=node.http_address)
        node.machine.sickness.set()

    def store_outage(self) -> None:
        self.cluster.store.send_signal(signal.SIGSTOP)
        self._hold("KlammRemoteStorageUnavailable")
        self.cluster.store.send_signal(signal.SIGCONT)

    def database_crash(self) -> None:
        self.workload.crash_database(self.random.uniform(1, BRIEF_S_MAX))

    def resize(self) -> None:
        """Adds the spare node for the balancer to fill, or removes it."""
        spare = self.cluster.spare
        if spare.is_started:
            query = f'klamm_broker_replicas{{broker="{spare.id}"}} > 0'
            wait_until("the balancer uses the new node", lambda: self.prometheus.labels(query, "broker"), PATIENCE_S, 1)

            # A directory at its cap takes no replicas.
            run("config", "set", "broker", "default", f"klamm.disk.max.bytes={3 * CAP_MIB}MiB")
            query = f"klamm_log_directory_cap_bytes == {CAP_MIB << 20}"
            wait_until("the cap is raised", lambda: not self.prometheus.labels(query, "instance"), PATIENCE_S, 1)
            run("cluster", "drain", str(spare.id), "--yes")
            run("config", "set", "broker", "default", f"klamm.disk.max.bytes={CAP_MIB}MiB", "--yes")

            assert spare.stop() == 0, f"node {spare.id} did not stop cleanly"
            run("cluster", "decommission", str(spare.id), "--yes")
            shutil.rmtree(spare.data)
        else:
            spare.run(KLAMM)
            self.cluster.wait_for_health()
            run("cluster", "drain", str(spare.id), "--undo", "--yes")
        self.prometheus.watch([node.http_address for node in self.cluster.running()])

    def kill_programs(self) -> None:
        for program in self.random.sample(self.workload.programs, 3):
            progress(f"  {program.log.stem}")
            crash(program)
            program.start()

    def pause_programs(self) -> None:
        programs = [program for program in self.workload.programs if program.log.stem in PAUSED_PROGRAMS]
        for program in programs:
            program.send_signal(signal.SIGSTOP)
        self._hold("KlammMirrorDown")
        for program in programs:
            program.send_signal(signal.SIGCONT)

    def _victim(self, is_restarted: bool = False) -> Broker:
        node = self.random.choice(
            [node for node in self.cluster.voters if not is_restarted or node is not self.veteran]
        )
        progress(f"  node {node.id}")
        return node

    def _alerts(self) -> set[str]:
        return self.prometheus.alerts() & self.expected_alerts

    def _hold(self, alert: str, is_writable: bool = True, **labels: str) -> None:
        self.expected_alerts.add(alert)
        time.sleep(self.random.uniform(1, BRIEF_S_MAX))
        if self.random.random() < 0.5:
            return

        wait_until(f"{alert} fires with {labels}", lambda: alert in self.prometheus.alerts(**labels), PATIENCE_S, 1)
        progress(f"  {alert}")
        self.raised[alert] += 1
        if is_writable:
            self.workload.wait_for_writes()
