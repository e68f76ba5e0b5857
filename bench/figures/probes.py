"""The ways to measure a broker. A probe returns a report, or raises an exception if its load failed."""

import argparse
import itertools
import json
import re
import shlex
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import wire
from harness.cluster import ctl, name_of, rows
from harness.paths import ROOT, TARGET
from harness.programs import provide
from harness.servers import Server

from bench import threads
from bench.figures.brokers import LEVERET, Broker

LOAD_TIMEOUT_S, CONFIRM_TIMEOUT_S = 300, 90
ZERO_PAGE = bytes(4096)
Report = dict[str, Any]


@dataclass(frozen=True)
class Trial:
    """One round of one load on one broker. A tiny trial only shows that the load works."""

    broker: Broker
    generator: Path
    round: int
    tiny: bool

    def count(self, full: int) -> int:
        return max(1, full // 100) if self.tiny else full

    def seconds(self, full: float) -> float:
        return full / 10 if self.tiny else full


Probe = Callable[[Trial], Report]


def output_of(command: Sequence[str | Path], timeout_s: float = LOAD_TIMEOUT_S) -> str:
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            text = process.communicate(timeout=timeout_s)[0]
        except subprocess.TimeoutExpired:
            raise TimeoutError(f"no result after {timeout_s} s") from None
        finally:
            # An interrupted script stops the nodes that it started.
            process.send_signal(signal.SIGINT)
            try:
                process.wait(15)
            except subprocess.TimeoutExpired:
                process.kill()
    if process.returncode:
        last_line = text.strip().rpartition("\n")[2]
        raise RuntimeError(f"exit status {process.returncode}: {last_line}\n{text}")
    return text


def generate(trial: Trial, line: str, timeout_s: float = LOAD_TIMEOUT_S) -> Any:
    """Runs `leveret-bench`, whose exit status includes its verdict on lost, repeated and reordered messages."""
    with tempfile.NamedTemporaryFile() as file:
        output_of([trial.generator, *shlex.split(line), "--uri", trial.broker.uris(line), "--json", file.name], timeout_s)
        return json.loads(Path(file.name).read_text())


def command(line: str, count: int = 0, seconds: float = 2) -> Probe:
    """A command of `leveret-bench`, in which `{count}` and `{seconds}` shrink for a tiny trial."""
    return lambda trial: generate(trial, line.format(count=trial.count(count), seconds=trial.seconds(seconds)) + " --quiet")


def timed(line: str, seconds: float = 2) -> Probe:
    """`run` or `rpc`. The first fifth of the time is the warm-up."""

    def probe(trial: Trial) -> Report:
        length = trial.seconds(seconds)
        return generate(trial, f"{line} --quiet --time {length} --warmup {0 if trial.tiny else length / 5}")["outcome"]

    return probe


def cold_stream(line: str, count: int) -> Probe:
    """`stream`, with a last replay from the disk."""

    def probe(trial: Trial) -> Report:
        folders = " ".join(f"--evict {shlex.quote(str(node.data_dir))}" for node in trial.broker.nodes)
        return command(f"{line} {folders}", count)(trial)

    return probe


def written_bytes(folder: Path) -> int:
    """The size of the pages below `folder` that are not all zeros. Preallocated space does not count."""
    total = 0
    for path in filter(Path.is_file, folder.rglob("*")):
        with suppress(FileNotFoundError), path.open("rb") as file:
            total += sum(len(page) for page in iter(partial(file.read, len(ZERO_PAGE)), b"") if page != ZERO_PAGE)
    return total


def stored_stream(line: str, count: int) -> Probe:
    """The bytes that one of the new nodes stores for each message of a stream."""

    def probe(trial: Trial) -> Report:
        folder = trial.broker.nodes[0].data_dir
        before = written_bytes(folder)
        messages = command(f"{line} --keep", count)(trial)["publish"]["messages"]
        return {"bytes": (written_bytes(folder) - before) / messages}

    return probe


def dead_letters(count: int) -> Probe:
    """The rate at which a durable queue dead-letters a backlog of 1 KiB messages that exceeds a new length limit."""

    def probe(trial: Trial) -> Report:
        node, total = trial.broker.nodes[0], trial.count(count)
        command("backlog --messages {count} --size 1024 --durable --persistent --confirm-window 1000 --settle 0 --keep --prefix dying", count)(trial)
        (source,) = (row["name"] for row in rows(node, "list_queues", "name") if row["name"].startswith("dying"))
        channel = connect(node).channel()
        channel.declare("dead", durable=True)
        ctl(node, "set_policy", "dying", "^dying", json.dumps({"max-length": 0, "dead-letter-exchange": "", "dead-letter-routing-key": "dead"}))
        began, first = time.monotonic(), channel.declare("dead", passive=True).message_count
        while channel.declare("dead", passive=True).message_count < total:
            if time.monotonic() > began + LOAD_TIMEOUT_S:
                raise TimeoutError(f"the dead letters have not arrived after {LOAD_TIMEOUT_S} s")
            time.sleep(0.005)
        seconds = time.monotonic() - began
        ctl(node, "clear_policy", "dying")
        for queue in source, "dead":
            channel.delete(queue)
        channel.wire.close()
        return {"rate_per_s": (total - first) / seconds}

    return probe


def idle(trial: Trial) -> Report:
    trial.broker.await_start_up(trial.seconds(1))
    cores = trial.broker.busy_cores(trial.seconds(3))
    return {"cores": cores, "resident": sum(node.rss_bytes() for node in trial.broker.nodes)}


def connect(node: Server) -> wire.Wire:
    return wire.Wire.opened(wire.Broker.parse(node.url()))


def restart(messages: int) -> Probe:
    """The time from `kill -9` of a standalone node until the generator's queue counts all its messages."""

    def probe(trial: Trial) -> Report:
        node, began = trial.broker.nodes[0], time.monotonic()
        node.kill()
        connection = connect(node.start())
        with connection.sock:
            channel = connection.channel()
            while time.monotonic() < began + CONFIRM_TIMEOUT_S:
                channel.send("queue.declare", queue="bench-0000000", passive=True)
                if channel.expect("queue.declare-ok", timeout=CONFIRM_TIMEOUT_S).message_count == trial.count(messages):
                    return {"seconds": time.monotonic() - began}
                time.sleep(0.02)
        raise TimeoutError("the queue does not have all its messages after the restart")

    return probe


def longest_confirm(node: Server, queues: list[str], ready: threading.Barrier, stop: threading.Event) -> float:
    """Publishes one message at a time to the queues in turn, so that no other queue's confirm hides a pause."""
    connection = connect(node)
    channel = connection.channel()
    channel.confirm()

    def confirm(queue: str) -> float:
        began = time.monotonic()
        while time.monotonic() < began + CONFIRM_TIMEOUT_S:
            channel.publish("", queue, bytes(100), mandatory=True, delivery_mode=2)
            if channel.expect("basic.ack", "basic.nack", timeout=CONFIRM_TIMEOUT_S).name == "basic.ack":
                return time.monotonic() - began
        raise TimeoutError(f"no confirm for {CONFIRM_TIMEOUT_S} s")

    with connection.sock:
        for queue in queues:
            confirm(queue)
        ready.wait()
        until_stop = itertools.takewhile(lambda _: not stop.is_set(), itertools.cycle(queues))
        return max(map(confirm, itertools.chain(until_stop, queues)))


def await_leadership(node: Server, queues: list[str]) -> None:
    """Waits until a Leveret node leads one of the queues. Otherwise its fault would cause no failover."""
    deadline = time.monotonic() + CONFIRM_TIMEOUT_S
    while name_of(node) not in {row["leader"] for row in rows(node, "list_queues", "name", "leader") if row["name"] in queues}:
        if time.monotonic() > deadline:
            raise TimeoutError("the node that is to fail leads none of the queues")
        time.sleep(0.2)


def failover(fault: signal.Signals) -> Probe:
    """The longest confirm on the other nodes after one node gets a signal. Each round has another victim."""

    def probe(trial: Trial) -> Report:
        nodes = trial.broker.nodes
        victim = nodes[trial.round % len(nodes)]
        # RabbitMQ gives no leader back to a node that returns, so each trial declares new queues through all nodes.
        queues = [f"{fault.name}-{trial.round}-{number}" for number in range(18)]
        for queue, node in zip(queues, itertools.cycle(nodes)):
            connection = connect(node)
            channel = connection.channel()
            channel.send("queue.declare", queue=queue, durable=True, arguments={"x-queue-type": "quorum"})
            channel.expect("queue.declare-ok", timeout=CONFIRM_TIMEOUT_S)
            connection.close()
        if trial.broker.name == LEVERET:
            await_leadership(victim, queues)
        ready, stop = threading.Barrier(len(nodes), timeout=CONFIRM_TIMEOUT_S), threading.Event()
        with ThreadPoolExecutor() as pool:
            publishers = [pool.submit(longest_confirm, node, queues, ready, stop) for node in nodes if node is not victim]
            try:
                ready.wait()
                victim.signal(fault)
                time.sleep(1.5)
            finally:
                stop.set()
            seconds = max(publisher.result() for publisher in publishers)
        if fault == signal.SIGKILL:
            victim.wait()
            victim.start()
        else:
            victim.signal(signal.SIGCONT)
        trial.broker.await_nodes()
        return {"seconds": seconds}

    return probe


def fleet(agents: int) -> Probe:
    """The phases of `leveret-bench fleet` by name. The fleet kills a node, so the next load gets a new cluster."""

    def probe(trial: Trial) -> Report:
        line = f"fleet --agents {trial.count(agents)} --conductors {trial.count(8)} --queues quorum --keep --timeout 90"
        line += f" --time {trial.seconds(10)} --call-period {trial.seconds(10)} --cast-period {trial.seconds(5)}"
        phases = generate(trial, f"{line} --fault 'kill -9 {trial.broker.nodes[0].pid()}'")
        trial.broker.close()
        return {phase["name"]: phase | {"cores": phase["broker_cpu_s"] / phase["seconds"]} for phase in phases}

    return probe


def oslo_gap(flags: str) -> Probe:
    """`bench/oslo_gap.py` with the settings that the README recommends. The script starts its own nodes."""

    def probe(trial: Trial) -> Report:
        python = TARGET / "test-env/bin/python"
        if not python.exists():
            raise FileNotFoundError("oslo.messaging is not installed; run tests/run --only runner first")
        provide(["haproxy"])
        words = [f"--binary={trial.broker.program}", "--settings=heartbeat 10", f"--faults={trial.count(3)}", *flags.split()]
        text = output_of([python, ROOT / "bench/oslo_gap.py", *words])
        return {"seconds": float(re.findall(r"longest ([\d.]+) s", text)[0])}

    return probe


def thread_costs(load: threads.Load) -> Probe:
    """One row of `bench/threads.py`, which starts its own nodes."""

    def probe(trial: Trial) -> Report:
        options = argparse.Namespace(binary=trial.broker.program, bench=trial.generator, work=trial.broker.work, workers=4)
        return threads.measure(options, load._replace(messages=trial.count(load.messages)))

    return probe
