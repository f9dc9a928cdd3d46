"""Kills gateways and brokers under load, while Chromium posts from another origin and follows the feed."""

import functools
import http.client
import http.server
import itertools
import json
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from chromium import Chromium
from gateways import Gateway, check_events, offsets, place, read_topic, request, stripe_header
from harness import IS_LONG, KLAMM, klamm
from klamm_nodes import CLUSTER_ID, Cluster, Klamm, Node, free_port, wait_until

KILL_COUNT = 40 if IS_LONG else 4
PAGE_PORT = free_port()
FILE = f"""
receive.payments = {{ topic = "events", verify = "stripe", secret-file = "stripe.secret", key = "$.n" }}
receive.events = {{ topic = "events", verify = "none", origins = ["http://localhost:{PAGE_PORT}"] }}
feed.events = {{ topic = "events", verify = "none", origins = ["http://localhost:{PAGE_PORT}"] }}
"""
FOLLOW = """
window.seen = [];
window.source = new EventSource(arguments[0]);
for (const type of ["message", "gap", "position"]) {
  source.addEventListener(type, (event) => seen.push([type, event.data, event.lastEventId]));
}
"""
POST = """
const [url, done] = arguments;
navigator.sendBeacon(url, "beacon");
navigator.sendBeacon(url, new Blob(["blob"], {type: "application/json"}));
fetch(url, {method: "POST", body: "fetch", headers: {"Content-Type": "application/json"}})
  .then((response) => response.json()).then(done, (error) => done(error.name));
"""

acknowledged = {}
forged = set()
numbers = itertools.count()
is_done = threading.Event()


def send(gateway):
    connection = http.client.HTTPConnection("127.0.0.1", gateway.port, timeout=60)
    while not is_done.wait(0.02):
        number = next(numbers)
        body = json.dumps({"n": number}).encode()
        is_forged = number % 10 == 0
        forged.update([body] * is_forged)
        try:
            response = request(0, "POST", "/payments", body, stripe_header(body + b" " * is_forged), connection)
        except (OSError, http.client.HTTPException):
            connection.close()
            continue
        assert response.status in ((401,) if is_forged else (200, 503)), response.body
        if response.status == 200:
            assert acknowledged.setdefault(place(response), body) == body


nodes = [Node(f"node-{it}", Klamm(KLAMM, ["--cluster-id", CLUSTER_ID]), it) for it in (1, 2, 3)]
cluster = Cluster(nodes).configure({}).start()
klamm("topic", "create", "events", "-p", "3", "-b", cluster.bootstrap, "--timeout", "60s")
gateways = [Gateway(FILE, "-b", cluster.bootstrap, name=f"gateway-{it}").start().ready() for it in (1, 2)]
wait_until("the gateways are healthy", lambda: not any(it.problems() for it in gateways))

handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=".")
threading.Thread(
    target=http.server.ThreadingHTTPServer(("127.0.0.1", PAGE_PORT), handler).serve_forever, daemon=True
).start()
browser = Chromium()
url = f"{gateways[0].url}/events"
browser.get(f"http://127.0.0.1:{PAGE_PORT}/")
assert browser.execute_async_script(POST, url) == "TypeError"

browser.get(f"http://localhost:{PAGE_PORT}/")
browser.execute_script(FOLLOW, url)
wait_until("the feed is open", lambda: browser.execute_script("return seen.length"))
assert "offset" in browser.execute_async_script(POST, url)
wait_until("the page sees its own events", lambda: browser.execute_script("return seen.length") >= 4)
assert sorted(it.value() for it in read_topic(cluster.bootstrap, "events").values()) == [b"beacon", b"blob", b"fetch"]

with ThreadPoolExecutor(8) as pool:
    try:
        senders = [pool.submit(send, gateway) for gateway in gateways * 4]
        for victim in itertools.islice(
            itertools.cycle([gateways[0], nodes[0], gateways[1], nodes[1], nodes[2]]), KILL_COUNT
        ):
            goal = len(acknowledged) + 100
            wait_until("requests are stored", lambda goal=goal: len(acknowledged) > goal)
            victim.kill()
            time.sleep(random.uniform(0, 1.5))
            victim.start().ready()
            wait_until(
                "the cluster is whole",
                lambda: not klamm("cluster", "health", "-b", cluster.bootstrap, check=False).returncode,
            )
    finally:
        is_done.set()
for sender in senders:
    sender.result()

# A request that got 503 may still be stored, so the last record of each partition closes the history.
for partition in range(3):
    klamm("produce", "events", "-p", str(partition), "-b", cluster.bootstrap, stdin="end\n")
records = read_topic(cluster.bootstrap, "events")
assert all(records[at].value() == body for at, body in acknowledged.items())
assert not forged & {record.value() for record in records.values()}

ends = [max(at for of, at in records if of == it) + 1 for it in range(3)]
wait_until("the browser has caught up", lambda: offsets(browser.execute_script("return seen.at(-1)[2]")) == ends)
values = {at: record.value().decode() for at, record in records.items()}
gap_count = check_events(browser.execute_script("return seen"), values)
print(
    f"{KILL_COUNT} kills: {len(acknowledged)} acknowledged of {len(records)} records; the browser had {gap_count} gaps"
)
