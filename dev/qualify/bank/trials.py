"""Takes the backups and makes the failovers. A failed audit is counted, and the run continues."""

import random
import re
import shutil
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from klamm_nodes import Process
from reporting import progress

from .audit import Findings, audit
from .clients import JavaProducer
from .load import TOPICS, Journal, Load
from .plan import Plan
from .sites import Site

SOURCE_NODES = 3
SELECTION = ["debits", "credits", "balances", "copies"]
NARROW_SELECTION = ["debits", "balances", "copies"]
# The standbys of a variant take turns with these. A mirror copies the schemas only if it selects them.
MIRROR_SELECTIONS: dict[str, list[list[str] | None]] = {
    "all": [None],
    "selection": [SELECTION, NARROW_SELECTION],
    "avro": [None, [*SELECTION, "_schemas"]],
}
# Every second restore of a variant selects these from its backup.
RESTORE_SELECTIONS = {"all": None, "selection": NARROW_SELECTION, "avro": SELECTION}
BACKUP_PAUSE_S = 0.4
# A backup that waits for the open transaction fails after this time.
BACKUP_WAIT = "20s"
BACKUP_ID = re.compile(r"^\d{8}T\d{6}Z-\w+", re.MULTILINE)
LEFT_OUT = re.compile(r"(?:leaves?|leaving|left) out (\d+) records?|(\d+) records? [^.\n]*left out", re.IGNORECASE)
# A restore spends most of its time waiting for clients to connect.
PARALLEL_RESTORES = 4
# A failover needs a cut, which the mirror records about every four seconds.
MIRROR_WARM_UP_S = 10
CUT_INTERVAL_S = 4
# The mirror of one standby is killed, and the other one loses its source.
STANDBYS_PER_SOURCE = 2


@dataclass(frozen=True)
class Backup:
    name: str
    url: str
    id: str
    required: set[int]
    # The topics that the restore selects, or None for the whole backup.
    selection: list[str] | None


@dataclass
class Standby:
    site: Site
    selection: list[str] | None
    mirror: Process
    lost_at: float = 0


def select(topics: list[str] | None) -> list[str]:
    return ["--topics", "|".join(topics)] if topics else []


class Trials:
    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.failures: list[str] = []
        self.restores: list[Findings] = []
        self.failovers: list[Findings] = []
        self.left_out: list[int] = []
        self.journals: list[Journal] = []
        self.interruptions = 0
        self.longest_loss_s = 0.0
        self.failover_s = 0.0

    def run(self) -> str:
        """Returns the figures, or fails with them."""
        start = time.monotonic()
        JavaProducer.compile()
        for variant in self.plan.variants:
            if count := self.plan.share(self.plan.backups, variant):
                self._attempt(f"{variant}-backups", partial(self._back_up_and_restore, variant, count))

            count = self.plan.share(self.plan.failovers, variant)
            for first in range(0, count, STANDBYS_PER_SOURCE):
                numbers = range(first, min(first + STANDBYS_PER_SOURCE, count))
                self._attempt(f"{variant}-failovers-{first}", partial(self._mirror_and_fail_over, variant, numbers))

        self.failures += [f"{log} has a panic" for log in Path().glob("*.log") if b"panicked" in log.read_bytes()]
        figures = f"{self._figures()}; seed {self.plan.seed}, {time.monotonic() - start:.0f} s"
        assert not self.failures, f"{figures}; the first of {len(self.failures)} failures: {self.failures[0]}"
        return figures

    def _attempt(self, name: str, work: Callable[[str], None]) -> None:
        try:
            work(name)
        except Exception as error:  # noqa: BLE001 - the other trials still run
            reason = " ".join(str(error).split()) or repr(error)
            self.failures.append(f"{name}: {reason}")
            progress(f"FAILED {name}: {reason}")

    def _back_up_and_restore(self, variant: str, count: int, name: str) -> None:
        rng = random.Random(f"{self.plan.seed} {name}")
        url = str(Path(name).absolute())
        saved = SELECTION if variant == "selection" else None
        earlier_failures = len(self.failures)

        backups = []
        with Site(self.plan.klamm, name, SOURCE_NODES) as source, self._load(source, variant) as load:
            load.wait_until_busy()
            stuck = load.open_transaction()
            for number in range(count):
                time.sleep(rng.uniform(0, BACKUP_PAUSE_S))
                required = load.journal.acknowledged()
                output = source.run("backup", "create", url, "--wait", BACKUP_WAIT, *select(saved))
                ids = BACKUP_ID.findall(output)
                assert ids, f"the output names no backup: {output}"
                selection = RESTORE_SELECTIONS[variant] if number % 2 else None
                backups.append(Backup(f"{variant}-restore-{number}", url, ids[0], required, selection))
                load.check()

            # This fails if a backup has ended the transaction or fenced its producer.
            stuck.abort()
        progress(f"{name}: took {count} backups during {len(load.journal.entries)} transfers")

        with ThreadPoolExecutor(PARALLEL_RESTORES) as pool:
            for backup in backups:
                restore = partial(self._restore, backup, backup.selection or saved or TOPICS, load.journal, variant)
                pool.submit(self._attempt, backup.name, restore)
        progress(f"{name}: audited {count} restores")
        if len(self.failures) == earlier_failures:
            shutil.rmtree(url)

    def _restore(self, backup: Backup, topics: list[str], journal: Journal, variant: str, name: str) -> None:
        with Site(self.plan.klamm, name, 1) as target:
            options = ["--backup", backup.id, "--replication-factor", "1", "--yes", *select(backup.selection)]
            output = target.run("backup", "restore", backup.url, *options)
            if found := LEFT_OUT.search(output):
                self.left_out.append(int(found[1] or found[2]))
            self.restores.append(audit(target, topics, journal, backup.required, variant == "avro"))

    def _mirror_and_fail_over(self, variant: str, numbers: range, name: str) -> None:
        rng = random.Random(f"{self.plan.seed} {name}")
        with ExitStack() as stack:
            source = stack.enter_context(Site(self.plan.klamm, name, SOURCE_NODES))
            with self._load(source, variant) as load:
                standbys = [self._standby(stack, source, variant, number) for number in numbers]
                rng.shuffle(standbys)
                load.wait_until_busy()

                # Every cut is later than the start of its mirror, so it has these transfers.
                required = load.journal.acknowledged()
                for standby in standbys:
                    standby.mirror.start()
                self._strike(source, load, standbys, rng)

            # The first failover shows how long one takes, so that the second can be interrupted at any point.
            rng.shuffle(standbys)
            for index, standby in enumerate(standbys):
                kill_at = rng.random() if index > 0 else None
                self._attempt(standby.site.name, partial(self._fail_over, standby, kill_at, load, required, variant))
        progress(f"{name}: audited {len(standbys)} failovers after {len(load.journal.entries)} transfers")

    def _standby(self, stack: ExitStack, source: Site, variant: str, number: int) -> Standby:
        choices = MIRROR_SELECTIONS[variant]
        selection = choices[number % len(choices)]
        site = Site(self.plan.klamm, f"{variant}-standby-{number}", 1)
        stack.callback(site.cluster.kill)

        command = site.command("mirror", "run", "--from", source.address, *select(selection))
        return Standby(site, selection, stack.enter_context(Process(f"{site.name}-mirror", command)))

    def _strike(self, source: Site, load: Load, standbys: list[Standby], rng: random.Random) -> None:
        """Kills the mirrors of all standbys but the last, and then the source, each at a random moment."""
        start = time.monotonic() + MIRROR_WARM_UP_S
        moments = sorted(rng.uniform(0, CUT_INTERVAL_S) for _ in standbys)
        for standby, moment in zip(standbys, moments, strict=True):
            time.sleep(max(0, start + moment - time.monotonic()))
            load.check()
            standby.mirror.check_alive()
            standby.lost_at = time.monotonic()
            if standby is standbys[-1]:
                source.cluster.kill()
            else:
                standby.mirror.kill()

    def _fail_over(
        self, standby: Standby, kill_at: float | None, load: Load, required: set[int], variant: str, name: str
    ) -> None:
        """`kill_at` is the part of a failover's duration after which the first attempt is killed."""
        arguments = ["mirror", "failover", *select(standby.selection)]
        with standby.site as site:
            start = time.monotonic()
            if kill_at is None:
                site.run(*arguments)
                self.failover_s = time.monotonic() - start
            else:
                with Process(f"{name}-interrupted", site.command(*arguments)).start() as first:
                    time.sleep(kill_at * self.failover_s)
                    first.send_signal(signal.SIGKILL)
                    code = first.wait()
                assert code <= 0, f"the failover exited with {code}: {first.log.read_text()}"
                self.interruptions += code < 0
                site.run(*arguments)

            topics = [topic for topic in TOPICS if topic in (standby.selection or TOPICS)]
            findings = audit(site, topics, load.journal, required, variant == "avro")

        self.failovers.append(findings)
        lost = [at for number, at in load.journal.acknowledged_at.items() if number not in findings.transfers]
        self.longest_loss_s = max(self.longest_loss_s, standby.lost_at - min(lost, default=standby.lost_at))

    def _load(self, source: Site, variant: str) -> Load:
        load = Load(source, f"{self.plan.seed} {source.name}", variant == "avro")
        self.journals.append(load.journal)
        return load

    def _figures(self) -> str:
        audits = self.restores + self.failovers
        transfers = sum(len(journal.acknowledged_at) for journal in self.journals)
        latency_s = max((latency for journal in self.journals for latency in journal.commit_latencies_s), default=0)
        left_out = f"left out {sum(self.left_out)} records" if self.left_out else "reported no left-out records"
        return (
            f"{len(self.restores)} of {self.plan.backups} restores and {len(self.failovers)} of {self.plan.failovers} "
            f"failovers are right ({', '.join(self.plan.variants)}); {transfers} transfers, "
            f"longest commit {1000 * latency_s:.0f} ms; the restores {left_out}; "
            f"{self.interruptions} failovers were interrupted, and none lost over {self.longest_loss_s:.1f} s; "
            f"{sum(findings.is_compacted for findings in audits)} copies were compacted; "
            f"the copier resumed with {sum(findings.resumed_records for findings in audits)} records"
        )
