"""The probes that compare a queue with message keys to one without. Each starts its own nodes."""

import base64
import json
import time
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

from harness.cluster import name_of, rows
from harness.servers import Server

from bench.figures.brokers import LEVERET, Broker
from bench.figures.probes import CONFIRM_TIMEOUT_S, LOAD_TIMEOUT_S, Probe, Report, Trial, command, connect, timed

PLAIN = "--durable --persistent --confirm-window 1000 --queue-arg x-queue-leader-locator=client-local"
FIFO = f"{PLAIN} --queue-arg x-message-key=correlation-id --queue-arg x-key-concurrency=1"
FAIR = f"{FIFO} --queue-arg x-key-order=fair"
CONSUMED = "--keys 10k --consumers 4 --prefetch 250 --ack-every 25"
QUEUE = "bench-0000000"


@contextmanager
def with_nodes(trial: Trial, count: int) -> Iterator[Trial]:
    with closing(Broker(LEVERET, trial.broker.program, trial.broker.work, count)) as broker:
        broker.start()
        broker.settle()
        yield replace(trial, broker=broker)


def shares(plain: float, fifo: float, fair: float) -> Report:
    return {"plain": plain, "fifo": fifo / plain, "fair": fair / plain}


def rates(nodes: int, size: int) -> Probe:
    """The generator fails if a message is lost, repeated or out of order within its key."""
    line = f"run --size {size} --under-way 10k {CONSUMED}"

    def rate(trial: Trial, flags: str) -> float:
        # Each variant gets new nodes, so that their order does not affect the result.
        with with_nodes(trial, nodes) as started:
            return timed(f"{line} {flags}")(started)["received_per_s"]

    return lambda trial: shares(*(rate(trial, flags) for flags in (PLAIN, FIFO, FAIR)))


def drain(messages: int, size: int) -> Probe:
    line = f"backlog --messages {{count}} --size {size} --settle 0 --drain-all {CONSUMED}"

    def rate(trial: Trial, flags: str) -> float:
        with with_nodes(trial, 1) as started:
            return command(f"{line} {flags}", messages)(started)["drain"]["received_per_s"]

    return lambda trial: shares(*(rate(trial, flags) for flags in (PLAIN, FIFO, FAIR)))


def backlog(messages: int, keys: int, flags: str) -> Probe:
    """Fills a queue on three nodes, and kills its leader."""

    def probe(trial: Trial) -> Report:
        line = f"backlog --messages {{count}} --size 16 --keys {trial.count(keys)} --settle {{seconds}} --keep {flags}"
        with with_nodes(trial, 3) as started:
            command(line, messages)(started)
            return kill_leader(started.broker, has_keys=flags != PLAIN)

    return probe


def unindexed(node: Server) -> int:
    url = f"http://127.0.0.1:{node.settings['management.tcp.port']}/api/queues/%2F/{QUEUE}/keys"
    request = urllib.request.Request(url, headers={"Authorization": f"Basic {base64.b64encode(b'guest:guest').decode()}"})
    with urllib.request.urlopen(request, timeout=CONFIRM_TIMEOUT_S) as response:
        return json.load(response)["messages_unindexed"]


def kill_leader(broker: Broker, has_keys: bool) -> Report:
    """The leader's memory, the pause of a consumer on another node, and the time until the new leader has indexed the queue."""
    leader_name = rows(broker.nodes[0], "list_queues", "name", "leader")[0]["leader"]
    other, _, leader = sorted(broker.nodes, key=lambda node: name_of(node) == leader_name)
    anon_kib = int(Path(f"/proc/{leader.pid()}/status").read_text().partition("RssAnon:")[2].split()[0])
    connection = connect(other)
    with connection.sock:
        channel = connection.channel()
        channel.qos(1)
        channel.consume(QUEUE)
        held = channel.expect("basic.deliver")
        began = time.monotonic()
        leader.kill()
        channel.ack(held.delivery_tag)
        channel.expect("basic.deliver", timeout=CONFIRM_TIMEOUT_S)
        pause_s = time.monotonic() - began
        while has_keys and unindexed(other):
            if time.monotonic() > began + LOAD_TIMEOUT_S:
                raise TimeoutError(f"the new leader has not indexed the queue after {LOAD_TIMEOUT_S} s")
            time.sleep(0.1)
        return {"anon_kib": anon_kib, "pause_s": pause_s, "indexed_s": time.monotonic() - began}
