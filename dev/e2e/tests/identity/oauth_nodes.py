"""Replaces a Kafka cluster whose brokers and controllers use OAUTHBEARER, under load and with short-lived tokens."""

import base64
import collections
import http.server
import json
import re
import subprocess
import threading
import time

from harness import KLAMM, java_command, klamm
from klamm_nodes import Cluster, Kafka, Klamm, Node, free_address, wait_until
from load import Load, metric

LIFETIME_S = 20
# Kafka's brokers do not start with this setting.
ENCODING = ["--set", "sasl.oauthbearer.header.urlencode=true"]
PACKAGE = "org.apache.kafka.common.security.oauthbearer"
issued = collections.Counter()
is_down = threading.Event()


def openssl(arguments, text=""):
    return subprocess.run(["openssl", *arguments.split()], input=text.encode(), check=True, capture_output=True).stdout


def encode(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def sign(claims):
    text = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "RS256", "kid": "1"}, claims))
    return f"{text}.{encode(openssl('dgst -sha256 -sign provider.key', text))}"


class Provider(http.server.BaseHTTPRequestHandler):
    def respond(self, status, document):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def do_GET(self):
        modulus = encode(bytes.fromhex(openssl("rsa -in provider.key -noout -modulus").decode().split("=")[1]))
        self.respond(200, {"keys": [{"kty": "RSA", "kid": "1", "n": modulus, "e": "AQAB"}]})

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        client, secret = base64.b64decode(self.headers["Authorization"].split()[1]).decode().split(":")
        expected = "s3cret+" if "Java" in self.headers.get("User-Agent", "") else "s3cret%2B"
        if is_down.is_set() or secret != expected:
            self.respond(503 if is_down.is_set() else 401, {"error": "invalid_client"})
            return
        issued[client] += 1
        now = int(time.time())
        claims = {"sub": client.split("-")[0], "iss": "provider", "aud": "kafka", "iat": now, "exp": now + LIFETIME_S}
        self.respond(200, {"access_token": sign(claims)})

    def log_message(self, *_):
        pass


openssl("genrsa -out provider.key 2048")
server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Provider)
threading.Thread(target=server.serve_forever, daemon=True).start()
url = f"http://127.0.0.1:{server.server_port}"
http_addresses = collections.defaultdict(free_address)


def settings(node, client="node", secret="s3cret+"):
    result = {
        "listeners": f"{node.listeners()},INTERNAL://{free_address()}",
        "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,INTERNAL:SASL_PLAINTEXT,CONTROLLER:SASL_PLAINTEXT",
        "inter.broker.listener.name": "INTERNAL",
        "sasl.enabled.mechanisms": "OAUTHBEARER",
        "sasl.mechanism.inter.broker.protocol": "OAUTHBEARER",
        "sasl.mechanism.controller.protocol": "OAUTHBEARER",
        "sasl.oauthbearer.token.endpoint.url": f"{url}/token",
        "sasl.oauthbearer.jwks.endpoint.url": f"{url}/keys",
        "sasl.oauthbearer.expected.issuer": "provider",
        "sasl.oauthbearer.expected.audience": "kafka",
        "sasl.oauthbearer.clock.skew.seconds": 0,
        "sasl.login.refresh.window.factor": 0.5,
        "sasl.login.retry.backoff.max.ms": 500,
        "connections.max.reauth.ms": 60_000,
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:node;User:ANONYMOUS",
        "min.insync.replicas": 2,
        "klamm.http.listener": http_addresses[node.id],
    }
    for listener in ("internal", "controller"):
        prefix = f"listener.name.{listener}.oauthbearer.sasl"
        options = f'clientId="{client}-{node.id}" clientSecret="{secret}"'
        result[f"{prefix}.jaas.config"] = f"{PACKAGE}.OAuthBearerLoginModule required {options};"
        result[f"{prefix}.login.callback.handler.class"] = f"{PACKAGE}.OAuthBearerLoginCallbackHandler"
        result[f"{prefix}.server.callback.handler.class"] = f"{PACKAGE}.OAuthBearerValidatorCallbackHandler"
    return result


kafka = Kafka([*java_command("300m"), f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={url}/token,{url}/keys"])
cluster = Cluster(Node(f"node-{node_id}", kafka, node_id) for node_id in (1, 2, 3))

# A node that could not work says why, and reveals no secret.
first = cluster.node(1)
for mistake, reason in [
    (settings(first, secret="wr0ng"), "cannot get a token for this node"),
    (settings(first, client="guest"), "does not include User:guest"),
    (settings(first) | {"sasl.oauthbearer.token.endpoint.url": None}, "token.endpoint.url: is missing"),
    (settings(first) | {"sasl.oauthbearer.token.endpoint.url": "htps://localhost"}, "is not a URL"),
    (settings(first) | {"sasl.oauthbearer.token.endpoint.url": "http://0.0.0.0:1"}, "read the client secret"),
    (settings(first) | {"sasl.oauthbearer.assertion.file": "/assertion"}, "/assertion"),
]:
    first.configure(mistake | {"log.dirs": "unused"}, cluster.voters)
    result = klamm("serve", "--config", first.file, *ENCODING, check=False)
    output = result.stdout + result.stderr
    assert result.returncode != 0 and reason in output and not re.search("wr0ng|s3cret", output), result

cluster.configure(settings).format().start()
load = Load(cluster)
for node in cluster.nodes:
    load.wait_for_progress()
    node.stop()
    issued[f"node-{node.id}"] = 0
    node.run(Klamm(KLAMM, ENCODING)).ready()
    if node is first:
        # Both of its listeners outlive their first token beside Kafka.
        cluster.wait_until("the tokens have been renewed twice", lambda: issued["node-1"] >= 6)

load.wait_for_progress()
assert "authentication failed" not in "".join(node.log.read_text() for node in cluster.nodes)

# An outage of the provider is reported, and the cluster heals by itself afterwards.
is_down.set()
wait_until("the failure is counted", lambda: metric(http_addresses[1], "failed_reloads_total") > 0)
wait_until("the token has expired", lambda: metric(http_addresses[1], "own_token_remaining_seconds") < -1)
assert "cannot renew this node's token" in first.log.read_text()
is_down.clear()
load.wait_for_progress()

print(f"{load.finish()} records; tokens: {dict(issued)}")
