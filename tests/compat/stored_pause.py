"""Paused queues in the stored data of version 6 and later: writing them, and checking them."""

from stored_data import Nodes

VHOST = "paused"


def write(nodes: Nodes, queue: str) -> None:
    """Pauses a new queue, and deletes the second of its three messages."""
    api, path = nodes.apis[0], f"/queues/{VHOST}/{queue}"
    assert api.put(f"/vhosts/{VHOST}").status in (201, 204)
    assert api.put(path, {"durable": True}).status == 201
    assert api.put(f"{path}/pause").status == 204
    lines = "".join(f'{{"payload": "{body}", "properties": {{"delivery_mode": 2}}}}\n' for body in "abc")
    assert api.post(f"{path}/messages/import", {"lines": lines}).status == 200
    job = api.post(f"{path}/messages/jobs", {"action": "delete", "filter": {"body": "b"}}).json
    api.eventually(f"{path}/messages/jobs/{job['id']}", lambda job: job["state"] == "done")


def check(nodes: Nodes, queues: list[str]) -> None:
    """Each queue delivers its other messages, but only once it is resumed."""
    for queue in queues:
        channel = nodes.connect(0, vhost=VHOST).channel()
        assert channel.get(queue) is None, queue
        assert nodes.apis[0].delete(f"/queues/{VHOST}/{queue}/pause").status == 204
        assert b"".join(channel.bodies(queue)) == b"ac", queue
        channel.wire.close()
