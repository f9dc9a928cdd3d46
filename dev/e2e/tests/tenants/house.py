"""What these tests stand on: a node of either make with every kind of login, and an issuer of tokens."""

import base64
import http.server
import json
import os
import pathlib
import socket
import ssl
import subprocess
import sys
import threading
import time
import urllib.request

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils

HERE = pathlib.Path(__file__).parent
sys.path.append(str(HERE.parent / "console"))
from stage import Visitor, sh, spawn, start  # noqa: E402

IS_LONG = "KLAMM_LONG" in os.environ
MODULES = "org.apache.kafka.common.security"
get = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
reserved = []


def soon(look):
    end = time.monotonic() + 180
    while not (found := look()):
        assert time.monotonic() < end, "it did not come about"
        time.sleep(0.1)
    return found


def address():
    """Its port stays bound, so that the system gives it to nobody else."""
    reserved.append(own := socket.socket())
    own.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    own.bind(("127.0.0.1", 0))
    return "%s:%d" % own.getsockname()


def is_open(at):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(at.split(":")[1]))) == 0


def write(name, properties):
    pathlib.Path(name).write_text("".join(f"{key}={value}\n" for key, value in properties.items()))
    return name


def fails(script, words):
    said = sh(f"! {script} 2>&1")
    assert words in said, (script, said)


def login(user, password=None, mechanism="PLAIN", more=""):
    module = "plain.Plain" if mechanism == "PLAIN" else "scram.Scram"
    jaas = f'{MODULES}.{module}LoginModule required username="{user}" password="{password or user + "-SECRET"}" {more};'
    return {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": mechanism, "sasl.jaas.config": jaas}


class Node:
    """Anybody is a super user at `open`; `root`, `ann` and `bob` log in at `logins`, by USER.properties."""

    def __init__(self, make, more={}):
        self.make, self.open, self.logins, controller = make, address(), address(), address()
        users = ["root", "ann", "bob"]
        for user in users:
            write(f"{user}.properties", login(user))
        passwords = " ".join(f'user_{user}="{user}-SECRET"' for user in users)
        self.file = write(f"{make}.properties", {
            "node.id": 1, "process.roles": "broker,controller", "log.dirs": f"{make}-data",
            "listeners": f"PLAINTEXT://{self.open},IN://{self.logins},CONTROLLER://{controller}",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,IN:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
            "controller.listener.names": "CONTROLLER", "controller.quorum.voters": f"1@{controller}",
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS;User:root", "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256",
            "listener.name.in.plain.sasl.jaas.config": f"{MODULES}.plain.PlainLoginModule required {passwords};",
            "listener.name.in.scram-sha-256.sasl.jaas.config": f"{MODULES}.scram.ScramLoginModule required;",
            "delegation.token.secret.key": "token-SECRET", "offsets.topic.replication.factor": 1,
            "klamm.http.listener": "127.0.0.1:0", "klamm.registry.listener": "",
        } | more)

    def format(self):
        sh(f"sh run-class kafka.tools.StorageTool format -t q1Sh-9_ISia_zwGINzRvyQ -c {self.file}")
        return self

    def start(self):
        if self.make == "kafka":
            self.process = spawn(f"sh run-class -Xmx600m kafka.Kafka {self.file} > kafka.log 2>&1")
            soon(lambda: is_open(self.logins))
        else:
            self.process = start(f"serve --config {self.file}", "data")
            self.http = self.process.banner["http"].split("metrics")[0]
        os.environ["KLAMM_BOOTSTRAP_SERVER"] = self.open
        return self

    def metrics(self):
        return Visitor(self.http, "root:root-SECRET").ask("/metrics").text

    def total(self, *parts):
        lines = [line for line in self.metrics().splitlines() if line[0] != "#" and all(it in line for it in parts)]
        return sum(float(line.split()[-1]) for line in lines)


def text(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Issuer:
    """Serves its keys by HTTPS, as `mood` has it, and a token for whoever posts by HTTP."""

    def __init__(self):
        self.keys = {"RS256": rsa.generate_private_key(65537, 2048)}
        self.mood, self.asked = "well", []
        issuer = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def answer(self, status, body):
                self.send_response(status)
                self.send_header("Location", "/elsewhere")
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", len(body))
                self.end_headers()
                self.wfile.write(body.encode())

            def do_GET(self):
                issuer.asked.append(mood := issuer.mood if self.path == "/keys" else "followed")
                if mood == "slow":
                    soon(lambda: issuer.mood != "slow")
                # A key that signs nothing: whoever takes these answers locks everybody out.
                other = '{"keys":[{"kty":"RSA","n":"AQ","e":"AQ"}]}'
                answers = {"well": (200, issuer.jwks()), "moved": (302, other), "huge": (200, other + " " * (3 << 20)), "empty": (200, '{"keys":[]}')}
                if mood in answers:
                    self.answer(*answers[mood])

            def do_POST(self):
                self.rfile.read(int(self.headers["Content-Length"]))
                client = base64.b64decode(self.headers["Authorization"].split()[1]).decode().split(":")[0]
                self.answer(200, json.dumps({"access_token": issuer.token(sub=client), "expires_in": 3600}))

            def log_message(self, *_):
                pass

        plain, secure = (http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) for _ in range(2))
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain("server.pem")
        secure.socket, secure.handle_error = tls.wrap_socket(secure.socket, server_side=True), lambda *_: None
        for server in plain, secure:
            threading.Thread(target=server.serve_forever, daemon=True).start()
        self.url = f"http://127.0.0.1:{plain.server_port}/token"
        own = "listener.name.in.oauthbearer.sasl"
        self.settings = {
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,OAUTHBEARER",
            "sasl.oauthbearer.jwks.endpoint.url": f"https://127.0.0.1:{secure.server_port}/keys",
            "sasl.oauthbearer.expected.issuer": "us", f"{own}.oauthbearer.expected.audience": "other, kafka",
            f"{own}.server.callback.handler.class": f"{MODULES}.oauthbearer.OAuthBearerValidatorCallbackHandler",
            f"{own}.jaas.config": f'{MODULES}.oauthbearer.OAuthBearerLoginModule required ssl.truststore.location="ca.crt";',
        }

    def jwks(self):
        def public(name, numbers):
            if name == "ES256":
                return {"kty": "EC", "crv": "P-256", "x": text(numbers.x.to_bytes(32, "big")), "y": text(numbers.y.to_bytes(32, "big"))}
            return {"kty": "RSA", "n": text(numbers.n.to_bytes(256, "big")), "e": "AQAB"}

        return json.dumps({"keys": [public(name, key.public_key().public_numbers()) | {"kid": name} for name, key in self.keys.items()]})

    def token(self, key="RS256", **claims):
        usual = {"sub": "root", "iss": "us", "aud": "kafka", "scope": "all", "iat": int(time.time()), "exp": int(time.time()) + 3600}
        signed = ".".join(text(json.dumps(part).encode()) for part in [{"alg": key, "kid": key}, usual | claims])
        if key == "ES256":
            pair = utils.decode_dss_signature(self.keys[key].sign(signed.encode(), ec.ECDSA(hashes.SHA256())))
            return f"{signed}.{text(b''.join(it.to_bytes(32, 'big') for it in pair))}"
        return f"{signed}.{text(self.keys[key].sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256()))}"
