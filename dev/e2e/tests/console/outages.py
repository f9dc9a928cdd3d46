"""Kills, pauses and cuts off the nodes of a cluster with default settings, while Chromium shows the overview."""

import json
import os
import signal
import socket
import threading
import time

from chromium import Chromium
from harness import KLAMM, klamm
from klamm_nodes import CLUSTER_ID, Cluster, Klamm, Node, free_address, wait_until
from selenium.webdriver import ActionChains


class Relay:
    """Forwards connections to an address. While it is blocked, it holds back all bytes."""

    def __init__(self, target):
        self.server = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.server.getsockname()[1]}"
        self.is_open = threading.Event()
        self.is_open.set()
        threading.Thread(target=self.accept, args=[int(target.split(":")[1])], daemon=True).start()

    def accept(self, port):
        while near := self.server.accept()[0]:
            try:
                far = socket.create_connection(("127.0.0.1", port))
            except OSError:
                near.close()
                continue
            for ends in (near, far), (far, near):
                threading.Thread(target=self.copy, args=ends, daemon=True).start()

    def copy(self, source, sink):
        try:
            while (data := source.recv(1 << 16)) and self.is_open.wait():
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            sink.close()


cluster = Cluster(Node(f"node-{number}", Klamm(KLAMM, ["--cluster-id", CLUSTER_ID]), number) for number in (1, 2, 3))
relays = {node: [Relay(node.address), Relay(node.controller_address)] for node in cluster.nodes}
first, second, third = cluster.nodes
http_address = free_address()
cluster.configure(
    lambda node: {
        "advertised.listeners": f"PLAINTEXT://{relays[node][0].address}",
        "controller.quorum.voters": ",".join(f"{voter.id}@{relays[voter][1].address}" for voter in cluster.nodes),
        "klamm.http.listener": http_address if node is first else "127.0.0.1:0",
    }
).start()
os.environ["KLAMM_BOOTSTRAP_SERVER"] = first.address
klamm("cluster", "health", "--wait")
klamm("topic", "create", "orders", "-p", "3", "-r", "3")

browser = Chromium()
browser.get(f"http://{http_address}/c/local")


def text():
    return browser.execute_script("return document.body.innerText")


def is_healthy():
    wait_until("the overview recovers", lambda: "The cluster is healthy" in text())
    klamm("cluster", "health", "--wait")


def is_reported(*nodes):
    """Returns the findings of `cluster health`, which must name the same brokers as the page."""

    def names_all(shown):
        return all(f"broker {node.id} does not respond" in shown or f"broker {node.id} is down" in shown for node in nodes)

    started_at = time.monotonic()
    wait_until("the overview names the brokers", lambda: names_all(text()))
    print(f"{[node.id for node in nodes]} shown after {time.monotonic() - started_at:.1f} s")
    assert "The cluster is not healthy" in text()

    result = klamm("cluster", "health", "--timeout", "3s", "--output", "json", check=False)
    findings = "\n".join(row["finding"] for row in json.loads(result.stdout)["findings"])
    assert result.returncode == 1 and names_all(findings), findings
    return findings


def set_cut_off(nodes, is_cut_off):
    for relay in (relay for node in nodes for relay in relays[node]):
        relay.is_open.clear() if is_cut_off else relay.is_open.set()


is_healthy()
ActionChains(browser).send_keys("j").perform()
third.kill()
is_reported(third)
wait_until("the partitions follow", lambda: "out of sync on broker 3; start that broker" in text())
assert browser.execute_script("return document.activeElement.textContent") == "orders"

second.kill()
assert "the quorum has no leader" in is_reported(second, third)
wait_until("the overview agrees", lambda: "not healthy: the quorum has no leader" in text())
cluster.start()
is_healthy()

second.send_signal(signal.SIGSTOP)
is_reported(second)
second.send_signal(signal.SIGCONT)
is_healthy()

set_cut_off([third], True)
is_reported(third)
set_cut_off([third], False)
is_healthy()

first.send_signal(signal.SIGSTOP)
wait_until("the page says that it is old", lambda: "because the console does not respond" in text())
first.send_signal(signal.SIGCONT)
wait_until("the page is refreshed again", lambda: "out of date" not in text())
