"""librdkafka clients and certificates for the tests of the container images."""

import contextlib
import itertools
import threading
import time

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic
from engine import DEADLINE_SECONDS, new_folder, sh
from klamm_nodes import wait_until

STORE_PASSWORD = "store-password"
_topics = (f"topic-{number}" for number in itertools.count())


def _settings(servers, settings):
    return {"bootstrap.servers": servers, "log_level": 0} | (settings or {})


def create_topic(servers, settings=None, partitions=1, replicas=-1):
    topic = next(_topics)
    admin = AdminClient(_settings(servers, settings))
    admin.create_topics([NewTopic(topic, partitions, replicas)])[topic].result(
        DEADLINE_SECONDS
    )
    return topic


def read(servers, settings, topic, count):
    """Reads `count` records in a consumer group, and returns their values."""
    group = {"group.id": topic, "auto.offset.reset": "earliest"}
    consumer = Consumer(_settings(servers, settings) | group)
    consumer.subscribe([topic])
    values = []

    def has_all():
        values.extend(
            record.value()
            for record in consumer.consume(count, 0.1)
            if not record.error()
        )
        return len(values) >= count

    wait_until(f"{count} records are read", has_all)
    consumer.close()
    return values


def round_trip(servers, settings=None, replicas=-1):
    """Writes and reads one record, and returns its topic."""
    topic = create_topic(servers, settings, replicas=replicas)
    producer = Producer(_settings(servers, settings) | {"enable.idempotence": True})
    producer.produce(topic, b"hello")
    assert producer.flush(DEADLINE_SECONDS) == 0
    assert read(servers, settings, topic, 1) == [b"hello"]
    return topic


def assert_rejected(servers, settings):
    """Checks that a client connects, and is then denied for its certificate or its password."""
    errors = []
    producer = Producer(_settings(servers, settings) | {"error_cb": errors.append})

    def is_denied():
        with contextlib.suppress(KafkaException):
            producer.list_topics(timeout=0.2)
            raise AssertionError(f"the broker accepts {settings}")
        producer.poll(0)
        codes = [KafkaError._AUTHENTICATION, KafkaError._SSL]
        return any(error.code() in codes or "alert" in error.str() for error in errors)

    wait_until("the client is rejected", is_denied)


@contextlib.contextmanager
def no_failed_write(servers, settings=None):
    """Writes to six partitions with three replicas, and then checks that every record is there once."""
    topic = create_topic(servers, settings, partitions=6, replicas=3)
    durable = {"enable.idempotence": True, "delivery.timeout.ms": 20000}
    producer = Producer(_settings(servers, settings) | durable)
    results = []
    is_done = threading.Event()

    def write():
        for number in itertools.takewhile(
            lambda _: not is_done.is_set(), itertools.count()
        ):
            producer.produce(
                topic,
                str(number),
                partition=number % 6,
                on_delivery=lambda error, record: results.append(
                    (error, record.latency())
                ),
            )
            producer.poll(0)
            time.sleep(0.01)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        wait_until("the first writes succeed", lambda: len(results) >= 6)
        yield
    finally:
        is_done.set()
        writer.join()
    assert producer.flush(DEADLINE_SECONDS) == 0
    failed = [result for result in results if result[0]]
    assert not failed, f"{len(failed)} writes failed, first {failed[0]}"
    values = read(servers, settings, topic, len(results))
    assert sorted(map(int, values)) == list(range(len(results)))
    slowest = max(latency for _, latency in results)
    print(f"{len(results)} writes, none failed; the slowest took {slowest:.2f} s")


def certificates(*names):
    """Returns a folder with ca.crt, and with one key for all `names` in several formats."""
    folder = new_folder()
    alternatives = ",".join(f"DNS:{name}" for name in ["localhost", *names])
    sh(f"""cd {folder}
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ca -keyout ca.key -out ca.crt
        openssl genrsa -traditional -out tls.key 2048
        openssl req -x509 -CA ca.crt -CAkey ca.key -key tls.key -subj /CN=node -out tls.crt \\
          -addext basicConstraints=CA:FALSE -addext 'subjectAltName={alternatives}'
        openssl pkcs12 -export -inkey tls.key -in tls.crt -passout pass:{STORE_PASSWORD} -out keystore.p12
        echo {STORE_PASSWORD} >password
        chmod a+r *""")
    return folder


def tls(folder, protocol="SSL"):
    return {"security.protocol": protocol, "ssl.ca.location": str(folder / "ca.crt")}


def client_certificate(folder):
    return {
        "ssl.certificate.location": str(folder / "tls.crt"),
        "ssl.key.location": str(folder / "tls.key"),
    }


def sasl(mechanism, user, password):
    return {
        "sasl.mechanism": mechanism,
        "sasl.username": user,
        "sasl.password": password,
    }
