"""An interrupted `klamm produce` reports exactly the records that it has written."""

import signal
import subprocess

from harness import KLAMM, Broker, klamm

with Broker() as broker, subprocess.Popen(["yes"], stdout=subprocess.PIPE) as lines:
    command = [KLAMM, "produce", "t", "--print", "-b", broker.address]
    producer = subprocess.Popen(command, stdin=lines.stdout, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    producer.stdout.readline()
    producer.send_signal(signal.SIGINT)
    _, message = producer.communicate()

    count = len(klamm("consume", "t", "--from-beginning", "--exit", "-b", broker.address).stdout.split())
    assert f"stopped with {count} written" in message, (count, message)
