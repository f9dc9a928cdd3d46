"""Run Apache Kafka's own integration tests, unchanged, against Klamm.

It needs Linux, Python 3.15, JDK 25, Maven and iproute2. The exit code is 0 if only the expected tests have failed.
docs/dev/kafka-tests.md explains how it works.
"""

import argparse
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import workers
from catalog import Load, Test, all_tests, read_reasons
from releases import RELEASES, Installation
from results import Case, Results, Verdict

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
CACHE = Path.home() / ".cache/klamm-interop"
PROGRAMS = ["ip", "java", "javac", "mvn", "setpriv", "unshare"]
# With fewer tests in a whole run, a fault in the adapter has made some of them not applicable.
WHOLE_RUN_TESTS_MIN = 1_900


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="cargo xtask kafka-tests", description=__doc__)
    add = parser.add_argument
    add("filters", nargs="*", type=pattern, metavar="FILTER", help="a regular expression for MODULE:CLASS#METHOD")
    broker = parser.add_mutually_exclusive_group()
    broker.add_argument("--klamm", type=program, metavar="FILE", help="use this binary instead of a release build")
    broker.add_argument("--control", action="store_true", help="test Kafka itself, to tell a fault from a flaky test")
    add("--list", action="store_true", help="print the tests instead of running them")
    add("--release", choices=[release.version for release in RELEASES], help="take all tests from this release")
    add("--jobs", type=int, default=10, metavar="N", help="run N tests at once, with up to 1 GB each (default: 10)")
    add("--at-least", type=int, default=1, metavar="N", help="fail if fewer than N tests are applicable")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="change a setting of every Klamm node")
    add("--client-log", choices=["WARN", "INFO", "DEBUG"], help="write the Java clients' log to jvm-N.log")
    add("--cache", type=Path, default=CACHE, metavar="DIR", help=f"keep the downloads here (default: {CACHE})")

    options = parser.parse_intermixed_args()
    if options.jobs < 1:
        parser.error("--jobs must be at least 1")
    if options.control and options.set:
        parser.error("--set applies only to Klamm, not to --control")
    return options


def pattern(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not a regular expression: {error}") from error


def program(text: str) -> Path:
    if found := shutil.which(os.path.abspath(text)):
        return Path(found)
    raise argparse.ArgumentTypeError(f"{text} is not an executable file")


def select(options: argparse.Namespace) -> list[Test]:
    releases = [release for release in RELEASES if options.release in (None, release.version)]
    tests = all_tests([Installation(release, options.cache.resolve()) for release in releases])

    selected: dict[Test, None] = {}
    for wanted in options.filters or [pattern("")]:
        matching = [test for test in tests if wanted.search(str(test))]
        if not matching:
            sys.exit(f"error: no test matches {wanted.pattern!r}; `cargo xtask kafka-tests --list` prints all")
        selected |= dict.fromkeys(matching)
    return list(selected)


def prepare(options: argparse.Namespace, tests: list[Test]) -> workers.Setup:
    runs = TARGET / "kafka-tests"
    runs.mkdir(parents=True, exist_ok=True)
    output = Path(tempfile.mkdtemp(prefix="run-", dir=runs))
    klamm = None if options.control else options.klamm or TARGET / "release/klamm"
    has_demanding_tests = any(test.load == Load.DEMANDING for test in tests)
    setup = workers.Setup(klamm, options.set, options.client_log, output, has_demanding_tests)

    if subprocess.run(setup.isolated("true"), check=False).returncode != 0:
        sys.exit("error: cannot create namespaces; allow unprivileged user namespaces, or run this as root")
    if not options.control and not options.klamm:
        subprocess.run(["cargo", "build", "--release", "--package", "klamm"], cwd=ROOT, check=True)
    return setup


def run(options: argparse.Namespace, tests: list[Test]) -> list[str]:
    """Returns the reasons why the run has failed."""
    setup = prepare(options, tests)
    print(f"the results and the logs of failures go to {setup.output}", flush=True)

    listed = [] if options.control else tests
    with (setup.output / "results.tsv").open("w") as table:
        results = Results(tests, read_reasons("expected-failures.txt", listed), table)
        for test, reason in read_reasons("not-applicable.txt", listed).items():
            results.add(test, Case(Verdict.NOT_APPLICABLE, reason))
        workers.run(setup, results, options.jobs)
    results.print_summary()

    problems = results.surprises()
    is_whole = not options.filters and not options.release
    if results.run_count() < max(options.at_least, WHOLE_RUN_TESTS_MIN if is_whole else 0):
        problems.append(f"only {results.run_count()} tests were applicable; results.tsv has the reasons")
    return problems


def main() -> None:
    # The JVMs end with this process, so there is nothing to unwind.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    options = parse_options()
    if missing := [name for name in PROGRAMS if not shutil.which(name)]:
        sys.exit(f"error: cannot find {', '.join(missing)}; on Debian, run `.ci/install tools`")

    tests = select(options)
    if options.list:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        print(*(f"{test.installation.release.version} {test}" for test in tests), sep="\n")
    elif problems := run(options, tests):
        sys.exit("\n".join(f"error: {problem}" for problem in problems))


if __name__ == "__main__":
    try:
        main()
    except subprocess.CalledProcessError as failure:
        sys.exit(f"error: {failure.cmd[0]} has failed; see its output above")
