"""An operator's day: a noisy user, the dashboard's queries in a real Prometheus, the audit, loggers, a bundle (O4 to O6)."""

import urllib.parse

import confluent_kafka

from house import *

issuer = Issuer()
sh("openssl pkcs8 -topk8 -in server.key -passout pass:key-SECRET -out locked.key")
inline = lambda name: open(name).read().replace("\n", "\\n")
pathlib.Path("jaas.conf").write_text(f'KafkaServer {{ {MODULES}.plain.PlainLoginModule required user_eve="file-SECRET"; }};')
os.environ["KAFKA_OPTS"] = "-Djava.security.auth.login.config=jaas.conf"
node = Node("klamm", issuer.settings | {
    "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,IN:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT,TLS:SASL_SSL",
    "listener.name.tls.sasl.enabled.mechanisms": "PLAIN", "ssl.key.password": "key-SECRET",
    "ssl.keystore.key": inline("locked.key"), "ssl.keystore.certificate.chain": inline("server.crt"),
    "sasl.oauthbearer.jwks.endpoint.url": issuer.settings["sasl.oauthbearer.jwks.endpoint.url"].replace("//", "//a:url-SECRET@"),
    "klamm.lag.notify.url": issuer.url + "/hook-SECRET", "klamm.lag.notify.headers": "X-Key: header-SECRET", "plugin.credential": "unknown-SECRET",
    "klamm.remote.storage.url": f"file://{os.getcwd()}/remote", "rlmm.config.remote.log.metadata.topic.num.partitions": "1",
})
sh(f"sed -i '/^listeners=/s|$|,TLS://127.0.0.1:0|' {node.file}")
node.start()
prometheus = address()
pathlib.Path("scrape.yml").write_text(f"scrape_configs: [{{job_name: k, scrape_interval: 2s, basic_auth: {{username: root, password: root-SECRET}}, static_configs: [{{targets: ['{node.http[7:-1]}']}}]}}]")
spawn(f"prometheus --config.file=scrape.yml --storage.tsdb.path=tsdb --web.listen-address={prometheus} 2> prometheus.log")

java = "sh run-class org.apache.kafka.tools"
sh(f"""klamm topic create orders; echo record-SECRET | klamm produce orders; echo scram-SECRET | klamm user set carl
    klamm topic create archive --config remote.storage.enable=true
    klamm acl add --allow ann --as producer --topic orders
    {java}.ClientMetricsCommand --bootstrap-server {node.open} --alter --name all --metrics org.apache.kafka.producer. --interval 1000
    klamm links ours; ours/kafka-configs.sh --bootstrap-server {node.open} --alter --broker 1 --add-config listener.name.tls.ssl.truststore.password=dynamic-SECRET""")
hmac = sh(f"{java}.DelegationTokenCommand --bootstrap-server {node.logins} --command-config ann.properties --create --max-life-time-period -1").splitlines()[-1].split()[1]
spawn(f"{java}.ProducerPerformance --bootstrap-server {node.logins} --command-config ann.properties --topic orders"
      " --num-records 1000000 --record-size 1000 --throughput 400 > perf.log 2>&1")
librdkafka = confluent_kafka.Producer({"bootstrap.servers": node.open, "client.id": 'odd "\\\nname'})
librdkafka.produce("orders", "x")
soon(lambda: is_open(prometheus) and node.total("telemetry_counter_total", "record.send.total", "apache-kafka-java") > 1000)
# Only after that: Java's producer pushes nothing while its records wait for a throttled connection.
sh("klamm quota set --user ann producer_byte_rate=100000")
soon(lambda: 'software="confluent-kafka-python"' in node.metrics())


def shown(panel):
    fails(f"klamm consume orders --exit -b {node.logins} --command-config bob.properties", "")
    fails(f"klamm topic list -b {node.logins} --command-config bob.properties -X sasl.password=wrong-SECRET", "authentication failed for user bob")
    query = panel["targets"][0]["expr"].replace("$__rate_interval", "1m")
    answer = Visitor(f"http://{prometheus}/").ask("/api/v1/query", {"query": query})
    assert answer.status in (200, 503), answer.text
    return answer.status == 200 and [it["metric"] for it in json.loads(answer.text)["data"]["result"]]


for panel in json.load(open(HERE.parents[3] / "packaging/grafana-dashboard.json"))["panels"]:
    culprit = {"Throttling by client": "ann", "Errors by client": "bob", "Request latency by client": "ann"}.get(panel["title"])
    soon(lambda: any(culprit in (None, it.get("user")) for it in shown(panel) or []))

log = open("log").read()
for words in ['what="user ann (producer_byte_rate=100000)" error="NONE"', "allow User:ann from * Write on literal Topic orders", 'denied principal="User:bob"', 'outcome="failed"']:
    assert words in log, words
assert " DEBUG " not in log
sh(f"{java}.ConfigCommand --bootstrap-server {node.open} --alter --broker-logger 1 --add-config klamm_broker.net=DEBUG,klamm.audit=WARN")
soon(lambda: " DEBUG connection closed" in open("log").read())

# Passwords also come where they do not belong.
sh("klamm topic create bob-SECRET; klamm topic create file-SECRET; klamm topic create unprinted")
bundle = f"klamm debug bundle --url {node.http}"
fails(bundle, "--command-config")
fails(f"{bundle} --command-config bob.properties", "Alter")
Visitor(node.http, "root:root-SECRET").ask("/debug/bundle", headers={"Host": "other.example"}).gives(403)
Visitor(node.http).ask("/debug/bundle", headers={"Authorization": "Bearer " + (token := issuer.token())}).gives(200)
print(sh(f"{bundle} --command-config root.properties"))
running = open("klamm-bundle.txt").read()
assert 'what="unprinted"' in running and "unprinted" not in open("log").read() and "klamm_broker::net=DEBUG" in running
node.process.kill()
for found in running, sh(f"klamm debug bundle --offline --config {node.file} -o -"):
    assert "orders-0 leader 1" in found and "ssl.truststore.password=[hidden]" in found and "00000000000000000000.log:" in found
    for secret in ["SECRET", hmac, token[-30:], *open("locked.key").read().splitlines()[1:-2]]:
        assert secret not in found, secret
