"""system.py SEED MINUTES: runs the whole system in the current directory, and prints one line for each check.

KLAMM is the new binary and KLAMM_PREVIOUS_BIN the one to start with, each with klamm-connect beside it. BALANCES and
PREVIOUS_BALANCES are the streams application of each release, and JAVA_LIBS is the directory with Kafka's jars.
"""

import json
import subprocess
import sys
import time
from functools import partial

from brokers import PATIENCE_S, Cluster, run
from checks import DATA_CHECKS, failover, logs
from faults import Faults
from klamm_nodes import wait_until
from machines import isolate
from monitoring import Prometheus
from reporting import listing, progress, report
from resources import MINUTES_MIN, Resources
from workload import Workload

# A run proves little about a feature that never had any work. The upgrade has reset these counters.
WORK = {
    "evicted": "klamm_topic_evicted_bytes_total",
    "compacted": "klamm_cleaner_removed_bytes_total",
    "tiered": "klamm_remote_copied_bytes_total",
    "read from the bucket": "klamm_remote_read_bytes_total",
}


class System:
    def __init__(self, seed: int) -> None:
        self.cluster = Cluster()
        self.workload = Workload(seed, self.cluster.store_port)
        self.programs = {
            "mirror": self.workload.mirror_address,
            "gateway": self.workload.web.metrics_address,
            "tables": self.workload.tables.metrics_address,
        }
        self.prometheus = Prometheus(self.programs)
        self.prometheus.watch([node.http_address for node in self.cluster.voters])
        self.faults = Faults(seed, self.cluster, self.workload, self.prometheus)
        self.resources = Resources(self.faults.veteran)

    def upgrade(self) -> str:
        # The old release must leave tiered segments behind, besides the state of the applications.
        wait_until(
            "a segment is tiered", lambda: self.prometheus.labels("klamm_remote_size_bytes > 0", "topic"), PATIENCE_S, 1
        )
        self.workload.wait_for_progress()
        self.workload.back_up_with_previous_release()

        progress("upgrade of the nodes")
        self.cluster.upgrade()
        self.workload.wait_for_progress()
        self.workload.back_up_with_previous_release()

        progress("upgrade of the programs")
        self.workload.upgrade()
        self.workload.wait_for_progress()
        return "the nodes, the standby, the mirror, the gateway, the workers and the streams application were upgraded"

    def endure(self, minutes: int) -> str:
        deadline = time.monotonic() + 60 * minutes
        while time.monotonic() < deadline:
            self.faults.inject_next()
            self.resources.sample()

        self.workload.stop_input()
        return f"the cluster healed after each fault: {listing(self.faults.counts)}"

    def work(self) -> str:
        idle = [name for name, counter in WORK.items() if not self.prometheus.labels(f"{counter} > 0", "instance")]
        assert not idle, f"nothing was {' or '.join(idle)}"

        # Prometheus has no login at the nodes, so its series do not name the topic.
        offsets = json.loads(run("topic", "offsets", "noise", "--output", "json"))["offsets"]
        assert all(row["start"] > 0 for row in offsets), f"noise has kept its first records: {offsets}"
        return f"records were {', '.join(WORK)}"

    def alerts(self) -> str:
        self.workload.check_alive()
        targets = {*self.programs.values(), *(node.http_address for node in self.cluster.running())}
        active = partial(self.prometheus.alerts, "firing|pending")

        def is_quiet() -> bool:
            return self.prometheus.labels("up == 1", "instance") == targets and not active()

        wait_until(lambda: f"all are scraped and no alert is left: {active()}", is_quiet, PATIENCE_S, 1)
        return f"no alert is left; lasting faults raised: {listing(self.faults.raised)}"


def main(seed: int, minutes: int) -> bool:
    isolate()
    system = System(seed)
    if not (report(system.upgrade) and report(partial(system.endure, minutes))):
        return False

    results = [report(partial(check, system.workload)) for check in DATA_CHECKS]
    results += [report(system.alerts), report(partial(failover, system.workload)), report(logs)]
    if minutes >= MINUTES_MIN:
        results += [report(system.work), report(system.resources.levels)]
    else:
        print(f"skipped the checks of eviction and resources, which need a run of {MINUTES_MIN} minutes")
    return all(results)


if not main(*map(int, sys.argv[1:])):
    # The machines' disks vanish with the namespaces. The nodes still run, so the copy may be inconsistent.
    subprocess.run(
        "tar czf disks.tar.gz --sparse --exclude=filler disk-*", shell=True, capture_output=True, check=False
    )
    sys.exit(1)
