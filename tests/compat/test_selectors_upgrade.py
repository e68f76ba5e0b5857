"""A long JMS selector needs cluster version 9, because an earlier release would refuse its bind."""

import pytest
from harness.cluster import ctl
from test_stored_data import unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only


@pytest.mark.parametrize("data", ["standalone-stopped", "cluster-stopped"])
def test_long_selector_is_refused_until_the_finalize(unpack, data):  # noqa: F811
    nodes, _ = unpack("v8-0.5.0", data, False)
    nodes.start()
    api = nodes.apis[0]
    assert api.put("/exchanges/%2F/selectors", {"type": "x-jms-topic"}).status == 201

    def bind(terms):
        selector = "{'or'," * terms + "true" + ",false}" * terms + "."
        return api.post("/bindings/%2F/e/selectors/e/amq.fanout", {"arguments": {"rjms_erlang_selector": selector}}).status

    assert [bind(100), bind(200)] == [201, 400]
    api.eventually("/cluster-version", lambda versions: versions["finalize_due"])
    ctl(nodes.nodes[0], "finalize_upgrade")
    assert bind(200) == 201
