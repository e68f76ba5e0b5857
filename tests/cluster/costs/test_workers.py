"""The work for a call follows the load, not the number of workers.

The counts depend on how the messages of a round happen to meet. A test therefore takes samples until one is within the budget. If the number of
workers decided the groups or the wakeups, none would be: the counts would be two to four times as high.
"""

import os
import re
import signal
import statistics
import sys
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pika
import pytest
from harness.cluster import balance_leaders
from harness.federation import until
from harness.management import Three
from harness.scrape import scrape
from harness.servers import Leveret
from test_nodes import connect

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"), pytest.mark.timeout(900)]

BUDGET = 1.25
# Whether the requests are durable, and the number of callers.
LOADS = [(False, 1), (False, 32), (True, 1), (True, 32)]
SERVERS = 4


def settings_of(workers):
    return {"leveret.worker_threads": workers, "leveret.min_active_workers": 1}


class Calls:
    """Callers and servers on all nodes. In a round, each caller makes one call."""

    def __init__(self, stack, nodes, is_durable, callers):
        def client(number, queue, **options):
            channel = stack.enter_context(connect(nodes[number % len(nodes)])).channel()
            channel.queue_declare(queue, **options)
            stack.callback(channel.queue_delete, queue)
            return channel, channel.consume(queue, inactivity_timeout=60)

        self.paused = [node.pid() for node in nodes if callers > 1]
        self.properties = pika.BasicProperties(delivery_mode=1 + is_durable)
        self.servers = [client(number + 1, f"topic.{number}", durable=is_durable) for number in range(min(callers, SERVERS))]
        self.callers = [client(number, f"reply_{number}") for number in range(callers)]

    @contextmanager
    def burst(self):
        """Makes the messages of a step arrive together, however slowly this process sends them."""
        for pid in self.paused:
            os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in self.paused:
                os.kill(pid, signal.SIGCONT)

    def run(self, rounds):
        for _ in range(rounds):
            with self.burst():
                for number, (channel, _) in enumerate(self.callers):
                    channel.basic_publish("", f"topic.{number % SERVERS}", f"reply_{number}", self.properties)
            servers = [self.servers[number % SERVERS] for number in range(len(self.callers))]
            received = [(channel, next(requests)) for channel, requests in servers]
            with self.burst():
                for channel, (method, _, reply_to) in received:
                    channel.basic_ack(method.delivery_tag)
                    channel.basic_publish("", reply_to.decode(), b"reply")
            tags = [(channel, next(replies)[0].delivery_tag) for channel, replies in self.callers]
            with self.burst():
                for channel, tag in tags:
                    channel.basic_ack(tag)
            # This is the offered rate.
            time.sleep(0.002 * len(self.callers))


def work_of(three):
    """The Raft entries, and the writes to peers, journals and the workers' wakeup descriptor."""
    indexes = Counter()
    for metrics in three.metrics:
        indexes |= Counter({series.labels["group"]: series.value for series in scrape(metrics) if series.name == "leveret_group_commit_index"})
    writes = (re.search(r"syscw: (\d+)", Path(f"/proc/{node.pid()}/io").read_text())[1] for node in three.nodes)
    return {"entries": indexes.total(), "writes": sum(map(int, writes))}


def sample(three, load):
    with ExitStack() as stack:
        calls = Calls(stack, three.nodes, *load)
        calls.run(1)
        rounds = 30 if load[1] == 1 else 4
        before = work_of(three)
        calls.run(rounds)
        return {kind: (count - before[kind]) / rounds / load[1] for kind, count in work_of(three).items()}


def wakeups_by_worker(node):
    wakeups = Counter()
    for task in Path(f"/proc/{node.pid()}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            if (task / "comm").read_text().strip() == "leveret":
                wakeups[task.name] = int(re.search(r"^voluntary_ctxt_switches:\s*(\d+)", (task / "status").read_text(), re.MULTILINE)[1])
    return wakeups


def check_that_lone_calls_wake_one_worker(nodes):
    def woken_workers():
        before = [wakeups_by_worker(node) for node in nodes]
        calls.run(30)
        wakeups = [wakeups_by_worker(node) - earlier for node, earlier in zip(nodes, before, strict=True)]
        # The spare threads have the name of the workers. They write a file now and then, whatever the calls do.
        return {sum(count >= 15 for count in of_node.values()) for of_node in wakeups}

    with ExitStack() as stack:
        calls = Calls(stack, nodes, is_durable=True, callers=1)
        until(lambda: max(woken_workers()) == 1, "30 calls wake one worker on each node")


@contextmanager
def cluster_with(binary, folder, workers, idle_queues):
    with closing(Three(binary, folder, **settings_of(workers), **{"cluster.silence_ms": 5000})) as three:
        three.start()
        balance_leaders(three.nodes)
        # A hypervisor has durable and non-durable queues for requests, fanouts and replies.
        names = (f"{('compute.host', 'reply_host', 'compute_fanout_')[number % 3]}{number}" for number in range(idle_queues))
        queues = [{"vhost": "/", "name": name, "durable": at % 2 == 0, "auto_delete": False, "arguments": {}} for at, name in enumerate(names)]
        for at in range(0, idle_queues, 1000):
            assert three.apis[0].post("/definitions", {"queues": queues[at : at + 1000]}).status in (200, 204)
        yield three


def check_calls(pytestconfig, tmp_path, idle_queues):
    binary = pytestconfig.getoption("--binary")
    with cluster_with(binary, tmp_path / "1", 1, idle_queues) as three:
        samples = {load: [sample(three, load) for _ in range(3)] for load in LOADS}
    for workers in (4, 16):
        with cluster_with(binary, tmp_path / str(workers), workers, idle_queues) as three:
            for load in LOADS:
                usual = {kind: statistics.median(counts[kind] for counts in samples[load]) for kind in ("entries", "writes")}

                def is_within_budget(workers=workers, load=load, usual=usual):
                    counts = sample(three, load)
                    print(f"{workers} workers, durable and callers {load}: {counts}; one worker: {usual}")
                    return all(counts[kind] <= usual[kind] * BUDGET for kind in usual)

                until(is_within_budget, f"the calls {load} with {workers} workers are within their budget")
            check_that_lone_calls_wake_one_worker(three.nodes)


def test_calls_cost_the_same_with_1_4_and_16_workers(pytestconfig, tmp_path):
    check_calls(pytestconfig, tmp_path, idle_queues=0)


def test_calls_beside_10000_idle_queues_cost_the_same_with_1_4_and_16_workers(pytestconfig, tmp_path):
    check_calls(pytestconfig, tmp_path, idle_queues=10_000)


@pytest.mark.parametrize("workers", [4, 16])
def test_lone_calls_wake_one_worker_of_a_standalone_node(pytestconfig, tmp_path, workers):
    with closing(Leveret(pytestconfig.getoption("--binary"), tmp_path / "node", settings=settings_of(workers))) as node:
        node.start()
        check_that_lone_calls_wake_one_worker([node])
