"""The virtual host limit `max-bytes` needs cluster version 7."""

import pytest
from harness.cluster import ctl
from test_stored_data import unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only


@pytest.mark.parametrize("data", ["standalone-stopped", "cluster-stopped"])
def test_limit_waits_for_the_finalize(unpack, data):  # noqa: F811
    nodes, _ = unpack("v6", data, False)
    nodes.start()
    node, api = nodes.nodes[0], nodes.apis[0]
    commands = [(*words, '{"max-bytes": 0}') for words in (["set_vhost_limits"], ["set_parameter", "vhost-limits", "limits"])]
    for command in commands:
        assert "max-bytes needs cluster version 7" in ctl(node, *command, code=None)
    api.eventually("/cluster-version", lambda versions: versions["finalize_due"])
    ctl(node, "finalize_upgrade")
    for command in commands:
        ctl(node, *command)
    api.eventually("/vhost-limits/%2F", lambda limits: "message_bytes" in limits[0])
