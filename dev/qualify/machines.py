"""Simulated machines, each with its own network namespace, a small disk in memory, and a clock that can be shifted."""

import mmap
import os
import struct
import subprocess
import sys
from pathlib import Path

from klamm_nodes import Process, wait_until

SUBNET = "10.77.0"
# The address of everything that is not a node of the cluster.
OUTSIDE = f"{SUBNET}.254"
DISK_MIB = 512
# The two parts of the file that sick_node.c maps.
FAULTS = struct.Struct("qq")
HEAP = struct.Struct("q")


def shell(script: str, *wrapper: str) -> None:
    subprocess.run([*wrapper, "sh", "-ec", script], stdout=sys.stderr, check=True)


def enter_namespaces() -> None:
    """Restarts this program in namespaces that no packet leaves, and whose processes and mounts end with it."""
    if "KLAMM_ISOLATED" not in os.environ:
        os.environ.update(KLAMM_ISOLATED="1", PATH=os.environ["PATH"] + ":/usr/sbin:/sbin")
        # PostgreSQL refuses to run as root, so an ordinary user keeps their ID.
        user = [] if os.geteuid() == 0 else ["--map-current-user", "--keep-caps"]
        os.execvp("unshare", ["unshare", *user, "--net", "--pid", "--mount-proc", "--kill-child", *sys.orig_argv])
    shell("ip link set lo up")


def isolate() -> None:
    """Enters the namespaces, and prepares the network and the faults of the machines."""
    enter_namespaces()
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]
    # Without its own MAC address, a bridge changes it when a machine is added.
    shell(f"""
        ip link add switch address 02:00:00:00:00:01 up type bridge
        ip address add {OUTSIDE}/24 dev switch""")
    source = Path(__file__).with_name("sick_node.c")
    subprocess.run(["cc", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o", "sick_node.so", source], check=True)


class Sickness:
    """Controls sick_node.c in the process that `wrapper` starts."""

    def __init__(self, name: str) -> None:
        self.file = Path(f"sickness-{name}")
        self.file.write_bytes(bytes(FAULTS.size + HEAP.size))
        self.wrapper = ["env", "LD_PRELOAD=./sick_node.so", f"SICK_NODE={self.file}"]

    def set(self, is_disk_hanging: bool = False, clock_shift_s: int = 0) -> None:
        with self.file.open("r+b") as file:
            file.write(FAULTS.pack(is_disk_hanging, clock_shift_s))

    def heap_mib(self) -> float:
        """Returns the size of the process's allocations, without the free space between them."""
        with self.file.open("r+b") as file, mmap.mmap(file.fileno(), 0) as shared:
            HEAP.pack_into(shared, FAULTS.size, 0)
            size: int = wait_until(f"the heap is in {self.file}", lambda: HEAP.unpack_from(shared, FAULTS.size)[0])
        return size / (1 << 20)


class Machine:
    def __init__(self, number: int) -> None:
        self.ip = f"{SUBNET}.{number}"
        self.disk = Path(f"disk-{number}").absolute()
        self.sickness = Sickness(str(number))
        self.disk.mkdir()
        shell(f"mount -t tmpfs -o size={DISK_MIB}m none {self.disk.name}")

        holder = Process(f"machine-{number}", ["unshare", "--net", "sleep", "infinity"]).start()
        namespace = f"/proc/{holder.pid}/ns/net"
        wait_until("the namespace exists", lambda: os.readlink(namespace) != os.readlink("/proc/self/ns/net"))
        self.enter = ["nsenter", f"--net={namespace}"]
        shell(f"ip link add port{number} master switch up type veth peer name eth0 netns {holder.pid}")
        shell(f"ip link set lo up; ip link set eth0 up; ip address add {self.ip}/24 dev eth0", *self.enter)

        self.wrapper = [*self.enter, *self.sickness.wrapper]

    def block(self, addresses: list[str]) -> None:
        """Drops the packets that arrive from exactly these addresses."""
        rules = "".join(f"ip saddr {address} drop; " for address in addresses)
        chain = f"chain arriving {{ type filter hook input priority 0; {rules}}}"
        shell(f"nft 'flush ruleset; table ip faults {{ {chain}; }}'", *self.enter)
