"""Proxies on loopback that put a round trip between nodes, or TLS between a client and its node."""

import asyncio
import contextlib
import selectors
import socket
import ssl
import threading
from collections.abc import Iterator

from .cluster import Cluster
from .servers import free_port

CHUNK_BYTES = 1 << 20
# The chunks that one direction of a connection holds before the proxy stops reading.
CHUNKS_MAX = 1024


class Proxies:
    """Runs on a thread of its own. `most_bytes` is the most that was in flight in one direction of a connection."""

    def __init__(self, is_precise: bool = False) -> None:
        # epoll rounds each delay up to milliseconds, and select takes only descriptors below 1024.
        self.loop = asyncio.SelectorEventLoop(selectors.SelectSelector() if is_precise else None)
        self.most_bytes = 0
        self.servers: list[asyncio.Server] = []
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.thread.start()

    def add(self, port: int, target: int, round_trip_s: float = 0, tls: ssl.SSLContext | None = None) -> None:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
                back, forth = await asyncio.open_connection("127.0.0.1", target, ssl=tls, limit=CHUNK_BYTES)
                await asyncio.gather(self.carry(reader, forth, round_trip_s / 2), self.carry(back, writer, round_trip_s / 2))

        start = asyncio.start_server(serve, "127.0.0.1", port, family=socket.AF_INET, limit=CHUNK_BYTES)
        self.servers.append(asyncio.run_coroutine_threadsafe(start, self.loop).result())

    def separate(self, cluster: Cluster, round_trip_s: float) -> None:
        """Puts a proxy before each node of a cluster that has not started."""
        for node, port in zip(cluster.nodes, cluster.ports, strict=True):
            self.add(port, target := free_port(), round_trip_s)
            node.settings["cluster.listen"] = f"127.0.0.1:{target}"

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float) -> None:
        chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_MAX if delay_s else 1)
        held = 0

        async def read() -> None:
            nonlocal held
            with contextlib.suppress(OSError):
                while data := await reader.read(CHUNK_BYTES):
                    held += len(data)
                    self.most_bytes = max(self.most_bytes, held)
                    await chunks.put((self.loop.time() + delay_s, data))
            await chunks.put((0, b""))

        reading = asyncio.create_task(read())
        try:
            while True:
                due, data = await chunks.get()
                if not data:
                    return
                await asyncio.sleep(due - self.loop.time())
                held -= len(data)
                writer.write(data)
                await writer.drain()
        finally:
            reading.cancel()
            writer.close()

    def close(self) -> None:
        async def stop() -> None:
            for server in self.servers:
                server.close()
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        asyncio.run_coroutine_threadsafe(stop(), self.loop).result()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.close()


@contextlib.contextmanager
def at_distance(cluster: Cluster, round_trip_s: float, is_precise: bool = False) -> Iterator[Proxies]:
    """Runs a cluster whose nodes are this far from each other."""
    with contextlib.closing(Proxies(is_precise)) as proxies, contextlib.closing(cluster):
        if round_trip_s:
            proxies.separate(cluster, round_trip_s)
        cluster.start()
        yield proxies
