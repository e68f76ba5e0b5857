"""A node with large metadata stops, or is killed, in the middle of a checkpoint round."""

import json

import pytest
from harness.cluster import ctl, equal_mirrors
from test_index import SLOW_S, connect, files
from test_nodes import until

# With 17 groups, this many objects limit the concurrency of a round.
BINDINGS = 4400


@pytest.mark.parametrize("ending", ["stop", "kill"])
def test_interrupted_round_loses_nothing_and_logs_no_failure(cluster_of, tmp_path, ending):
    cluster = cluster_of({"journal.checkpoint_interval_ms": 100})
    queues = [f"queue-{number}" for number in range(16)]
    binding = {"vhost": "/", "source": "amq.fanout", "destination_type": "queue", "arguments": {}}
    definitions = {
        "queues": [{"vhost": "/", "name": queue, "durable": True, "auto_delete": False, "arguments": {}} for queue in queues],
        "bindings": [binding | {"destination": queues[key % len(queues)], "routing_key": str(key)} for key in range(BINDINGS)],
    }
    (tmp_path / "definitions.json").write_text(json.dumps(definitions))
    ctl(cluster.nodes[0], "import_definitions", str(tmp_path / "definitions.json"))
    confirmed = 0

    def publish_until_a_round_begins(node):
        channel, seen = connect(node), set()
        channel.confirm()

        def has_begun():
            nonlocal confirmed
            channel.publish("amq.fanout", "", b"x", delivery_mode=2)
            channel.expect("basic.ack", timeout=SLOW_S)
            confirmed += 1
            # The metadata group is the first of a round.
            seen.update(file.st_mtime_ns for file in files(node, "group-0.checkpoint").values())
            return len(seen) > 1

        until(has_begun, "a checkpoint round", SLOW_S)
        channel.wire.close()

    for node in cluster.nodes:
        ctl(node, "await_online_quorum_plus_one")
        publish_until_a_round_begins(node)
        getattr(node, ending)()
        assert "checkpoint failed" not in node.log()
        cluster.start()
    assert equal_mirrors(cluster.nodes)
    channel = connect(cluster.nodes[0])
    assert {channel.call("queue.declare", queue=queue, passive=True).message_count for queue in queues} == {confirmed}
