"""The recent-history and JMS exchanges, and more than 1,000 policies, need cluster version 8."""

import pytest
import stored_history
from harness.cluster import ctl
from test_stored_data import unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only


def test_exchanges_and_policies_wait_for_the_finalize(unpack):  # noqa: F811
    nodes, _ = unpack("v7", "standalone-stopped", False)
    nodes.nodes[0].settings["log.exchange"] = "true"
    nodes.start()
    node, api = nodes.nodes[0], nodes.apis[0]
    policies = {"policies": [{"name": f"p{n}", "pattern": f"^p{n}$", "definition": {"max-length": 1}} for n in range(1001)]}
    for answer in api.post("/definitions/%2F", policies), *(api.put("/exchanges/%2F/new", {"type": kind}) for kind in ("x-recent-history", "x-jms-topic")):
        assert b"needs cluster version 8" in answer.body
    assert (len(api.get("/policies/%2F").json), api.get("/exchanges/%2F/amq.rabbitmq.log").status) == (1000, 404)
    ctl(node, "finalize_upgrade")
    assert api.post("/definitions/%2F", policies).status == 204
    api.eventually("/exchanges/%2F/amq.rabbitmq.log", lambda exchange: exchange["internal"])
    stored_history.write(nodes, "news")
    node.kill()
    nodes.start()
    stored_history.check(nodes, ["news"])
