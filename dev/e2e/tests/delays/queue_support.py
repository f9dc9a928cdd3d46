"""What the scenarios with delays share."""

import json

ENABLE = "klamm.schedule.enable=true"


def lines(values):
    return "".join(f"{value}\n" for value in values)


def report(cluster, *arguments):
    return json.loads(cluster.run(*arguments, "--output", "json", check=False).stdout or "{}")


def values(cluster, topic="jobs"):
    return sorted(cluster.run("consume", topic, "--from-beginning", "--exit").stdout.split())


def pending(cluster, topic="jobs"):
    """Returns the number of scheduled records in each partition that reports one."""
    return [row["scheduled"] for row in report(cluster, "topic", "describe", topic).get("scheduled", [])]


def refusal(cluster, *arguments, **options):
    result = cluster.run(*arguments, check=False, **options)
    assert result.returncode != 0, result
    return result.stdout + result.stderr
