"""`quorum_queue.initial_cluster_size` chooses the replicas of new quorum queues."""

from contextlib import closing

import pytest
from harness.federation import channel_to
from harness.management import Three

pytestmark = pytest.mark.leveret_only

KEY, QUORUM = "quorum_queue.initial_cluster_size", {"x-queue-type": "quorum"}


def test_only_new_quorum_queues_without_a_request_get_the_size(pytestconfig, tmp_path):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path)) as three:
        three.nodes[0].settings[KEY] = 1
        three.start()
        three.whole()
        with_key, without = (channel_to(node.url()) for node in three.nodes[:2])
        without.queue_declare("existing", durable=True, arguments=QUORUM)
        queues = {"existing": (QUORUM, 3), "new": (QUORUM, 1), "asks": ({**QUORUM, "x-quorum-initial-group-size": 3}, 3), "classic": ({"x-queue-type": "classic"}, 3)}
        for name, (arguments, replicas) in queues.items():
            for channel in with_key, without:
                channel.queue_declare(name, durable=True, arguments=arguments)
            queue = three.apis[2].eventually(f"/queues/%2F/{name}", lambda queue, replicas=replicas: len(queue.get("members", ())) == replicas)
            assert queue["arguments"] == arguments
