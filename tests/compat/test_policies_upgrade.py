"""Partial policies begin at the migration, and make no queue drop. So does the wait of a temporary delayed exchange."""

import pytest
from previous_release import BY_NAME
from test_stored_data import unpack  # noqa: F401 (a fixture)

# The test may have to build the release.
pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(3600)]


@pytest.mark.parametrize("data", ["standalone-stopped", "cluster-stopped"])
def test_migration_gives_the_target_but_not_the_limits(unpack, data):  # noqa: F811
    nodes, _ = unpack("v9-0.6.0", data, False)
    new = nodes.nodes[0].binary

    def start_with(binary):
        for node in nodes.nodes:
            node.binary = binary
        nodes.start()

    # This release serves at version 9.
    start_with(str(BY_NAME["0.7.0"].binary()))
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
    # The first start replays the old release's log, and the second also the migration's.
    for _ in range(2):
        nodes.kill()
        start_with(new)
        api.eventually("/exchanges/%2F/temporary", lambda exchange: exchange["type"] == "topic")
        assert in_force() == [target, {}]
