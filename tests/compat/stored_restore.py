"""A restored queue, a paused link and an unfinished job in the stored data of version 8 and later."""

import subprocess

from harness.cluster import rows
from harness.paths import ROOT
from stored_data import Nodes

VHOST = "restored"
BACKUP = ROOT / "broker/operate/backup/fixtures/version-2.backup"
JOBS = f"/queues/{VHOST}/source/messages/jobs"
# The job moves one of these a second.
BODIES = [str(number).encode() for number in range(300)]


def write(nodes: Nodes) -> None:
    """Restores the backup and a copy of its queue, and starts a slow move."""
    node, api = nodes.nodes[0], nodes.apis[0]
    for words in ([], ["--queue", "jobs", "--as", "copy"]):
        subprocess.run([node.binary, "restore", "--quiet", *words, BACKUP, "--data-dir", node.data_dir], check=True)
    assert api.put(f"/permissions/{VHOST}/guest", {"configure": ".*", "write": ".*", "read": ".*"}).status == 201
    assert api.put(f"/policies/{VHOST}/once", {"pattern": "^(jobs|copy)$", "definition": {"deduplication-window": 1000}}).status == 201
    for queue in ("source", "target"):
        assert api.put(f"/queues/{VHOST}/{queue}", {"durable": True}).status == 201
    lines = "".join(f'{{"payload": "{body.decode()}", "properties": {{"delivery_mode": 2}}}}\n' for body in BODIES)
    assert api.post(f"/queues/{VHOST}/source/messages/import", {"lines": lines}).status == 200
    job = api.post(JOBS, {"action": "move", "destination": {"queue": "target"}, "rate": 1}).json
    api.eventually(f"{JOBS}/{job['id']}", lambda job: job["done"] > 0)


def check(nodes: Nodes) -> None:
    """The queues have their states, the link is paused, and the job continues."""
    api, channel = nodes.apis[0], nodes.connect(0, vhost=VHOST).channel()
    channel.confirm()
    owing = [queue for queue in ("jobs", "copy") if "x-dead-letter-exchange" in api.get(f"/queues/{VHOST}/{queue}").json["arguments"]]
    assert "jobs" in owing
    for queue in ("jobs", "copy"):
        channel.put(queue, b"duplicate", message_id="consumed")
        assert channel.get(queue) is None, queue
        assert api.delete(f"/queues/{VHOST}/{queue}/pause").status == 204
        # A copy without a dead-letter exchange has the owed dead letter as a ready message.
        ready = [channel.get(queue) for _ in range(1 if queue in owing else 2)]
        assert [message.headers["x-delivery-count"] for message in ready if message.body == b"returned"] == [3]
        assert channel.get(queue) is None, queue
    channel.declare("failed", durable=True)
    api.eventually(f"/queues/{VHOST}/failed", lambda queue: queue.get("messages") == len(owing))
    assert api.delete(f"/queues/{VHOST}/failed").status == 204
    assert [row["name"] for row in rows(nodes.nodes[0], "resume_links", "--global")] == ["far"]

    (before,) = api.get(JOBS).json
    path = f"{JOBS}/{before['id']}"
    api.eventually(path, lambda job: job["state"] == "running" and job["done"] > before["done"])
    api.delete(path)
    api.eventually(path, lambda job: job["state"] == "cancelled")
    assert [*channel.bodies("target"), *channel.bodies("source")] == BODIES
    channel.wire.close()
