"""What the writer of the stored-data fixtures and their test share: the nodes, and how content is compared."""

import hashlib
from pathlib import Path
from typing import Any

import methods
from harness.cluster import Cluster
from harness.management import Api
from harness.servers import Leveret, free_port
from wire import Broker, Wire

DATA = Path(__file__).resolve().parent / "data"
# Headers that the broker adds to a message. They are not part of its digest.
BROKER_HEADERS = ("x-death", "x-first-death-", "x-last-death-", "x-stream-offset", "x-delivery-count")
# The boot id of the machine, as the nodes that wrote the fixtures were told it.
BOOT_ID = "boot-of-the-fixtures"
SETTINGS = {"journal.segment_size_bytes": "1MiB", "cluster.queue_groups": 2}

Json = dict[str, Any]


class Nodes:
    """One standalone node or a cluster, with their data in `folder`/node1 and so on."""

    def __init__(self, binary: str, folder: Path, count: int, boot_id: str) -> None:
        self.nodes: list[Leveret]
        if count == 1:
            settings = {**SETTINGS, "leveret.node_name": "node1@127.0.0.1"}
            self.nodes = [Leveret(binary, folder / "node1", settings=settings)]
        else:
            self.nodes = Cluster(binary, folder, count, **SETTINGS).nodes
        for node in self.nodes:
            node.boot_id = boot_id
            node.settings.update({"management.tcp.ip": "127.0.0.1", "management.tcp.port": free_port()})
        self.apis = [Api(node.settings["management.tcp.port"]) for node in self.nodes]

    def start(self) -> None:
        for node in self.nodes:
            node.start(wait=False)
        for node, api in zip(self.nodes, self.apis, strict=True):
            node.wait_serving()
            api.eventually("/whoami", lambda _: True)

    def stop(self) -> None:
        for node in self.nodes:
            node.terminate()
        for node in self.nodes:
            assert node.wait() == 0, node.log()

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()

    def close(self) -> None:
        for node in self.nodes:
            node.close()

    def connect(self, at: int = 0, user: str = "guest", password: str = "guest", vhost: str = "/") -> Wire:
        node = self.nodes[at % len(self.nodes)]
        wire: Wire = Wire.opened(Broker(node.host, node.port, user, password, vhost))
        return wire


def digest(raw_properties: bytes, body: bytes) -> str:
    """A hash of a message's body and properties, including the type and order of its headers."""
    properties = methods.decode_properties(raw_properties, keep_types=True)
    headers = properties.pop("headers", {})
    properties["headers"] = {name: value for name, value in headers.items() if not name.startswith(BROKER_HEADERS)}
    return hashlib.sha256(methods.encode_properties(properties) + body).hexdigest()[:16]
