"""A network in front of each node's inter-node port that records what it carries."""

import contextlib
import select
import socket
import socketserver
import threading
from collections.abc import Iterator

from .cluster import Cluster
from .servers import free_port


class Wiretap:
    """The bytes of each direction of each connection."""

    def __init__(self) -> None:
        self.streams: list[bytearray] = []

    def has_seen(self, text: bytes) -> bool:
        return any(text in stream for stream in self.streams)

    def forward(self, near: socket.socket, port: int) -> None:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)) as far:
            routes = {near: (far, bytearray()), far: (near, bytearray())}
            self.streams += [seen for _, seen in routes.values()]
            for end in routes:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := (source := select.select(list(routes), [], [])[0][0]).recv(65536):
                target, seen = routes[source]
                seen += data
                target.sendall(data)


@contextlib.contextmanager
def wiretap(cluster: Cluster) -> Iterator[Wiretap]:
    """Moves the listeners of a cluster that has not started behind the tap."""
    tap = Wiretap()

    class Front(socketserver.ThreadingTCPServer):
        allow_reuse_address = daemon_threads = True
        request_queue_size = 64
        target = 0

    class Forward(socketserver.BaseRequestHandler):
        server: Front

        def handle(self) -> None:
            tap.forward(self.request, self.server.target)

    with contextlib.ExitStack() as stack:
        for node, port in zip(cluster.nodes, cluster.ports, strict=True):
            front = stack.enter_context(Front(("127.0.0.1", port), Forward))
            front.target = free_port()
            node.settings["cluster.listen"] = f"127.0.0.1:{front.target}"
            threading.Thread(target=front.serve_forever, args=(0.01,), daemon=True).start()
            stack.callback(front.shutdown)
        yield tap
