"""Queue moves need cluster version 8, and an upgrade starts none."""

import json

import pytest
from harness.cluster import ctl, rows
from harness.federation import until
from test_stored_data import unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only


def test_upgrade_removes_no_replica_and_doctor_names_the_command(unpack):  # noqa: F811
    nodes, _ = unpack("v7-0.4.0", "cluster-stopped", False)
    nodes.start()
    node, api = nodes.nodes[0], nodes.apis[0]

    def replicas(queue):
        (row,) = (row for row in rows(node, "list_queues", "name", "members", "replica_move") if row["name"] == queue)
        return len(row["members"]), row["replica_move"] or None

    channel = nodes.connect(0).channel()
    for queue in "older", "newer":
        channel.declare(queue, durable=True)
    one = json.dumps({"ha-mode": "exactly", "ha-params": 1})
    ctl(node, "set_policy", "--priority=100", "older", "^older$", one)
    assert "cluster version 8" in ctl(node, "set_replicas", "older", "1", code=None)
    api.eventually("/cluster-version", lambda versions: versions["finalize_due"])
    ctl(node, "finalize_upgrade")

    ctl(node, "set_policy", "--priority=100", "newer", "^newer$", one)
    until(lambda: replicas("newer") == (1, None), "a policy moves a queue after the finalize")
    assert replicas("older") == (3, None)
    assert "apply_replica_policies" in ctl(node, "doctor", code=None)
    ctl(node, "apply_replica_policies")
    until(lambda: replicas("older") == (1, None), "the command moves the older queue")
