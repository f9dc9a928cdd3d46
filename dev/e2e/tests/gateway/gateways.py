"""Starts gateways, and sends requests to them."""

import hmac
import http.client
import json
import re
import signal
import socket
import time
from pathlib import Path

import confluent_kafka
from harness import KLAMM
from klamm_nodes import Process, free_port, wait_until

STRIPE_SECRET = "whsec_Zm9yIHRoZSB0ZXN0cyBvbmx5"
TOKEN_SECRET = "a secret of thirty-two bytes, or more"


class Gateway(Process):
    def __init__(self, text, *arguments, name="gateway", wrapper=()):
        self.file = Path(f"{name}.toml")
        self.file.write_text(text)
        Path("stripe.secret").write_text(STRIPE_SECRET)
        Path("token.secret").write_text(TOKEN_SECRET)
        self.metrics_port = free_port()
        port = free_port()
        self.url = f"http://127.0.0.1:{port}"
        listeners = [f"--listener=127.0.0.1:{port}", f"--metrics-listener=127.0.0.1:{self.metrics_port}"]
        super().__init__(name, [*wrapper, KLAMM, "gateway", self.file, *listeners, *arguments], port)

    def post(self, path, body, headers=None):
        return request(self.port, "POST", path, body, headers)

    def problems(self):
        response = request(self.metrics_port, "GET", "/health")
        assert (response.status == 200) == (not response.json["problems"])
        return "\n".join(response.json["problems"])

    def metrics(self):
        return request(self.metrics_port, "GET", "/metrics").body.decode()

    def metric(self, name, *labels):
        samples = re.findall(rf"^klamm_gateway_{name}(\{{.*\}})? (\d+)$", self.metrics(), re.MULTILINE)
        return sum(int(value) for found, value in samples if all(f'"{label}"' in found for label in labels))

    def reload(self):
        def count():
            return len(re.findall("reloaded|cannot reload", self.log.read_text()))

        before = count()
        self.send_signal(signal.SIGHUP)
        wait_until("the gateway has reloaded", lambda: count() > before)


def request(port, method, path, body=None, headers=None, connection=None):
    used = connection or http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    used.request(method, path, body, headers or {})
    response = used.getresponse()
    response.body = response.read()
    response.json = json.loads(response.body) if response.getheader("content-type") == "application/json" else None
    if not connection:
        used.close()
    return response


def stripe_header(body, secret=STRIPE_SECRET):
    now = int(time.time())
    return {"Stripe-Signature": f"t={now},v1={hmac.new(secret.encode(), b'%d.%s' % (now, body), 'sha256').hexdigest()}"}


def open_socket(port, head):
    connection = socket.create_connection(("127.0.0.1", port), 60)
    connection.sendall(f"{head}\r\nHost: gateway\r\n\r\n".encode())
    return connection


class Viewer:
    """Reads an event stream as WHATWG's standard says."""

    def __init__(self, port, path, last_id=None):
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
        connection.request("GET", path, headers={"Last-Event-ID": last_id} if last_id else {})
        self.response = connection.getresponse()
        assert self.response.status == 200, self.response.read()
        self.last_id = last_id

    def next_event(self):
        """Returns the type, the data and the ID, or None at the end of the stream. A comment has no type."""
        fields = []
        for line in self.response:
            if line != b"\n":
                fields.append(line.decode()[:-1].partition(": ")[::2])
                continue
            named, data = dict(fields), "\n".join(value for name, value in fields if name == "data")
            self.last_id = named.get("id", self.last_id)
            return named.get("event", "message") if "data" in named else None, data, self.last_id
        return None

    def next(self):
        """Returns a record's data, `GAP`, or None at the end of the stream."""
        for kind, data, _ in iter(self.next_event, None):
            if kind not in (None, "position"):
                return data if kind == "message" else kind.upper()
        return None


def read_topic(address, topic):
    """Returns the records by partition and offset."""
    settings = {"bootstrap.servers": address, "group.id": "unused", "enable.partition.eof": True, "log_level": 0}
    consumer = confluent_kafka.Consumer(settings | {"enable.auto.commit": False, "fetch.wait.max.ms": 20})
    unread = set(consumer.list_topics(topic, 60).topics[topic].partitions)
    consumer.assign([confluent_kafka.TopicPartition(topic, it, confluent_kafka.OFFSET_BEGINNING) for it in unread])
    records = {}

    def is_done():
        for record in consumer.consume(10_000, 0.05):
            if not record.error():
                records[record.partition(), record.offset()] = record
            elif record.error().code() == confluent_kafka.KafkaError._PARTITION_EOF:
                unread.discard(record.partition())
        return not unread

    wait_until(f"{topic} is read", is_done, pause_s=0)
    return records


def place(response):
    assert response.status == 200, (response.status, response.body)
    return response.json["partition"], response.json["offset"]


def offsets(event_id):
    return [int(mark.partition("~")[0]) for mark in event_id.split(".")[1:]]


def check_events(events, values):
    """Returns the number of gaps. Between them, no record may be missing or repeated."""
    unseen = {}
    for kind, data, event_id in events:
        ends = offsets(event_id)
        if kind == "gap" or not unseen:
            unseen = {it: sorted(at for of, at in values if of == it and at >= end) for it, end in enumerate(ends)}
        elif kind == "message":
            [partition] = [it for it, end in enumerate(ends) if unseen[it] and unseen[it][0] < end]
            assert values[partition, unseen[partition].pop(0)] == data
    assert not any(unseen.values()), unseen
    return sum(kind == "gap" for kind, _, _ in events)
