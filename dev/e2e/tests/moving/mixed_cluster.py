"""A cluster whose nodes run Kafka or Klamm on the same configuration and directories, and a load that checks it."""

import json
import subprocess
import threading
import time
import uuid

import confluent_kafka
from confluent_kafka.admin import AdminClient, NewTopic
from harness import KLAMM, java_command, klamm
from klamm_nodes import Cluster, Kafka, Klamm, Node, free_address, wait_until, write_properties

JAVA = java_command("300m")
PRODUCTS = {"Kafka": Kafka(JAVA), "Klamm": Klamm(KLAMM)}
SCRAM = 'org.apache.kafka.common.security.scram.ScramLoginModule required username="admin" password="secret";'
CALL_TIMEOUT_S = 20
# Failures are noticed quickly, and both products write and load many snapshots.
SMALL_AND_QUICK = {
    "broker.session.timeout.ms": 4000,
    "broker.heartbeat.interval.ms": 500,
    "metadata.log.max.record.bytes.between.snapshots": 8192,
    "log.cleaner.dedupe.buffer.size": 2 << 20,
    "group.initial.rebalance.delay.ms": 0,
    "offsets.topic.num.partitions": 3,
    "transaction.state.log.num.partitions": 3,
}


def create_key_store():
    for command in (
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -keyout ca.key -out ca.crt",
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=node -keyout node.key -out node.crt -CA ca.crt -CAkey ca.key"
        + " -addext subjectAltName=IP:127.0.0.1,DNS:localhost -addext basicConstraints=CA:FALSE",
        "openssl pkcs12 -export -in node.crt -inkey node.key -passout pass:secret -name node -out node.p12",
        "keytool -importcert -noprompt -file ca.crt -storepass secret -storetype PKCS12 -keystore ca.p12 -alias ca",
    ):
        subprocess.run(command.split(), check=True, capture_output=True)


class MixedCluster(Cluster):
    """Three voters and three brokers. With dedicated roles and a dynamic quorum, brokers use a second listener."""

    def __init__(self, is_combined=True, is_dynamic=False, is_secure=False, settings=SMALL_AND_QUICK):
        layout = ["broker,controller"] * 3 if is_combined else ["controller"] * 3 + ["broker"] * 3
        nodes = [Node(f"node-{node_id}", PRODUCTS["Kafka"], node_id, roles) for node_id, roles in enumerate(layout, 1)]
        super().__init__(nodes, timeout_s=240)
        self.controller_addresses = {
            "CONTROLLER": {voter.id: voter.controller_address for voter in self.voters},
            "SECOND": {voter.id: free_address() for voter in self.voters},
        }
        self.is_dynamic, self.is_secure = is_dynamic, is_secure
        self.controller_listeners = ["CONTROLLER", "SECOND"] if is_dynamic and not is_combined else ["CONTROLLER"]
        self.client = {"bootstrap.servers": self.bootstrap, "log_level": 0}
        self.options = []
        if is_secure:
            create_key_store()
            security = {"security.protocol": "SASL_SSL", "sasl.mechanism": "SCRAM-SHA-512", "ssl.ca.location": "ca.crt"}
            security |= {"sasl.username": "admin", "sasl.password": "secret"}
            self.client |= security
            self.options = ["--command-config", write_properties("client.properties", security)]
            stores = {
                "ssl.ca.location": "ca.crt",
                "ssl.keystore.location": "node.p12",
                "ssl.keystore.password": "secret",
            }
            write_properties("controller.properties", {"security.protocol": "SSL"} | stores)
        self.extra_settings = settings
        self.listener_of_brokers = "CONTROLLER"
        self.configure(self.settings).format(self.format_arguments)

    def settings(self, node):
        names = self.controller_listeners if node.is_voter else [self.listener_of_brokers]
        listeners = [f"CLIENTS://{node.address}"] if node.is_broker else []
        listeners += [f"{name}://{self.controller_addresses[name][node.id]}" for name in names if node.is_voter]
        protocols = ["SASL_SSL", "SSL"] if self.is_secure else ["PLAINTEXT", "PLAINTEXT"]
        settings = {
            "listeners": ",".join(listeners),
            "inter.broker.listener.name": "CLIENTS",
            "controller.listener.names": ",".join(names),
            "listener.security.protocol.map": "CLIENTS:{0},CONTROLLER:{1},SECOND:{1}".format(*protocols),
            "default.replication.factor": 3,
            "min.insync.replicas": 2,
        }
        if self.is_dynamic:
            addresses = self.controller_addresses[names[0]]
            # These differ from the advertised addresses, which the voter set must keep.
            servers = [address.replace("127.0.0.1", "localhost") for address in addresses.values()]
            settings["controller.quorum.bootstrap.servers"] = ",".join(servers)
            settings["controller.quorum.voters"] = None
        if self.is_secure:
            for store, file in ("keystore", "node.p12"), ("truststore", "ca.p12"):
                settings |= {f"ssl.{store}.location": file, f"ssl.{store}.password": "secret"}
            settings |= {
                "ssl.client.auth": "required",
                "sasl.enabled.mechanisms": "SCRAM-SHA-512",
                "sasl.mechanism.inter.broker.protocol": "SCRAM-SHA-512",
                "listener.name.clients.scram-sha-512.sasl.jaas.config": SCRAM,
                "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
                "super.users": "User:admin;User:CN=node",
            }
        return settings | self.extra_settings

    def format_arguments(self, node):
        arguments = ["--add-scram", "SCRAM-SHA-512=[name=admin,password=secret]"] if self.is_secure else []
        if self.is_dynamic:
            initial = ",".join(f"{voter.id}@{voter.controller_address}:{str(voter.id) * 21}A" for voter in self.voters)
            arguments += ["--initial-controllers", initial] if node.is_voter else ["--no-initial-controllers"]
        return arguments

    def start(self):
        super().start()
        self.wait_until_healthy()
        if self.listener_of_brokers != self.controller_listeners[-1]:
            self.move_brokers_to_second_listener()
        return self

    def move_brokers_to_second_listener(self):
        """Kafka's brokers first need the voter set. Without it, they exit if a follower omits the leader's endpoint."""
        self.listener_of_brokers = self.controller_listeners[-1]
        self.configure(self.settings)
        for node in self.nodes:
            if not node.is_voter:
                node.stop()
        self.start()

    def command(self, *arguments, check=True):
        if self.is_secure and arguments[0] == "migrate":
            arguments += "--controller-config", "controller.properties"
        return klamm(*arguments, "-b", self.bootstrap, *self.options, check=check)

    def wait_until_healthy(self):
        """Waits until every node has caught up. A node that was only just killed may still look healthy."""
        last = None

        def is_healthy():
            nonlocal last
            last = self.command("migrate", "check", "--output", "json", "--timeout", "3s", check=False)
            nodes = json.loads(last.stdout)["nodes"] if last.returncode == 0 else []
            seen = {it["node"]: it["runs"] for it in nodes}
            return seen == {node.id: node.product.name for node in self.nodes}

        self.wait_until(lambda: f"the cluster is healthy: {last}", is_healthy, pause_s=0.6)
        self.described = json.loads(last.stdout)["nodes"]

    def in_order(self):
        """Returns the nodes in the order that `klamm migrate check` last recommended. The active controller is last."""
        return [self.node(entry["node"]) for entry in self.described]


class Load:
    """Produces numbers, copies them in the transactions of a consumer group, and creates topics, all until `finish`."""

    def __init__(self, cluster, creates_topics=True):
        self.client = cluster.client
        self.admin = AdminClient(self.client)
        for future in self.admin.create_topics([NewTopic("input", 3), NewTopic("output", 3)]).values():
            future.result()
        self.is_done, self.is_copied = threading.Event(), threading.Event()
        self.sent = 0
        self.errors = []
        self.topics = set()
        self.longest_pause = 0
        tasks = [self.produce, self.copy] + [self.create_topics] * creates_topics
        self.threads = [threading.Thread(target=task, daemon=True) for task in tasks]
        for thread in self.threads:
            thread.start()

    def produce(self):
        def delivered(error, record):
            self.errors += [error] if error else []
            self.longest_pause = max(self.longest_pause, record.latency() or 0)

        # With several requests in flight, librdkafka can repeat a record; see "Known client problems" in the manual.
        settings = {"enable.idempotence": True, "max.in.flight": 1, "on_delivery": delivered}
        producer = confluent_kafka.Producer(self.client | settings)
        while not self.is_done.wait(0.02):
            producer.produce("input", str(self.sent), partition=self.sent % 3)
            self.sent += 1
            producer.poll(0)
        self.errors += ["records were not delivered"] if producer.flush(120) else []

    def copy(self):
        """Replaces the copier after any error, and if a call outlasts its timeout.

        While coordinators move, a transactional call to librdkafka occasionally ignores its timeout and never returns.
        """
        while not self.is_copied.is_set():
            deadline = [time.monotonic() + CALL_TIMEOUT_S + 5]
            copier = threading.Thread(target=self.run_copier, args=[deadline], daemon=True)
            copier.start()
            while copier.is_alive() and time.monotonic() < deadline[0]:
                copier.join(1)
            if copier.is_alive():
                print("the copier is blocked and will be replaced")

    def run_copier(self, deadline):
        """Fences the previous copier, and continues from its committed offsets."""
        member = {"group.id": "copier", "group.instance.id": "copier", "auto.offset.reset": "earliest"}
        consumer = confluent_kafka.Consumer(self.client | member | {"enable.auto.commit": False})
        try:
            producer = confluent_kafka.Producer(self.client | {"transactional.id": "copier"})
            producer.init_transactions(CALL_TIMEOUT_S)
            consumer.subscribe(["input"])
            while not self.is_copied.is_set():
                deadline[0] = time.monotonic() + 2 * CALL_TIMEOUT_S + 5
                self.copy_batch(consumer, producer)
        except confluent_kafka.KafkaException as error:
            print(f"the copier has failed: {error}")
        consumer.close()

    @staticmethod
    def copy_batch(consumer, producer):
        records = [record for record in consumer.consume(500, 0.2) if not record.error()]
        if records:
            producer.begin_transaction()
            for record in records:
                producer.produce("output", record.value(), partition=record.partition())
            ends = {record.partition(): record.offset() + 1 for record in records}
            offsets = [confluent_kafka.TopicPartition("input", *it) for it in ends.items()]
            producer.send_offsets_to_transaction(offsets, consumer.consumer_group_metadata(), CALL_TIMEOUT_S)
            producer.commit_transaction(CALL_TIMEOUT_S)

    def create_topics(self):
        while not self.is_done.wait(3):
            name = f"created-{uuid.uuid4()}"
            try:
                self.admin.create_topics([NewTopic(name, 1)], request_timeout=10)[name].result()
                self.topics.add(name)
            except confluent_kafka.KafkaException:
                pass

    def read(self, topic):
        """Returns each partition's numbers, once the last number that was sent to it has arrived."""
        consumer = confluent_kafka.Consumer(self.client | {"group.id": "reader", "enable.auto.commit": False})
        consumer.assign(
            [confluent_kafka.TopicPartition(topic, it, confluent_kafka.OFFSET_BEGINNING) for it in range(3)]
        )
        numbers = [[], [], []]

        def is_complete():
            for record in consumer.consume(10_000, 0.5):
                if not record.error():
                    numbers[record.partition()].append(int(record.value()))
            return all(it and it[-1] >= self.sent - 3 for it in numbers)

        wait_until(lambda: f"{topic} has all {self.sent} records, not {sum(map(len, numbers))}", is_complete)
        consumer.close()
        return numbers

    def finish(self):
        self.is_done.set()
        self.threads[0].join()
        assert not self.errors, self.errors[:5]
        expected = [list(range(partition, self.sent, 3)) for partition in range(3)]
        for topic in "input", "output":
            assert self.read(topic) == expected, f"{topic} has lost, repeated or reordered records"
        self.is_copied.set()
        self.threads[1].join()
        assert self.topics <= set(self.admin.list_topics(timeout=60).topics)
