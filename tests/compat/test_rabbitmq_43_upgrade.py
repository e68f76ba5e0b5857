"""`rabbitmq-4.3` needs cluster version 8, and a queue keeps the rules of its declare."""

import pytest
import stored_rabbitmq_43
from harness.cluster import ctl
from test_stored_data import unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only


def test_mode_waits_for_the_finalize_and_its_queues_outlive_the_setting(unpack):  # noqa: F811
    nodes, _ = unpack("v7", "standalone-stopped", False)
    (node,), api = nodes.nodes, nodes.apis[0]
    node.settings["leveret.compatibility"] = "rabbitmq-4.3"
    nodes.start()
    channel = nodes.connect(0).channel()

    def headers_after_a_nack(queue):
        channel.declare(queue, durable=True, arguments={"x-queue-type": "quorum"})
        channel.publish("", queue, b"job")
        channel.nack(channel.get(queue, no_ack=False).delivery_tag, requeue=True)
        return api.get("/overview").json["rabbitmq_version"], channel.get(queue).headers

    api.eventually("/cluster-version", lambda versions: versions["finalize_due"])
    assert headers_after_a_nack("early") == ("4.2.5", {"x-delivery-count": 1})
    ctl(node, "finalize_upgrade")
    assert headers_after_a_nack("early") == ("4.3.6", {"x-delivery-count": 1})
    assert headers_after_a_nack("late") == ("4.3.6", {"x-acquired-count": 1})

    for queue in "killed", "stopped":
        stored_rabbitmq_43.write(nodes, queue)
    del node.settings["leveret.compatibility"]
    for queue, end in ("killed", node.kill), ("stopped", node.stop):
        end()
        node.start()
        stored_rabbitmq_43.check(nodes, [queue])
