"""A shovel that posts to a URL waits for the finalize, because an older node could not run it."""

import json

import pytest
from harness.cluster import ctl
from harness.servers import free_port
from test_stored_data import unpack  # noqa: F401

pytestmark = pytest.mark.leveret_only


def test_shovel_to_a_url_is_refused_until_the_finalize(unpack, tmp_path):  # noqa: F811
    nodes, _ = unpack("v10", "standalone-stopped", False)
    nodes.start()
    node = nodes.nodes[0]
    # The queue is new and stays empty, so nothing is posted.
    value = {"src-uri": "amqp://", "src-queue": "for the webhook", "dest-uri": f"http://127.0.0.1:{free_port()}"}
    file = tmp_path / "definitions.json"
    file.write_text(json.dumps({"parameters": [{"component": "shovel", "vhost": "/", "name": "hook", "value": value}]}))
    commands = {("set_parameter", "shovel", "hook", json.dumps(value)): 69, ("import_definitions", str(file)): 65}
    for words, code in commands.items():
        assert "needs cluster version 11" in ctl(node, *words, code=code)
    assert "hook" not in ctl(node, "list_parameters")
    ctl(node, "finalize_upgrade")
    for words in commands:
        ctl(node, *words)
    assert "hook" in ctl(node, "list_parameters")
