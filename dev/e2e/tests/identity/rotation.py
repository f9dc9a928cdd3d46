"""Keeps six programs running while their provider rotates its keys, replaces them, and fails for a while.

Each record passes through a producer, a streams application and a consumer, and through an Avro connector and the mirror.
The script runs in a network namespace, in which only an HTTP proxy knows the provider's name.
"""

import base64
import http.server
import itertools
import json
import os
import re
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

from harness import AVRO, KLAMM, klamm
from klamm_nodes import Klamm, Node, Process, free_address, free_port, wait_until, write_properties
from provider import Provider, install

LIFETIME_S = 12
ISSUER = "https://provider.test"
# The node fetches its keys at most this often for tokens with unknown keys.
KEY_REQUEST_PAUSE_S = 5

if sys.argv[1:] != ["inside"]:
    install()
    os.execvp("unshare", ["unshare", "--user", "--map-root-user", "--net", sys.executable, "-B", __file__, "inside"])
SETUP = """ip link set lo up
    echo 127.0.0.1 provider.test >hosts
    openssl genrsa -out signer.pem 2048
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -addext keyUsage=keyCertSign -keyout ca.key -out ca.crt
    openssl req -x509 -CA ca.crt -CAkey ca.key -key signer.pem -subj /CN=provider \\
      -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:provider.test | cat signer.pem - >tls.pem"""
subprocess.run(["sh", "-ec", SETUP], check=True, capture_output=True)

http_address, secured, proxy_port = free_address(), free_address(), free_port()
console = f"http://{http_address}"
provider = Provider(console, ISSUER, LIFETIME_S)
Path("proxy.conf").write_text(f"Port {proxy_port}\nBasicAuth ann pass\n")
tinyproxy = "mount --bind hosts /etc/hosts && exec tinyproxy -d -c proxy.conf"
Process("proxy", ["unshare", "--mount", "sh", "-c", tinyproxy], proxy_port).start().ready()
for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
    del os.environ[name]
os.environ |= {"https_proxy": f"http://ann:pass@127.0.0.1:{proxy_port}", "SSL_CERT_FILE": os.path.abspath("ca.crt")}

broker = Node("broker", Klamm(KLAMM))
registry = free_address()
broker.configure(
    provider.settings()
    | {
        "listeners": f"PLAINTEXT://{broker.address},SASL_PLAINTEXT://{secured}",
        "connections.max.reauth.ms": 2000,
        "sasl.oauthbearer.clock.skew.seconds": 0,
        "klamm.http.listener": http_address,
        "klamm.registry.listener": registry,
        "group.initial.rebalance.delay.ms": 0,
        "offsets.topic.num.partitions": 1,
        "transaction.state.log.num.partitions": 1,
    }
)
broker.start().ready()
standby = Node("standby", Klamm(KLAMM)).configure({}).start().ready()
klamm("topic", "create", "lines", "word-counts", "events", "-b", broker.address)

LOGIN = {
    "bootstrap.servers": secured,
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "OAUTHBEARER",
    "sasl.oauthbearer.token.endpoint.url": f"{ISSUER}/token",
    "sasl.login.refresh.window.factor": 0.5,
}
WITH_SECRET = LOGIN | {
    "sasl.oauthbearer.client.credentials.client.id": "program",
    "sasl.oauthbearer.client.credentials.client.secret": "s3cret",
}
WITH_ASSERTION = LOGIN | {
    "sasl.oauthbearer.assertion.private.key.file": "signer.pem",
    "sasl.oauthbearer.assertion.claim.iss": "signer",
    "sasl.oauthbearer.assertion.claim.sub": "signer",
    "sasl.oauthbearer.assertion.claim.aud": ISSUER,
    "sasl.oauthbearer.assertion.claim.jti.include": "true",
}
with_secret = ["--command-config", write_properties("secret.properties", WITH_SECRET)]
with_assertion = ["--command-config", write_properties("assertion.properties", WITH_ASSERTION)]


class Webhook(http.server.BaseHTTPRequestHandler):
    bodies = ""

    def do_POST(self):
        Webhook.bodies += self.rfile.read(int(self.headers["content-length"])).decode()
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


webhook = http.server.HTTPServer(("127.0.0.1", 0), Webhook)
threading.Thread(target=webhook.serve_forever, daemon=True).start()
SINK = {
    "connector.class": "http-sink",
    "topics": "events",
    "http.url": f"http://127.0.0.1:{webhook.server_port}",
    "value.converter": AVRO,
    "value.converter.schema.registry.url": f"http://{registry}",
    "value.converter.bearer.auth.credentials.source": "OAUTHBEARER",
    "value.converter.bearer.auth.issuer.endpoint.url": f"{ISSUER}/token",
    "value.converter.bearer.auth.client.id": "program",
    "value.converter.schema.registry.bearer.auth.client.secret": "s3cret",
}
worker_port = free_port()
worker_file = write_properties("worker.properties", {"listeners": f"http://127.0.0.1:{worker_port}"})
connector = ["connector", "--worker", f"http://127.0.0.1:{worker_port}", *with_secret]

producer = subprocess.Popen([KLAMM, "produce", "lines", *with_assertion], stdin=subprocess.PIPE, text=True)
streams = [os.environ["WORDCOUNT"], broker.address, *(f"{key}={value}" for key, value in WITH_SECRET.items())]
mirror = [KLAMM, "mirror", "run", "--from-config", with_secret[1], "--topics", "lines", "-b", standby.address]
programs = {
    "streams": Process("streams", streams),
    "consumer": Process("consumer", [KLAMM, "consume", "word-counts", "--group", "g", "--from-beginning", *with_secret]),
    "mirror": Process("mirror", mirror),
    "copy": Process("copy", [KLAMM, "consume", "lines", "--from-beginning", "-b", standby.address]),
    "worker": Process("worker", [KLAMM, "connect", worker_file, *with_secret], worker_port),
}
for name in "streams", "consumer", "mirror", "worker":
    programs[name].start()
programs["worker"].ready()
klamm(*connector, "create", write_properties("hook.properties", SINK))
wait_until("the mirror has created its topic", lambda: "lines" in klamm("topic", "list", "-b", standby.address).stdout)
programs["copy"].start()


def sign_in():
    """Submits the provider's two forms, and returns a visitor with the console's cookies."""
    visitor = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
    try:
        visitor.open(f"{console}/c/local/topics")
    except urllib.error.HTTPError as refusal:
        link = re.search(r'href="([^"]*)">Log in with single sign-on', refusal.read().decode())[1]
    page = visitor.open(urllib.parse.urljoin(console, link.replace("&amp;", "&")))
    for form in b"prompt=login&login=anna&password=any", b"prompt=consent":
        page = visitor.open(page.url, form)
    assert page.url.startswith(console), page.url
    return visitor


visitor = sign_in()
words = (f"word{number}" for number in itertools.count())


def send_event(word):
    """Every event has a new schema, so that the connector has to ask the registry."""
    schema = {"type": "record", "name": "Event", "fields": [{"name": word, "type": "string", "default": ""}]}
    Path("event.avsc").write_text(json.dumps(schema))
    inherit = ["--registry", f"http://{registry}", "-X", "bearer.auth.credentials.source=SASL_OAUTHBEARER_INHERIT"]
    klamm("schema", "register", "events-value", "event.avsc", *inherit, *with_secret)
    klamm("produce", "events", "--value-format", "avro", *inherit, *with_secret, stdin=json.dumps({word: "a"}))
    wait_until(lambda: f"{word} arrives: {klamm(*connector, 'list').stdout}", lambda: word in Webhook.bodies)


def pass_a_word():
    word = next(words)
    print(word, file=producer.stdin, flush=True)

    def has_arrived():
        assert producer.poll() is None, "the producer has exited"
        for program in programs.values():
            program.check_alive()
        return f"{word} 1\n" in programs["consumer"].log.read_text() and f"{word}\n" in programs["copy"].log.read_text()

    wait_until(f"{word} is counted and copied", has_arrived)
    assert "word-counts" in visitor.open(f"{console}/c/local/topics").read().decode()
    return word


def keep_working(seconds):
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        word = pass_a_word()
    return word


def send_tokens_with_unknown_keys():
    for number in range(30):
        header = base64.urlsafe_b64encode(json.dumps({"alg": "RS256", "kid": f"unknown-{number}"}).encode())
        token = f"{header.decode().rstrip('=')}.e30.AAAA"
        request = urllib.request.Request(f"http://{registry}/subjects", headers={"Authorization": f"Bearer {token}"})
        threading.Thread(target=expect_refusal, args=(request,)).start()
        time.sleep(0.2)


def expect_refusal(request):
    try:
        urllib.request.urlopen(request)
    except urllib.error.HTTPError as refusal:
        refusals.append(refusal.code)


refusals = []
send_event(pass_a_word())

# The old key stays published. Every program has renewed its token by the end.
Path("keys").write_text("second first")
send_event(keep_working(LIFETIME_S * 0.6))

# The node learns of the replacement from the first new token, and then rejects those that the others still hold.
Path("keys").write_text("third")
started, requests = time.monotonic(), provider.count("request /jwks")
threading.Thread(target=send_tokens_with_unknown_keys).start()
send_event(pass_a_word())
keep_working(LIFETIME_S * 0.6)
wait_until("the unknown keys are refused", lambda: len(refusals) == 30)
# The console fetches the keys once for its own use.
assert provider.count("request /jwks") - requests <= (time.monotonic() - started) / KEY_REQUEST_PAUSE_S + 2

# A token is renewed halfway through its life, so every program's token outlasts this outage.
send_event(pass_a_word())
Path("outage").touch()
threading.Timer(LIFETIME_S / 4, os.remove, ["outage"]).start()
send_event(keep_working(LIFETIME_S / 3))

producer.stdin.close()
assert producer.wait() == 0
assert "RUNNING" in klamm(*connector, "list").stdout
assert not any(re.search("s3cret|eyJ", process.log.read_text()) for process in [broker, *programs.values()])
