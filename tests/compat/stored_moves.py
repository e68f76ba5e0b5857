"""Moved queues in a cluster's stored data of version 8 and later: writing them, and checking them."""

from stored_data import Nodes

VHOST = "moved"


def write(nodes: Nodes, queue: str) -> None:
    """Fills a queue that has one replica, and moves it to a group of three."""
    api, path, policy = nodes.apis[0], f"/queues/{VHOST}/{queue}", f"/policies/{VHOST}/{queue}"
    assert api.put(f"/vhosts/{VHOST}").status in (201, 204)
    assert api.put(policy, {"pattern": f"^{queue}$", "definition": {"target-group-size": 1}}).status == 201
    assert api.put(path, {"durable": True, "arguments": {"x-queue-type": "quorum"}}).status == 201
    lines = "".join(f'{{"payload": "{body}", "properties": {{"delivery_mode": 2}}}}\n' for body in "abc")
    assert api.post(f"{path}/messages/import", {"lines": lines}).status == 200
    assert api.put(policy, {"pattern": f"^{queue}$", "definition": {"target-group-size": 3}}).status == 204
    api.eventually(path, lambda found: "replica_move" not in found)


def check(nodes: Nodes, queues: list[str]) -> None:
    """Each queue has its messages, and a replica on each of up to three nodes."""
    for queue in queues:
        nodes.apis[0].eventually(f"/queues/{VHOST}/{queue}", lambda found: len(found["members"]) >= min(3, len(nodes.apis)))
        channel = nodes.connect(0, vhost=VHOST).channel()
        assert b"".join(channel.bodies(queue)) == b"abc", queue
        channel.wire.close()
