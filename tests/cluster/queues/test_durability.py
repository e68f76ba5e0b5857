"""`leveret.redeclare_ignores_durability`: a redeclare with another durability succeeds and changes nothing."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest
from harness.bridge import until
from harness.cluster import rows

pytestmark = pytest.mark.leveret_only

OPT_IN = {"leveret.redeclare_ignores_durability": "true"}
WARNING = "accepted a durable declare"


def connect(node):
    return pika.BlockingConnection(pika.URLParameters(node.url()))


def declare(channel, name, durable):
    channel.exchange_declare(name, "topic", durable=durable)
    channel.queue_declare(name, durable=durable)
    channel.queue_bind(name, name, "#")


def durabilities(node):
    lists = (rows(node, verb, "name", "durable") for verb in ("list_queues", "list_exchanges"))
    return [{it["name"]: it["durable"] for it in found if it["name"] and not it["name"].startswith("amq.")} for found in lists]


def test_existing_durability_holds_and_other_differences_are_refused(launch):
    with launch("durability", **OPT_IN).start() as node:
        with connect(node) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            for name, first in (("durable", True), ("transient", False)):
                for durable in (first, not first, not first):
                    declare(channel, name, durable)
                channel.basic_publish(name, "key", b"body", pika.BasicProperties(delivery_mode=2), mandatory=True)
            for method, options, word in (
                ("queue_declare", {"auto_delete": True}, "auto_delete"),
                ("queue_declare", {"arguments": {"x-message-ttl": 1}}, "x-message-ttl"),
                ("queue_declare", {"exclusive": True}, "exclusive"),
                ("exchange_declare", {"exchange_type": "fanout"}, "type"),
                ("exchange_declare", {"exchange_type": "topic", "auto_delete": True}, "auto_delete"),
            ):
                with pytest.raises(pika.exceptions.ChannelClosedByBroker, match=word):
                    getattr(connection.channel(), method)("transient", durable=True, **options)
        assert durabilities(node) == [{"durable": True, "transient": False}] * 2
        node.stop()
        assert node.log().count(WARNING) == 1
        node.start()
        assert durabilities(node) == [{"durable": True}] * 2
        with connect(node) as connection:
            declare(connection.channel(), "transient", True)
            assert connection.channel().queue_declare("durable", durable=False).method.message_count == 1
        assert durabilities(node) == [{"durable": True, "transient": True}] * 2
        node.stop()
        assert WARNING not in node.log()


def test_concurrent_declares_all_succeed_and_each_node_follows_its_own_setting(cluster_of):
    cluster = cluster_of(OPT_IN)
    names, barrier = [f"race-{number}" for number in range(20)], threading.Barrier(3, timeout=60)

    def declare_all(at):
        with connect(cluster.nodes[at]) as connection:
            channel = connection.channel()
            for name in names:
                barrier.wait()
                channel.exchange_declare(name, "topic", durable=at == 0)
                barrier.wait()
                channel.queue_declare(name, durable=at == 0)

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(declare_all, range(3)))
    queues, exchanges = durabilities(cluster.nodes[0])
    assert set(queues) == set(exchanges) == set(names)

    strict = cluster.nodes[2]
    del strict.settings["leveret.redeclare_ignores_durability"]
    strict.restart()
    until(lambda: durabilities(strict) == [queues, exchanges])
    with connect(strict) as connection, pytest.raises(pika.exceptions.ChannelClosedByBroker, match="inequivalent arg 'durable'"):
        connection.channel().queue_declare(names[0], durable=not queues[names[0]])
