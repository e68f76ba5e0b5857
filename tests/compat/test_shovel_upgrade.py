"""Shovels in a cluster that mixes this build with release 0.2.0."""

from contextlib import closing

import pika
import pytest
from harness.cluster import balance_leaders, equal_mirrors, name_of, rows
from harness.federation import channel_to, until
from previous_release import RELEASES
from stored_data import BOOT_ID, Nodes

pytestmark = pytest.mark.leveret_only

PAIRS = 8


@pytest.mark.parametrize("old_node_leads", [True, False])
def test_requeues_and_moves_keep_mixed_replicas_equal(pytestconfig, tmp_path, old_node_leads):
    with closing(Nodes(str(RELEASES[1].binary()), tmp_path / "nodes", 3, BOOT_ID)) as nodes:
        for node in nodes.nodes:
            # With fewer groups, the old node may lead no durable one.
            node.settings["cluster.queue_groups"] = 3
        nodes.start()
        for node in nodes.nodes[1:]:
            node.stop()
            node.binary = pytestconfig.getoption("--binary")
            node.start()
        if old_node_leads:
            balance_leaders(nodes.nodes)
        else:
            nodes.nodes[0].stop()
            nodes.nodes[0].start()
        api, channel = nodes.apis[0], channel_to(nodes.nodes[0].url())
        assert api.put("/policies/%2F/once", {"pattern": "^from", "definition": {"deduplication-window": 600000}}).status == 201
        channel.queue_declare("full", arguments={"x-max-length": 0, "x-overflow": "reject-publish"})
        channel.queue_declare("to", durable=True)

        def shovel(n, target):
            value = {"src-uri": "amqp://", "src-queue": f"from{n}", "dest-uri": "amqp://", "dest-queue": target}
            assert api.put(f"/parameters/shovel/%2F/s{n}", {"value": value}).status in (201, 204)

        def upgraded_shovels_are_blocked():
            listed = api.get("/shovels").json
            return len(listed) == PAIRS and {it["state"] for it in listed if it["node"] != name_of(nodes.nodes[0])} == {"blocked"}

        for n in range(PAIRS):
            channel.queue_declare(f"from{n}", durable=True, arguments={"x-queue-type": "quorum", "x-delivery-limit": 200})
            channel.basic_publish("", f"from{n}", b"", pika.BasicProperties(delivery_mode=2, message_id=str(n)))
            shovel(n, "full")
        until(upgraded_shovels_are_blocked, "the shovels hold their messages")
        assert old_node_leads in {it["node"] == name_of(nodes.nodes[0]) for it in api.get("/queues").json if it["name"].startswith("from")}
        for n in range(PAIRS):
            api.delete(f"/parameters/shovel/%2F/s{n}")
        until(lambda: sum(row["messages_ready"] for row in rows(node, "list_queues", "messages_ready")) == PAIRS, "all are requeued")
        assert equal_mirrors(nodes.nodes)
        for n in range(PAIRS):
            shovel(n, "to")
        until(lambda: channel.queue_declare("to", passive=True).method.message_count == PAIRS, "all have moved")
        assert equal_mirrors(nodes.nodes)
        channel.connection.close()
