"""Stuck letters and ending queues of cluster version 10, before and after the finalize."""

import json

import pytest
from harness.cluster import ctl, rows
from harness.doctor import connect
from harness.federation import until
from test_stored_data import unpack  # noqa: F401

pytestmark = pytest.mark.leveret_only


def test_doctor_names_the_queues_that_stop_dropping_and_ended_queues_get_policies(unpack):  # noqa: F811
    nodes, _ = unpack("v10", "standalone-stopped", False)
    nodes.start()
    node = nodes.nodes[0]
    channel, owner = connect(node), connect(node)
    route = {"x-dead-letter-exchange": "missing"}
    pushes_back = {"x-max-length": 5, "x-overflow": "reject-publish", "x-dead-letter-strategy": "at-least-once"}
    queues = {"expiring": {"x-message-ttl": 1000}, "limited": {"x-max-length": 5}, "plain": {}, "pushing back": pushes_back}
    for queue, arguments in queues.items():
        channel.declare(f"new {queue}", durable=True, arguments=route | arguments)

    def named():
        findings = json.loads(ctl(node, "doctor", "--formatter", "json", code=None))["findings"]
        text = json.dumps([finding for finding in findings if finding["kind"] == "queue_will_keep"])
        return [queue for queue in queues if f"new {queue}" in text]

    def dead_letter_to(target):
        definition = {"dead-letter-exchange": "", "dead-letter-routing-key": target, "dead-letter-strategy": "at-least-once"}
        ctl(node, "set_policy", "inbox", "^inbox$", json.dumps(definition), "--priority", "9")

    dead_letter_to("missing")
    owner.declare("inbox", exclusive=True)
    owner.put("inbox", b"letter")
    owner.reject(owner.get("inbox", no_ack=False).delivery_tag, requeue=False)
    owner.wire.close()
    until(lambda: "inbox" not in [row["name"] for row in rows(node, "list_queues", "name")], "the queue ends")
    assert named() == ["expiring", "limited"]
    ctl(node, "finalize_upgrade")
    assert named() == []
    channel.declare("found", durable=True)
    dead_letter_to("found")
    assert until(lambda: channel.get("found"), "the letter arrives").body == b"letter"
