"""One node, which Klamm and Kafka can take turns running."""

from collections.abc import Mapping
from pathlib import Path
from typing import Literal, Self

from .ports import free_address, free_port
from .process import Process
from .products import Kafka, Product

Settings = Mapping[str, object]
Roles = Literal["broker,controller", "broker", "controller"]


def write_properties(path: str, settings: Settings) -> str:
    """Writes the settings whose value is not None, and returns the path."""
    Path(path).write_text("".join(f"{key}={value}\n" for key, value in settings.items() if value is not None))
    return path


class Node(Process):
    """A node with the files NAME.properties, NAME.log and NAME-data. The name may include a directory."""

    port: int

    def __init__(
        self, name: str | Path, product: Product, node_id: int = 1, roles: Roles = "broker,controller"
    ) -> None:
        self.file = f"{name}.properties"
        super().__init__(name, product.command(self.file), free_port())
        self.data = Path(f"{name}-data")
        self.product = product

        self.id = node_id
        self.roles = roles
        self.is_broker = "broker" in roles
        self.is_voter = "controller" in roles
        self.address = f"127.0.0.1:{self.port}"
        self.controller_address = free_address() if self.is_broker else self.address

    def listeners(self) -> str:
        """Returns the value of `listeners` for a member of a cluster."""
        broker = [f"PLAINTEXT://{self.address}"] if self.is_broker else []
        controller = [f"CONTROLLER://{self.controller_address}"] if self.is_voter else []
        return ",".join(broker + controller)

    def configure(self, settings: Settings, voters: list[Node] | None = None) -> Self:
        """Writes the properties file. A setting overrides the generated one, and None removes it.

        Without `voters`, the node runs alone. Klamm then gets no settings for a quorum, as in the quick start.
        """
        generated: dict[str, object] = {"listeners": f"PLAINTEXT://{self.address}", "log.dirs": self.data}
        if voters or isinstance(self.product, Kafka):
            quorum = ",".join(f"{voter.id}@{voter.controller_address}" for voter in voters or [self])
            generated |= {
                "process.roles": self.roles,
                "node.id": self.id,
                "listeners": self.listeners(),
                "controller.listener.names": "CONTROLLER",
                "controller.quorum.voters": quorum,
            }
        if not isinstance(self.product, Kafka):
            generated |= {"klamm.http.listener": "127.0.0.1:0", "klamm.registry.listener": "127.0.0.1:0"}

        write_properties(self.file, {**generated, **settings})
        return self

    def format(self, *arguments: str) -> Self:
        """Formats Kafka's directories with CLUSTER_ID. Klamm formats its own when it first starts."""
        if isinstance(self.product, Kafka):
            self.product.format(self.file, arguments)
        return self

    def run(self, product: Product) -> Self:
        """Starts the stopped node as `product`, on the same files."""
        self.product = product
        self.command = product.command(self.file)
        return self.start()
