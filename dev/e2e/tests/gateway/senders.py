"""Real senders and readers beside one gateway: the vendors' libraries, Confluent's deserializers and `http-sink`."""

import base64
import datetime
import hmac
import http.client
import json
import ssl
import subprocess
import time
from pathlib import Path

import confluent_kafka
import jwt
import standardwebhooks
import stripe
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext
from gateways import (
    STRIPE_SECRET,
    TOKEN_SECRET,
    Gateway,
    Viewer,
    open_socket,
    place,
    read_topic,
    request,
    stripe_header,
)
from google.protobuf.source_context_pb2 import SourceContext
from harness import KLAMM, Broker, klamm
from klamm_nodes import Process, free_address, is_open, wait_until, write_properties

FILE = """
[receive]
stripe = { topic = "hooks", verify = "stripe", secret-file = "stripe.secret", key = "$.data.object.id" }
standard = { topic = "hooks", verify = "standard", secret-file = "stripe.secret" }
sink = { topic = "copies", verify = "stripe", secret-file = "stripe.secret", signature-header = "Klamm-Signature" }
orders = { topic = "orders", verify = "token", secret-file = "writers.secret" }
avro = { topic = "avro", verify = "none", schema = true }
json = { topic = "json", verify = "none", schema = true }
protobuf = { topic = "protobuf", verify = "none", schema = true }

[receive.github]
topic = "hooks"
verify = "hmac"
secret-file = "token.secret"
signature-header = "X-Hub-Signature-256"
prefix = "sha256="
key = "header:X-GitHub-Delivery"
headers = ["X-GitHub-Event"]

[feed]
orders = { topic = "orders", verify = "token", secret-file = "token.secret" }
avro = { topic = "avro", verify = "none" }
"""
SCHEMAS = {
    "avro.avsc": '{"type": "record", "name": "Page", "fields": [{"name": "file_name", "type": "string"}]}',
    "json.json": '{"type": "object", "properties": {"file_name": {"type": "string"}}}',
    "protobuf.proto": 'syntax = "proto3"; package google.protobuf; message SourceContext { string file_name = 1; }',
}
BODY = '{"data": {"object": {"id": "pi_Zoë"}}}\r\n'
WRITERS_SECRET = TOKEN_SECRET[::-1]


def token(secret=TOKEN_SECRET, algorithm="HS256", **claims):
    return jwt.encode({"aud": "orders", "exp": time.time() + 600} | claims, secret, algorithm)


def accepts(verify, *arguments):
    try:
        verify(*arguments)
    except (stripe.SignatureVerificationError, standardwebhooks.WebhookVerificationError, ValueError):
        return False
    return True


def the_vendors_verifiers_agree():
    stored = set()

    def compare(path, headers, is_genuine):
        response = gateway.post(path, BODY.encode(), headers | {"Cookie": "a=b", "Content-Type": "text/plain"})
        assert response.status == (200 if is_genuine else 401), (headers, response.body)
        stored.update([place(response)] if is_genuine else [])
        return is_genuine

    now = int(time.time())
    verdicts = set()
    for sent in now, now - 250, now - 350:
        good = stripe.WebhookSignature._compute_signature(f"{sent}.{BODY}", STRIPE_SECRET)
        for header in [
            *(
                f"t={sent},{items}"
                for items in (f"v1={good}", f"v1=00,v1={good},v0=1", f"v0={good}", f"v1={good[:-2]}")
            ),
            *(f"t={sent + 1},v1={good}", f"v1={good},t={sent}", f"v1={good}", f"t=,v1={good}", f"t={sent},v1=", ""),
        ]:
            is_genuine = accepts(stripe.WebhookSignature.verify_header, BODY, header, STRIPE_SECRET, 300)
            verdicts.add(compare("/stripe", {"Stripe-Signature": header}, is_genuine))

    webhook = standardwebhooks.Webhook(STRIPE_SECRET)
    for sent in now, now - 350, now + 350:
        good = webhook.sign("m1", datetime.datetime.fromtimestamp(sent, datetime.UTC), BODY)
        for change in [
            *({}, {"webhook-id": "m2"}, {"webhook-id": ""}, {"webhook-timestamp": str(sent + 1)}),
            *({"webhook-signature": it} for it in (f"v1,AAAA {good}", good.replace("v1", "v2"), good[:-4], "")),
        ]:
            headers = {"webhook-id": "m1", "webhook-timestamp": str(sent), "webhook-signature": good} | change
            verdicts.add(compare("/standard", headers, accepts(webhook.verify, BODY, headers)))

    good = hmac.new(TOKEN_SECRET.encode(), BODY.encode(), "sha256").hexdigest()
    for signature in f"sha256={good}", good, f"sha256={good[::-1]}":
        headers = {"X-Hub-Signature-256": signature, "X-GitHub-Event": "push", "X-GitHub-Delivery": "d1"}
        compare("/github", headers, signature == f"sha256={good}")

    records = read_topic(broker.address, "hooks")
    assert verdicts == {True, False} and set(records) == stored
    assert {(it.key(), it.value(), *dict(it.headers())) for it in records.values()} == {
        ("pi_Zoë".encode(), BODY.encode(), "content-type"),
        (None, BODY.encode(), "content-type", "webhook-id"),
        (b"d1", BODY.encode(), "content-type", "x-github-event"),
    }
    assert gateway.metric("requests_total", "receive.stripe", "old_timestamp") == 3


def a_token_limits_what_is_written_and_seen():
    unsigned = base64.urlsafe_b64encode(b'{"alg":"none"}').decode().rstrip("=") + f".{token().split('.')[1]}."
    for bad in "", unsigned, token(algorithm="HS512"), token(aud="avro"), token(exp=1), token(key=None):
        assert request(gateway.port, "GET", f"/orders?token={bad}").status == 401, bad
    assert gateway.post(f"/orders?token={token()}", b"a viewer must not write").status == 401

    everything = Viewer(gateway.port, f"/orders?token={token()}")
    one_order = Viewer(gateway.port, f"/orders?token={token(key=7)}")
    forgery = "a\r\revent: gap\nid: 1\r\n\r\ndata: b"
    for key, text in ("70", "other"), ("7", forgery):
        place(gateway.post("/orders", text.encode(), {"Authorization": f"Bearer {token(WRITERS_SECRET, key=key)}"}))
    assert one_order.next() == "a\n\nevent: gap\nid: 1\n\ndata: b"
    assert [everything.next(), everything.next()[0]] == ["other", "a"]

    producer = confluent_kafka.Producer({"bootstrap.servers": broker.address, "transactional.id": "t"})
    producer.init_transactions()
    for value, end in (b"aborted", producer.abort_transaction), (b"committed", producer.commit_transaction):
        producer.begin_transaction()
        for it in b"\xff\xfe", None, value:
            producer.produce("orders", it, b"7")
        producer.flush()
        end()
    assert everything.next() == "committed"
    assert gateway.metric("skipped_records_total", "feed.orders") == 2

    expiring = Viewer(gateway.port, f"/orders?token={token(exp=time.time() + 1.5)}&last-event-id={one_order.last_id}")
    assert [expiring.next(), expiring.next()] == ["committed", None]
    assert Viewer(gateway.port, f"/orders?token={token()}", "another.1").next() == "GAP"


def confluents_deserializers_read_what_a_schema_has_checked():
    viewer = Viewer(gateway.port, "/avro")
    registry = SchemaRegistryClient({"url": broker.registry})
    for topic, deserialize in [
        ("avro", AvroDeserializer(registry)),
        ("json", JSONDeserializer(None, schema_registry_client=registry)),
        ("protobuf", lambda *arguments: {"file_name": ProtobufDeserializer(SourceContext)(*arguments).file_name}),
    ]:
        refused = gateway.post(f"/{topic}", b'{"file_name": [1]}')
        assert refused.status == 422 and "file_name" in refused.json["error"], refused.body
        assert gateway.post(f"/{topic}", b"[" * 100_000).status == 422
        place(gateway.post(f"/{topic}", '\ufeff{"file_name": "Zoë"}'.encode()))
        [record] = read_topic(broker.address, topic).values()
        assert deserialize(record.value(), SerializationContext(topic, MessageField.VALUE)) == {"file_name": "Zoë"}
    assert json.loads(viewer.next()) == {"file_name": "Zoë"}

    broker.produce("avro", [{"value": b"\0\0\0\0\x63 an unknown schema"}])
    assert viewer.next() == "GAP" and "avro-0, offset 1" in gateway.problems()


def a_feed_follows_new_partitions_and_a_recreated_topic():
    viewer = Viewer(gateway.port, f"/orders?token={token()}")
    klamm("topic", "alter", "orders", "-p", "2", "--yes", *cluster)
    broker.produce("orders", [{"value": b"new", "partition": 1}])
    assert viewer.next() == "new"
    klamm("topic", "delete", "orders", "--yes", *cluster)
    klamm("topic", "create", "orders", *cluster)
    assert viewer.next() == "GAP"


def the_http_sink_is_a_sender():
    settings = {"connector.class": "http-sink", "topics": "json", "value.converter": "bytes"}
    write_properties(
        "hook.properties", settings | {"http.url": f"{gateway.url}/sink", "http.signing.secret": STRIPE_SECRET}
    )
    with Process(
        "worker", [KLAMM, "connect", "hook.properties", *cluster, f"--set=listeners=http://{free_address()}"]
    ).start():
        assert broker.reader("copies").read(1)[0].value() == broker.reader("json").read(1)[0].value()


def a_reload_rotates_secrets_unless_it_is_faulty():
    kept = Viewer(gateway.port, "/avro")
    revoked = Viewer(gateway.port, f"/orders?token={token()}")
    Path("stripe.secret").write_text("whsec_bmV3\r\n", encoding="utf-16")
    Path("token.secret").write_text("short")
    gateway.reload()
    assert "fewer than 32 bytes" in gateway.problems()
    place(gateway.post("/stripe", b"1", stripe_header(b"1")))

    Path("token.secret").write_text(TOKEN_SECRET.upper())
    gateway.reload()
    assert "reload" not in gateway.problems()
    assert gateway.post("/stripe", b"1", stripe_header(b"1")).status == 401
    place(gateway.post("/stripe", b"1", stripe_header(b"1", "whsec_bmV3")))
    place(gateway.post("/avro", b'{"file_name": "later"}'))
    assert revoked.next() is None and "later" in kept.next()


def a_stop_finishes_the_request_in_flight():
    viewer = Viewer(gateway.port, "/avro")
    sender = open_socket(gateway.port, "POST /json HTTP/1.1\r\nContent-Length: 2\r\nExpect: 100-continue")
    assert b"100 Continue" in sender.recv(100)
    exposed = gateway.log.read_text() + gateway.metrics()
    gateway.send_signal(15)
    assert viewer.next() is None
    wait_until("the port is closed", lambda: not is_open(gateway.port))
    sender.sendall(b"{}")
    assert b"200 OK" in sender.recv(1000) and gateway.wait() == 0
    assert not any(secret in exposed for secret in (STRIPE_SECRET, TOKEN_SECRET, "eyJ"))


def a_check_names_what_is_missing_and_its_advice_helps():
    secured = Broker(
        {"authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer"} | OPEN, "secured"
    )
    at = ["-b", secured.address]
    klamm("topic", "create", "table", "-c", "cleanup.policy=compact", *at)
    klamm("acl", "add", "--allow", "other", "--operation", "all", "--topic", "hidden", *at)
    klamm("acl", "add", "--allow", "ANONYMOUS", "--operation", "describe", "--topic", "hidden", *at)
    subprocess.run(CERTIFICATE.split(), check=True, capture_output=True)
    text = """klamm.http.ssl.keystore.location = "tls.pem"
        receive.a = { topic = "hidden", verify = "none" }
        receive.b = { topic = "table", verify = "none", schema = true }
        feed.c = { topic = "hidden", verify = "token", secret-file = "whsec_misplaced" }"""
    Path("tls.pem").write_text(Path("tls.key").read_text() + Path("tls.crt").read_text())
    faulty = Gateway(text, *at, "--registry", secured.registry, name="faulty")
    result = klamm(*faulty.command[1:], "--check", check=False)
    output = result.stdout + result.stderr
    for expected in (
        "may not write",
        "may not read",
        "hidden does not exist",
        "compacted",
        "table-value has no",
        "toml:4:",
    ):
        assert result.returncode == 1 and expected in output, (expected, output)
    assert "misplaced" not in output

    faulty.file.write_text(text.rpartition("\n")[0])
    connection = http.client.HTTPSConnection(
        "localhost", faulty.start().ready().port, context=ssl.create_default_context(cafile="tls.crt")
    )
    assert [request(0, "POST", path, b"{}", connection=connection).status for path in ("/a", "/b")] == [503, 503]
    klamm("acl", "add", "--allow", "ANONYMOUS", "--operation", "write", "--topic", "hidden", *at)
    klamm("acl", "add", "--allow", "ANONYMOUS", "--operation", "create", "--topic", "hidden", *at)
    assert "hidden" not in klamm("topic", "list", *at).stdout
    klamm("topic", "create", "hidden", *at)
    wait_until("the endpoint works", lambda: request(0, "POST", "/a", b"{}", connection=connection).status == 200)
    klamm("acl", "remove", "--allow", "ANONYMOUS", "--operation", "write", "--topic", "hidden", "--yes", *at)
    assert request(0, "POST", "/a", b"{}", connection=connection).status == 503
    assert "TOPIC_AUTHORIZATION_FAILED" in faulty.problems()


OPEN = {"allow.everyone.if.no.acl.found": "true"}
CERTIFICATE = "openssl req -x509 -newkey ed25519 -nodes -keyout tls.key -out tls.crt -subj /CN=localhost -addext subjectAltName=DNS:localhost"

broker = Broker()
cluster = ["-b", broker.address]
klamm("topic", "create", "hooks", "copies", "orders", "avro", "json", "protobuf", *cluster)
for name, schema in SCHEMAS.items():
    Path(name).write_text(schema)
    klamm("schema", "register", f"{Path(name).stem}-value", name, "--registry", broker.registry)
Path("writers.secret").write_text(WRITERS_SECRET)
gateway = Gateway(FILE, *cluster, "--registry", broker.registry)
assert "in order" in klamm(*gateway.command[1:], "--check").stdout
assert not gateway.start().ready().problems()

for check in (
    the_vendors_verifiers_agree,
    a_token_limits_what_is_written_and_seen,
    confluents_deserializers_read_what_a_schema_has_checked,
    a_feed_follows_new_partitions_and_a_recreated_topic,
    the_http_sink_is_a_sender,
    a_reload_rotates_secrets_unless_it_is_faulty,
    a_stop_finishes_the_request_in_flight,
    a_check_names_what_is_missing_and_its_advice_helps,
):
    check()
    print(check.__name__, flush=True)
