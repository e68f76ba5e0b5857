"""Partial policies begin at the finalize, and make no queue drop. So does the wait of a temporary delayed exchange."""

import pytest
from harness.cluster import ctl
from test_stored_data import unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only


@pytest.mark.parametrize("data", ["standalone-stopped", "cluster-stopped"])
def test_finalize_gives_the_target_but_not_the_limits(unpack, data):  # noqa: F811
    nodes, _ = unpack("v9-0.6.0", data, False)
    nodes.start()
    api, target = nodes.apis[0], {"dead-letter-exchange": "amq.fanout", "delivery-limit": 1}
    for queue, definitions in ("targeted", [target | {"max-length": 1}]), ("limited", [{"max-length": 1}, {"max-length": 1, "delivery-limit": 1}]):
        assert api.put(f"/queues/%2F/{queue}", {"durable": True}).status == 201
        for definition in definitions:
            assert api.put(f"/policies/%2F/{queue}", {"pattern": f"^{queue}$", "definition": definition, "priority": 99}).status < 300
    # This exchange is gone at once. A replay by the newer rule would keep it, and refuse the second declare.
    channel = nodes.connect(0).channel()
    channel.exchange("temporary", "x-delayed-message", auto_delete=True, arguments={"x-delayed-type": "fanout"})
    channel.bind("limited", "temporary")
    channel.call("queue.unbind", queue="limited", exchange="temporary")
    channel.exchange("temporary", "topic", durable=True)

    def in_force():
        return [api.get(f"/queues/%2F/{queue}").json.get("effective_policy_definition") or {} for queue in ("targeted", "limited")]

    assert in_force() == [{}, {}]
    api.eventually("/cluster-version", lambda versions: versions["finalize_due"])
    assert "targeted" in ctl(nodes.nodes[0], "doctor", "--formatter", "json", code=None)
    ctl(nodes.nodes[0], "finalize_upgrade")
    assert in_force() == [target, {}]
    channel.declare("synced", durable=True)
    nodes.nodes[0].kill()
    nodes.nodes[0].start()
    api.eventually("/exchanges/%2F/temporary", lambda exchange: exchange["type"] == "topic")
    assert in_force() == [target, {}]
