"""What sparse calls cost a cluster, and where their reply queues are led."""

import re
import time
from collections import Counter

import pytest
from harness.cluster import equal_mirrors, name_of, rows
from harness.federation import until
from harness.management import Three

ACKS_HELD_S = 0.1


def by_group(metrics, name):
    text = metrics.send("GET", "/metrics").body.decode()
    found = re.findall(rf'^leveret_group_{name}\{{group="(\d+)"\}} (\d+)', text, re.MULTILINE)
    return {int(group): int(value) for group, value in found if group != "0"}


def entries(three):
    nodes = [by_group(metrics, "commit_index") for metrics in three.metrics]
    return sum(max(node[group] for node in nodes) for group in nodes[0])


@pytest.fixture(scope="module")
def three(pytestconfig, tmp_path_factory):
    # With an explicit number of groups, the nodes have no shared group.
    cluster = Three(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("sparse"), **{"cluster.queue_groups": 8})

    def is_balanced():
        led = Counter((at, group // 256) for at in range(3) for group, leads in by_group(cluster.metrics[at], "leader").items() if leads)
        return sorted(led.values()) == [2, 2, 3, 3, 3, 3]

    try:
        cluster.start()
        cluster.whole()
        until(is_balanced, "the leaders are balanced")
        yield cluster
        equal_mirrors(cluster.nodes)
    finally:
        cluster.close()


@pytest.mark.parametrize("at", range(3))
def test_acks_of_sparse_messages_share_the_entries_of_later_ones(three, at):
    messages = 30

    with three.managed(at).connect() as connection:
        channel = connection.channel()
        channel.queue_declare("requests", durable=True)
        channel.confirm_delivery()
        deliveries = channel.consume("requests", inactivity_timeout=60)
        before, began = entries(three), time.monotonic()
        for _ in range(messages):
            channel.basic_publish("", "requests", b"request")
            channel.basic_ack(next(deliveries)[0].delivery_tag)
            time.sleep(0.015)
        used = entries(three) - before
        # On a slow machine some acks reach their deadline. A new consumer needs a few entries too.
        assert used <= messages + (time.monotonic() - began) / ACKS_HELD_S + 10


def test_sparse_deliveries_are_reserved_without_entries_of_their_own(three):
    messages = 60
    with three.managed(0).connect() as connection:
        channel = connection.channel()
        channel.queue_declare("unacked", exclusive=True)
        deliveries = channel.consume("unacked", inactivity_timeout=60)
        before = entries(three)
        for _ in range(messages):
            channel.basic_publish("", "unacked", b"request")
            assert next(deliveries)[2] == b"request"
            time.sleep(0.04)
        assert entries(three) - before <= messages + 8


@pytest.mark.parametrize(
    ("prefix", "options"),
    [
        ("reply_", {"durable": True, "arguments": {"x-queue-type": "quorum", "x-expires": 600_000}}),
        ("quorum-answers-", {"durable": True, "arguments": {"x-queue-type": "quorum", "x-expires": 600_000}}),
        ("answers-", {"auto_delete": True}),
        ("", {}),
    ],
)
def test_shared_reply_queues_are_led_by_the_node_of_their_client(three, prefix, options):
    with three.managed(1).connect() as connection:
        channel = connection.channel()
        names = {channel.queue_declare(prefix and f"{prefix}{n}", **options).method.queue for n in range(12)}
        listed = rows(three.nodes[1], "list_queues", "name", "leader")
    assert {row["leader"] for row in listed if row["name"] in names} == {name_of(three.nodes[1])}
