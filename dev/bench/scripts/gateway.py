"""Measures the gateway: signed requests beside the same endpoint in Python, the delay of a feed, and memory.

Run it with `cargo xtask bench gateway`. Each request has 1 KiB, and is stored with acks=all before its response.
"""

import json
import os
import re
import resource
import select
import statistics
import subprocess
import time
from pathlib import Path

from gateways import STRIPE_SECRET, Gateway, open_socket, place, stripe_header
from harness import Broker, klamm
from klamm_nodes import Process, free_port, wait_until

CONNECTIONS = 64
ROUNDS = 3
SECONDS = 4
VIEWERS = 1000
EVENTS = 200
FILE = """
receive.payments = { topic = "payments", verify = "stripe", secret-file = "stripe.secret", key = "$.data.object.id" }
receive.clicks = { topic = "clicks", verify = "none", rate = 100000 }
feed.clicks = { topic = "clicks", verify = "none", rate = 100000 }
"""


def load(server: Process) -> tuple[float, float]:
    """Returns the requests per second, and per CPU second of the server."""
    fields = {f"field_{number}": "x" * 24 for number in range(24)}
    body = json.dumps({"data": {"object": fields | {"id": "pi_1"}}}).ljust(1024)
    [(name, value)] = stripe_header(body.encode()).items()
    Path("post.lua").write_text(f'wrk.method = "POST"\nwrk.body = [[{body}]]\nwrk.headers["{name}"] = "{value}"\n')

    before = server.cpu_seconds()
    command = f"wrk -t1 -c{CONNECTIONS} -d{SECONDS} -s post.lua http://127.0.0.1:{server.port}/payments"
    output = subprocess.check_output(command.split(), text=True)
    assert "Non-2xx" not in output and "Socket errors" not in output, output
    count = int(re.findall(r"(\d+) requests in", output)[0])
    return count / SECONDS, count / (server.cpu_seconds() - before)


def compare_requests(gateway: Gateway, broker: Broker) -> None:
    port = free_port()
    script = Path(__file__).with_name("gateway_rival.py")
    command: list[str | Path] = [os.environ["RIVAL_PYTHON"], script, str(port), broker.address, STRIPE_SECRET]
    with Process("python", command, port).start().ready() as rival:
        rounds = [(*load(gateway), *load(rival)) for _ in range(1 + ROUNDS)]
    rate, ours, rival_rate, theirs = map(statistics.median, zip(*rounds[1:], strict=True))
    print(f"requests per CPU second: Klamm {ours:,.0f}, Python {theirs:,.0f}, ratio {ours / theirs:.2f}")
    print(f"requests per second: Klamm {rate:,.0f}, Python {rival_rate:,.0f}, ratio {rate / rival_rate:.2f}")


def measure_viewers(gateway: Gateway) -> None:
    viewers = {it.fileno(): it for it in (open_socket(gateway.port, "GET /clicks HTTP/1.1") for _ in range(VIEWERS))}
    wait_until("all are viewing", lambda: gateway.metric("viewers") == VIEWERS)
    poller = select.epoll()
    for viewer in viewers.values():
        poller.register(viewer, select.EPOLLIN)

    # The time includes the request and its commit, and this script's reading of all sockets.
    delays_ms: list[float] = []
    for number in range(1, EVENTS + 1):
        started = time.monotonic()
        place(gateway.post("/clicks", b"event".ljust(1024)))
        while len(delays_ms) < number * VIEWERS:
            for descriptor, _ in poller.poll():
                if b"data: event" in viewers[descriptor].recv(65536):
                    delays_ms.append(1000 * (time.monotonic() - started))
    percentiles = statistics.quantiles(delays_ms, n=100)
    print(f"from a request to {VIEWERS} viewers: p50 {percentiles[49]:.1f} ms, p99 {percentiles[98]:.1f} ms")

    for _ in range(2000):
        place(gateway.post("/clicks", b"x" * 20_000))
    print(f"peak memory with {VIEWERS} viewers that have stopped reading: {gateway.resident_mib('VmHWM'):.1f} MiB")


def main() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (4 * VIEWERS, 4 * VIEWERS))
    broker = Broker()
    klamm("topic", "create", "payments", "clicks", "-b", broker.address)
    gateway = Gateway(FILE, "-b", broker.address).start().ready()
    print(f"idle memory: {gateway.resident_mib():.1f} MiB")
    compare_requests(gateway, broker)
    measure_viewers(gateway)


main()
