"""python -m power_cuts FILE_SYSTEM LAYOUT SEED SECONDS: performs one run in the current directory.

It prints one line for each check. KLAMM is the binary.
"""

import itertools
import json
import os
import subprocess
import sys
import time
import traceback
from functools import partial

from brokers import run
from checks import logs
from klamm_nodes import Settings
from machines import enter_namespaces
from reporting import listing, progress, report

from .clients import Clients
from .controls import cut_loses_write_cache, guard_refuses_other_mounts, page_cache_loses_records
from .cuts import Cuts
from .disks import FILLER, ROOT, can_cut_power, mount_root
from .plan import CONTROL, LAYOUTS
from .rack import Rack

UNCLEAN_ELECTION = "unclean leader election"


def endure(rack: Rack, seed: str, deadline: float) -> str:
    """Applies every kind of cut at least once."""
    cuts = Cuts(seed, rack, Clients(rack).with_all_loads())
    for kind in itertools.cycle(cuts.kinds):
        summary = cuts.apply(kind)
        if cuts.is_complete and time.monotonic() >= deadline:
            break
    return f"{summary} survived these cuts: {listing(cuts.counts)}; lost reserves: {cuts.lost_reserve_count}"


def control(rack: Rack, seed: str) -> str:
    """Writes only plain records, because the other loads fail in many different ways after a loss."""
    return page_cache_loses_records(Cuts(seed, rack, Clients(rack)))


def final_state(rack: Rack) -> str:
    partitions = json.loads(run("topic", "describe", "tiered", "--output", "json"))["tiered"]
    assert any(row["remote_bytes"] > 0 for row in partitions), f"nothing was tiered: {partitions}"

    run("remote", "check", "--config", rack.nodes[0].file)
    rack.wait_for_success("cluster", "health")
    return "records were tiered, and klamm remote check, cluster verify and cluster health pass"


def no_false_alarms(rack: Rack) -> str:
    """The disks keep all that was flushed, so no election can lose records."""
    lines = (line for node in rack.nodes for line in node.log.read_text(errors="replace").splitlines())
    alarms = [line for line in lines if UNCLEAN_ELECTION in line]
    assert not alarms, f"{len(alarms)} false alarms, such as: {alarms[0]}"
    return f"no node has reported an {UNCLEAN_ELECTION}"


def main(file_system: str, layout: str, seed: str, seconds: str) -> bool:
    enter_namespaces()
    deadline = time.monotonic() + int(seconds)
    name = f"{file_system}-{layout}"
    progress(f"-- {name}")

    mount_root()
    if layout == CONTROL and not report(partial(guard_refuses_other_mounts, file_system)):
        return False
    if not can_cut_power(file_system):
        print(f"skipped this run, because this kernel cannot shut down {file_system}", flush=True)
        return True

    overrides: Settings = {"klamm.durability": "page_cache"} if layout == CONTROL else {}
    with Rack(file_system, LAYOUTS[layout], overrides) as rack:
        rack.start().wait_for_success("cluster", "health")
        if layout == CONTROL:
            return report(partial(cut_loses_write_cache, file_system)) and report(partial(control, rack, seed))

        is_intact = report(partial(endure, rack, f"{seed} {name}", deadline)) and report(partial(final_state, rack))
        return all([is_intact, report(partial(no_false_alarms, rack)), report(logs)])


try:
    has_passed = main(*sys.argv[1:])
except Exception as error:  # noqa: BLE001 - the report must name the cause
    traceback.print_exc()
    print(f"FAILED  cannot set up the run: {error}", flush=True)
    has_passed = False

if not has_passed:
    excluded = [f"--exclude={FILLER}", "--exclude=*.image"]
    subprocess.run(["tar", "czf", "disks.tar.gz", "--sparse", *excluded, ROOT], check=False)
# An orderly exit would wait for the clients, which retry forever now that the nodes are gone.
os._exit(0 if has_passed else 1)
