"""The cluster under test: three nodes with TLS, SCRAM and ACLs, and a bucket for tiered topics."""

import json
import os
import subprocess
from pathlib import Path

from harness import KLAMM
from klamm_nodes import CLUSTER_ID, Klamm, NodeError, Process, wait_until, write_properties
from machines import OUTSIDE, SUBNET, Machine, shell
from seaweed import SECRET, Seaweed

PREVIOUS_KLAMM = os.environ.get("KLAMM_PREVIOUS_BIN", KLAMM)
MECHANISM = "SCRAM-SHA-256"
PASSWORD = "qualification"
USERS = ["node", "admin", "app", "guest"]
VOTER_IDS = [1, 2, 3]
SPARE_ID = 4
BOOTSTRAP = ",".join(f"{SUBNET}.{node_id}:9092" for node_id in VOTER_IDS)
PARTITIONS = 3
CAP_MIB = 96
REMOTE_CACHE_MIB = 16
TIERED_PREFIX = "tiered"
# How long the cluster may take to heal, and a command to finish.
PATIENCE_S = 300


def jaas(user: str) -> str:
    return f'org.apache.kafka.common.security.scram.ScramLoginModule required username="{user}" password="{PASSWORD}";'


def attempt(*arguments: str, client: str = "admin", binary: str = KLAMM) -> subprocess.CompletedProcess[str]:
    """Runs a command with the file CLIENT.client."""
    command = [binary, *arguments, "--command-config", f"{client}.client"]
    return subprocess.run(command, input="", capture_output=True, errors="replace", timeout=PATIENCE_S, check=False)


def run(*arguments: str, client: str = "admin") -> str:
    result = attempt(*arguments, client=client)
    if result.returncode != 0:
        raise NodeError(f"klamm {' '.join(arguments)}: {result.stdout[-2000:]}{result.stderr[-2000:]}")
    return result.stdout


def group_offsets(*groups: str, client: str = "admin") -> dict[str, int]:
    """Returns the committed offsets by "GROUP TOPIC PARTITION". A group that is unavailable has none."""
    offsets = {}
    for group in groups:
        result = attempt("group", "describe", group, "--output", "json", client=client)
        for row in json.loads(result.stdout or "{}").get("partitions", []):
            if row["committed"] is not None:
                offsets[f"{group} {row['topic']} {row['partition']}"] = row["committed"]
                assert row["end"] is None or row["committed"] <= row["end"], f"{client}: a group is past the end: {row}"
    return offsets


def bucket_settings(store_port: int, prefix: str) -> dict[str, str]:
    return {
        "klamm.remote.storage.url": f"s3://archive/{prefix}",
        "klamm.remote.storage.endpoint": f"http://{OUTSIDE}:{store_port}",
        "klamm.remote.storage.access.key": "test",
        "klamm.remote.storage.secret.key": SECRET,
    }


class Broker(Process):
    def __init__(self, node_id: int, store_port: int) -> None:
        super().__init__(f"node-{node_id}", [])
        self.id = node_id
        self.machine = Machine(node_id)
        self.data = self.machine.disk / "data"
        self.http_address = f"{self.machine.ip}:8080"
        self.file = write_properties(f"node-{node_id}.properties", self._settings(store_port))

    def run(self, binary: str) -> None:
        arguments = ["--cluster-id", CLUSTER_ID, *["--add-scram", "@users"] * (self.id in VOTER_IDS)]
        self.command = Klamm(binary, arguments, self.machine.wrapper).command(self.file)
        self.start()

    def _settings(self, store_port: int) -> dict[str, object]:
        ip = self.machine.ip
        is_voter = self.id in VOTER_IDS
        return {
            "node.id": self.id,
            "process.roles": "broker,controller" if is_voter else "broker",
            "listeners": f"SASL_SSL://{ip}:9092" + (f",CONTROLLER://{ip}:9093" if is_voter else ""),
            "listener.security.protocol.map": "SASL_SSL:SASL_SSL,CONTROLLER:SASL_SSL",
            "inter.broker.listener.name": "SASL_SSL",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.bootstrap.servers": BOOTSTRAP.replace(":9092", ":9093"),
            "log.dirs": self.data,
            "klamm.http.listener": self.http_address,
            # Security
            "ssl.keystore.location": "node.pem",
            "ssl.truststore.location": "ca.pem",
            "sasl.enabled.mechanisms": MECHANISM,
            "sasl.mechanism.inter.broker.protocol": MECHANISM,
            "sasl.mechanism.controller.protocol": MECHANISM,
            f"listener.name.sasl_ssl.{MECHANISM.lower()}.sasl.jaas.config": jaas("node"),
            f"listener.name.controller.{MECHANISM.lower()}.sasl.jaas.config": jaas("node"),
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:node;User:admin",
            # Storage, with times that let every background task work often
            "default.replication.factor": 3,
            "min.insync.replicas": 2,
            "num.partitions": PARTITIONS,
            "offsets.topic.num.partitions": 3,
            "transaction.state.log.num.partitions": 3,
            "share.coordinator.state.topic.num.partitions": 3,
            "log.retention.check.interval.ms": 2_000,
            "log.cleaner.backoff.ms": 2_000,
            "leader.imbalance.check.interval.seconds": 20,
            "klamm.disk.max.bytes": CAP_MIB << 20,
            "klamm.disk.min.retention.ms": 10_000,
            "klamm.disk.keep.topics": "jobs.*,balances.*,webhooks",
            "klamm.remote.cache.bytes": REMOTE_CACHE_MIB << 20,
            **bucket_settings(store_port, TIERED_PREFIX),
        }


class Cluster:
    def __init__(self) -> None:
        write_credentials()
        self.store = Seaweed(bind="0.0.0.0")
        assert self.store.port is not None
        self.store_port: int = self.store.port
        self.voters = [Broker(node_id, self.store_port) for node_id in VOTER_IDS]
        self.spare = Broker(SPARE_ID, self.store_port)
        for node in self.voters:
            node.run(PREVIOUS_KLAMM)
        self.wait_for_health()

    def running(self) -> list[Broker]:
        return [node for node in [*self.voters, self.spare] if node.is_started]

    def wait_for_health(self) -> None:
        def is_healthy() -> bool:
            for node in self.running():
                node.check_alive()
            has_all = all(node.machine.ip in attempt("cluster", "describe").stdout for node in self.running())
            return has_all and attempt("cluster", "health").returncode == 0

        wait_until(lambda: f"the cluster is healthy: {attempt('cluster', 'health')}", is_healthy, PATIENCE_S, 1)

    def upgrade(self) -> None:
        """Follows the manual, except that the last node is killed, so that the new release replays its journal."""
        for node in self.voters:
            run("cluster", "can-stop", str(node.id), "--wait")
            if node is self.voters[-1]:
                node.kill()
            else:
                assert node.stop() == 0, f"node {node.id} did not stop cleanly"
            node.run(KLAMM)
            self.wait_for_health()


def write_credentials() -> None:
    names = ",".join(f"IP:{SUBNET}.{node_id}" for node_id in [*VOTER_IDS, SPARE_ID])
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365"
    shell(f"""
        exec 2>openssl.log
        {request} -subj /CN=ca -keyout ca.key -out ca.pem
        {request} -subj /CN=node -keyout node.key -out node.crt -CA ca.pem -CAkey ca.key \
            -addext subjectAltName={names} -addext basicConstraints=CA:FALSE
        cat node.key node.crt >node.pem""")

    Path("users").write_text("".join(f"{MECHANISM}=[name={user},password={PASSWORD}]\n" for user in USERS))
    for user in USERS:
        connection = {"bootstrap.servers": BOOTSTRAP, "security.protocol": "SASL_SSL", "sasl.mechanism": MECHANISM}
        trust = {"ssl.truststore.location": "ca.pem", "ssl.truststore.type": "PEM"}
        write_properties(f"{user}.client", connection | trust | {"sasl.jaas.config": jaas(user)})
