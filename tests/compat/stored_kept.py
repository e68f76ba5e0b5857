"""What version 10 keeps and earlier ones dropped: writing it, and checking it."""

from functools import partial

from harness.federation import until
from stored_data import Nodes

VHOST = "kept"


def write(nodes: Nodes, name: str) -> None:
    """Leaves a dead letter and a mandatory delayed message without a route. The letter's policy has a key that does not fit its queue."""
    api = nodes.apis[0]
    assert api.put(f"/vhosts/{VHOST}").status in (201, 204)
    channel = nodes.connect(0, vhost=VHOST).channel()
    channel.confirm()
    channel.declare(name, durable=True)
    definition = {"dead-letter-exchange": "", "dead-letter-routing-key": f"{name}.dead", "max-length": 5}
    for more in ({}, {"delivery-limit": 3}):
        assert api.put(f"/policies/{VHOST}/{name}", {"pattern": f"^{name}$", "definition": definition | more}).status in (201, 204)
    channel.put(name, b"rejected", delivery_mode=2)
    channel.reject(channel.get(name, no_ack=False).delivery_tag, requeue=False)
    channel.exchange(name, "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
    channel.publish(name, "", b"due", mandatory=True, headers={"x-delay": 1})
    channel.settled()
    for queue in (name, f"amq.delayed.{name}"):
        api.eventually(f"/queues/{VHOST}/{queue}", lambda found: found.get("messages_dlx") == 1)
    channel.wire.close()


def check(nodes: Nodes, names: list[str]) -> None:
    """Both messages move on once they have a route."""
    for name in names:
        assert nodes.apis[0].get(f"/queues/{VHOST}/{name}").json["effective_policy_definition"]["max-length"] == 5
        channel = nodes.connect(0, vhost=VHOST).channel()
        assert channel.get(name) is None, name
        for queue, body in ((f"{name}.dead", b"rejected"), (f"{name}.due", b"due")):
            channel.declare(queue, durable=True)
            if body == b"due":
                channel.bind(queue, name)
            assert until(partial(channel.get, queue), f"{queue} gets its message").body == body
            channel.delete(queue)
        channel.wire.close()
