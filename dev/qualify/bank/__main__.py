"""Back up and fail over a busy bank, and check that every copy has each transaction whole or not at all.

The backups and the failovers are divided among the variants. docs/dev/qualification.md describes the checks.
"""

import argparse
import os
import random
import sys
import tempfile
from pathlib import Path

DEV = Path(__file__).resolve().parents[2]
sys.path += [str(DEV / folder) for folder in ("bench/runner", "python", "qualify")]

import tools
from machines import enter_namespaces
from reporting import progress, report

from bank.plan import BACKUPS, FAILOVERS, VARIANTS, Plan


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 dev/qualify/bank", description=__doc__)
    add = parser.add_argument
    add("--klamm", type=Path, metavar="FILE", required=True, help="the binary to check")
    add("--backups", type=int, default=BACKUPS, help=f"the number of backups (default: {BACKUPS})")
    add("--failovers", type=int, default=FAILOVERS, help=f"the number of failovers (default: {FAILOVERS})")
    add("--variant", choices=VARIANTS, action="append", help="run only these variants")
    add("--seed", type=int, default=random.randrange(1_000_000), help="chooses the moments (default: random)")
    add("--directory", type=Path, default=tools.TARGET / "qualify", help="where to create the run's directory")

    options = parser.parse_args()
    if min(options.backups, options.failovers) < 0 or options.backups + options.failovers == 0:
        parser.error("the counts cannot be negative, and one must be positive")
    if not options.klamm.is_file():
        parser.error(f"{options.klamm} is not a file")
    return options


def main() -> bool:
    options = parse_options()

    # The downloads come first, because no packet leaves the namespaces.
    tools.enter_environment()
    tools.kafka_libraries()
    enter_namespaces()
    os.environ["no_proxy"] = "*"

    # The client library exists only in the virtual environment.
    from bank.trials import Trials

    plan = Plan(
        klamm=options.klamm.resolve(),
        seed=options.seed,
        variants=[variant for variant in VARIANTS if variant in (options.variant or VARIANTS)],
        backups=options.backups,
        failovers=options.failovers,
    )
    options.directory.mkdir(parents=True, exist_ok=True)
    os.chdir(tempfile.mkdtemp(prefix=f"bank-{plan.seed}-", dir=options.directory))
    progress(f"seed {plan.seed}, files in {Path.cwd()}")
    return report(Trials(plan).run)


sys.exit(0 if main() else 1)
