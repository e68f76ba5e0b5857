"""Size limits count whole messages from the finalize on, and the messages from before it keep their size."""

import json
import subprocess

import pytest
from harness.cluster import ctl, equal_mirrors
from harness.federation import until
from test_stored_data import unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only
# An empty message to the queue `meters` or `orders` with these headers has a stored size of 1,084 bytes.
HEADERS, STORED_BYTES = {"h": "x" * 1000}, 1084


@pytest.mark.parametrize("data", ["standalone-stopped", "cluster-stopped"])
def test_finalize_deletes_nothing_and_blocks_nobody(unpack, data, tmp_path):  # noqa: F811
    nodes, _ = unpack("v8-0.5.0", data, False)
    nodes.start()
    node, api = nodes.nodes[0], nodes.apis[0]
    api.put("/vhosts/shop")
    api.put("/vhost-limits/shop/max-bytes", {"value": 10_000})
    api.put("/queues/shop/orders", {"durable": True})
    api.put("/queues/shop/meters", {"durable": True, "arguments": {"x-queue-type": "stream", "x-max-length-bytes": 3000}})

    def publish(count, payload=""):
        for key in ["orders", "meters"] * count:
            message = {"routing_key": key, "properties": {"delivery_mode": 2, "headers": HEADERS}, "payload": payload, "payload_encoding": "string"}
            assert api.post("/exchanges/shop/amq.default/publish", message).json == {"routed": True}

    def reaches(orders, meters):
        """Each argument is a number of messages and their stored size."""
        api.eventually("/queues/shop", lambda queues: [(queue.get("messages"), queue.get("stored_bytes")) for queue in queues] == [meters, orders])
        api.eventually("/vhost-limits/shop", lambda limits: (limits[0].get("stored_bytes"), limits[0].get("publishers_blocked")) == (orders[1] + meters[1], False))

    def tightening():
        findings = json.loads(ctl(node, "doctor", "--formatter", "json", code=None))["findings"]
        return {(finding["vhost"], finding.get("queue")): finding for finding in findings if finding["kind"] == "limit_tightens"}

    def restore_from_backup():
        for words in ["backup", tmp_path / "backup", "--vhost", "shop"], ["ctl", "delete_vhost", "shop"], ["restore", tmp_path / "backup"]:
            subprocess.run([node.binary, *words, "--data-dir", node.data_dir], check=True, capture_output=True)

    publish(20, "0123456789")
    reaches((20, 200), (20, 200))
    findings = tightening()
    assert {("shop", None), ("shop", "meters"), ("/", "stream-limited")} == findings.keys()
    assert findings["shop", "meters"]["severity"] == "warning"
    assert f"raise max-length-bytes to {3000 * (10 + STORED_BYTES) // 10} " in findings["shop", "meters"]["advice"]

    api.eventually("/cluster-version", lambda versions: versions["finalize_due"])
    ctl(node, "finalize_upgrade")
    assert not tightening()
    reaches((20, 200), (20, 200))
    publish(2)
    mixed = (22, 200 + 2 * STORED_BYTES)
    reaches(mixed, mixed)
    restore_from_backup()
    reaches(mixed, mixed)
    if len(nodes.nodes) > 1:
        api.put("/policies/shop/fewer", {"pattern": ".", "apply-to": "queues", "definition": {"ha-mode": "exactly", "ha-params": 1}})
        until(lambda: len(api.get("/queues/shop/orders").json.get("members", [])) == 1, "the queue moves")
        reaches(mixed, mixed)
        assert equal_mirrors(nodes.nodes)
    nodes.stop()
    nodes.start()
    reaches(mixed, mixed)
    publish(1)
    reaches((23, 200 + 3 * STORED_BYTES), (2, 2 * STORED_BYTES))
