"""Build Klamm and run a benchmark. Start it with `cargo xtask bench`.

The default suite, `brokers`, runs Klamm beside Apache Kafka on loopback and prints one table.
It needs Linux, Python 3.15, JDK 25, Maven, kcat, openssl, 8 GB of memory and 10 GB of disk space.
"""

import argparse
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "python"))

import suites
import tools
from klamm_nodes import NodeError

DEFAULT_GROUPS = ["start", "node", "cluster", "capacity", "volume", "partitions"]
GROUPS = [*DEFAULT_GROUPS, "scaling"]
PRODUCTS = ["flushed", "page-cache", "kafka", "kafka-flushed"]
SUMMARY_DEFAULTS = {
    "group": ["node", "cluster", "capacity"],
    "product": ["flushed", "kafka"],
    "rounds": 2,
    "seconds": 2,
    "warm_up_minutes": 1,
}
SUMMARY_WORKLOADS = {
    "node": ["java", "java-spread", "java-100b", "java-lz4"],
    "cluster": ["java", "java-spread"],
    "capacity": ["capacity-full", "capacity-small"],
    "volume": ["volume-full", "volume-large"],
}
WARM_UP_MINUTES = 10
SECONDS_MAX = 300
FLUSH_MS = 2
FLUSH_MS_MAX = 100


def parse_options() -> argparse.Namespace:
    listing = "".join(f"\n  {name:12} {suite.summary}" for name, suite in suites.SUITES.items())
    parser = argparse.ArgumentParser(
        prog="cargo xtask bench",
        description=__doc__,
        epilog=f"other suites, whose arguments follow their names:{listing}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--klamm", type=Path, metavar="FILE", help="use this binary instead of the dist build")
    add("--baseline", type=Path, metavar="FILE", help="also run this Klamm binary, flushed, and compare with it")
    add("--directory", type=Path, metavar="DIR", help="keep the data here (default: target/bench)")
    add("--quick", action="store_true", help="use fewer rounds, less data and fewer partitions")
    add("--summary", action="store_true", help="run the nine main rows briefly, and print only their ratios")
    add("--rounds", type=count, metavar="N", help="the measured rounds (default: 5, 3 if quick, 1 for scaling)")
    add("--seconds", type=count, metavar="S", help="the length of a Java produce run (default: 30, 3 if quick)")
    add("--warm-up-minutes", type=minutes, metavar="M", help=f"limit Kafka's warm-up (default: {WARM_UP_MINUTES})")
    add("--group", choices=GROUPS, action="append", help="run only these groups of rows (default: all but scaling)")
    add("--product", choices=PRODUCTS, action="append", help="run only these columns")
    add("--workload", action="append", metavar="NAME", help="run only these workloads of a group")
    add("--partitions", type=count, action="append", metavar="N", help="the partition counts")
    add("--flush-ms", type=flush_time, metavar="MS", help=f"the flush time in the group scaling (default: {FLUSH_MS})")
    add("--set", action="append", metavar="KEY=VALUE", help="change a setting of Klamm")
    add("--chart", type=Path, metavar="FILE", help="also draw the Java client's CPU rows, as SVG")
    add("--perf", type=Path, metavar="DIR", help="keep a `perf record` of Klamm for each row here")
    add("suite", nargs="?", choices=["brokers", *suites.SUITES], default="brokers", metavar="SUITE")
    add("arguments", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.suite == "brokers" and options.arguments:
        parser.error("put the options before `brokers`, or leave that word out")
    for_brokers = ["quick", "rounds", "group", "product", "workload", "partitions", "flush_ms", "set", "chart"]
    for_brokers += ["baseline", "seconds", "warm_up_minutes", "summary", "perf"]
    for name in for_brokers if options.suite != "brokers" else []:
        if getattr(options, name):
            parser.error(f"--{name.replace('_', '-')} is an option of `brokers`; a suite's options follow its name")
    if options.summary:
        apply_summary_defaults(options)
    options.group = options.group or DEFAULT_GROUPS
    if options.flush_ms and "scaling" not in options.group:
        parser.error("--flush-ms needs --group scaling")
    options.flush_ms = options.flush_ms or FLUSH_MS
    options.scaling_rounds = options.rounds or 1
    if set(options.group) <= {"volume", "scaling"}:
        options.product = options.product or ["flushed"]
    if set(options.group) == {"scaling"}:
        options.rounds = options.scaling_rounds
    options.product = [it for it in PRODUCTS if it in (options.product or PRODUCTS)]
    options.rounds = options.rounds or (3 if options.quick else 5)
    if options.baseline:
        options.product.insert(1, "baseline")
    options.seconds = options.seconds or (3 if options.quick else 30)
    if options.seconds > SECONDS_MAX:
        parser.error(f"--seconds must be at most {SECONDS_MAX}")
    options.warm_up_minutes = options.warm_up_minutes or WARM_UP_MINUTES
    return options


def apply_summary_defaults(options: argparse.Namespace) -> None:
    for name, value in SUMMARY_DEFAULTS.items():
        setattr(options, name, getattr(options, name) or value)
    options.workload = options.workload or [name for it in options.group for name in SUMMARY_WORKLOADS.get(it, [])]


def count(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive whole number")
    return int(text)


def minutes(text: str) -> float:
    if not float(text) > 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not above 0")
    return float(text)


def flush_time(text: str) -> float:
    if not 0 < float(text) <= FLUSH_MS_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is not above 0 and at most {FLUSH_MS_MAX}")
    return float(text)


def main() -> None:
    options = parse_options()
    tools.enter_environment()
    # This module needs the client library, which only the environment has.
    import brokers

    if options.suite == "brokers":
        brokers.check(options)
    klamm = options.klamm.resolve(strict=True) if options.klamm else tools.build("klamm", "klamm")
    with tools.scratch_directory(options.directory) as directory:
        if options.suite == "brokers":
            brokers.run(options, klamm, directory)
        else:
            suites.SUITES[options.suite].run(suites.Run(klamm, directory, options.arguments))


if __name__ == "__main__":
    try:
        main()
    except (tools.BenchmarkError, NodeError, subprocess.SubprocessError, OSError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
