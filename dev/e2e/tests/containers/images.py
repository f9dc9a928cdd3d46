"""Starts the images with environments like those of Apache's, Confluent's and Bitnami's examples,
and in the ways in which Testcontainers starts them."""

import os
import shutil

from clients import (
    STORE_PASSWORD,
    assert_rejected,
    certificates,
    client_certificate,
    read,
    round_trip,
    sasl,
    tls,
)
from engine import SUBNET, Container, enter, new_folder, sh
from kdc import Kdc, jaas
from klamm_nodes import wait_until

DROP_IN = "klamm-kafka"
STARTED = "Transitioning from RECOVERY to RUNNING"


def variables(prefix="KAFKA_", **settings):
    return {prefix + name: str(value) for name, value in settings.items()}


def combined(host, prefix="KAFKA_", **settings):
    """The variables of a node that is the only broker and the only controller."""
    defaults = {
        "NODE_ID": 1,
        "PROCESS_ROLES": "broker,controller",
        "CONTROLLER_LISTENER_NAMES": "CONTROLLER",
        "CONTROLLER_QUORUM_VOTERS": f"1@{host}:29093",
        "OFFSETS_TOPIC_REPLICATION_FACTOR": 1,
        "OFFSETS_TOPIC_NUM_PARTITIONS": 1,
        "GROUP_INITIAL_REBALANCE_DELAY_MS": 0,
    }
    return variables(prefix, **(defaults | settings))


def healthy(*containers):
    for container in containers:
        container.wait_until_healthy()
    return containers[0]


def java_trust_store(folder):
    sh(f"""cd {folder}; keytool -importcert -noprompt -file ca.crt -storetype JKS \\
        -keystore truststore.jks -storepass {STORE_PASSWORD}""")


def without_variables():
    for image, data in [("klamm", "/var/lib/klamm"), (DROP_IN, "/var/lib/kafka/data")]:
        mounts = {data: new_folder()}
        (mounts[data] / ".gitkeep").touch()
        node = healthy(Container(image, "node", {}, ports={9092: 9092}, mounts=mounts))
        node.exec(
            "kafka-topics.sh",
            "--bootstrap-server",
            "localhost:9092",
            "--create",
            "--topic",
            "kept",
        )
        node.stop()
        node = healthy(
            Container(
                image, "node", {}, ports={9092: 9092}, mounts=mounts, is_read_only=True
            )
        )
        assert (
            node.exec("kafka-topics", "--bootstrap-server", "localhost:9092", "--list")
            == "kept\n"
        )
        node.stop()
        assert node.stderr() == "", node.stderr()


def any_user_in_the_root_group():
    """OpenShift runs an image in this way. A new volume gets the owner and the mode of the image's directory."""
    for image, data in [("klamm", "/var/lib/klamm"), (DROP_IN, "/var/lib/kafka/data")]:
        node = healthy(Container(image, "node", {}, ports={9092: 9092}, user=1000650000, mounts={data: image}))
        round_trip("localhost:9092")
        node.stop()
        assert node.stderr() == "", node.stderr()


def kerberos_between_two_containers():
    folder = new_folder()
    os.chdir(folder)
    kdc = Kdc(f"{SUBNET}.254")
    kdc.add("kafka/broker")
    kdc.add("anna")
    sh("chmod a+r *.keytab")

    def login(principal):
        return jaas(principal).replace(str(folder), "/keys")

    files = {"mounts": {"/keys": folder, "/etc/krb5.conf": folder / "krb5.conf"}}
    environment = variables(
        LISTENERS="SASL_PLAINTEXT://:9092",
        ADVERTISED_LISTENERS="SASL_PLAINTEXT://broker:9092",
        SASL_ENABLED_MECHANISMS="GSSAPI",
        SASL_KERBEROS_SERVICE_NAME="kafka",
        LISTENER_NAME_SASL__PLAINTEXT_GSSAPI_SASL_JAAS_CONFIG=login("kafka/broker"),
    )
    node = healthy(Container("klamm-kerberos", "broker", environment, is_read_only=True, **files))

    settings = ["security.protocol=SASL_PLAINTEXT", "sasl.mechanism=GSSAPI", f"sasl.jaas.config={login('anna')}"]
    create = ["klamm", "topic", "create", "a", "-b", "broker:9092", *(f"-X{setting}" for setting in settings)]
    client = Container("klamm-kafka-kerberos", "client", {}, command=create, **files)
    assert client.wait() == 0, client.log()
    node.stop()
    kdc.stop()


def usual_health_checks_and_a_second_broker():
    protocols = "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,PLAINTEXT_HOST:PLAINTEXT"
    environment = combined(
        "broker",
        LISTENER_SECURITY_PROTOCOL_MAP=protocols,
        LISTENERS="PLAINTEXT://broker:29092,CONTROLLER://broker:29093,PLAINTEXT_HOST://0.0.0.0:9092",
        ADVERTISED_LISTENERS="PLAINTEXT://broker:29092,PLAINTEXT_HOST://localhost:9092",
        LOG_DIRS="/tmp/kraft-combined-logs",
        JMX_PORT=9101,
    )
    node = healthy(Container(DROP_IN, "broker", environment, ports={9092: 9092}))
    for check in [
        "kafka-broker-api-versions --bootstrap-server localhost:9092",
        "/opt/kafka/bin/kafka-broker-api-versions.sh --bootstrap-server broker:29092 >/dev/null",
        "/opt/bitnami/kafka/bin/kafka-topics.sh --bootstrap-server localhost:9092 --list",
        "/bin/kafka-cluster cluster-id --bootstrap-server :9092 | grep -q 'Cluster ID: '",
        "nc -z localhost 9092 && nc -vz -w 1 broker 29093 && ! nc -z localhost 1",
        "timeout 5s nc localhost 9092 -vz && { timeout 0.1 sleep 9; [ $? = 124 ]; }",
        "timeout --foreground -sKILL 5 nc -zw0 -q 1 localhost 9092",
        "timeout 5 bash -c 'echo >/dev/tcp/localhost/9092'",
        "cat /proc/net/tcp* | awk '{print $2}' | grep -i :2384",
        "cub kafka-ready -b broker:29092 1 20 && ! ub kafka-ready 2 0 -b broker:29092",
    ]:
        node.exec("/bin/sh", "-c", check)
    assert node.exec("klamm", "probe", "--synced") == "in sync\n"
    node.exec("sh", "-c", "sleep 0.1 &")
    wait_until("the orphan is gone", lambda: "sleep" not in node.exec("ps"))

    second = environment | variables(
        NODE_ID=2,
        PROCESS_ROLES="broker",
        LISTENERS="",
        ADVERTISED_LISTENERS="PLAINTEXT://second:29092,PLAINTEXT_HOST://localhost:9094",
    )
    Container(DROP_IN, "second", second, ports={9094: 9094})
    script = "cub kafka-ready -b broker:29092 2 100 && kafka-topics --bootstrap-server broker:29092 --create --topic a"
    job = Container(DROP_IN, "job", {}, command=["bash", "-c", script])
    assert job.wait() == 0, job.log()
    round_trip("localhost:9092", replicas=2)


def dedicated_controllers_without_a_cluster_id():
    quorum = variables(
        CONTROLLER_LISTENER_NAMES="CONTROLLER",
        CONTROLLER_QUORUM_VOTERS="1@controller-1:9093,2@controller-2:9093,3@controller-3:9093",
        INTER_BROKER_LISTENER_NAME="PLAINTEXT",
        OFFSETS_TOPIC_REPLICATION_FACTOR=1,
        OFFSETS_TOPIC_NUM_PARTITIONS=1,
        GROUP_INITIAL_REBALANCE_DELAY_MS=0,
    )
    broker = quorum | variables(
        NODE_ID=4,
        PROCESS_ROLES="broker",
        ADVERTISED_LISTENERS="PLAINTEXT://kafka:19092",
    )
    nodes = [Container(DROP_IN, "kafka", broker)]
    assert wait_until(
        "the probe responds", lambda: nodes[0].try_exec("klamm", "probe").stdout
    ).startswith("starting: ")
    assert nodes[0].try_exec("klamm", "probe").returncode == 1
    for node, image in [(1, DROP_IN), (2, DROP_IN), (3, "klamm")]:
        controller = quorum | variables(
            NODE_ID=node, PROCESS_ROLES="controller", LISTENERS="CONTROLLER://:9093"
        )
        if image == "klamm":
            controller["CLUSTER_ID"] = "5L6g3nShT-eMCtK--X86sw"
        nodes.append(Container(image, f"controller-{node}", controller))
    healthy(*nodes)
    round_trip("kafka:19092")


def key_stores_in_the_secrets_directory():
    folder = certificates("broker")
    java_trust_store(folder)
    environment = combined(
        "broker",
        LISTENER_SECURITY_PROTOCOL_MAP="SSL:SSL,CONTROLLER:PLAINTEXT,SSL-INTERNAL:SSL",
        LISTENERS="SSL://:9093,CONTROLLER://:29093,SSL-INTERNAL://:19093",
        ADVERTISED_LISTENERS="SSL://localhost:9093,SSL-INTERNAL://broker:19093",
        INTER_BROKER_LISTENER_NAME="SSL-INTERNAL",
        SSL_KEYSTORE_FILENAME="keystore.p12",
        SSL_KEYSTORE_CREDENTIALS="password",
        SSL_KEY_CREDENTIALS="password",
        SSL_TRUSTSTORE_FILENAME="truststore.jks",
        SSL_TRUSTSTORE_CREDENTIALS="password",
        SSL_CLIENT_AUTH="required",
        SSL_ENDPOINT_IDENTIFICATION_ALGORITHM=" ",
    )
    for image in ["klamm", DROP_IN]:
        node = healthy(
            Container(
                image,
                "broker",
                environment,
                mounts={"/etc/kafka/secrets": folder},
                ports={9093: 9093},
            )
        )
        round_trip("localhost:9093", tls(folder) | client_certificate(folder))
        assert_rejected("localhost:9093", tls(folder))
        node.stop()
    node = Container(DROP_IN, "broker", environment)
    assert node.wait() == 1
    assert (
        node.log().count("\n") == 1
        and "KAFKA_SSL_KEYSTORE_FILENAME: cannot read" in node.log()
    )


def mounted_configuration_and_jaas_file():
    folder = new_folder()
    (folder / "server.properties").write_text(
        "advertised.listeners=SASL_PLAINTEXT://broker:9092\nprocess.roles=broker\n"
        "sasl.enabled.mechanisms=PLAIN\nsasl.mechanism.inter.broker.protocol=PLAIN\n"
        "security.inter.broker.protocol=SASL_PLAINTEXT\n"
        "listener.security.protocol.map=SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT\n"
    )
    (folder / "jaas.conf").write_text(
        "KafkaServer { org.apache.kafka.common.security.plain.PlainLoginModule required\n"
        'username="node" password="n" user_node="n" user_ann="a"; };\n'
    )
    environment = combined(
        "broker",
        LISTENERS="SASL_PLAINTEXT://:9092,CONTROLLER://:29093",
        OPTS="-Djava.security.auth.login.config=/mnt/shared/config/jaas.conf",
    )
    file = folder / "server.properties"
    for mounts, extra in [
        ({"/mnt/shared/config": folder}, {}),
        (
            {
                "/etc/kafka/docker/server.properties": file,
                "/mnt/shared/config/jaas.conf": folder / "jaas.conf",
            },
            {},
        ),
        (
            {"/conf": folder},
            variables(
                MOUNTED_CONF_DIR="/conf",
                OPTS="-Djava.security.auth.login.config=/opt/bitnami/kafka/config/jaas.conf",
            ),
        ),
    ]:
        node = healthy(Container(DROP_IN, "broker", environment | extra, mounts=mounts))
        round_trip(
            "broker:9092",
            {"security.protocol": "SASL_PLAINTEXT"} | sasl("PLAIN", "ann", "a"),
        )
        node.stop()


def a_mounted_file_is_never_overlooked():
    folder = new_folder()
    (folder / "server.properties").write_text("listeners=SASL_PLAINTEXT://:9092\n")
    mounts = {"/bitnami/kafka/config": folder}
    command = ["sh", "-c", "echo num.partitions=3 >>$KAFKA_CONF_FILE; exec /run.sh"]
    node = Container(DROP_IN, "kafka", {}, mounts=mounts, command=command)
    assert node.wait() == 1 and "put them all into one" in node.log()
    folder.chmod(0)
    node = Container(DROP_IN, "kafka", {}, mounts=mounts)
    assert node.wait() == 1 and "cannot read /bitnami/kafka/config" in node.log()


def bitnami_cluster():
    def start(node, volume):
        environment = variables(
            "KAFKA_CFG_",
            PROCESS_ROLES="controller,broker",
            CONTROLLER_QUORUM_VOTERS="0@kafka-0:9093,1@kafka-1:9093,2@kafka-2:9093",
            LISTENERS="PLAINTEXT://:9092,CONTROLLER://:9093",
            ADVERTISED_LISTENERS="PLAINTEXT://:9092",
            LISTENER_SECURITY_PROTOCOL_MAP="PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
            CONTROLLER_LISTENER_NAMES="CONTROLLER",
            OFFSETS_TOPIC_NUM_PARTITIONS=1,
            GROUP_INITIAL_REBALANCE_DELAY_MS=0,
        ) | variables(
            KRAFT_CLUSTER_ID="abcdefghijklmnopqrstuv",
            NODE_ID_COMMAND="echo ${HOSTNAME##*-}",
        )
        mounts = {"/bitnami": volume, "/docker-entrypoint-initdb.d": scripts}
        command = [
            "/opt/bitnami/scripts/kafka/entrypoint.sh",
            "/opt/bitnami/scripts/kafka/run.sh",
        ]
        return Container(
            DROP_IN,
            f"kafka-{node}",
            environment,
            mounts=mounts,
            user=1001,
            command=command,
        )

    scripts = new_folder()
    (scripts / "count.sh").write_text("echo ran >>/bitnami/kafka/runs\n")
    volumes = [new_folder() for _ in range(3)]
    nodes = [start(node, volume) for node, volume in enumerate(volumes)]
    healthy(*nodes)
    topic = round_trip("kafka-1:9092", replicas=3)
    nodes[2].stop()
    healthy(start(2, volumes[2]))
    assert (volumes[2] / "kafka/data" / f"{topic}-0").is_dir()
    assert (volumes[2] / "kafka/runs").read_text() == "ran\n"


def bitnami_users_and_key_stores():
    folder = certificates("kafka")
    java_trust_store(folder)
    for name, source in [
        ("keystore.jks", "keystore.p12"),
        ("truststore.jks", "truststore.jks"),
        ("keystore.key", "tls.key"),
        ("keystore.pem", "tls.crt"),
        ("truststore.pem", "ca.crt"),
    ]:
        shutil.copy(folder / source, folder / f"kafka.{name}")
    for store_type, mechanism in [("JKS", "PLAIN"), ("PEM", "SCRAM-SHA-512")]:
        environment = combined(
            "kafka",
            "KAFKA_CFG_",
            LISTENERS="SASL_SSL://:9092,CONTROLLER://:29093",
            ADVERTISED_LISTENERS="SASL_SSL://:9092",
            LISTENER_SECURITY_PROTOCOL_MAP="CONTROLLER:SASL_PLAINTEXT,SASL_SSL:SASL_SSL",
            INTER_BROKER_LISTENER_NAME="SASL_SSL",
            SASL_MECHANISM_CONTROLLER_PROTOCOL="PLAIN",
            SASL_MECHANISM_INTER_BROKER_PROTOCOL=mechanism,
        ) | variables(
            CONTROLLER_PASSWORD="c",
            INTER_BROKER_USER="broker",
            INTER_BROKER_PASSWORD='b"\\',
            CLIENT_USERS="ann,bob",
            CLIENT_PASSWORDS="a,b",
            TLS_TYPE=store_type,
            CERTIFICATE_PASSWORD=STORE_PASSWORD if store_type == "JKS" else "",
        )
        node = healthy(
            Container(
                DROP_IN,
                "kafka",
                environment,
                mounts={"/bitnami/kafka/config/certs": folder},
            )
        )
        round_trip("kafka:9092", tls(folder, "SASL_SSL") | sasl(mechanism, "bob", "b"))
        assert_rejected(
            "kafka:9092", tls(folder, "SASL_SSL") | sasl(mechanism, "user", "bitnami")
        )
        node.stop()


def started_by_a_script(path, mode, run, script, environment, phrase=STARTED):
    """Starts a container as Testcontainers does: it waits for a script that has the published port."""
    wait = f"while [ ! -f {path} ]; do sleep 0.1; done; {run} {path}"
    node = Container(
        DROP_IN,
        "f00d",
        environment,
        entrypoint=["sh"],
        command=["-c", wait],
        ports={32001: 9093},
    )
    advertise = "export KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://localhost:32001,BROKER://$(hostname -i):9092,"
    node.copy_in(path, f"#!/bin/bash\n{advertise}\n{script}\n", mode)
    wait_until(
        "the node has started", lambda: phrase in node.stdout() or not node.is_running()
    )
    return healthy(node)


def testcontainers():
    environment = combined(
        "localhost",
        BROKER_ID=1,
        LISTENERS="PLAINTEXT://0.0.0.0:9093,BROKER://0.0.0.0:9092,CONTROLLER://0.0.0.0:29093",
        LISTENER_SECURITY_PROTOCOL_MAP="BROKER:PLAINTEXT,PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
        INTER_BROKER_LISTENER_NAME="BROKER",
        LOG_FLUSH_INTERVAL_MESSAGES=2**63 - 1,
    )
    steps = "/etc/confluent/docker"
    format_line = (
        "kafka-storage format --ignore-formatted -c /etc/kafka/kafka.properties -t"
    )
    edit_steps = f"""source {steps}/bash-config
        sed -i '/KAFKA_ZOOKEEPER_CONNECT/d' {steps}/configure
        echo '{format_line} "$(kafka-storage random-uuid)"' >>{steps}/configure
        echo '' >{steps}/ensure
        {steps}/configure
        {steps}/launch"""
    for path, mode, run, script, phrase in [
        ("/tmp/start.sh", 0o777, "", "/etc/kafka/docker/run", STARTED),
        ("/start.sh", 0o755, "", f"echo '' >{steps}/ensure; exec {steps}/run", STARTED),
        ("/usr/sbin/start.sh", 0o644, "sh", edit_steps, "Kafka Server started"),
    ]:
        node = started_by_a_script(path, mode, run, script, environment, phrase)
        round_trip("localhost:32001")
        node.exec("sh", "-c", "echo >/opt/kafka/start.sh")
        assert node.stderr() == "", node.stderr()
        node.remove()

    # Node's module creates a SCRAM user by formatting, and passes a variable with hyphens through sh.
    environment |= {
        "KAFKA_LISTENER_SECURITY_PROTOCOL_MAP": "BROKER:PLAINTEXT,PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
        "KAFKA_SASL_ENABLED_MECHANISMS": "SCRAM-SHA-512",
        "KAFKA_LISTENER_NAME_PLAINTEXT_SCRAM-SHA-512_SASL_JAAS_CONFIG": "org.apache.kafka.common.security.scram.ScramLoginModule required;",
    }
    user = '--add-scram "SCRAM-SHA-512=[name=ann,password=a]"'
    script = f"echo '{format_line} 4L6g3nShT-eMCtK--X86sw {user}' >>{steps}/configure; {steps}/run"
    for voter in ["localhost", "f00d"]:
        environment["KAFKA_CONTROLLER_QUORUM_VOTERS"] = f"1@{voter}:29093"
        node = started_by_a_script("/tmp/start.sh", 0o777, "", script, environment)
        ann = {"security.protocol": "SASL_PLAINTEXT"} | sasl(
            "SCRAM-SHA-512", "ann", "a"
        )
        round_trip("localhost:32001", ann)
        assert "serves cluster 4L6g3nShT-eMCtK--X86sw" in node.stdout()
        node.remove()


def own_start_command():
    folder = new_folder()
    (folder / "server.properties").write_text(
        "log.dirs=/data/logs\nadvertised.listeners=PLAINTEXT://own:9092\n"
    )
    script = """/opt/kafka/bin/kafka-storage.sh format --standalone -t MkU3OEVBNTcwNTJENDM2Qk -c /data/server.properties
        kafka-storage format -t "$(kafka-storage random-uuid)" -c /data/server.properties 2>&1 | grep 'already formatted'
        exec /opt/kafka/bin/kafka-server-start.sh /data/server.properties --override num.partitions=7"""
    node = healthy(
        Container(
            DROP_IN, "own", {}, command=["sh", "-ec", script], mounts={"/data": folder}
        )
    )
    assert "serves cluster MkU3OEVBNTcwNTJENDM2Qk" in node.stdout()
    node.exec(
        "kafka-console-producer.sh",
        "--bootstrap-server",
        "own:9092",
        "--topic",
        "seven",
        stdin="hello\n",
    )
    assert (folder / "logs/seven-6").is_dir()
    assert read("own:9092", None, "seven", 1) == [b"hello"]


def single_broker_for_zookeeper():
    environment = variables(
        ZOOKEEPER_CONNECT="zookeeper:2181", CREATE_TOPICS="a:3:1,b:1:1:compact"
    ) | {"HOSTNAME_COMMAND": "echo kafka"}
    mounts = {"/kafka": new_folder()}
    node = healthy(
        Container(
            DROP_IN, "kafka", environment, mounts=mounts, command=["start-kafka.sh"]
        )
    )
    assert "replaces   wurstmeister/kafka" in node.stdout()
    assert node.stderr().count("\n") == 1, node.stderr()
    assert (mounts["/kafka"] / "kafka-logs-1/a-2").is_dir()

    describe = ["kafka-topics.sh", "--describe", "--topic", "b", "--zookeeper"]
    assert "cleanup.policy=compact" in node.exec(*describe, "zookeeper")
    assert "--bootstrap-server" in node.try_exec(*describe, "zookeeper/other").stderr
    node.exec("/docker-entrypoint.sh", "create-topic", "-p", "2", "c")
    assert node.exec("list-topics").endswith("a\nb\nc\n")


def edited_stock_files():
    file = "/etc/kafka/kafka.properties"
    steps = "/etc/confluent/docker"
    registry = variables(KLAMM_REGISTRY_LISTENER="127.0.0.1:8081")
    for script, environment in [
        (f"sed -i s/localhost:9092/own:9092/ config/server.properties; {steps}/run", {}),
        (
            f"{steps}/configure; sed -i s/wrong/own/ {file}; {steps}/launch",
            variables(ADVERTISED_LISTENERS="PLAINTEXT://wrong:9092"),
        ),
    ]:
        command = ["sh", "-ec", script]
        node = healthy(Container(DROP_IN, "own", environment | registry, command=command))
        brokers = node.exec("kafka-broker-api-versions", "--bootstrap-server", ":9092")
        assert brokers.startswith("own:9092"), brokers
        node.exec("cub", "sr-ready", "127.0.0.1", "8081", "60")
        assert node.try_exec("cub", "sr-ready", "127.0.0.1", "1", "0").returncode == 1
        node.remove()


enter(
    without_variables,
    any_user_in_the_root_group,
    kerberos_between_two_containers,
    usual_health_checks_and_a_second_broker,
    dedicated_controllers_without_a_cluster_id,
    key_stores_in_the_secrets_directory,
    mounted_configuration_and_jaas_file,
    a_mounted_file_is_never_overlooked,
    bitnami_cluster,
    bitnami_users_and_key_stores,
    testcontainers,
    own_start_command,
    single_broker_for_zookeeper,
    edited_stock_files,
    has_kerberos=True,
)
