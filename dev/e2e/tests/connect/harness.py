"""Starts the real components of the connector tests on loopback: a broker, PostgreSQL, and workers of both kinds.

The scripts run in an empty directory. KLAMM is the binary, and JAVA_LIBS and JAVA_PLUGINS are the directories with
the jars of Kafka and of Debezium. NEWEST_POSTGRES is the server program of PostgreSQL's newest release.
"""

import atexit
import glob
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
import uuid

import confluent_kafka
from klamm_nodes import Klamm, Node, Process, free_address, free_port, wait_until, write_properties

KLAMM = os.environ["KLAMM"]
IS_LONG = "KLAMM_LONG" in os.environ
DEBEZIUM = "io.debezium.connector.postgresql.PostgresConnector"
JSON = "org.apache.kafka.connect.json.JsonConverter"
STRING = "org.apache.kafka.connect.storage.StringConverter"
AVRO = "io.confluent.connect.avro.AvroConverter"
PASSWORD = "pass word's SECRET"

opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))


def java_command(heap):
    """Returns the command of a small JVM with Kafka's jars. It starts faster if their class archive exists."""
    libs = pathlib.Path(os.environ["JAVA_LIBS"])
    archive = [f"-XX:SharedArchiveFile={path}" for path in libs.parent.glob("classes.jsa")]
    options = [f"-Xmx{heap}", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xlog:cds*=off", *archive]
    return ["java", *options, "-cp", f"{libs}/*"]


def klamm(*arguments, check=True, stdin=None):
    result = subprocess.run([KLAMM, *arguments], input=stdin, capture_output=True, text=True, timeout=200, check=False)
    assert not check or result.returncode == 0, result
    return result


class Broker(Node):
    """A running Klamm node with a schema registry, whose groups form quickly."""

    def __init__(self, settings=None, name="broker", address=None):
        super().__init__(name, Klamm(KLAMM))
        if address:
            self.address, self.port = address, int(address.rpartition(":")[2])
        registry_address = free_address()
        self.registry = f"http://{registry_address}"
        defaults = {
            "klamm.registry.listener": registry_address,
            "group.initial.rebalance.delay.ms": 0,
            "group.min.session.timeout.ms": 1000,
            "offsets.topic.num.partitions": 2,
            "transaction.state.log.num.partitions": 2,
        }
        self.configure(defaults | (settings or {})).start().ready()

    def produce(self, topic, records):
        """Each record is a dictionary of arguments for librdkafka's `produce`."""
        producer = confluent_kafka.Producer({"bootstrap.servers": self.address})
        for record in records:
            producer.produce(topic, **record)
        assert producer.flush(60) == 0

    def reader(self, *topics):
        return Reader(self.address, topics)


class Reader:
    """Reads the committed records of topics with one partition, which need not exist yet."""

    def __init__(self, address, topics):
        settings = {"bootstrap.servers": address, "group.id": str(uuid.uuid4()), "enable.auto.commit": False}
        quick = {"topic.metadata.refresh.interval.ms": 300, "fetch.wait.max.ms": 100, "log_level": 0}
        self.consumer = confluent_kafka.Consumer(settings | quick)
        self.missing = set(topics)
        self.records = []

    def poll_once(self):
        for topic in self.missing and self.missing & set(self.consumer.list_topics(timeout=30).topics):
            self.consumer.incremental_assign(
                [confluent_kafka.TopicPartition(topic, 0, confluent_kafka.OFFSET_BEGINNING)]
            )
            self.missing.remove(topic)
        self.records += [record for record in self.consumer.consume(10_000, 0.1) if not record.error()]
        return self.records

    def poll(self):
        """Reads until no record has arrived for a moment."""
        while len(self.records) < len(self.poll_once()):
            pass
        return self.records

    def read(self, count):
        wait_until(lambda: f"{count} records arrive, not {len(self.records)}", lambda: len(self.poll_once()) >= count)
        return self.records


def parse(data):
    return None if data is None else json.loads(data)


class Worker(Process):
    def call(self, method, path, body=None, headers=None):
        """Returns the status and the parsed body."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        headers = {"Content-Type": "application/json"} | (headers or {})
        try:
            response = opener.open(urllib.request.Request(self.url + path, data, headers, method=method), timeout=100)
        except urllib.error.HTTPError as error:
            response = error
        text = response.read().decode()
        return response.status, json.loads(text) if text[:1] in ("{", "[") else text

    def create(self, name, config):
        status, body = self.call("PUT", f"/connectors/{name}/config", config)
        assert status in (200, 201), body

    def task(self, name):
        """Returns the status of the first task, or an empty dictionary."""
        status, body = self.call("GET", f"/connectors/{name}/status")
        return body["tasks"][0] if status == 200 and body["tasks"] else {}

    def wait_for(self, name, state):
        wait_until(lambda: f"{name} is {state}: {self.task(name)}", lambda: self.task(name).get("state") == state)
        return self.task(name)

    def wait_for_trace(self, name, text):
        wait_until(
            lambda: f"{name} reports {text!r}: {self.task(name)}", lambda: text in self.task(name).get("trace", "")
        )

    def stop_connector(self, name):
        assert self.call("PUT", f"/connectors/{name}/stop")[0] == 204

        def has_stopped():
            # A new connector has no status until a worker has been assigned to it.
            status, body = self.call("GET", f"/connectors/{name}/status")
            return status == 200 and body["connector"]["state"] == "STOPPED" and not body["tasks"]

        wait_until(f"{name} has stopped", has_stopped)

    def errors(self, config):
        """Returns the validation errors of a configuration, by key."""
        status, body = self.call("PUT", f"/connector-plugins/{config['connector.class']}/config/validate", config)
        assert status == 200, body
        return {it["value"]["name"]: " ".join(it["value"]["errors"]) for it in body["configs"] if it["value"]["errors"]}


class KlammWorker(Worker):
    def __init__(self, broker, name="worker", settings=None, files=(), wrapper=()):
        port = free_port()
        self.url = f"http://127.0.0.1:{port}"
        file = write_properties(f"{name}.properties", {"listeners": self.url} | (settings or {}))
        super().__init__(name, [*wrapper, KLAMM, "connect", "-b", broker.address, file, *files], port)
        self.start().ready()


class JavaWorker(Worker):
    def __init__(self, broker, jvm_options=("-Xmx400m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"), more=None):
        port = free_port()
        self.url = f"http://127.0.0.1:{port}"
        settings = {
            "bootstrap.servers": broker.address,
            "listeners": self.url,
            "group.id": "java",
            "key.converter": JSON,
            "value.converter": JSON,
            "plugin.discovery": "service_load",
            "plugin.path": os.environ["JAVA_PLUGINS"],
            "exactly.once.source.support": "enabled",
            "offset.storage.partitions": 1,
            "status.storage.partitions": 1,
        }
        for topic in "config", "offset", "status":
            settings |= {f"{topic}.storage.topic": f"java-{topic}", f"{topic}.storage.replication.factor": 1}
        file = write_properties("java.properties", settings | (more or {}))
        java = ["java", *jvm_options, "-Duser.timezone=UTC", "-cp", os.environ["JAVA_LIBS"] + "/*"]
        super().__init__("java", [*java, "org.apache.kafka.connect.cli.ConnectDistributed", file], port)
        self.start()

    def ready(self):
        super().ready()
        wait_until("the Java worker is healthy", lambda: self.call("GET", "/health")[0] == 200)
        return self


class Postgres:
    """A server with `wal_level=logical`. It runs as the user postgres if the test runs as root."""

    def __init__(self, settings=None, newest=False):
        self.port = free_port()
        self.is_newest = newest
        if newest:
            program = os.environ["NEWEST_POSTGRES"]
        else:
            program = max(glob.glob("/usr/lib/postgresql/*/bin/initdb"), default=None) or shutil.which("initdb")
        self.bin = os.path.dirname(os.path.realpath(program))
        self.folder = pathlib.Path(tempfile.mkdtemp())
        self.user = "postgres" if os.geteuid() == 0 else None
        self.process = None
        atexit.register(self.remove)
        if self.user:
            shutil.chown(self.folder, self.user)
        self.create_data()

        defaults = {
            "port": self.port,
            "listen_addresses": "127.0.0.1",
            "unix_socket_directories": "",
            "wal_level": "logical",
        }
        self.settings = (
            defaults | {"fsync": "off", "max_replication_slots": 40, "max_wal_senders": 40} | (settings or {})
        )
        self.start()

    def create_data(self):
        (self.folder / "password").write_text(PASSWORD)
        account = ["-U", "postgres", "-A", "scram-sha-256", "--pwfile=password"]
        self.run("initdb", "-D", "data", *account, "-E", "UTF8", "--locale=C.UTF-8", "--no-sync")

    def run(self, program, *arguments, env=None):
        command = [f"{self.bin}/{program}", *arguments]
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True, cwd=self.folder, user=self.user, env=env)

    def start(self):
        options = [f"--{key}={value}" for key, value in self.settings.items()]
        with open("postgres.log", "a") as log:
            self.process = subprocess.Popen(
                [f"{self.bin}/postgres", "-D", "data", *options],
                stdout=log,
                stderr=log,
                cwd=self.folder,
                user=self.user,
            )
        wait_until("PostgreSQL accepts connections", lambda: self.psql("select 1").returncode == 0)

    def crash(self):
        """Ends the server without a checkpoint, so that it recovers from its log when it starts."""
        self.process.send_signal(signal.SIGQUIT)
        self.process.wait()

    def stop(self):
        self.process.send_signal(signal.SIGINT)
        self.process.wait(60)

    def remove(self):
        if self.process:
            self.crash()
        shutil.rmtree(self.folder, ignore_errors=True)

    def environment(self, database="postgres"):
        variables = {"PGHOST": "127.0.0.1", "PGPORT": str(self.port), "PGUSER": "postgres", "PGPASSWORD": PASSWORD}
        return os.environ | variables | {"PGDATABASE": database, "PGCLIENTENCODING": "UTF8", "PGTZ": "UTC"}

    def psql(self, script, database="postgres"):
        command = [f"{self.bin}/psql", "-XAtq", "-v", "ON_ERROR_STOP=1"]
        return subprocess.run(
            command, input=script, capture_output=True, text=True, env=self.environment(database), check=False
        )

    def sql(self, script, database="postgres"):
        result = self.psql(script, database)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def session(self, script, database="postgres"):
        """Runs the script in a transaction, which stays open until the returned session is closed."""
        session = Session(self, database)
        session.sql(f"begin; {script}")
        return session

    def standby(self):
        return Standby(self)

    def source(self, prefix, more=None):
        """Returns a configuration that Debezium and postgres-source both accept."""
        return {
            "connector.class": DEBEZIUM,
            "database.hostname": "127.0.0.1",
            "database.port": str(self.port),
            "database.user": "postgres",
            "database.password": PASSWORD,
            "database.dbname": "postgres",
            "plugin.name": "pgoutput",
            "topic.prefix": prefix,
            "slot.name": prefix,
            "publication.name": prefix,
            "publication.autocreate.mode": "filtered",
        } | (more or {})

    def sink(self, topics, more=None, database="copy"):
        return {
            "connector.class": "postgres-sink",
            "connection.url": f"jdbc:postgresql://127.0.0.1:{self.port}/{database}",
            "connection.user": "postgres",
            "connection.password": PASSWORD,
            "topics": topics,
            "insert.mode": "upsert",
            "pk.mode": "record_key",
            "delete.enabled": "true",
            "auto.create": "true",
            "auto.evolve": "true",
        } | (more or {})


class Standby(Postgres):
    """A streaming standby on the physical slot `standby`. The newest release also synchronizes failover slots."""

    def __init__(self, primary):
        self.primary = primary
        settings = {key: value for key, value in primary.settings.items() if key != "port"}
        settings |= {"hot_standby_feedback": "on", "wal_retrieve_retry_interval": "100ms"}
        if primary.is_newest:
            settings["sync_replication_slots"] = "on"
        super().__init__(settings, primary.is_newest)
        self.conninfo = self.sql("show primary_conninfo")

    def create_data(self):
        options = ["--write-recovery-conf", "--create-slot", "--slot=standby", "--checkpoint=fast", "--no-sync"]
        self.run("pg_basebackup", "-D", "data", "-d", "dbname=postgres", *options, env=self.primary.environment())

    def catch_up(self):
        """Waits until the primary's committed transactions have been replayed. This ends `hold_back`."""
        self.sql(f"alter system set primary_conninfo = $${self.conninfo}$$; select pg_reload_conf()")
        end = self.primary.sql("select pg_current_wal_lsn()")
        wait_until("the standby has caught up", lambda: self.sql(f"select pg_last_wal_replay_lsn() >= '{end}'") == "t")

    def has_slot(self, name):
        """Returns whether the failover slot would survive a promotion."""
        is_ready = "synced and not temporary and invalidation_reason is null"
        return self.sql(f"select {is_ready} from pg_replication_slots where slot_name = '{name}'") == "t"

    def wait_for_slot(self, name):
        """The slot's source must be running, because a slot may have to advance before it can be synchronized."""

        def is_synchronized():
            # A slot advances only at a record of running transactions, and a reload wakes the synchronization.
            self.primary.sql("select pg_log_standby_snapshot()")
            self.sql("select pg_reload_conf()")
            return self.has_slot(name)

        wait_until(f"the standby has the slot {name}", is_synchronized)

    def hold_back(self):
        """Disconnects from the primary, so that a promotion loses all later transactions."""
        self.sql("alter system set primary_conninfo = ''; select pg_reload_conf()")
        wait_until("the standby has disconnected", lambda: not self.sql("select pid from pg_stat_wal_receiver"))

    def promote(self, script=""):
        """Crashes the primary and takes over its address. The script runs before any connector can reconnect."""
        self.primary.crash()
        assert self.sql("select pg_promote(wait_seconds => 180)") == "t"
        self.sql(script)

        self.stop()
        self.port = self.settings["port"] = self.primary.port
        self.start()
        return self


class Session:
    """A psql process that stays connected between scripts. An error ends it."""

    def __init__(self, server, database="postgres"):
        command = [f"{server.bin}/psql", "-XAtq", "-v", "ON_ERROR_STOP=1"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self.process = subprocess.Popen(command, **pipes, text=True, env=server.environment(database))
        atexit.register(self.process.kill)

    def sql(self, script):
        marker = f"{uuid.uuid4()}\n"
        self.process.stdin.write(f"{script}\n;\n\\echo {marker}")
        self.process.stdin.flush()

        lines = []
        while (line := self.process.stdout.readline()) != marker:
            assert line, f"psql has ended: {''.join(lines)}"
            lines.append(line)
        return "".join(lines).strip()

    def close(self):
        """Commits the open transaction."""
        output, _ = self.process.communicate("commit;", timeout=180)
        assert self.process.returncode == 0, output


def manual_commands(page, heading):
    """Returns the words of each command in a section of the manual."""
    text = (pathlib.Path(__file__).parents[4] / "docs" / page).read_text()
    section = text.split(f"# {heading}\n")[1].split("\n#")[0]
    blocks = [block.split("```")[0] for block in section.split("```console")[1:]]
    return [line.split() for block in blocks for line in block.splitlines() if line.strip()]
