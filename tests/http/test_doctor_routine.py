"""After a routine operation on a healthy broker, `doctor` has no finding and no alert has fired.

compat/test_rolling_upgrade.py has the upgrade.
"""

import itertools
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pika
import pytest
from harness.bridge import Bridge
from harness.cluster import ctl, name_of
from harness.doctor import connect, paste
from harness.federation import until
from harness.management import DEADLINE_S, Three, start
from harness.quiet import assert_quiet, findings
from harness.servers import serves

pytestmark = pytest.mark.leveret_only

QUEUES = {"durable": {"durable": True}, "transient": {}, "placed": {"durable": True, "arguments": {"x-queue-type": "quorum", "x-quorum-initial-group-size": 3}}}


@pytest.fixture
def cluster(pytestconfig, tmp_path):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path / "cluster")) as cluster:
        for node in cluster.nodes:
            node.settings["cluster.queue_groups"] = 1
        yield cluster
        print(cluster.report(30))


def members(cluster):
    return [cluster.managed(at) for at in range(3)]


def fill(node):
    channel = connect(node)
    for queue, options in QUEUES.items():
        channel.declare(queue, **options)
        channel.put(queue, *[b"x"] * 3, delivery_mode=2)
    channel.wire.close()


def consume(node):
    channel = connect(node)
    for queue in QUEUES:
        assert channel.bodies(queue) == [b"x"] * 3
    channel.wire.close()


def test_start_drain_backup_and_rolling_restart(cluster, tmp_path):
    first, second, _ = cluster.start().nodes
    assert_quiet(members(cluster))

    fill(first)
    ctl(second, "drain")
    consume(first)
    until(lambda: [it[0] for it in findings(first, 600)] == ["node_drained"], "only the drain is reported")
    ctl(second, "revive")
    assert_quiet(members(cluster))

    fill(first)
    paste(second, f"leveret backup {tmp_path}/backup")
    consume(second)
    assert_quiet(members(cluster))

    for node in cluster.nodes:
        fill(node)
        ctl(node, "await_online_quorum_plus_one")
        # A Kubernetes hook drains the node first, and systemd only stops it.
        if node is second:
            ctl(node, "drain")
        node.restart()
        consume(node)
        # A restart resets the counters, so each is followed by a check.
        assert_quiet(members(cluster))
    assert not [line for node in cluster.nodes for line in node.log_path.read_text().splitlines() if "refuses this node" in line]


def test_rolling_restart_under_working_clients(cluster):
    """Each client goes to the next node when it loses its connection."""
    ends, rounds = threading.Event(), [0, 0, 0]

    def work(at):
        for node in itertools.islice(itertools.cycle(members(cluster)), at, None):
            with suppress(pika.exceptions.AMQPError), node.connect() as connection:
                channel = connection.channel()
                channel.confirm_delivery()
                channel.queue_declare(f"work{at}", durable=at > 0)
                channel.basic_consume(f"work{at}", lambda channel, method, *_: channel.basic_ack(method.delivery_tag))
                while not ends.is_set():
                    channel.basic_publish("", f"work{at}", b"x", pika.BasicProperties(delivery_mode=2))
                    connection.sleep(0.05)
                    rounds[at] += 1
            if ends.wait(0.05):
                return

    def await_work(count):
        before = list(rounds)
        until(lambda: all(now >= then + count for now, then in zip(rounds, before, strict=True)), "all clients work")

    cluster.start()
    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(work, at) for at in range(3)]
        try:
            for node in cluster.nodes:
                await_work(40)
                ctl(node, "await_online_quorum_plus_one")
                ctl(node, "drain")
                node.restart()
                await_work(5)
                assert_quiet(members(cluster))
        finally:
            ends.set()
        assert [client.result() for client in clients] == [None] * 3


def test_start_restart_and_restore_of_a_standalone_node(launch, tmp_path):
    old, new = start(launch, "old"), start(launch, "new")
    with old.server, new.server:
        assert_quiet([old])
        fill(old.server)
        paste(old.server, f"leveret backup {tmp_path}/backup")
        consume(old.server)
        old.server.restart()
        assert_quiet([old])
        paste(new.server, f"leveret restore {tmp_path}/backup")
        assert connect(new.server).bodies("durable") == [b"x"] * 3
        for queue in QUEUES:
            new.api.delete(f"/queues/%2F/{queue}/contents")
        assert_quiet([new])


@pytest.mark.parametrize("is_live", [False, True], ids=["plain", "live"])
def test_migration(cluster, launch, tmp_path, is_live):
    old = start(launch, "old")
    cluster.start()
    with old.server, closing(Bridge(old.server.binary, old, cluster.managed(0), tmp_path)) as bridge:
        fill(old.server)
        for _ in range(3):
            subprocess.run([*bridge.migrate, "--dry-run", *["--live"] * is_live], check=True, timeout=DEADLINE_S)
        if is_live:
            bridge.start()
            bridge.stop()
            bridge.start("--finish")
            assert bridge.wait() == 0
        else:
            subprocess.run(bridge.migrate, check=True, timeout=DEADLINE_S)
        consume(cluster.nodes[1])
        assert_quiet(members(cluster))
        assert_quiet([old])


def test_slowly_starting_node_is_not_taken_for_a_misconfigured_one(cluster):
    first, _, slow = cluster.start().nodes
    first_api = cluster.apis[0]
    assert first_api.post("/definitions", {"queues": [{"name": f"q{at}", "vhost": "/", "durable": True} for at in range(1000)]}).status < 300
    slow.stop()
    slow.start(wait=False)
    seen, deadline = set(), time.monotonic() + 20
    # A small CPU limit: the node runs for a hundredth of the time.
    while time.monotonic() < deadline and not serves(slow.port, timeout=0.01):
        for _ in range(5):
            slow.signal(signal.SIGCONT)
            time.sleep(0.001)
            slow.signal(signal.SIGSTOP)
            time.sleep(0.1)
        seen |= {(it["kind"], it["summary"]) for it in first_api.get("/doctor").json["findings"] if it.get("node") == name_of(slow)}
    slow.signal(signal.SIGCONT)
    assert "peer_rejected" not in {kind for kind, _ in seen}
    assert "refuses this node" not in first.log()
    slow.wait_serving()
    assert_quiet(members(cluster))
