"""Formats, starts and stops nodes as Ansible roles and service units do, and uses the tools that run beside them."""

import atexit
import base64
import json
import os
import pathlib
import socket
import ssl
import subprocess
import urllib.error
import urllib.request

import confluent_kafka
from harness import klamm
from klamm_nodes import free_port, wait_until, write_properties

CLUSTER_ID = "MkU3OEVBNTcwNTJENDM2Qk"


def tool(line, code=0, stdin=None, **variables):
    name, *arguments = line.split()
    command, environment = [f"kafka/bin/{name}.sh", *arguments], os.environ | variables
    result = subprocess.run(command, env=environment, input=stdin, capture_output=True, text=True, check=False)
    assert code is None or result.returncode == code, result
    return result.stdout + result.stderr


class Daemon:
    """A node that the scripts under test start and stop. Its ID is its port, so that they find no other node."""

    def __init__(self):
        self.id, self.exporter = free_port(), free_port()
        self.address = f"127.0.0.1:{self.id}"
        self.file = f"{self.id}.properties"
        atexit.register(tool, f"kafka-server-stop --node-id={self.id}", code=None, SIGNAL="KILL")

    def configure(self, settings):
        own = {"node.id": self.id, "log.dirs": f"data-{self.id}", "listeners": f"PLAINTEXT://{self.address}"}
        write_properties(self.file, own | {"offsets.topic.num.partitions": 1} | settings)
        return self

    def start(self, rules="rules: [{pattern: 'name=(\\w+)><>(Value|Count)', name: $1}]"):
        pathlib.Path(f"{self.id}.yml").write_text(rules)
        variables = {"KAFKA_OPTS": f"-javaagent:jmx.jar=127.0.0.1:{self.exporter}:{self.id}.yml"}
        variables |= {"LOG_DIR": f"logs-{self.id}", "KAFKA_LOG_DIR": "not-the-data"}
        assert tool(f"kafka-server-start -daemon {self.file} --override num.partitions=1", **variables) == ""
        wait_until(self.log, lambda: "Kafka Server started" in self.log("kafkaServer.out"), 60)

    def stop(self):
        assert tool(f"kafka-server-stop --node-id={self.id}") == ""
        wait_until("the node is gone", lambda: tool(f"kafka-server-stop --node-id={self.id}", code=None))

    def log(self, name="server.log"):
        return pathlib.Path(f"logs-{self.id}", name).read_text()

    def scrape(self, scheme="http", context=None, **headers):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
        try:
            request = urllib.request.Request(f"{scheme}://127.0.0.1:{self.exporter}/metrics", headers=headers)
            return opener.open(request).read().decode()
        except urllib.error.HTTPError as error:
            return error.code


def cluster_with_a_dedicated_controller():
    controller, first, second = Daemon(), Daemon(), Daemon()
    shared = {"controller.quorum.bootstrap.servers": controller.address, "controller.listener.names": "C"}
    shared |= {"broker.heartbeat.interval.ms": 200}
    controller.configure(shared | {"process.roles": "controller", "listeners": f"C://{controller.address}"})
    assert "does not exist" in tool(f"kafka-storage info -c {controller.file}", code=1)

    voter = f"{controller.id}@{controller.address}:{CLUSTER_ID}"
    line = f"kafka-storage format -t={CLUSTER_ID} -c {controller.file} -r 4.0 -f transaction.version=1 -I {voter}"
    assert "but the configuration lists 1" in tool(f"{line},{voter}", code=1)
    tool(line)
    assert f"Found metadata: {{cluster.id={CLUSTER_ID}, " in tool(f"kafka-storage info -c {controller.file}")
    controller.start()

    direct = f"--bootstrap-controller {controller.address}"
    assert f"LeaderId:               {controller.id}" in tool(f"kafka-metadata-quorum {direct} describe --status")
    assert tool(f"kafka-cluster list-endpoints {direct}").split()[-1] == "controller"
    for broker in first, second:
        broker.configure(shared | {"process.roles": "broker"}).start()
    levels = {line.split()[1]: line.split()[7] for line in tool(f"kafka-features {direct} describe").splitlines()}
    assert (levels["metadata.version"], levels["transaction.version"]) == ("4.0-IV3", "1"), levels
    tool(f"kafka-configs {direct} --alter --broker-defaults --add-config unclean.leader.election.enable=true")
    assert "enable=true" in tool(f"kafka-configs {direct} --describe --broker-defaults")

    tool(f"kafka-topics --bootstrap-server {first.address} --create --topic a --replica-assignment {first.id}:{second.id}")
    assert "ActiveControllerCount" not in first.scrape()
    second.stop()
    first.stop()
    assert "\nOfflinePartitionsCount 1.0" in controller.scrape()
    assert "\nUncleanLeaderElectionsPerSec 0.0" in controller.scrape()
    second.start()
    wait_until("the election is counted", lambda: "\nUncleanLeaderElectionsPerSec 1.0" in controller.scrape(), 60)
    assert not pathlib.Path("not-the-data").exists()


def a_failed_start_is_reported():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        node = Daemon().configure({"listeners": f"PLAINTEXT://127.0.0.1:{taken.getsockname()[1]}"})
        assert "in use" in tool(f"kafka-server-start {node.file}", code=1, LOG_DIR=f"logs-{node.id}")
    assert "in use" in node.log()
    assert tool(f"kafka-server-stop --node-id={node.id}", code=1) == "No kafka server to stop\n"
    assert tool("kafka-run-class kafka.tools.DumpLogSegments", code=1).endswith("use `klamm debug dump`\n")


def exporter_files_and_old_tools():
    node = Daemon().configure({})
    pathlib.Path("bad.yml").write_text("rules:\n- pattern: '('")
    agent = f"-javaagent:jmx.jar=127.0.0.1:{node.exporter}:bad.yml"
    assert "bad.yml: line 2: invalid pattern" in tool(f"kafka-server-start {node.file}", code=1, KAFKA_OPTS=agent)
    node.start()

    server = f"--bootstrap-server {node.address}"
    tool(f"kafka-console-producer --broker-list {node.address} --topic a", stdin="one\n")
    assert tool(f"kafka-run-class kafka.tools.GetOffsetShell --broker-list {node.address} --topic a") == "a:0:1\n"
    tool(f"kafka-consumer-groups {server} --group g --topic a --reset-offsets --to-latest --execute")
    read = f"kafka-console-consumer {server} --topic __consumer_offsets --from-beginning --max-messages 1 --formatter"
    assert '"data":{"offset":1,' in tool(f"{read} org.apache.kafka.tools.consumer.OffsetsMessageFormatter")
    assert 'value="one"' in klamm("debug", "dump", "--records", f"data-{node.id}/a-0/{0:020}.log").stdout
    node.stop()

    for line in [
        "req -x509 -newkey rsa:2048 -nodes -subj /CN=a -addext subjectAltName=IP:127.0.0.1 -keyout key -out certificate",
        "pkcs12 -export -in certificate -inkey key -passout pass:secret -out store",
    ]:
        subprocess.run(["openssl", *line.split()], check=True, capture_output=True)
    protection = """httpServer:
      ssl: {keyStore: {filename: store, password: secret}}
      authentication: {basic: {username: ann, password: a}}\n"""
    node.start(protection)

    def scrape(login):
        context = ssl.create_default_context(cafile="certificate")
        return node.scrape("https", context, Authorization=f"Basic {base64.b64encode(login).decode()}")

    assert scrape(b"ann:wrong") == 401
    for rules in ["rules: [{pattern: BrokerState, name: state}]", "rules: ["]:
        pathlib.Path(f"{node.id}.yml").write_text(protection + rules)
        assert "\nstate 3.0" in scrape(b"ann:a")
    pathlib.Path(f"{node.id}.yml").write_text(protection.replace("ann", "bob"))
    assert scrape(b"ann:a") == 503


def unsigned_and_delegation_tokens():
    node = Daemon()
    settings = {"listeners": f"SASL_PLAINTEXT://{node.address}", "delegation.token.secret.key": "secret"}
    settings |= {"sasl.enabled.mechanisms": "OAUTHBEARER,SCRAM-SHA-256"}
    assert "allow.unsigned=true" in tool(f"kafka-server-start {node.configure(settings).file}", code=1)
    tool(f"kafka-storage format -t {CLUSTER_ID} -c {node.file} -S SCRAM-SHA-256=[name=ann,password=a]")
    node.configure(settings | {"klamm.sasl.oauthbearer.allow.unsigned": "true"}).start()
    assert "can claim to be any user" in node.log()
    metadata = klamm("debug", "dump", "--metadata", f"data-{node.id}/bootstrap.checkpoint").stdout
    assert 'name: "ann"' in metadata and "stored_key" not in metadata, metadata

    client = {"bootstrap.servers": node.address, "security.protocol": "SASL_PLAINTEXT"}
    unsigned = {"enable.sasl.oauthbearer.unsecure.jwt": True, "sasl.oauthbearer.config": "principal=bob"}
    assert confluent_kafka.Producer(client | unsigned | {"sasl.mechanism": "OAUTHBEARER"}).list_topics(timeout=60).brokers

    login = {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": "ann", "sasl.password": "a"}
    options = ["--command-config", write_properties("ann.properties", client | login), "--output", "json"]

    def token(*arguments):
        return json.loads(klamm("token", *arguments, *options).stdout).get("tokens")

    (created,) = token("create", "--renewer", "bob")
    assert len(base64.b64decode(created["hmac"])) == 64
    assert token("renew", created["id"], "--for", "1h")[0]["expires"] < created["expires"]
    assert [(each["owner"], each["renewers"]) for each in token("list")] == [("User:ann", ["User:bob"])]
    token("revoke", created["id"])
    assert token("list") == []


klamm("links", "kafka/bin")
cluster_with_a_dedicated_controller()
a_failed_start_is_reported()
exporter_files_and_old_tools()
unsigned_and_delegation_tokens()
