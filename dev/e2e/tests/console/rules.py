"""Gives every risky change to the command line, the console and `klamm apply`, which must give the same reason."""

import html
import json
import os
import pty
import re
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

from harness import KLAMM, Broker, klamm, opener
from klamm_nodes import free_address

DELETES = "can delete records"
LOSES = "lets a failure lose acknowledged records"
MOVES = "moves keys to other partitions"
REFUSED = "it cannot have more partitions"

# The resource, the setting or `partitions`, its value before and after, and the reason. A harmless change has none.
CHANGES = [
    ("topic a", "retention.ms", "7d", "7", DELETES),
    ("topic b", "retention.bytes", "-1", "1GiB", DELETES),
    ("topic c", "cleanup.policy", "compact", "delete", DELETES),
    ("topic d", "cleanup.policy", "delete", "compact", DELETES),
    ("topic e", "delete.retention.ms", "1d", "1h", DELETES),
    ("topic f", "min.compaction.lag.ms", "1d", "0", DELETES),
    ("topic g", "min.insync.replicas", "2", "1", LOSES),
    ("topic h", "unclean.leader.election.enable", "false", "true", LOSES),
    ("topic i", "klamm.durability", "flushed", "page_cache", LOSES),
    ("topic j", "partitions", "1", "2", MOVES),
    ("topic k", "retention.ms", "7d", "8d", None),
    ("topic _schemas", "cleanup.policy", "compact", "delete", DELETES),
    ("topic _schemas", "partitions", "1", "2", REFUSED),
    ("broker default", "log.retention.ms", "7d", "7", DELETES),
    ("broker default", "klamm.disk.max.bytes", "100GiB", "50GiB", DELETES),
]
# These would delete a record that exists.
NEED_CONSENT = {"topic a", "topic d", "broker default"}

console = free_address()
broker = Broker({"klamm.http.listener": console})
os.environ["KLAMM_BOOTSTRAP_SERVER"] = broker.address
klamm("topic", "create", *"abcdefghijk")
for name in "abcdefghijk":
    klamm("produce", name, "-k", "key", stdin="value")
klamm("schema", "register", "a-value", "-", "--registry", broker.registry, stdin='"string"')


def command(resource, key, value):
    if key == "partitions":
        return ["topic", "alter", resource.split()[1], "-p", value]
    return ["config", "set", *resource.split(), f"{key}={value}"]


def state(resource, key):
    look = ["topic", "offsets", resource.split()[1]] if key == "partitions" else ["config", "get", *resource.split(), key]
    return klamm(*look).stdout


def on_a_terminal(arguments, answer):
    """Returns the exit code and the output."""
    user, terminal = pty.openpty()
    os.write(user, f"{answer}\n".encode())
    with subprocess.Popen(["setsid", "--ctty", "--wait", KLAMM, *arguments], stdin=terminal, stdout=terminal, stderr=terminal) as child:
        child.wait()
        os.write(terminal, b"\0")
        output = b""
        while not output.endswith(b"\0"):
            output += os.read(user, 4096)
    os.close(user), os.close(terminal)
    return child.returncode, output.decode()


def in_the_console(resource, key, value):
    """Returns the page that comes before the change."""
    kind, name = resource.split()
    path = f"topics/{name}/partitions" if key == "partitions" else f"configs/{kind}/{name}/{key}"
    url = f"http://{console}/c/local/{path}".replace("/default/", "/~/")
    try:
        page = browser.open(url).read().decode()
    except urllib.error.HTTPError as refusal:
        return html.unescape(refusal.read().decode())
    if key != "partitions":
        form = dict(re.findall(r'"hidden" name="(.*?)" value="(.*?)"', page)) | {"value": value}
        page = browser.open(url, urllib.parse.urlencode(form).encode()).read().decode()
    return html.unescape(page)


def with_apply(resource, key, value):
    kind, name = resource.split()
    entry = f"partitions = {value}" if key == "partitions" else f"config = {{ {json.dumps(key)} = {json.dumps(value)} }}"
    Path("file.toml").write_text(f"[topics.{name}]\n{entry}\n" if kind == "topic" else f"[brokers]\n{entry}\n")
    return klamm("apply", "file.toml", "--dry-run", check=False)


browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
for resource, key, before, after, reason in CHANGES:
    if key != "partitions":
        klamm(*command(resource, key, before), "--yes")
    unchanged = state(resource, key)

    applied = with_apply(resource, key, after)
    needs_consent = resource in NEED_CONSENT
    code, asked = on_a_terminal([*command(resource, key, after), *["--dry-run"] * (not needs_consent)], "n")
    outputs = {"terminal": asked, "console": in_the_console(resource, key, after), "apply": applied.stdout + applied.stderr}
    assert (code != 0) == (needs_consent or reason == REFUSED) and ("[y/N]" in asked) == needs_consent, asked
    assert state(resource, key) == unchanged, (resource, key)

    script = klamm(*command(resource, key, after), check=False, stdin="")
    assert (script.returncode == 0) == (state(resource, key) != unchanged) == (code == 0), script

    for front_end, output in (outputs | {"script": script.stderr}).items():
        reasons = [text for text in (DELETES, LOSES, MOVES, REFUSED) if text in output]
        assert reasons == [reason] * bool(reason), (front_end, resource, key, output)

assert on_a_terminal(command("topic k", "retention.ms", "12345"), "y")[0] == 0 and "12345" in state("topic k", "retention.ms")

# A pattern never deletes the registry's topic, and a deletion by name says what it breaks.
klamm("topic", "delete", "--match", ".*", "--yes")
assert klamm("topic", "list").stdout.count("_schemas") == 1
for output in on_a_terminal(["topic", "delete", "_schemas"], "n")[1], opener.open(f"http://{console}/c/local/topics/_schemas/delete").read().decode():
    assert "no record that refers to one can be decoded" in output, output
