"""Runs the programs in `readers/`, and counts their fetches.

A program gets a broker's address, and a client id, a topic and an offset for each consumer that it should run. It reads
partition 0 with `read_committed` until it is killed. For each record, it prints the client id and the fields of
`Record`, separated by commas. Bytes are hexadecimal, and each header is `KEY=BYTES;`.
"""

import asyncio
import atexit
import collections
import contextlib
import itertools
import os
import pathlib
import shutil
import socket
import struct
import subprocess
import sys
import threading
from typing import NamedTuple

from harness import java_command

SOURCES = pathlib.Path(__file__).resolve().parent / "readers"
CACHE = pathlib.Path(os.environ["KLAMM_CACHE"]) / "mirror-readers"
GO_CLIENTS = ["franz-go", "sarama", "kafka-go"]
COMMANDS = {
    "Java": [*java_command("400m"), SOURCES / "Reader.java"],
    "librdkafka": [sys.executable, SOURCES / "reader.py"],
    **{name: ["readers/reader", name] for name in GO_CLIENTS},
    "KafkaJS": ["node", "readers/reader.js"],
}
FETCH_API_KEY = 1
# The relay delays each fetch, so that a consumer that spins cannot starve the others.
FETCH_DELAY_SECONDS = 0.02

client_ids = (f"reader-{number}" for number in itertools.count())


class Start(NamedTuple):
    topic: str
    offset: int


class Record(NamedTuple):
    offset: int
    timestamp: int
    key: str
    value: str
    headers: str


def build_readers():
    shutil.copytree(SOURCES, "readers")
    caches = {"GOMODCACHE": CACHE / "go-modules", "GOCACHE": CACHE / "go-build", "npm_config_cache": CACHE / "npm"}
    go = ["go", "build", "-trimpath", "-buildvcs=false", "-modcacherw", "-o", "reader"]
    npm = ["npm", "ci", "--loglevel=error", "--prefer-offline", "--ignore-scripts", "--no-audit"]
    for command in go, npm:
        subprocess.run(command, cwd="readers", env=os.environ | caches, stdout=subprocess.DEVNULL, check=True)


class RelayedBroker:
    """A broker that advertises a relay, which counts the Fetch requests of each client id."""

    def __init__(self, kind, settings):
        listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{listener.getsockname()[1]}"
        self.fetches = collections.Counter()
        self.connections = set()
        self.broker = kind(settings | {"advertised.listeners": f"PLAINTEXT://{self.address}"})

        loop = asyncio.new_event_loop()
        loop.run_until_complete(asyncio.start_server(self.relay, sock=listener, backlog=1024))
        threading.Thread(target=loop.run_forever, daemon=True).start()

    async def relay(self, requests, to_client):
        # The event loop has only weak references to its tasks.
        self.connections.add(asyncio.current_task())
        with contextlib.closing(to_client), contextlib.suppress(OSError, EOFError):
            responses, to_broker = await asyncio.open_connection("127.0.0.1", self.broker.port)
            with contextlib.closing(to_broker):
                await asyncio.gather(self.pass_requests(requests, to_broker), self.pass_responses(responses, to_client))
        self.connections.remove(asyncio.current_task())

    async def pass_requests(self, requests, to_broker):
        while True:
            size = await requests.readexactly(4)
            request = await requests.readexactly(int.from_bytes(size, "big"))
            api_key, id_length = struct.unpack_from(">h6xh", request)
            if api_key == FETCH_API_KEY:
                self.fetches[request[10 : 10 + id_length].decode()] += 1
                await asyncio.sleep(FETCH_DELAY_SECONDS)
            to_broker.write(size + request)

    async def pass_responses(self, responses, to_client):
        while data := await responses.read(1 << 20):
            to_client.write(data)
            await to_client.drain()
        to_client.close()


class Program:
    """A process with one consumer for each start."""

    def __init__(self, client, broker, starts):
        self.readers = {start: Reader(self, broker, next(client_ids)) for start in starts}
        self.output = pathlib.Path(f"{self.readers[starts[0]].client_id}.out")
        self.errors = self.output.with_suffix(".err")
        self.parsed_bytes = 0
        self.records = collections.defaultdict(list)

        command = [*COMMANDS[client], broker.address]
        for start, reader in self.readers.items():
            command += [reader.client_id, start.topic, str(start.offset)]
        with self.output.open("w") as output, self.errors.open("w") as errors:
            self.process = subprocess.Popen(command, stdout=output, stderr=errors)
        atexit.register(self.kill)

    def parse_new_lines(self):
        with self.output.open("rb") as output:
            output.seek(self.parsed_bytes)
            complete_lines = output.read().split(b"\n")[:-1]
        for line in complete_lines:
            self.parsed_bytes += len(line) + 1
            # A client that misparses a batch can put any bytes into a header's key, including a line break.
            if line.startswith(b"reader-"):
                client_id, offset, timestamp, *contents = line.decode(errors="replace").split(",", 5)
                self.records[client_id].append(Record(int(offset), int(timestamp), *contents))

    def kill(self):
        self.process.kill()
        self.process.wait()


class Reader(NamedTuple):
    """One consumer in a program."""

    program: Program
    broker: RelayedBroker
    client_id: str

    def records(self):
        self.program.parse_new_lines()
        return self.program.records[self.client_id]

    def fetches(self):
        return self.broker.fetches[self.client_id]

    def crash(self):
        """Returns a description if the program has exited."""
        if self.program.process.poll() is None:
            return None
        first_line = self.program.errors.read_text(errors="replace").partition("\n")[0]
        return f"exited with {self.program.process.returncode}: {first_line}"


def start_readers(client, broker, starts):
    """Returns a reader for each start. Go's have a process each, so that a panic ends only one."""
    groups = [[start] for start in starts] if client in GO_CLIENTS else [starts]
    return {start: reader for group in groups for start, reader in Program(client, broker, group).readers.items()}
