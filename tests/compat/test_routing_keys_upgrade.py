"""The keys of `BCC` are stored from cluster version 9. Before that, only a delay queue keeps them."""

import pytest
import stored_routing_keys
from harness.cluster import ctl
from harness.federation import until
from test_stored_data import unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only


def test_hidden_keys_wait_for_the_finalize(unpack):  # noqa: F811
    nodes, _ = unpack("v8", "standalone-stopped", False)
    nodes.start()
    stored_routing_keys.write(nodes, "early")
    channel = nodes.connect(0, vhost=stored_routing_keys.VHOST).channel()
    channel.confirm()
    channel.reject(channel.get("early", no_ack=False).delivery_tag, requeue=False)
    channel.exchange("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "direct"})
    channel.bind("early", "later", "blind.early")
    for body, delay_ms in (b"due", 1), (b"waiting", 3_600_000):
        channel.publish("later", "key", body, delivery_mode=2, headers={"x-delay": delay_ms, "BCC": ["blind.early"]})
        channel.settled()
    due = until(lambda: channel.get("early"), "the delayed message arrives")
    assert (due.body, due.headers, channel.bodies("early.dead")) == (b"due", {"x-delay": -1}, [])

    ctl(nodes.nodes[0], "finalize_upgrade")
    path = f"/queues/{stored_routing_keys.VHOST}/amq.delayed.later/messages/jobs"
    nodes.apis[0].post(path, {"action": "move", "destination": {"queue": "early"}})
    moved = until(lambda: channel.get("early", no_ack=False), "the waiting message is moved")
    assert b"blind" not in moved.raw_properties
    channel.reject(moved.delivery_tag, requeue=False)
    assert until(lambda: channel.get("early.dead"), "its dead letter arrives").body == b"waiting"
    stored_routing_keys.write(nodes, "late")
    nodes.nodes[0].kill()
    nodes.start()
    stored_routing_keys.check(nodes, ["late"])
