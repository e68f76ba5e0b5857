"""Settings of RabbitMQ's plugins. The expected behaviour is that of RabbitMQ 4.2."""

import pytest
from harness.management import start

pytestmark = pytest.mark.leveret_only


def test_predeclared_topology_is_the_default_of_both_ends_of_a_shovel(launch):
    node = start(launch, "predeclared", **{"shovel.topology.predeclared": "true"})
    api = node.api
    shovel = {"src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to", "reconnect-delay": 0.1}
    with node.server:
        for overrides, missing, declared in ({}, "to", []), ({"dest-predeclared": False}, "from", ["to"]):
            api.put("/parameters/shovel/%2F/s", {"value": shovel | overrides})
            api.eventually("/shovels", lambda rows, name=missing: rows and f"no queue '{name}'" in rows[0].get("reason", ""))
            assert [queue["name"] for queue in api.get("/queues").json] == declared
        api.put("/queues/%2F/from", {"durable": True})
        api.eventually("/shovels", lambda rows: [row["state"] for row in rows] == ["running"])
