"""A Kafka-compatible cluster with a schema registry, for tests. It is a thin wrapper of `klamm test-cluster`."""

import json
import os
import subprocess
import threading
from collections.abc import Iterable, Mapping
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Self

__all__ = ["Cluster", "KlammError"]


class KlammError(RuntimeError):
    """The cluster could not start, or could not carry out a request."""


class Cluster:
    """A running cluster. It ends with `close`, with its `with` block, or with this process.

    `topics` has names, or maps them to their numbers of partitions. `settings` are those of server.properties, and
    `apply` is a file for `klamm apply`. The nodes are numbered from 1.
    """

    def __init__(
        self,
        nodes: int = 1,
        *,
        topics: Iterable[str] | Mapping[str, int] = (),
        settings: Mapping[str, object] | None = None,
        ports: Iterable[int] = (),
        secure: bool = False,
        apply: str | os.PathLike[str] | None = None,
    ) -> None:
        if isinstance(topics, Mapping):
            topics = [f"{name}:{count}" for name, count in topics.items()]
        command = [_binary(), "test-cluster", f"--nodes={nodes}"]
        command += [f"--topic={topic}" for topic in ([topics] if isinstance(topics, str) else topics)]
        command += [f"--set={key}={_text(value)}" for key, value in (settings or {}).items()]
        command += [f"--port={port}" for port in ports]
        command += ["--secure"] if secure else []
        command += [f"--apply={os.fspath(apply)}"] if apply else []

        self._lock = threading.Lock()
        self._unanswered_count = 1
        try:
            # In its own session, the cluster survives Ctrl-C until the tests have cleaned up.
            pipe = subprocess.PIPE
            self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, start_new_session=True)
        except OSError as error:
            raise KlammError(f"cannot run {command[0]}: {error.strerror}; check KLAMM_BIN") from None
        try:
            ready = self._read_reply()
        except BaseException:
            self.close()
            raise

        self.bootstrap: str = ready["bootstrap"]
        self.registry: str = ready["registry"]
        self.console: str = ready["console"]
        self.directory = Path(ready["directory"])
        self.ca: str | None = ready.get("ca")
        self.username: str | None = ready.get("username")
        self.password: str | None = ready.get("password")

        #: The settings for confluent-kafka's clients.
        self.config: dict[str, str] = {"bootstrap.servers": self.bootstrap}
        if secure:
            lines = Path(ready["librdkafka_config"]).read_text("utf-8").splitlines()
            self.config = dict(line.split("=", 1) for line in lines)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def stop(self, node: int) -> None:
        """Shuts a node down cleanly."""
        self._request("stop", node)

    def kill(self, node: int) -> None:
        """Makes a node crash."""
        self._request("kill", node)

    def start(self, node: int) -> None:
        """Starts a node again, with its ports and its data."""
        self._request("start", node)

    def pause(self, node: int) -> None:
        """Freezes a node. Its connections stay open."""
        self._request("pause", node)

    def resume(self, node: int) -> None:
        """Lets a paused node continue."""
        self._request("resume", node)

    def close(self) -> None:
        """Ends the nodes, and removes their data."""
        # Closing the input would not be enough if a forked process has inherited it.
        with suppress(BrokenPipeError), self._process:
            self._process.terminate()

    def _request(self, verb: str, node: int) -> None:
        with self._lock:
            assert self._process.stdin
            if self._process.poll() is not None:
                raise KlammError("the cluster has ended")
            self._process.stdin.write(f"{verb} {node:d}\n".encode())
            self._process.stdin.flush()
            self._unanswered_count += 1
            self._read_reply()

    def _read_reply(self) -> dict[str, str]:
        assert self._process.stdout
        # A test's timeout can have interrupted the wait for an earlier reply.
        while self._unanswered_count:
            line = self._process.stdout.readline()
            self._unanswered_count -= 1
        if not line.startswith(b"{"):
            raise KlammError("klamm test-cluster has not replied; see its standard error, and check KLAMM_BIN")
        reply: dict[str, str] = json.loads(line)
        if "error" in reply:
            raise KlammError(reply["error"])
        return reply


def _text(value: object) -> str:
    return ",".join(map(str, value)) if isinstance(value, (list, tuple)) else str(value)


def _binary() -> str:
    if chosen := os.environ.get("KLAMM_BIN"):
        return chosen

    # `pip install --target` moves the binary after it has recorded its path.
    candidates = [Path(__file__).parents[1] / "bin/klamm"]
    with suppress(metadata.PackageNotFoundError):
        candidates += [Path(file.locate()) for file in metadata.files("klamm") or [] if file.name == "klamm"]
    for path in candidates:
        if path.is_file():
            return str(path)
    raise KlammError("the binary klamm is missing; install the wheel again, or set KLAMM_BIN to its path")
