"""OAUTHBEARER and delegation tokens with real clients (S7 to S10, D2)."""

import confluent_kafka

from house import *

issuer = Issuer()
quick = {"connections.max.reauth.ms": 6000, "sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms": 500, "allow.everyone.if.no.acl.found": "true"}
node = Node("klamm", issuer.settings | quick)
url = "sasl.oauthbearer.jwks.endpoint.url"
for setting, words in [
    (f"{url}=", f"{url}: is missing"),
    (f"{url}=file:absent", "cannot read absent"),
    ("sasl.oauthbearer.expected.issuer=", "allow.unverified.issuer=true"),
    ("listener.name.in.oauthbearer.sasl.oauthbearer.expected.audience=", "expected.audience: is missing"),
    ("listener.name.in.oauthbearer.sasl.jaas.config=", "cannot load the signing keys"),
]:
    fails(f"klamm serve --config {node.file} --set {setting}", words)
fails(f"klamm config check {node.file} --set {url}=http://keys.invalid/", "use https")
node.start()
assert "any user can create a delegation token for a super user" in open("log").read()
sh("klamm topic create t")

# Under load until each has logged in again twice.
oauth = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "OAUTHBEARER", "sasl.oauthbearer.token.endpoint.url": issuer.url}
for user in "java", "ours":
    write(user, oauth | {
        "sasl.login.callback.handler.class": f"{MODULES}.oauthbearer.OAuthBearerLoginCallbackHandler",
        "sasl.jaas.config": f"{MODULES}.oauthbearer.OAuthBearerLoginModule required clientId={user} clientSecret=x;",
    })
commands = {
    "java": f"sh run-class -Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={issuer.url} org.apache.kafka.tools.ConsoleProducer"
    f" --bootstrap-server {node.logins} --command-config java --topic t --command-property linger.ms=5 --request-timeout-ms 30000",
    "ours": f"klamm produce t -b {node.logins} --command-config ours",
}
if IS_LONG:
    sh(f"mkdir go; cd go; cp {HERE}/producer.go .; go mod init producer; go get github.com/twmb/franz-go/pkg/kgo@v1.22.4; go build -mod=mod")
    commands["go"] = f"go/producer {node.logins} {issuer.token(sub='go')}"
others = {user: spawn(command, stdin=subprocess.PIPE) for user, command in commands.items()}
own = {"sasl.oauthbearer.method": "oidc", "sasl.oauthbearer.client.id": "c", "sasl.oauthbearer.client.secret": "x"}
librdkafka = confluent_kafka.Producer(oauth | own | {"bootstrap.servers": node.logins, "enable.idempotence": True})
sent = []


def load():
    sent.extend(numbers := range(len(sent), len(sent) + 100))
    for number in numbers:
        librdkafka.produce("t", f"c {number}")
    librdkafka.poll(0)
    for user, process in others.items():
        print(*(f"{user} {number}" for number in numbers), sep="\n", file=process.stdin, flush=True)
    again = "".join(line for line in open("log") if 'outcome="again"' in line)
    return all(again.count(f'"User:{user}"') >= 2 for user in ["c", *others])


soon(load)
assert librdkafka.flush(60) == 0 and all(it.communicate() and it.returncode == 0 for it in others.values())
read = sh("klamm consume t --from-beginning --exit").splitlines()
assert sorted(read) == sorted(f"{user} {number}" for user in ["c", *others] for number in sent)
assert node.total("failed_logins") == 0
print(["c", *others], "sent", len(sent), "records each;", open("log").read().count("SASL session expired"), "sessions ran out")


def opens(token, refusal="invalid_token"):
    pathlib.Path("token").write_text(token)
    said = sh(f"klamm topic list -b {node.logins} --command-config ours -X sasl.oauthbearer.token.endpoint.url=file:token 2>&1 || echo refused")
    assert ("refused" in said) == (refusal in said), said
    return "refused" not in said


assert not opens(issuer.token(aud="web")) and not opens(issuer.token(exp=1)) and not opens(issuer.token()[:-8])
assert "aud is not listed in sasl.oauthbearer.expected.audience" in open("log").read()
assert opens(issuer.token()) and "== log" in sh(f"klamm debug bundle --url {node.http} --token-file token -o -")
Visitor(node.http).ask("/debug/bundle", headers={"Authorization": "Bearer " + issuer.token(iss="they")}).gives(401)

# A new key is asked for when a token names it, and nothing that the server does instead takes the old one away.
issuer.mood = "slow"
issuer.keys = issuer.keys | {"ES256": ec.generate_private_key(ec.SECP256R1())}
assert not opens(issuer.token("ES256"), "closed the connection")
for issuer.mood, count in ("slow", 1), ("moved", 2), ("huge", 2), ("empty", 2), ("gone", 2):
    soon(lambda: issuer.asked.count(issuer.mood) >= count)
    assert opens(issuer.token()), issuer.mood
assert "followed" not in issuer.asked and node.total("failed_reloads") > 5 and open("log").read().count("keeping the last valid keys") == 1
old = issuer.token()
issuer.keys, issuer.mood = {"ES256": issuer.keys["ES256"]}, "well"
soon(lambda: opens(issuer.token("ES256")))
assert not opens(old)

# A delegation token outlives a kill; keys in a file count as an editor has saved them.
tool = f"sh run-class org.apache.kafka.tools.DelegationTokenCommand --bootstrap-server {node.logins} --command-config ann.properties"
token_id, hmac = sh(f"{tool} --create --max-life-time-period -1").splitlines()[-1].split()[:2]
node.process.kill()
node.process.wait()
pathlib.Path("keys.json").write_text(issuer.jwks() + "\r\n", "utf-8-sig")
node = Node("klamm", issuer.settings | {url: pathlib.Path("keys.json").absolute().as_uri(), "sasl.oauthbearer.sub.claim.name": "name"}).start()
assert opens(issuer.token("ES256", sub="an-id-of-the-issuer", name="root"))
sh(f"klamm debug bundle --url {node.http} --token-file token -o -")
assert "support bundle" in open("log").read() and "an-id-of-the-issuer" not in open("log").read()
sh(f"sh run-class org.apache.kafka.tools.TopicCommand --list --bootstrap-server {node.logins} --command-config " + write("delegate", login(token_id, hmac, "SCRAM-SHA-256", "tokenauth=true")))
assert node.total("logins_total", "delegation token") >= 1
