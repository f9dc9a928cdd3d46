"""Uses `klamm remote restore` and `klamm remote take-over` after a deletion, in drills and after a disaster."""

import json
import os
import pathlib
import shutil

from common import QUICK, Workload, create_topic, sizes
from harness import Broker, klamm
from klamm_nodes import wait_until

SETTINGS = QUICK | {"klamm.remote.storage.url": f"file://{os.getcwd()}/remote", "log.segment.delete.delay.ms": 60_000}


def start(data, settings=None):
    started = Broker(SETTINGS | {"log.dirs": data} | (settings or {}))
    workload.client["bootstrap.servers"] = started.address
    return started


def command(*arguments, check=True):
    return klamm(*arguments, "-b", broker.address, check=check)


def restore(*arguments, check=True):
    """Accepts that the archive may have a part of the workload's transactions."""
    return command("remote", "restore", *arguments, "--accept-missing", "--yes", check=check)


def segments():
    return set(pathlib.Path("remote").glob("*/0/*.log"))


def handovers():
    return {path: path.stat().st_mtime_ns for path in pathlib.Path("remote/klamm/topics").glob("*/handover.json")}


def archive(megabytes):
    workload.write(megabytes)
    wait_until("all records are only in the store", lambda: sizes(broker.address, "t")["local_bytes"] == 0)


def delete_topic(name, left=0):
    command("topic", "delete", name, "--yes")
    wait_until(
        f"the metadata lists {left} segments",
        lambda: json.loads(command("remote", "check", "--output", "json").stdout)["store"][0]["segments"] == left,
    )


workload = Workload("", "t")
broker = start("original")
create_topic(broker.address, "t", {"segment.bytes": 1 << 20, "local.retention.ms": 500}, "--partitions", "2")
archive(3)
assert "--as" in command("remote", "restore", "t", "--yes", check=False).stderr

# A deletion by mistake.
before = segments()
command("topic", "delete", "t", "--yes")
assert "t has transactions" in command("remote", "restore", "t", "--yes", check=False).stderr
restore("t", "--as", "peek")
command("topic", "delete", "peek", "--yes")
assert "takes over" in restore("t").stdout
assert "already" in command("remote", "restore", "t", "--yes").stdout
assert segments() == before
archive(1)
workload.check()
broker.stop()

# A copy that starts before its original has the current token, and is recognised by its files.
shutil.copytree("original", "copy")
broker = start("copy")
assert "take-over" in command("cluster", "health", check=False).stdout
command("remote", "take-over", "--yes")
command("cluster", "health")
archive(1)
broker.stop()

# Nothing is taken from an owner that runs.
owner = start("copy")
broker = start("rival")
before = handovers()
refused = restore("--all", "--take-over", check=False)
assert refused.returncode == 1 and "a cluster that is running" in refused.stderr, refused
assert handovers() == before
broker.stop()
owner.stop()

# A drill on a new cluster, whose default retention would delete everything.
before = segments()
broker = start("new", {"log.retention.ms": 1, "log.segment.delete.delay.ms": 100})
second = sorted(before, key=lambda path: path.name)[1]
second.rename("hidden")
refused = command("remote", "restore", "--all", "--yes", check=False)
assert refused.returncode == 1 and f"lacks the offsets {int(second.name[:20])} to" in refused.stdout, refused
pathlib.Path("hidden").rename(second)
assert "only reads" in restore("--all").stdout
workload.check()
delete_topic("t")
assert segments() == before

# The same cluster replaces the lost one.
restore("--all", "--take-over")
archive(1)
workload.check()

# A topic that shares another's objects keeps them when that one is deleted.
before = segments()
assert "shares" in restore("t", "--as", "renamed").stdout
delete_topic("t", len(before))
assert segments() == before
delete_topic("renamed")
assert not segments()
wait_until("the handovers are gone", lambda: not list(pathlib.Path("remote/klamm/topics").glob("*/handover.json")))
broker.stop()

# Restoring reads another topic's records, so the right to create topics is not enough.
authorizer = {"authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer"}
broker = start("new", authorizer | {"allow.everyone.if.no.acl.found": "true"})
command("acl", "add", "--allow", "User:admin", "--cluster", "--operation", "alter")
create_topic(broker.address, "allowed", {})
source = f"klamm.remote.restore.from={second.parents[1].name}"
denied = command("topic", "create", "x", "-c", "remote.storage.enable=true", "-c", source, check=False)
assert "CLUSTER_AUTHORIZATION_FAILED" in denied.stderr, denied
