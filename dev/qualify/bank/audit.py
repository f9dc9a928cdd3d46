"""Compares a restored or promoted cluster with the journal."""

import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from .clients import Value, read, value_format
from .load import TOPICS, Journal, resume_copier
from .sites import Site


@dataclass(frozen=True)
class Findings:
    transfers: set[int]
    resumed_records: int
    is_compacted: bool


def audit(site: Site, topics: list[str], journal: Journal, required: set[int], is_avro: bool) -> Findings:
    """Resumes the copier, and fails with every rule that is broken. The `required` transfers must be there."""
    assert required, "no transfer was acknowledged, so an empty cluster would pass"
    present = set(site.run("topic", "list").split()) & set(TOPICS)
    assert present == set(topics), f"the cluster has the topics {sorted(present)} instead of {sorted(topics)}"

    resumed_records = resume_copier(site)
    values = value_format(site, is_avro)
    found: dict[str, list[Value]] = {topic: [] for topic in topics}
    for record in read(site, topics):
        topic = str(record.topic())
        found[topic].append(values.decode(topic, record.value() or b""))

    transfers = {value["transfer"] for topic in topics for value in found[topic]}
    problems = check_sums(found) + check_transfers(found, transfers, journal)
    if aborted := transfers - journal.committing:
        problems.append(f"{len(aborted)} aborted or open transfers are visible, such as {min(aborted)}")
    if lost := required - transfers:
        problems.append(f"{len(lost)} acknowledged transfers are missing, such as {min(lost)}")
    problems += compare("the copier's output", found["copies"], found["debits"])

    assert not problems, "; ".join(problems)
    return Findings(transfers, resumed_records, is_compacted=len(found["balances"]) < 2 * len(transfers))


def check_sums(found: dict[str, list[Value]]) -> list[str]:
    sums = {"the balances": latest(found["balances"])}
    if "credits" in found:
        sums["the debits and credits"] = found["debits"] + found["credits"]
    totals = {what: sum(value["cents"] for value in values) for what, values in sums.items()}
    return [f"{what} add up to {total}" for what, total in totals.items() if total != 0]


def check_transfers(found: dict[str, list[Value]], transfers: set[int], journal: Journal) -> list[str]:
    """A transfer that is visible in one topic must have all its records in each of them, as they were written."""
    entries = [entry for number in sorted(transfers) for entry in journal.entries.get(number, [])]
    problems = []
    for topic in sorted(found.keys() - {"copies"}):
        written = [entry.value for entry in entries if entry.topic == topic]
        if topic == "balances":
            problems += compare(topic, latest(found[topic]), latest(written))
        else:
            problems += compare(topic, found[topic], written)

    # Each balance builds on all earlier transfers of its account, so none of those may be left out.
    movements: Counter[int] = Counter()
    for entry in entries:
        if entry.topic in ("debits", "credits"):
            movements[entry.value["account"]] += entry.value["cents"]
    balances = latest(found["balances"])
    if wrong := [value["account"] for value in balances if value["cents"] != movements[value["account"]]]:
        problems.append(f"the balances of the accounts {sorted(wrong)} differ from their transfers")
    return problems


def latest(balances: Iterable[Value]) -> list[Value]:
    return list({value["account"]: value for value in balances}.values())


def compare(what: str, actual: list[Value], expected: list[Value]) -> list[str]:
    found = Counter(json.dumps(value, sort_keys=True) for value in actual)
    wanted = Counter(json.dumps(value, sort_keys=True) for value in expected)
    differences = {"missing from": wanted - found, "too many in": found - wanted}
    return [
        f"{records.total()} {how} {what}, such as {min(records)}" for how, records in differences.items() if records
    ]
