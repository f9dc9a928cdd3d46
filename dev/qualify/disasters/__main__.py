"""Runs each disaster in the directory `disasters`, and prints one line for it.

KLAMM is the binary, with klamm-connect beside it, and JAVA_LIBS the directory with Kafka's jars.
"""

import json
import os
import re
import shutil
import sys
import urllib.request
from collections.abc import Mapping
from functools import partial

from brokers import PATIENCE_S, attempt, group_offsets
from checks import expect, logs, read
from harness import KLAMM, Postgres, manual_commands, opener
from klamm_nodes import Process, wait_until
from machines import OUTSIDE, isolate
from reporting import progress, report
from seaweed import SECRET, Seaweed

from disasters.shop import ORDERS_PER_ROUND, Shop, schema
from disasters.sites import Site

GROUPS = ["counter", "connect-sink", "workers"]
LOST_FIELDS = ["id", "amount", "discount"]


def manual(page: str, heading: str, addresses: Mapping[str, str]) -> list[list[str]]:
    """Returns the arguments of each command in a section."""
    commands = manual_commands(f"operate/{page}.md", heading)
    return [[addresses.get(word, word) for word in words[1:]] for words in commands]


def wait_for_archive(site: Site) -> None:
    def is_archived() -> bool:
        rows = json.loads(site.run("topic", "describe", "orders", "--output", "json")).get("tiered", [])
        return len(rows) == 2 and all(row["remote_bytes"] and not row["copy_lag_bytes"] for row in rows)

    wait_until("the closed segments are archived", is_archived, PATIENCE_S, 1)


def lose(shop: Shop) -> int:
    """Destroys the cluster after work that no backup or standby has. Returns the ID of that work's schema."""
    shop.trade(*LOST_FIELDS[1:], padded=(0,))
    lost_id = shop.register("orders-value", *LOST_FIELDS)
    wait_for_archive(shop.site)
    shop.stop()
    shop.site.destroy()
    return lost_id


def import_schema(site: Site, schema_id: int) -> None:
    for method, path, body in [
        ("PUT", "mode/recovered", {"mode": "IMPORT"}),
        ("POST", "subjects/recovered/versions", {"id": schema_id, "schema": schema(*LOST_FIELDS)}),
    ]:
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(f"{site.registry}/{path}", json.dumps(body).encode(), headers, method=method)
        opener.open(request, timeout=PATIENCE_S).close()


def carry_on(shop: Shop, site: Site, output: str, lost_id: int, ends: list[int]) -> str:
    """Does what the command has printed, and checks the applications. `ends` are the offsets that it has announced."""
    progress(output)
    if "Delete the local state" in output:
        shutil.rmtree(shop.state)
    kept = [order for order in shop.orders if order["id"] // 2 < ends[order["id"] % 2]]
    lost_count = len(shop.orders) - len(kept)

    shop.start(site)
    assert shop.register("sensors-value", "celsius", "humidity", "wind") > lost_id, "a schema ID was assigned twice"
    if "import them with their IDs" in output:
        import_schema(site, lost_id)
    shop.trade(*LOST_FIELDS[1:], padded=(0, 1))
    count = expect("the decoded orders", shop.decoded_orders, kept + shop.orders[-ORDERS_PER_ROUND:], 0)

    site.run("cluster", "health", "--wait")
    shop.stop()
    return f"counts, rows, dead letters and {count} decoded orders are right; {lost_count} were past the announced ends"


def restore(store_port: int, database: Postgres) -> str:
    shop = Shop("restored", database, Site("lost", store_port, "tiered"))
    shop.trade("amount", padded=(0, 1))
    for arguments in manual("backup-and-recovery", "Back up", {}):
        shop.site.run(*arguments)
    lost_id = lose(shop)

    site = Site("replacement", store_port, "tiered")
    site.declare()
    plan, output = [site.run(*arguments) for arguments in manual("backup-and-recovery", "Restore a cluster", {})]
    ends = [list(map(int, row)) for row in re.findall(r"^orders +\d +(\d+) +(\d+) +\d+$", plan, re.MULTILINE)]
    assert [backup < archive for backup, archive in ends] == [True, False], f"each should be ahead once: {plan}"
    result = carry_on(shop, site, output, lost_id, [max(pair) for pair in ends])

    for command in re.findall(r"^klamm (config set .*)$", output, re.MULTILINE):
        site.run(*command.split())
    wait_for_archive(site)
    site.run("remote", "check")
    site.run("backup", "create", "s3://archive/production", "--accept-other-topics")
    site.destroy()
    return f"after a restore, {result}"


def failover(store_port: int, database: Postgres) -> str:
    shop = Shop("promoted", database, Site("main", store_port, "main"))
    site = Site("standby", store_port, "standby")
    addresses = {"main:9092": shop.site.address, "standby:9092": site.address}
    mirror, status, promote, *_ = manual("standby-cluster", "The drill", addresses)

    shop.trade("amount", padded=(0, 1))
    with Process("mirror", [KLAMM, *mirror]).start():
        positions = group_offsets(*GROUPS, client="main").items()
        expect("the standby's positions", lambda: group_offsets(*GROUPS, client="standby").items(), positions)
        settings = partial(site.run, "config", "get", "group", "workers")
        wait_until("the group's settings are copied", lambda: "dlq.jobs" in settings(), PATIENCE_S, 1)
        # The counts have transactions, so a failover needs a cut. The shop is idle, so any cut has all of its work.
        dry_run = partial(attempt, *promote, "--dry-run", client=site.name)
        wait_until("the mirror has recorded a cut", lambda: dry_run().returncode == 0, PATIENCE_S, 1)
        site.run(*status)
    lost_id = lose(shop)

    output = site.run(*promote)
    ends = list(map(int, re.findall(r"^orders-\d +(\d+) ", output, re.MULTILINE)))
    assert sum(ends) == len(read("orders", "%o", "standby")) == ORDERS_PER_ROUND, output
    return f"after a failover, {carry_on(shop, site, output, lost_id, ends)}"


def main() -> bool:
    isolate()
    os.mkdir("disasters")
    os.chdir("disasters")
    store_port = Seaweed(bind="0.0.0.0").port
    assert store_port is not None
    os.environ.update(
        AWS_ENDPOINT_URL=f"http://{OUTSIDE}:{store_port}", AWS_ACCESS_KEY_ID="test", AWS_SECRET_ACCESS_KEY=SECRET
    )

    database = Postgres()
    results = [report(partial(disaster, store_port, database)) for disaster in (restore, failover)]
    return report(logs) and all(results)


sys.exit(0 if main() else 1)
