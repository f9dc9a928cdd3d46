"""Measures the memory that a live view in a stalled browser, and a large export, add to a node.

Run it with `cargo xtask bench console-memory`.
"""

import html
import re
import socket
import threading
import time
from collections.abc import Callable

from harness import KLAMM, Broker, klamm, opener
from klamm_nodes import Process, free_port

RECORDS_PER_SECOND = 100_000
PHASE_S = 15
EXPORTED_RECORDS = 1_000_000

port = free_port()
console = f"http://127.0.0.1:{port}"
broker = Broker({"klamm.http.listener": f"127.0.0.1:{port}"})


def peak_mib(work: Callable[[], object]) -> float:
    """Returns the node's highest anonymous memory during `work`."""
    thread = threading.Thread(target=work)
    thread.start()
    peak = 0.0
    while thread.is_alive():
        peak = max(peak, broker.resident_mib("RssAnon"))
        time.sleep(0.01)
    return peak


def measure_live_view() -> None:
    klamm("topic", "create", "busy", "-p", "6", "-b", broker.address)
    load = ["bench", "produce", "--topic", "busy", "--rate", str(RECORDS_PER_SECOND), "-n", "100000000"]
    skipped = []

    def follow_and_stall() -> None:
        path = "/c/local/topics/busy/live"
        for _ in range(PHASE_S):
            page = opener.open(console + path).read().decode()
            bar = re.search(r'data-skipped="(\d+)".*?href="(.*?)"', page)
            assert bar, page
            skipped.append(int(bar[1]))
            path = html.unescape(bar[2])
            time.sleep(1)

        with socket.socket() as browser:
            browser.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
            browser.connect(("127.0.0.1", port))
            browser.sendall(f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode())
            time.sleep(PHASE_S)

    with Process("producer", [KLAMM, *load, "-b", broker.address]).start():
        usual = peak_mib(lambda: time.sleep(PHASE_S))
        viewed = peak_mib(follow_and_stall)

    assert len(skipped) == PHASE_S
    print(f"Live view, skipping {sum(skipped[1:]) // (PHASE_S - 1)} records a page: {viewed - usual:.1f} MiB more")


def measure_export(extension: str) -> None:
    sizes = []

    def download() -> None:
        with opener.open(f"{console}/c/local/topics/large/messages?export={extension}") as response:
            time.sleep(5)
            while chunk := response.read(1 << 20):
                sizes.append((len(chunk), chunk.count(b"\n")))

    usual = broker.resident_mib("RssAnon")
    started = time.monotonic()
    added = peak_mib(download) - usual

    size, lines = map(sum, zip(*sizes, strict=True))
    assert lines >= EXPORTED_RECORDS, lines
    print(f"Export of {size / 1e9:.2f} GB as {extension} in {time.monotonic() - started:.0f} s: {added:.1f} MiB more")


klamm("bench", "produce", "--topic", "large", "-n", str(EXPORTED_RECORDS), "--size", "1000", "-b", broker.address)
# Memory that the producer has left free would hide the export's.
broker.stop()
broker.start().ready()
measure_export("jsonl")
measure_export("csv")
measure_live_view()
