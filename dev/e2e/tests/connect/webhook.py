"""Tests http-sink, the command line, the console's page and the access rules of the REST API."""

import base64
import hashlib
import hmac
import http.server
import json
import re
import threading

from harness import KLAMM, Broker, KlammWorker, klamm, opener
from klamm_nodes import Process, free_port, wait_until, write_properties

TOKEN = "Bearer SECRET-token"
SIGNING_SECRET = "SECRET-signing"


class Webhook(http.server.BaseHTTPRequestHandler):
    """Rejects the body `bad`, and responds to all others with `status`."""

    protocol_version = "HTTP/1.1"
    status = 200
    accepted = []  # noqa: RUF012

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        status = 422 if body == b"bad" else Webhook.status
        if status == 200:
            Webhook.accepted.append((self.headers, body))
        text = f"the token was {self.headers['authorization']}".encode()
        self.send_response(status)
        self.send_header("content-length", len(text))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Webhook)
threading.Thread(target=server.serve_forever, daemon=True).start()
CONFIG = {
    "connector.class": "http-sink",
    "topics": "events",
    "http.url": f"http://127.0.0.1:{server.server_port}/hook",
    "http.header.Authorization": TOKEN,
    "http.signing.secret": SIGNING_SECRET,
}
FIRST = {"key": "k 1", "value": '{"n": 1}', "timestamp": 1_000}
broker = Broker({"log.retention.ms": -1})
broker.produce("events", [FIRST, {"value": "text"}])
worker = KlammWorker(broker, files=[write_properties("hook.properties", CONFIG)])


def connector(*arguments, **options):
    return klamm("connector", "--worker", worker.url, *arguments, **options)


def bodies(count):
    wait_until(lambda: f"{count} requests arrive: {worker.task('hook')}", lambda: len(Webhook.accepted) >= count)
    return [body for _, body in Webhook.accepted]


def records_arrive_signed_and_in_order():
    assert bodies(2) == [b'{"n":1}', b"text"]
    headers, body = Webhook.accepted[0]
    assert (headers["authorization"], headers["kafka-key"], headers["idempotency-key"]) == (
        TOKEN,
        "k%201",
        "events-0-0-1000-2b0d2d484199da7d",
    ), headers
    seconds, signature = re.fullmatch(r"t=(\d+),v1=(\w+)", headers["klamm-signature"]).groups()
    assert signature == hmac.new(SIGNING_SECRET.encode(), f"{seconds}.".encode() + body, hashlib.sha256).hexdigest()


def an_outage_is_shown_and_only_delays():
    Webhook.status = 503
    broker.produce("events", [{"value": "late"}])
    wait_until(
        "the error is listed",
        lambda: re.search(r"hook +sink +RETRYING .*503: the token was \[hidden]", connector("list").stdout),
    )
    port = free_port()
    arguments = [
        "console",
        "-b",
        broker.address,
        "--connect",
        worker.url,
        "--set",
        f"klamm.http.listener=127.0.0.1:{port}",
    ]
    console = Process("console", [KLAMM, *arguments], port).start().ready()
    page = opener.open(f"http://127.0.0.1:{port}/c/local/connectors").read().decode()
    assert "RETRYING" in page and "responded with 503" in page, page
    console.kill()
    Webhook.status = 200
    assert bodies(3)[2:] == [b"late"]
    wait_until("the error is cleared", lambda: "RUNNING" in connector("list").stdout)


def a_rejected_record_fails_the_task_or_becomes_a_dead_letter():
    broker.produce("events", [{"value": "bad", "headers": {"mine": "x"}}, {"value": "after"}])
    assert "events-0, offset 3" in worker.wait_for("hook", "FAILED")["trace"]
    shown = connector("get", "hook").stdout
    assert "SECRET" not in shown
    tolerant = [
        "errors.tolerance=all",
        "errors.deadletterqueue.topic.name=dead",
        "errors.deadletterqueue.context.headers.enable=true",
    ]
    assert "add --update" in connector("create", "-", stdin=shown, check=False).stderr
    connector("create", "-", "--update", *[f"--config={it}" for it in tolerant], stdin=shown)
    assert bodies(4)[3:] == [b"after"] and Webhook.accepted[3][0]["authorization"] == TOKEN
    letter = broker.reader("dead").read(1)[0]
    headers = dict(letter.headers())
    assert (letter.value(), headers["mine"], headers["__connect.errors.offset"]) == (b"bad", b"x", b"3"), headers
    assert 'klamm_connect_task_skipped_records_total{connector="hook",task="0"} 1' in worker.call("GET", "/metrics")[1]


def a_reset_sends_everything_again_in_batches():
    assert "PAUSED" in connector("pause", "hook").stdout
    assert worker.call("PATCH", "/connectors/hook/config", {"batch.max.size": 10})[0] == 200
    connector("reset", "hook", "--yes")
    connector("resume", "hook")
    wait_until("all records arrive", lambda: bodies(5)[-1].endswith(b'"after"]'))
    assert [item for body in bodies(5)[4:] for item in json.loads(body)] == [{"n": 1}, "text", "late", "bad", "after"]


def a_key_is_repeated_only_for_the_same_record():
    """A restore can put any of these records at the first one's offset, so the rest of their keys must differ."""
    count = len(Webhook.accepted)
    changes = [{}, {"timestamp": 1_001}, {"key": "k 2"}, {"value": "other"}, {"headers": {"id": "2"}}]
    broker.produce("reused", [FIRST | change for change in changes])
    worker.create("reused", CONFIG | {"topics": "reused"})
    bodies(count + len(changes))
    first, *keys = [
        headers["idempotency-key"].split("-", 3)[3] for headers, _ in Webhook.accepted[:1] + Webhook.accepted[count:]
    ]
    assert keys[0] == first and len(set(keys)) == len(changes), keys


def a_retry_does_not_skip_to_the_latest_offset():
    Webhook.status = 503
    broker.produce("fresh", [{"value": "old"}])
    worker.create("latest", CONFIG | {"topics": "fresh", "consumer.override.auto.offset.reset": "latest"})
    wait_until("the start is committed", lambda: worker.call("GET", "/connectors/latest/offsets")[1]["offsets"])
    broker.produce("fresh", [{"value": ""}])
    wait_until("the request has failed", lambda: "503" in worker.task("latest").get("trace", ""))
    Webhook.status = 200
    wait_until("the record arrives", lambda: bodies(1)[-1] == b"")


def bad_requests_are_refused():
    for body in b"{", b"[]", b"\xff", b'{"name": "a", "config": {"topics": []}}', b"[" * 100_000:
        assert worker.call("POST", "/connectors", body)[0] == 400, body[:50]
    assert worker.call("PUT", "/connectors/hook/stop", headers={"Origin": "http://elsewhere.example"})[0] == 403
    assert "did you mean http.url?" in worker.errors(CONFIG | {"http.ulr": "x"})["http.ulr"]
    assert "secrets" in worker.errors(CONFIG | {"topics": "", "topics.regex": ".*"})["topics.regex"]
    assert "config.providers" in worker.errors(CONFIG | {"http.header.X": "${env:HOME}"})["http.header.X"]
    assert "did you mean bootstrap.servers?" in klamm("connect", "--set", "bootstrap.server=x", check=False).stderr
    assert klamm("connector", "list", "--worker", f"127.0.0.1:{free_port()}", check=False).returncode == 3
    assert worker.stop() == 0 and "SECRET" not in worker.log.read_text()


def callers_have_their_rights_on_the_config_topic():
    broker.kill()
    module = "org.apache.kafka.common.security.plain.PlainLoginModule required"
    secured = Broker(
        {
            "log.dirs": "secured-data",
            "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
            "sasl.enabled.mechanisms": "PLAIN",
            "sasl.mechanism.inter.broker.protocol": "PLAIN",
            "listener.name.plaintext.plain.sasl.jaas.config": f'{module} username="admin" password="a" user_admin="a" user_guest="g";',
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:admin",
        }
    )
    login = {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.jaas.config": f'{module} username="admin" password="a";',
    }
    guarded = KlammWorker(secured, "guarded", login)
    admin = ["-b", secured.address, "--command-config", write_properties("admin.properties", login)]
    klamm("connector", "create", "hook.properties", "--worker", guarded.url, *admin)
    guest = {"Authorization": "Basic " + base64.b64encode(b"guest:g").decode()}
    requests = [("GET", "/connectors/hook/status"), ("GET", "/connectors/hook/config"), ("DELETE", "/connectors/hook")]
    assert [guarded.call(*it)[0] for it in requests] == [401] * 3
    assert [guarded.call(*it, headers=guest)[0] for it in requests] == [403] * 3
    klamm("acl", "add", "--allow", "guest", "--topic", "klamm-connect-configs", "--operation", "describe", *admin)
    wait_until("the ACL applies", lambda: [guarded.call(*it, headers=guest)[0] for it in requests] == [200, 403, 403])


records_arrive_signed_and_in_order()
an_outage_is_shown_and_only_delays()
a_rejected_record_fails_the_task_or_becomes_a_dead_letter()
a_reset_sends_everything_again_in_batches()
a_key_is_repeated_only_for_the_same_record()
a_retry_does_not_skip_to_the_latest_offset()
bad_requests_are_refused()
callers_have_their_rights_on_the_config_topic()
