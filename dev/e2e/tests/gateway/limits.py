"""Goes beyond each limit of the gateway, by ten times where the port's own limits allow, under a cap on its memory."""

import contextlib
import resource
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor

from gateways import Gateway, Viewer, open_socket, place, read_topic, request, stripe_header
from harness import IS_LONG, Broker, klamm
from klamm_nodes import wait_until

MIB = 1 << 20
FILE = """
receive.payments = { topic = "payments", verify = "stripe", secret-file = "stripe.secret" }
receive.clicks = { topic = "clicks", verify = "none", origins = ["https://shop.example"] }
receive.limited = { topic = "small", verify = "none", rate = 10 }
receive.small = { topic = "small", verify = "none" }
receive.table = { topic = "table", verify = "none", key = "$.id" }
feed.clicks = { topic = "clicks", verify = "none", rate = 100000 }
feed.payments = { topic = "payments", verify = "none" }
"""


def payments_flow():
    viewer = Viewer(gateway.port, "/payments")
    place(gateway.post("/payments", b"paid", stripe_header(b"paid")))
    assert "paid" in iter(viewer.next, None)


def bad_requests_are_refused():
    for expected, path, body, headers in [
        (413, "/clicks", b"x" * (MIB + 1), {}),
        (413, "/clicks", b"x" * 10 * MIB, {}),
        (413, "/clicks", iter([b"x" * MIB] * 10), {}),
        (413, "/small", b"x" * 10_000, {}),
        (415, "/clicks", b"x", {"Content-Encoding": "gzip"}),
        (403, "/clicks", b"x", {"Origin": "https://shop.example.evil.example"}),
        (403, "/small", b"x", {"Origin": "null"}),
        (422, "/table", b"{}", {}),
        (404, "/other", b"x" * MIB, {}),
    ]:
        response = gateway.post(path, body, headers)
        assert response.status == expected and response.json["error"], (expected, response.status, response.body)

    assert request(gateway.port, "PUT", "/clicks").getheader("allow") == "POST, GET"
    assert b" 413 " in open_socket(gateway.port, "POST /clicks HTTP/1.1\r\nContent-Length: 99999999999").recv(99)
    assert b" 431 " in open_socket(gateway.port, f"POST /clicks HTTP/1.1\r\nA: {'a' * 17_000}").recv(99)
    cut = open_socket(gateway.port, "POST /clicks HTTP/1.1\r\nContent-Length: 9")
    cut.sendall(b"half")
    cut.shutdown(socket.SHUT_WR)
    assert b" 200 " not in cut.recv(99)
    assert not any(read_topic(broker.address, topic) for topic in ("clicks", "small", "table"))
    place(gateway.post("/clicks", b"x" * MIB))
    assert "at most 256 partitions" in klamm("gateway", wide.file, *wide.command[3:], check=False).stderr


def one_senders_record_harms_no_other():
    with ThreadPoolExecutor(16) as pool:
        statuses = pool.map(lambda body: gateway.post("/table", body).status, [b'{"id": 1}', b"{}"] * 100)
        assert list(statuses) == [200, 422] * 100

    viewer = Viewer(gateway.port, "/clicks")
    for body in b"\0\0\0\0\2 like a schema's ID", b"\n" * MIB, b"last":
        place(gateway.post("/clicks", body))
    assert "GAP" not in iter(viewer.next, "last") and not gateway.problems()


def a_flood_gets_only_its_rate():
    started = time.monotonic()
    responses = [gateway.post("/limited", b"x") for _ in range(100)]
    stored = [it for it in responses if it.status == 200]
    assert 10 <= len(stored) <= 11 + 10 * (time.monotonic() - started)
    assert {(it.status, it.getheader("retry-after")) for it in responses if it not in stored} == {(429, "1")}
    assert len(read_topic(broker.address, "small")) == len(stored)


def unfinished_bodies_take_only_their_endpoints_memory():
    def begin(_):
        sender = open_socket(gateway.port, f"POST /clicks HTTP/1.1\r\nContent-Length: {MIB}")
        with contextlib.suppress(ConnectionError):
            sender.sendall(bytes(MIB - 1))
        return sender

    with ThreadPoolExecutor(8) as pool:
        senders = list(pool.map(begin, range(640)))
    payments_flow()
    place(gateway.post("/clicks", b"a small body always has room"))

    # The same ten seconds show that a request which the broker does not acknowledge gets no 200.
    broker.send_signal(signal.SIGSTOP)
    assert gateway.post("/payments", b"1", stripe_header(b"1")).status == 503
    assert "payments" in gateway.problems()
    Viewer(gateway.port, "/payments")
    broker.send_signal(signal.SIGCONT)

    assert {sender.recv(12)[9:] for sender in senders} == {b"408", b"429"}
    # The unacknowledged record may still arrive, but only before this one.
    wait_until("payments are stored", lambda: gateway.post("/payments", b"2", stripe_header(b"2")).status == 200)
    place(gateway.post("/clicks", b"x" * MIB))


def viewers_are_limited_and_a_stalled_one_is_told_what_it_has_missed():
    prompt = Viewer(gateway.port, "/clicks")
    place(gateway.post("/clicks", b"start"))
    assert "start" in iter(prompt.next, None)
    slow = Viewer(gateway.port, "/clicks")
    stalled = [open_socket(gateway.port, "GET /clicks HTTP/1.1") for _ in range(4094 if IS_LONG else 200)]
    wait_until("all are viewing", lambda: gateway.metric("viewers", "feed.clicks") == len(stalled) + 2)
    for _ in range(40_960 if IS_LONG else 0):
        assert b"retry: 15000" in request(gateway.port, "GET", "/clicks").body

    for number in range(80):
        place(gateway.post("/clicks", f"{number} {'x' * (MIB - 9)}".encode()))
        assert prompt.next().split()[0] == str(number)
    payments_flow()

    numbers = []
    while (event := slow.next()) != "GAP":
        if event is None:
            slow = Viewer(gateway.port, "/clicks", slow.last_id)
        else:
            numbers.append(int(event.split()[0]))
    assert numbers == list(range(len(numbers)))
    print(f"peak memory with {len(stalled)} stalled viewers: {gateway.resident_mib('VmHWM'):.0f} MiB")
    assert gateway.stop() == 0


resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
broker = Broker()
for arguments in (
    "payments",
    "clicks -c max.message.bytes=2MiB",
    "small -c max.message.bytes=1000",
    "table -c cleanup.policy=compact",
    "wide -p 257",
):
    klamm("topic", "create", *arguments.split(), "-b", broker.address)
wide = Gateway("feed.wide = { topic = 'wide', verify = 'none' }", "-b", broker.address, name="wide")
gateway = Gateway(FILE, "-b", broker.address, wrapper=["prlimit", f"--data={400 * MIB}"]).start().ready()

for check in (
    bad_requests_are_refused,
    one_senders_record_harms_no_other,
    a_flood_gets_only_its_rate,
    unfinished_bodies_take_only_their_endpoints_memory,
    viewers_are_limited_and_a_stalled_one_is_told_what_it_has_missed,
):
    check()
    print(check.__name__, flush=True)
