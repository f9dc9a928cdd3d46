"""Qualify a release: run every feature together under faults, then the stages with one subject each.

It needs Linux and the programs from `.ci/install tools`. docs/dev/qualification.md describes the stages.
"""

import argparse
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

DEV = Path(__file__).resolve().parents[1]
sys.path.append(str(DEV / "bench/runner"))

import tools
from bank.plan import BACKUPS, FAILOVERS, VARIANTS
from power_cuts import plan

PREVIOUS_RELEASE = "0c754e57"
PREVIOUS_PROGRAMS = ["klamm", "klamm-connect", "balances"]
BUILDS = tools.TARGET / "qualify"
SHARED_MODULES = ["python", "qualify", "e2e/tests/connect", "e2e/tests/gateway", "bench/runner", "e2e/tests/tiered"]
TABLE_READER = "pyiceberg[pyarrow]==0.12.0"
# The selections of `cargo xtask test` that run seeded simulations.
SIMULATIONS = [
    "-p broker histories cluster::tiered",
    "-p quorum -p replication -p coordinator -p console",
    "-p testing -p streams -p backup",
    "-p connect -p registry despite_faults store::tests",
]
SEEDS_PER_ROUND = 10
LOG_SEEDS_PER_ROUND = 500
# Runs with different seeds share no simulation.
SEED_STRIDE = 1_000_000
SYSTEM_PROGRAMS = ["cc", "ip", "javac", "nft", "nsenter", "openssl", "prometheus", "psql", "unshare", "weed"]
KAFKA_TEST_PROGRAMS = ["ip", "javac", "mvn", "unshare"]
POWER_CUT_PROGRAMS = ["ip", "mount", "tar", "umount", "unshare"]
# How long a stage may exceed its duration, for its builds and checks.
OVERTIME_MINUTES = 150


class StageError(Exception):
    """A stage cannot run or finish."""


class CommandError(StageError):
    """A command has exited with an error."""


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="cargo xtask qualify", description=__doc__)
    add = parser.add_argument
    add("--stage", choices=STAGES, action="append", help="run only these stages")
    add("--seed", type=whole_number, default=random.randrange(SEED_STRIDE), help="chooses the faults (default: random)")
    add("--minutes", type=whole_number, default=60, help="the minimum duration of each stage (default: 60)")
    add("--klamm", type=Path, metavar="FILE", help="use this dynamically linked binary instead of a new package")
    add("--previous", type=Path, metavar="FILE", help=f"start with this binary instead of building {PREVIOUS_RELEASE}")
    add("--file-system", choices=plan.FILE_SYSTEMS, action="append", help="cut the power only on these file systems")
    return parser.parse_args()


def whole_number(text: str) -> int:
    if not text.isdecimal() or int(text) >= 1 << 32:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number below 2^32")
    return int(text)


def output(*command: str | Path, cwd: Path) -> Iterator[str]:
    """Yields the lines that a command prints. If that is interrupted, its descendants end too."""
    child = subprocess.Popen(command, cwd=cwd, stdout=subprocess.PIPE, errors="replace", process_group=0)
    assert child.stdout is not None
    try:
        yield from map(str.rstrip, child.stdout)
    except BaseException:
        with suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGKILL)
        raise
    if child.wait() != 0:
        raise CommandError(f"`{' '.join(map(str, command))}` exited with {child.returncode}")


def run(*command: str | Path, cwd: Path = tools.ROOT) -> None:
    for line in output(*command, cwd=cwd):
        print(line, file=sys.stderr)


@cache
def packaged_binary() -> Path:
    """Builds and unpacks the dynamically linked tarball. A static binary could not load `sick_node.c`."""
    folder = BUILDS / "package"
    shutil.rmtree(folder, ignore_errors=True)
    run("cargo", "xtask", "package", "--kerberos", "--to", folder)
    run("tar", "xzf", *folder.glob("*.tar.gz"), "--strip-components=1", cwd=folder)
    return folder / "klamm"


def previous_binary() -> Path:
    folder = BUILDS / PREVIOUS_RELEASE
    binary = folder / "target/release/klamm"
    if missing_programs(binary):
        folder.mkdir(parents=True, exist_ok=True)
        run("git", "archive", "--output", folder / "source.tar", PREVIOUS_RELEASE)
        run("tar", "xf", "source.tar", cwd=folder)
        packages = ["--package=klamm", "--package=klamm-connect", "--package=klamm-e2e"]
        programs = [f"--bin={name}" for name in PREVIOUS_PROGRAMS]
        run("cargo", "build", "--release", "--locked", *packages, *programs, "--target-dir", "target", cwd=folder)
    return binary


def missing_programs(previous: Path) -> list[str]:
    return [name for name in PREVIOUS_PROGRAMS if not previous.with_name(name).exists()]


def require_programs(programs: list[str]) -> None:
    if missing := [program for program in programs if not shutil.which(program)]:
        raise StageError(f"cannot find {', '.join(missing)}; run `.ci/install tools`")


def check_requirements(klamm: Path | None) -> None:
    """Finds mistakes before the long builds."""
    require_programs(SYSTEM_PROGRAMS)
    if klamm is None:
        return

    if not klamm.resolve(strict=True).with_name("klamm-connect").exists():
        raise StageError(f"klamm-connect must be beside {klamm}; build it with `--package klamm-connect`")
    if b"libc.so" not in subprocess.run(["ldd", klamm], capture_output=True, check=False).stdout:
        raise StageError(f"{klamm} must be dynamically linked for disk and clock faults; use `cargo build --release`")


def prepare_scripts(klamm: Path | None) -> None:
    os.environ.update(
        KLAMM=str(klamm.resolve(strict=True) if klamm else packaged_binary()),
        PYTHONPATH=":".join(str(DEV / folder) for folder in SHARED_MODULES),
    )


def system(options: argparse.Namespace, directory: Path) -> Iterator[str]:
    check_requirements(options.klamm)
    previous = options.previous.resolve(strict=True) if options.previous else previous_binary()
    if missing := missing_programs(previous):
        raise StageError(f"{' and '.join(missing)} must be beside {previous}; omit --previous to build them")

    prepare_scripts(options.klamm)
    os.environ.update(
        KLAMM_PREVIOUS_BIN=str(previous),
        PREVIOUS_BALANCES=str(previous.with_name("balances")),
        BALANCES=str(tools.TARGET / "debug/balances"),
        JAVA_LIBS=str(tools.kafka_libraries()),
    )
    run("cargo", "build", "--package", "klamm-e2e", "--package", "klamm-workspace-hack", "--bin", "balances")

    python = tools.environment(tools.CLIENT_PACKAGE, TABLE_READER)
    script = DEV / "qualify/system.py"
    yield from output(python, "-B", script, str(options.seed), str(options.minutes), cwd=directory)


def disasters(options: argparse.Namespace, directory: Path) -> Iterator[str]:
    check_requirements(options.klamm)
    prepare_scripts(options.klamm)
    os.environ["JAVA_LIBS"] = str(tools.kafka_libraries())

    # Each variant of the bank gets the full number of backups and failovers.
    counts = [f"--backups={BACKUPS * len(VARIANTS)}", f"--failovers={FAILOVERS * len(VARIANTS)}"]
    bank = [str(DEV / "qualify/bank"), f"--klamm={os.environ['KLAMM']}", f"--seed={options.seed}", "--directory=."]
    failed = []
    for name, arguments in [("the shop", ["-m", "disasters"]), ("the bank", [*bank, *counts])]:
        try:
            yield from output(sys.executable, "-B", *arguments, cwd=directory)
        except CommandError:
            failed.append(name)
    if failed:
        raise StageError(" and ".join(failed))


def power_cuts(options: argparse.Namespace, directory: Path) -> Iterator[str]:
    if os.geteuid() != 0 or not Path("/dev/loop-control").exists():
        raise StageError("power cuts need root and loop devices; run this stage as root, outside a container")
    file_systems = [name for name in plan.FILE_SYSTEMS if name in (options.file_system or plan.FILE_SYSTEMS)]
    require_programs([*POWER_CUT_PROGRAMS, *(f"mkfs.{name}" for name in file_systems)])
    prepare_scripts(options.klamm)

    failed = []
    for name, arguments in plan.runs(file_systems, options.seed, options.minutes):
        yield f"-- {name}"
        (directory / name).mkdir()
        try:
            yield from output(sys.executable, "-B", "-m", "power_cuts", *arguments, cwd=directory / name)
        except CommandError:
            failed.append(name)
    if failed:
        raise StageError(f"{', '.join(failed)}; the logs are in the directories with these names")


def memory(options: argparse.Namespace, directory: Path) -> Iterator[str]:
    check_requirements(options.klamm)
    prepare_scripts(options.klamm)
    yield from output(sys.executable, "-B", "-m", "cycles", cwd=directory)


def kafka_tests(options: argparse.Namespace, _: Path) -> Iterator[str]:
    """Many of these tests have deadlines that hold only on an idle machine."""
    require_programs(KAFKA_TEST_PROGRAMS)
    run("cargo", "xtask", "kafka-tests", "--klamm", options.klamm.resolve() if options.klamm else packaged_binary())
    yield "ok      only the expected tests have failed"


def simulations(options: argparse.Namespace, _: Path) -> Iterator[str]:
    """Uses debug builds, because release builds check neither overflows nor the expensive invariants."""
    first = options.seed * SEED_STRIDE
    rounds = 0
    deadline = time.monotonic() + 60 * options.minutes
    while rounds == 0 or time.monotonic() < deadline:
        start = first + rounds * SEEDS_PER_ROUND
        # Otherwise, a property test would get only as many inputs as the round has seeds.
        os.environ["PROPTEST_RNG_SEED"] = str(start)
        for selection in SIMULATIONS:
            run("cargo", "xtask", "test", *selection.split(), f"--seeds={start}..{start + SEEDS_PER_ROUND}")
        seeds = ["--seeds", str(LOG_SEEDS_PER_ROUND), "--first", str(first + rounds * LOG_SEEDS_PER_ROUND)]
        run("cargo", "run", "--package", "klamm-log-sim", "--", *seeds)
        rounds += 1
    yield f"ok      {rounds * SEEDS_PER_ROUND} seeds of each, and {rounds * LOG_SEEDS_PER_ROUND} of the log, from {first}"


def fuzzing(options: argparse.Namespace, _: Path) -> Iterator[str]:
    count = (tools.ROOT / "fuzz/Cargo.toml").read_text().count("[[bin]]")
    seconds = max(1, 60 * options.minutes // count)
    run("fuzz/run", str(seconds))
    yield f"ok      {count} targets for {seconds} s each"


STAGES = {
    "system": system,
    "disasters": disasters,
    "power-cuts": power_cuts,
    "memory": memory,
    "kafka-tests": kafka_tests,
    "simulations": simulations,
    "fuzzing": fuzzing,
}


def time_out(*_: object) -> None:
    raise StageError(f"the stage is {OVERTIME_MINUTES} minutes overdue; the end of its log shows where it hangs")


def report(options: argparse.Namespace, directory: Path) -> Iterator[str]:
    """Runs the stages. The last line is the verdict."""
    yield f"seed {options.seed}, {options.minutes} minutes for each stage, files in {directory}"

    verdict = "passed"
    for name in options.stage or STAGES:
        yield f"\n== {name} (progress in {name}.log)"
        with open(directory / f"{name}.log", "w") as log:
            os.dup2(log.fileno(), sys.stderr.fileno())

        signal.alarm(min(60 * (options.minutes + OVERTIME_MINUTES), 1 << 30))
        try:
            yield from STAGES[name](options, directory)
        except (StageError, subprocess.CalledProcessError, tools.BenchmarkError, OSError) as error:
            yield f"FAILED  {error}"
            verdict = "FAILED"
        except KeyboardInterrupt:
            verdict = "interrupted"
            break

    yield from ["", verdict]


def main() -> bool:
    options = parse_options()
    tools.enter_environment()
    os.environ["PATH"] += f":/usr/sbin:{os.environ.get('KLAMM_CI_TOOLS', Path.home() / '.cache/klamm-ci')}/bin"
    signal.signal(signal.SIGALRM, time_out)
    for number in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)

    BUILDS.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix=f"run-{options.seed}-", dir=BUILDS))
    with open(directory / "report.txt", "w") as file:
        for line in report(options, directory):
            print(line, flush=True)
            print(line, file=file, flush=True)
    return line == "passed"


sys.exit(0 if main() else 1)
