#!/usr/bin/env python3
"""Measures imports of definitions and concurrent declares, on one node and on three.

Give `--binary` twice to compare two builds in one run. Each measurement starts new nodes. Build first: `bench/measure build`.
Run it with the Python of `tests/run`.
"""

import argparse
import itertools
import json
import selectors
import signal
import socket
import struct
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests"))

import amqp  # noqa: E402
from harness.cluster import Cluster  # noqa: E402
from harness.management import Api  # noqa: E402
from harness.servers import Leveret, free_port  # noqa: E402

PROBE_INTERVAL_S = 0.02
DECLARE_OK = struct.pack(">HH", 50, 11)


class Broker(NamedTuple):
    nodes: list[Leveret]
    api: Api
    metrics: Api

    def cpu_s(self) -> float:
        # These are the ids that clock_getcpuclockid(3) returns for the processes.
        clocks = [~node.process.pid << 3 | 2 for node in self.nodes if node.process is not None]
        return sum(map(time.clock_gettime, clocks), 0.0)


@contextmanager
def start(binary: str, count: int) -> Iterator[Broker]:
    # The data stays beside the build, because the system's temporary directory may be in memory.
    with tempfile.TemporaryDirectory(dir=ROOT / "target", prefix="metadata-") as name:
        server = Cluster(binary, Path(name), count) if count > 1 else Leveret(binary, Path(name) / "node")
        nodes = server.nodes if isinstance(server, Cluster) else [server]
        api, metrics = Api(free_port()), Api(free_port(), None)
        for kind, port in [("management", api.port), ("prometheus", metrics.port)]:
            nodes[0].settings.update({f"{kind}.tcp.ip": "127.0.0.1", f"{kind}.tcp.port": port})
        nodes[0].settings["management.http.max_body_size"] = 1 << 28
        with closing(server):
            server.start()
            api.eventually("/whoami", lambda _: True)
            yield Broker(nodes, api, metrics)


def connect(node: Leveret) -> amqp.Connection:
    connection = amqp.Connection(f"127.0.0.1:{node.port}", confirm_publish=True)
    connection.connect()
    return connection


@contextmanager
def probing(name: str, probe: Callable[[], object], longest_s: dict[str, float]) -> Iterator[None]:
    """Calls `probe` repeatedly, and records its longest duration."""
    is_over = threading.Event()

    def run() -> None:
        while True:
            began = time.monotonic()
            probe()
            longest_s[name] = max(longest_s.get(name, 0), time.monotonic() - began)
            if is_over.wait(PROBE_INTERVAL_S):
                return

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def timed_import(broker: Broker, definitions: bytes, has_probes: bool) -> str:
    longest_s: dict[str, float] = {}
    with ExitStack() as stack:
        if has_probes:
            channel = stack.enter_context(closing(connect(broker.nodes[0]))).channel()
            channel.queue_declare("probe", durable=True, auto_delete=False)
            stack.enter_context(probing("/metrics", lambda: broker.metrics.send("GET", "/metrics"), longest_s))
            stack.enter_context(probing("confirm", lambda: channel.basic_publish(amqp.Message(b""), routing_key="probe"), longest_s))
        began, cpu_s = time.monotonic(), broker.cpu_s()
        answer = broker.api.post("/definitions", definitions)
        took_s, cpu_s = time.monotonic() - began, broker.cpu_s() - cpu_s
    if answer.status >= 300:
        sys.exit(f"the import failed: {answer.body!r}")
    return f"{took_s:.2f} s, {cpu_s:.3f} CPU s" + "".join(f", longest {name} {s * 1000:.0f} ms" for name, s in sorted(longest_s.items()))


def imports(broker: Broker, options: argparse.Namespace) -> Iterator[str]:
    queues = [{"vhost": "/", "name": f"queue-{n}"} for n in range(options.queues)]
    bindings = [
        {"vhost": "/", "source": source, "destination": queue["name"], "destination_type": "queue", "routing_key": queue["name"]}
        for source, queue in itertools.product(["amq.direct", "amq.topic"], queues)
    ]
    policies = [{"vhost": "/", "name": f"p{n}", "pattern": f"^queue-{n}$", "definition": {"max-length": 9}} for n in range(options.policies)]
    files: dict[str, object] = {f"{len(queues):,} queues and {len(bindings):,} bindings": {"queues": queues, "bindings": bindings}}
    if policies:
        files[f"{len(policies):,} policies"] = {"policies": policies}
    for name, file in files.items():
        definitions = json.dumps(file).encode()
        yield f"{name}: {timed_import(broker, definitions, options.probes)}"
        yield f"{name} again: {timed_import(broker, definitions, options.probes)}"


def declare_frame(number: int) -> bytes:
    """Encodes queue.declare of a durable queue on channel 1. A client library would take most of the CPU."""
    name = b"queue-%d" % number
    method = struct.pack(">HHHB", 50, 10, 0, len(name)) + name + b"\x02\0\0\0\0"
    return struct.pack(">BHI", 1, 1, len(method)) + method + b"\xce"


def declares(broker: Broker, options: argparse.Namespace) -> Iterator[str]:
    """Each connection declares one new queue after another. The connections are spread over the nodes."""
    numbers, answered = itertools.count(), 0
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        sockets: dict[int, socket.socket] = {}
        for node in itertools.islice(itertools.cycle(broker.nodes), options.connections):
            connection = connect(node)
            stack.callback(connection.collect)
            connection.channel(1)
            sockets[selector.register(connection.sock, selectors.EVENT_READ).fd] = connection.sock
        began, cpu_s = time.monotonic(), broker.cpu_s()
        for sock in sockets.values():
            sock.sendall(declare_frame(next(numbers)))
        while (took_s := time.monotonic() - began) < options.time:
            for key, _ in selector.select(options.time):
                reply = sockets[key.fd].recv(4096)
                if reply[7:11] != DECLARE_OK:
                    sys.exit(f"a declare failed: {reply!r}")
                answered += 1
                sockets[key.fd].sendall(declare_frame(next(numbers)))
        cpu_us = (broker.cpu_s() - cpu_s) * 1e6 / max(answered, 1)
    yield f"declares on {options.connections} connections: {answered / took_s:,.0f}/s, {cpu_us:.0f} CPU µs each"


CASES = {"imports": imports, "declares": declares}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", action="append", help="may repeat")
    parser.add_argument("--nodes", type=int, action="append", help="may repeat; default: 1 and 3")
    parser.add_argument("--case", action="append", choices=list(CASES))
    parser.add_argument("--queues", type=int, default=5000, help="each has two bindings")
    parser.add_argument("--policies", type=int, default=1000, help="imported after the queues")
    parser.add_argument("--probes", action="store_true", help="also time /metrics and confirms during imports, which adds CPU time")
    parser.add_argument("--connections", type=int, default=200)
    parser.add_argument("--time", type=float, default=3, help="seconds of declares")
    parser.add_argument("--rounds", type=int, default=1)
    options = parser.parse_args()
    # The nodes outlive this process unless it unwinds.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    binaries = options.binary or [str(ROOT / "target/release/leveret")]
    for _, case, count, binary in itertools.product(range(options.rounds), options.case or CASES, options.nodes or [1, 3], binaries):
        with start(binary, count) as broker:
            for line in CASES[case](broker, options):
                print(f"{binary}, nodes: {count}, {line}", flush=True)


if __name__ == "__main__":
    main()
