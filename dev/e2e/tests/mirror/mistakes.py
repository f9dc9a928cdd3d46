"""Tests a mirror that is aimed at a cluster in use, and the reversal of a source that has returned without its last markers."""

import shutil

from confluent_kafka import KafkaException, Producer
from support import KlammCluster, Mirror, client, is_refused, read, write


def transaction(topic):
    producer = client(Producer, main, transactional_id=topic, transaction_timeout_ms=600_000)
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce(topic, "value")
    assert producer.flush(60) == 0
    return producer


main, standby = KlammCluster("main"), KlammCluster("standby")
for cluster in main, standby:
    cluster.create("quiet")
    write(cluster, "busy", [1])
mirror = Mirror(main, standby)
mirror.wait_for(lambda: "quiet has stopped" in mirror.get("/health"))
assert not is_refused(standby, "quiet")
mirror.stop()

# The snapshot has a transaction's record and later ones, but not its marker.
selection = ["--topics", "orders,late"]
main.create("late")
producer = transaction("orders")
write(main, "orders", range(20))
main.nodes[0].stop()
shutil.copytree(main.nodes[0].data, "snapshot")
main.start()
producer.commit_transaction(60)
mirror = Mirror(main, standby, selection)
mirror.wait_for(lambda: standby.end("orders") == 22)
mirror.wait_for(lambda: standby.run("mirror", "failover", "--dry-run", check=False).returncode == 0)
main.nodes[0].kill()
code, report = mirror.call("status")
assert (code, [row["copied_to"] for row in report["positions"]]) == (3, [0, 22]), report
standby.run("mirror", "failover")
mirror.stop()

shutil.rmtree(main.nodes[0].data)
shutil.move("snapshot", main.nodes[0].data)
main.start()
client(Producer, main, transactional_id="orders").init_transactions(60)
assert (main.end("orders"), len(read(main, "orders", 0)[1])) == (22, 20)
forgotten = transaction("late")

mirror = Mirror(standby, main, selection)
mirror.wait_for(lambda: "run `klamm mirror reverse` first" in mirror.get("/health"))
for verb, *options in ["reverse", "--yes"], ["finish"]:
    code, report = mirror.call(verb, *options)
    assert code == 0, report
for topic in "orders", "late":
    assert read(main, topic, 0) == read(standby, topic, 0), topic
try:
    forgotten.commit_transaction(60)
except KafkaException as error:
    assert error.args[0].fatal(), error
else:
    raise AssertionError("a truncated transaction was committed")
