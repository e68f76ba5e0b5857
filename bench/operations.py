#!/usr/bin/env python3
"""Times what operators and clients do besides publishing and consuming, through the CLI, HTTP and AMQP, on one node and on three.

Each operation runs on a small and on a large input. A cell has the elapsed time for one message or object, and the nodes' processor time in brackets.
Give `--binary` twice to compare two builds in one run. Build first: `bench/measure build`. Run it with the Python of `tests/run`.
"""

import argparse
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]

from bench.metadata import Broker, connect, start  # noqa: E402

# The messages and the queues of each input.
INPUTS = ((1000, 20), (200_000, 2000))
SOURCE = "bench-0000000"
# An operation's title, the number of its messages or objects, and the operation.
Step = tuple[str, int, Callable[[], object]]


def command(broker: Broker, line: str) -> Callable[[], object]:
    node = broker.nodes[0]
    words = [str(node.binary), *line.split(), "--data-dir", str(node.data_dir)]
    return lambda: subprocess.run(words, check=True, capture_output=True)


def request(broker: Broker, method: str, paths: list[str], body: object = None) -> Callable[[], object]:
    def send() -> None:
        for path in paths:
            if (answer := broker.api.send(method, f"/api{path}", body)).status >= 300:
                raise RuntimeError(f"{method} {path}: {answer}")

    return send


def message_steps(broker: Broker, generator: Path, count: int, folder: Path) -> Iterator[Step]:
    fill = f"backlog --messages {count} --size 256 --durable --persistent --confirm-window 1000 --settle 0 --keep --quiet --uri {broker.nodes[0].url()}"
    yield "publish", count, lambda: subprocess.run([generator, *fill.split()], check=True, capture_output=True)
    request(broker, "PUT", [f"/queues/%2F/{name}" for name in ("copies", "moved", "imported")], {"durable": True})()
    for line in (
        f"messages search {SOURCE} --body absent",
        f"messages summary {SOURCE}",
        f"messages export {SOURCE} {folder}/export --quiet",
        f"backup {folder}/backup",
        f"restore --queue {SOURCE} --as restored {folder}/backup",
        f"messages import imported {folder}/export --quiet",
        f"messages copy {SOURCE} --to copies --quiet",
        f"messages move {SOURCE} --to moved --quiet",
        "messages delete copies --all --quiet",
    ):
        yield " ".join(line.split()[: 2 if line.startswith("messages") else 1]), count, command(broker, line)
    yield "purge", count, request(broker, "DELETE", ["/queues/%2F/moved/contents"])
    request(broker, "DELETE", [f"/queues/%2F/{name}" for name in (SOURCE, "copies", "moved", "imported", "restored")])()


def queue_steps(broker: Broker, count: int) -> Iterator[Step]:
    names = [f"queue-{number}" for number in range(count)]
    with closing(connect(broker.nodes[0])) as connection:
        channel = connection.channel()
        yield "queue.declare", count, lambda: [channel.queue_declare(name, durable=True, auto_delete=False) for name in names]
        yield "queue.bind", count, lambda: [channel.queue_bind(name, "amq.topic", f"{name}.#") for name in names]
        yield "passive declare", count, lambda: [channel.queue_declare(name, passive=True) for name in names]
        yield "basic.get", count, lambda: [channel.basic_get(name) for name in names]
        yield "consume and cancel", count, lambda: [channel.basic_cancel(channel.basic_consume(name)) for name in names]
        for line in ("list_queues", "list_bindings", "doctor", "set_policy all .* {\"max-length\":9}", "clear_policy all"):
            yield line.split()[0], count, command(broker, f"ctl {line}")
        for path in ("/queues", "/bindings", "/overview", "/definitions"):
            yield f"GET {path}", count, request(broker, "GET", [path])
        yield "GET of each queue", count, request(broker, "GET", [f"/queues/%2F/{name}" for name in names])
        yield "queue.delete", count, lambda: [channel.queue_delete(name) for name in names]


def measure(binary: str, generator: Path, nodes: int) -> dict[str, list[str]]:
    cells: dict[str, list[str]] = {}
    with start(binary, nodes) as broker:
        for messages, queues in INPUTS:
            with tempfile.TemporaryDirectory(dir=ROOT / "target") as folder:
                for steps in (message_steps(broker, generator, messages, Path(folder)), queue_steps(broker, queues)):
                    for title, count, operation in steps:
                        began, cpu_s = time.monotonic(), broker.cpu_s()
                        operation()
                        elapsed, used = (seconds * 1e6 / count for seconds in (time.monotonic() - began, broker.cpu_s() - cpu_s))
                        cells.setdefault(title, []).append(f"{elapsed:,.1f} ({used:,.1f})")
    return cells


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", action="append")
    parser.add_argument("--bench", type=Path, default=ROOT / "target/release/leveret-bench")
    parser.add_argument("--nodes", type=int, choices=(1, 3), action="append")
    options = parser.parse_args()
    binaries = options.binary or [str(ROOT / "target/release/leveret")]
    for nodes in options.nodes or (1, 3):
        builds = [measure(binary, options.bench, nodes) for binary in binaries]
        columns = [f"{binary}, {size}" for binary in binaries for size in ("small", "large")]
        print(f"\n| µs, nodes: {nodes} |", " | ".join(columns), "|\n|---" + "|--:" * len(columns) + "|")
        for title in builds[0]:
            print(f"| {title} |", " | ".join(cell for build in builds for cell in build[title]), "|", flush=True)


if __name__ == "__main__":
    main()
