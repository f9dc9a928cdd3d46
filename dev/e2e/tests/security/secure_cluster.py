"""Runs the manual's commands for a secure cluster, with an address on loopback and a directory for each host."""

import os
import shutil
import ssl
import subprocess
from http.client import HTTPSConnection
from pathlib import Path

from harness import KLAMM, java_command
from klamm_nodes import Process, wait_until

NETWORK = f"127.{77 + os.getpid() % 100}.0"
ADMIN = "--command-config klamm-secure/client.properties"
os.environ |= {"PATH": f"{Path(KLAMM).parent}:{os.environ['PATH']}", "no_proxy": "*"}


def manual(*words):
    lines = os.environ["MANUAL"].replace("node-", f"{NETWORK}.").splitlines()
    return next(line for line in lines if all(word in line for word in words))


def run(command, folder="1"):
    Path(folder).mkdir(exist_ok=True)
    return subprocess.run(command, shell=True, cwd=folder, capture_output=True, text=True, timeout=120, check=False)


def sh(command):
    result = run(command)
    assert result.returncode == 0, result
    return result.stdout


def refused(command, folder, text):
    result = run(command, folder)
    assert result.returncode != 0 and text in result.stderr, result


def start(folder, command, name="node"):
    Path(folder).mkdir(exist_ok=True)
    return Process(f"{name}-{folder}", ["sh", "-c", f"cd {folder} && exec {command}"]).start()


def wait_for_line(node, text, count=1):
    wait_until(lambda: node.log.read_text(), lambda: node.check_alive() or node.log.read_text().count(text) >= count)


def get(number, port, path):
    context = ssl.create_default_context(cafile="1/klamm-secure/ca.pem")
    connection = HTTPSConnection(f"{NETWORK}.{number}", port, context=context, timeout=60)
    connection.request("GET", path)
    return connection.getresponse().status


refused(manual(f"--host {NETWORK}.2"), "2", "copy")
nodes = [start("1", manual("--controllers"))]
wait_for_line(nodes[0], "scp -p")
for folder in "2", "3", "4":
    shutil.copytree("1/klamm-secure", f"{folder}/klamm-secure")
nodes += [start(folder, manual(f"--host {NETWORK}.{folder}")) for folder in "23"]
for node in nodes:
    wait_for_line(node, "serves cluster")

sh(manual("user add"))
refused(manual("user add"), "1", "exists")
refused(f"klamm user add klamm-node --produce x {ADMIN}", "1", "as a super user can")
assert not list(Path("1/klamm-node").glob("*"))
refused(f"klamm user delete admin --yes {ADMIN}", "1", "lock itself out")
sh(f"klamm acl add --allow old --operation read --topic secret {ADMIN}")
refused(f"klamm user add old --consume other {ADMIN}", "1", "would inherit")
assert "klamm-node" not in sh(f"klamm user list {ADMIN}; klamm acl list {ADMIN}")
with start("1", f"klamm connect {ADMIN} --set listeners=http://127.0.0.1:0", "worker") as worker:
    wait_for_line(worker, "is running connectors")
java = " ".join(f"'{word}'" for word in java_command("200m"))
producer = f"{java} org.apache.kafka.tools.ConsoleProducer --topic invoices --bootstrap-server {NETWORK}.1:9092"
sh(f"echo java | {producer} --command-config billing/client.properties")
sh("echo kcat | kcat -F billing/kcat.conf -P -t invoices")
refused("echo no | klamm produce orders --command-config billing/client.properties", "1", "AUTHORIZATION_FAILED")
sh("""echo '"string"' | klamm schema register invoices-value - --type avro --command-config billing/client.properties""")
assert "min.insync.replicas" in sh(f"klamm topic describe invoices {ADMIN}")

refused(f"klamm topic list -b {NETWORK}.1:9092 --timeout 1s", "1", "add --command-config")
refused(f"klamm topic list -b {NETWORK}.1:9093 {ADMIN}", "1", "a controller's")
refused(f"klamm schema list --registry http://{NETWORK}.1:8081 --timeout 1s", "1", "https://")
statuses = [get(1, 8080, path) for path in ("/readyz", "/metrics", "/metrics/lag", "/v3/kafka")] + [get(1, 8081, "/subjects")]
assert statuses == [200, 401, 401, 401, 401], statuses

# A node returns with a new certificate, and the cluster serves meanwhile.
nodes[2].kill()
sh("echo klamm | klamm produce invoices --command-config billing/client.properties")
other = start("other", manual("--controllers").replace(f"{NETWORK}.", f"{NETWORK}.1"))
wait_for_line(other, "scp -p")
other.kill()
refused(manual(f"--host {NETWORK}.3").replace("--secure", "--secure=../other/klamm-secure") + " --set node.id=3", "3", "but the data in")
Path(f"3/klamm-secure/server-{NETWORK}.3.pem").unlink()
wait_for_line(nodes[2].start(), "serves cluster", 2)

shutil.copytree("other/klamm-secure", "wrong/klamm-secure")
shutil.copy("1/klamm-secure/cluster.properties", "wrong/klamm-secure")
refused(manual(f"--host {NETWORK}.4"), "wrong", "is not the directory that")
refused(manual("--controllers"), "empty", "already runs a cluster")
refused(f"klamm serve --secure --host {NETWORK}.4", "4", "--set node.id=4")
refused(f"klamm serve --secure --host {NETWORK}.4 --set node.id=2", "4", "belongs to")
wait_for_line(start("4", manual(f"--host {NETWORK}.4")), "serves cluster")
assert f"{NETWORK}.4:9092" in sh("kcat -F klamm-secure/kcat.conf -L")
assert sh(f"klamm consume invoices --from-beginning --exit {ADMIN}") == "java\nkcat\nklamm\n"
