"""The cycles of the mirror and of a Connect worker, which copy the same topic."""

import http.server
import threading

from confluent_kafka import Consumer, Producer, TopicPartition
from harness import KLAMM, STRING, KlammWorker, klamm
from klamm_nodes import Klamm, Node, Process, Settings, wait_until
from machines import Sickness

TOPIC = "events"


class Webhook(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    last_body = b""

    def do_POST(self) -> None:
        Webhook.last_body = self.rfile.read(int(self.headers["content-length"]))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class Copies:
    def __init__(self, settings: Settings) -> None:
        self.source, self.target = (Node(name, Klamm(KLAMM)).configure(settings) for name in ("source", "target"))
        self.source.start().ready()
        self.target.start().ready()
        klamm("topic", "create", TOPIC, "-b", self.source.address)
        self.producer = Producer({"bootstrap.servers": self.source.address, "batch.num.messages": 1})

        self.heaps = {name: Sickness(name) for name in ("mirror", "worker")}
        mirror = [KLAMM, "mirror", "run", "--from", self.source.address, "--topics", TOPIC, "-b", self.target.address]
        self.mirror = Process("mirror", [*self.heaps["mirror"].wrapper, *mirror]).start()

        self.worker = KlammWorker(self.source, wrapper=self.heaps["worker"].wrapper)

        webhook = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Webhook)
        threading.Thread(target=webhook.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{webhook.server_port}"
        self.sink = {"connector.class": "http-sink", "topics": TOPIC, "http.url": url, "value.converter": STRING}

    def records(self, numbers: range) -> None:
        """Each record is a batch of its own. Each call also has its own connector, whose group the mirror copies."""
        name = f"sink-{numbers.start}"
        group = Consumer({"bootstrap.servers": self.source.address, "group.id": f"connect-{name}"})
        group.commit(offsets=[TopicPartition(TOPIC, 0, numbers.start)], asynchronous=False)
        group.close()
        self.worker.create(name, self.sink)

        for number in numbers:
            self.producer.produce(TOPIC, str(number))
        assert self.producer.flush(60) == 0

        wait_until(f"{name} delivers its records", lambda: Webhook.last_body == b"%d" % numbers[-1], pause_s=0.005)
        assert self.worker.call("DELETE", f"/connectors/{name}")[0] == 204

    def wait_for_mirror(self, end: int) -> None:
        offsets = ["topic", "offsets", TOPIC, "-b", self.target.address]
        wait_until("the mirror has caught up", lambda: str(end) in klamm(*offsets).stdout.split())
