"""Writes the stored-data fixtures of a release. Run it once, with that release's binary:

    PYTHONPATH=tests:tests/spec python tests/compat/write_stored_data.py BINARY tests/compat/data/vN

The tests find the new folder by themselves. Add its row to the table in storage/FORMAT.md.

Each fixture is NAME.tar.xz (the data folders) and NAME.json (what they must hold), and the stopped standalone node
also gives a backup file. The nodes run
twice, after a short start with RabbitMQ 4's behaviour, which the second run has too. The first run ends in checkpoints, after segments were reclaimed. The second run writes no
checkpoint until it ends, so after a kill its changes are in the journal only.

The expected messages come from what this script published and settled. The expected definitions
are what the HTTP API listed before the nodes ended.
"""

import json
import lzma
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import methods
import stored_amqp10
import stored_bounds
import stored_calls
import stored_delays
import stored_history
import stored_kept
import stored_message_keys
import stored_moves
import stored_mqtt
import stored_notes
import stored_pause
import stored_rabbitmq_4
import stored_rabbitmq_43
import stored_restore
import stored_routing_keys
import stored_streams
import stored_stuck
from harness.cluster import ctl, equal_mirrors, name_of
from stored_data import BOOT_ID, Json, Nodes, digest
from stored_keys import write_keys
from wire import Channel

# The cluster stores these ports and dials them while a peer does not answer at its configured one.
# They lie between the ports of the harness and the ephemeral ports, so no test listens on them.
PEER_PORTS = (31001, 31002, 31003)
# A long TTL. From the day on which it ends, the test expects its queue to be empty.
TEN_YEARS_MS = 10 * 365 * 24 * 3600 * 1000
DEADLINE_S = 20
LENGTH_LIMIT = 6
# With alternating priorities, so many messages need an index file.
INDEXED_MESSAGES = 36_000
# The limit holds about seven messages of the ten that are published.
STREAM_BODY_BYTES, STREAM_LIMIT_BYTES = 100, 1600

DEAD_LETTERS = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead-letters"}
# Queues that get the same traffic: publishes, acknowledgements and an unacknowledged delivery.
WORK_QUEUES: dict[str, Json] = {
    "durable": {},
    "non-durable": {},
    "auto-delete": {},
    "quorum": {"x-queue-type": "quorum"},
    "mirrored": {"x-ha-policy": "all"},
    "mirrored-by-policy": {},
    "three-replicas": {"x-queue-type": "quorum", "x-quorum-initial-group-size": 3},
    "one-replica": {"x-queue-type": "quorum", "x-quorum-initial-group-size": 1},
    "lazy": {"x-queue-mode": "lazy"},
    "priority": {"x-max-priority": 5},
    "ttl": {"x-message-ttl": TEN_YEARS_MS, "x-expires": TEN_YEARS_MS},
    "reject-publish": {"x-max-length": 100, "x-max-length-bytes": 1 << 20, "x-overflow": "reject-publish"},
    "single-active": {"x-single-active-consumer": True},
}
OTHER_QUEUES: dict[str, Json] = {
    "drop-head": {"x-max-length": LENGTH_LIMIT},
    "dead-lettering": DEAD_LETTERS,
    "expiring": {"x-message-ttl": 1, **DEAD_LETTERS},
    "dead-letters": {},
    "returned": {"x-queue-type": "quorum", "x-delivery-limit": 20},
    "large": {},
    "purged": {},
    "indexed": {"x-max-priority": 1},
    "routed-a": {},
    "routed-b": {},
    "stream": {"x-queue-type": "stream"},
    "stream-limited": {"x-queue-type": "stream", "x-max-length-bytes": STREAM_LIMIT_BYTES},
}
# The test publishes these. Each must reach exactly the named queues.
ROUTES = [
    {"exchange": "direct", "key": "a", "headers": {}, "queues": ["routed-a"]},
    {"exchange": "direct", "key": "unbound", "headers": {}, "queues": ["routed-b"]},
    {"exchange": "fanout", "key": "", "headers": {}, "queues": ["routed-a", "routed-b"]},
    {"exchange": "topic", "key": "compute.host1.up", "headers": {}, "queues": ["routed-a"]},
    {"exchange": "topic", "key": "all.hosts", "headers": {}, "queues": ["routed-a", "routed-b"]},
    {"exchange": "headers", "key": "", "headers": {"zone": "a", "rack": 7}, "queues": ["routed-b"]},
    {"exchange": "headers", "key": "", "headers": {"zone": "a"}, "queues": []},
    {"exchange": "link-1", "key": "", "headers": {}, "queues": ["routed-a"]},
    {"exchange": "link-2", "key": "", "headers": {"x-received-from": [{"cluster-name": "rome"}]}, "queues": []},
    {"exchange": "hash", "key": "any", "headers": {}, "queues": ["routed-a"]},
]
LOGINS = [
    {"user": "nova", "password": "nova-2", "vhost": "openstack", "may_declare": "nova.q", "may_not_declare": "other"},
]
# The deduplication key of each run, and the name of its queue with RabbitMQ 4's behaviour.
KEYS = ["in-a-checkpoint", "in-the-journal"]
# Routes of the HTTP API that list stored definitions and no statistics.
LISTINGS = ("/definitions", "/operator-policies", "/vhost-limits", "/user-limits", "/cluster-name", "/events?search=rabbitmq_event_exchange")
ALL_PROPERTIES: Json = {
    "content_type": "application/json",
    "content_encoding": "utf-8",
    "correlation_id": "correlation",
    "reply_to": "replies",
    "timestamp": 1_700_000_000,
    "type": "event",
    "user_id": "guest",
    "app_id": "fixtures",
    "headers": {
        "text": "grüße",
        "flag": True,
        "short": ("s", -3),
        "long": ("l", 1 << 40),
        "double": ("d", 0.5),
        "decimal": ("D", (2, 314)),
        "time": ("T", 1_600_000_000),
        "bytes": ("x", b"\x00\xff"),
        "void": None,
        "table": {"list": [1, "two"]},
    },
}


def wait_until(holds: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not holds():
        assert time.monotonic() < deadline, f"timeout while waiting until {what}"
        time.sleep(0.02)


class Writer:
    """Sends the content to running nodes, and keeps a model of what each queue holds."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self.clustered = len(nodes.nodes) > 1
        self.model: dict[str, list[Json]] = {name: [] for name in WORK_QUEUES | OTHER_QUEUES}
        self.published: dict[str, int] = dict.fromkeys(self.model, 0)
        self.started_s = int(time.time())

    def connect(self, at: int) -> None:
        self.channel: Channel = self.nodes.connect(at).channel()
        self.channel.confirm()

    def http(self, method: str, path: str, body: Json | None = None) -> None:
        answer = self.nodes.apis[0].send(method, "/api" + path, body)
        assert answer.status in (200, 201, 204), (path, answer)

    def message(self, queue: str, size: int, **properties: Any) -> tuple[bytes, Json]:
        """The body and properties of a queue's next message, which is added to the model."""
        self.published[queue] += 1
        name = f"{queue}-{self.published[queue]}"
        body = (f"{name} ".encode() * size)[:size]
        properties = {"delivery_mode": 2, "message_id": name, **properties}
        self.model[queue].append({"id": name, "digest": digest(methods.encode_properties(properties), body)})
        return body, properties

    def publish(self, queue: str, size: int = 40, **properties: Any) -> Json:
        body, properties = self.message(queue, size, **properties)
        self.channel.put(queue, body, **properties)
        return self.model[queue][-1]

    def get(self, queue: str, expected: Json) -> int:
        """Takes the next message without acknowledging it, and returns its delivery tag."""
        message = self.channel.get(queue, no_ack=False)
        assert message.properties["message_id"] == expected["id"], (message.properties, expected)
        return int(message.delivery_tag)

    def first_definitions(self) -> None:
        self.http("PUT", "/cluster-name", {"name": "fixtures"})
        self.http("PUT", "/vhosts/openstack", {"description": "control plane", "tags": "production,eu"})
        self.http("PUT", "/vhosts/deleted", {"default_queue_type": "quorum"})
        self.http("PUT", "/vhost-limits/openstack/max-queues", {"value": 50})
        for user, tags in (("nova", ""), ("monitor", "monitoring,management"), ("deleted", "")):
            self.http("PUT", f"/users/{user}", {"password": f"{user}-1", "tags": tags})
            self.http("PUT", f"/permissions/openstack/{user}", {"configure": "", "write": "", "read": ".*"})
        self.http("PUT", "/user-limits/nova/max-connections", {"value": 10})
        self.http("PUT", "/topic-permissions/openstack/nova", {"exchange": "amq.topic", "write": "^n", "read": ".*"})
        mirror = {"pattern": "^mirrored-by-policy$", "definition": {"ha-mode": "all"}, "apply-to": "queues"}
        self.http("PUT", "/policies/%2F/ha", {**mirror, "priority": 3})
        self.http("PUT", "/policies/%2F/deleted", {"pattern": "^nothing$", "definition": {"max-length": 1}})
        self.http("PUT", "/global-parameters/region", {"value": {"name": "eu", "zones": [1, 2]}})

        channel = self.channel
        channel.exchange("fallback", "fanout", durable=True, internal=True)
        channel.exchange("direct", "direct", durable=True, arguments={"alternate-exchange": "fallback"})
        channel.exchange("fanout", "fanout", durable=True, auto_delete=True)
        channel.exchange("topic", "topic", durable=True)
        channel.exchange("deleted", "topic", durable=True)
        self.declare_queues()
        channel.declare("deleted", durable=True)
        channel.put("deleted", b"deleted with its queue", delivery_mode=2)
        channel.bind("routed-b", "fallback")
        channel.bind("routed-a", "direct", "a")
        channel.bind("routed-a", "direct", "unbound")
        channel.bind("routed-a", "fanout")
        channel.bind("routed-b", "fanout")
        channel.bind("routed-a", "topic", "compute.*.up")

    def federation(self, run: int) -> None:
        """Stores an upstream, which no policy uses, and the exchange that a downstream's link declares."""
        upstream = {"uri": "amqp:///openstack", "max-hops": 2, "ack-mode": "on-confirm"}
        self.http("PUT", f"/parameters/federation-upstream/%2F/upstream-{run}", {"value": upstream})
        arguments = {"x-max-hops": 1, "x-downstream-name": "paris", "x-downstream-vhost": "/"}
        self.channel.exchange(f"link-{run}", "x-federation-upstream", durable=True, arguments=arguments)
        self.channel.bind("routed-a", f"link-{run}")

    def declare_queues(self) -> None:
        for name, arguments in (WORK_QUEUES | OTHER_QUEUES).items():
            durable, auto_delete = name != "non-durable", name == "auto-delete"
            self.channel.declare(name, durable=durable, auto_delete=auto_delete, arguments=arguments)

    def second_definitions(self) -> None:
        """Adds definitions, and changes and deletes some that the checkpoint has."""
        for path in ("/vhosts/deleted", "/users/deleted", "/policies/%2F/deleted"):
            self.http("DELETE", path)
        self.http("PUT", "/vhosts/late", {"default_queue_type": "quorum"})
        self.http("PUT", "/users/nova", {"password": "nova-2", "tags": "policymaker"})
        self.http("PUT", "/permissions/openstack/nova", {"configure": "^nova\\.", "write": ".*", "read": ".*"})
        self.http("PUT", "/operator-policies/%2F/cap", {"pattern": "^lazy$", "definition": {"max-length": 1000}})
        self.http("PUT", "/policies/openstack/ttl", {"pattern": "^reply_", "definition": {"message-ttl": 60000}})
        for queue in ("from", "to"):
            self.http("PUT", f"/queues/openstack/{queue}", {"durable": True})
        uri = "amqp:///openstack"
        shovel = {"src-uri": uri, "src-queue": "from", "dest-uri": uri, "dest-queue": "to"}
        self.http("PUT", "/parameters/shovel/openstack/move", {"value": shovel})
        # A shovel stores its position in a stream before it reports that it runs.
        self.http("PUT", "/queues/openstack/log", {"durable": True, "arguments": {"x-queue-type": "stream"}})
        self.http("PUT", "/parameters/shovel/openstack/follow", {"value": {**shovel, "src-queue": "log"}})
        self.nodes.apis[0].eventually("/shovels", lambda rows: [row["state"] for row in rows] == ["running"] * 2)

        channel = self.channel
        channel.exchange("headers", "headers", durable=True)
        channel.exchange("hash", "x-consistent-hash", durable=True)
        channel.bind("routed-b", "headers", arguments={"x-match": "all", "zone": "a", "rack": 7})
        channel.bind("routed-a", "hash", "3")
        channel.call("exchange.bind", destination="fanout", source="topic", routing_key="all.#")
        channel.call("queue.unbind", queue="routed-a", exchange="direct", routing_key="unbound")
        channel.call("exchange.delete", exchange="deleted")
        channel.delete("deleted")
        # A standalone node has lost its non-durable queue with the restart.
        self.declare_queues()

    def messages(self) -> None:
        """The traffic of each run."""
        for queue in WORK_QUEUES:
            if queue == "priority":
                for priority in (1, 5, 0, 3, 5):
                    self.publish(queue, priority=priority)["priority"] = priority
                self.model[queue].sort(key=lambda entry: -entry.get("priority", 0))
            else:
                self.publish(queue)
                self.publish(queue, size=0)
                self.publish(queue, size=300, **ALL_PROPERTIES)
                self.publish(queue)
            self.acknowledge_two_and_hold_one(queue)

        self.publish("durable", delivery_mode=1)
        if not self.clustered:
            self.model["durable"].pop()
        self.publish("ttl", expiration=str(TEN_YEARS_MS))
        for _ in range(LENGTH_LIMIT - 1):
            self.publish("drop-head")
        del self.model["drop-head"][:-LENGTH_LIMIT]
        self.publish("purged")
        self.channel.call("queue.purge", queue="purged")
        self.model["purged"].clear()
        self.publish("purged")
        for queue in ("stream", "stream-limited"):
            for number in range(5):
                entry = self.publish(queue, STREAM_BODY_BYTES, **(ALL_PROPERTIES if number == 2 else {}))
                entry["headers"] = {"x-stream-offset": self.published[queue] - 1}
        del self.model["stream-limited"][: -self.channel.declare("stream-limited", passive=True).message_count]
        self.dead_letters()
        self.transaction()

    def acknowledge_two_and_hold_one(self, queue: str) -> None:
        """Acknowledges the first and the third message. The second is unacknowledged when the nodes end."""
        waiting = self.model[queue]
        first, _, third = (self.get(queue, entry) for entry in waiting[:3])
        self.channel.ack(first)
        self.channel.ack(third)
        waiting[:3] = [{**waiting[1], "redelivered": True}]
        # Acknowledgements are durable once a later publish on their channel is confirmed.
        self.publish(queue)

    def dead_letters(self) -> None:
        for queue, reason in (("dead-lettering", "rejected"), ("expiring", "expired")):
            entry = self.publish(queue, **ALL_PROPERTIES)
            if reason == "rejected":
                self.channel.reject(self.get(queue, entry), requeue=False)
            entry["headers"] = {"x-death": [{"count": 1, "queue": queue, "reason": reason}]}
            self.model["dead-letters"].append(self.model[queue].pop())
            wait_until(
                lambda: (
                    self.channel.declare("dead-letters", passive=True).message_count == len(self.model["dead-letters"])
                ),
                "the dead letter has arrived",
            )

    def transaction(self) -> None:
        channel = self.channel.wire.channel()
        channel.call("tx.select")
        for queue in ("routed-a", "routed-b"):
            body, properties = self.message(queue, 40)
            channel.publish("", queue, body, **properties)
        channel.call("tx.commit")
        channel.publish("", "routed-a", b"never committed", delivery_mode=2)

    def publish_and_consume(self, size: int) -> None:
        self.channel.ack(self.get("large", self.publish("large", size)))
        self.model["large"].pop()

    def first_segment_is_reclaimed(self) -> bool:
        # A node writes checkpoints only while its journal grows.
        self.publish_and_consume(1)
        return not any((node.data_dir / "journal" / "0000000001.journal").exists() for node in self.nodes.nodes)

    def shared_message(self) -> None:
        """Publishes one message to two queues."""
        body, properties = self.message("routed-a", 40)
        self.model["routed-b"].append(self.model["routed-a"][-1])
        self.channel.publish("fanout", "", body, **properties)
        self.channel.settled()

    def indexed_backlog(self) -> None:
        """Fills a queue with numbered messages, which the model does not list."""
        channel = self.channel.wire.channel()
        channel.call("tx.select")
        for number in range(INDEXED_MESSAGES):
            channel.publish("", "indexed", b"%d" % number, delivery_mode=2, priority=number % 2)
            if number % 1000 == 999:
                channel.call("tx.commit")
        wait_until(self.has_index_files, "all nodes have index files")

    def has_index_files(self) -> bool:
        self.publish_and_consume(1)
        return all(any((node.data_dir / "checkpoints").glob("index-*.checkpoint")) for node in self.nodes.nodes)

    def members(self, queue: str) -> list[str]:
        return list(self.nodes.apis[0].get(f"/queues/%2F/{queue}").json["members"])

    def move_replica(self) -> None:
        """Moves a queue with one replica, which leaves a pinned, an excluded and a removed member in the table."""
        first = self.nodes.nodes[0]
        (source,) = self.members("one-replica")
        for node in self.nodes.nodes:
            ctl(first, "add_member", "one-replica", name_of(node))
        ctl(first, "delete_member", "one-replica", source)

    def first_run(self) -> None:
        self.connect(0)
        self.first_definitions()
        self.federation(1)
        ctl(self.nodes.nodes[0], "enable", "rabbitmq_event_exchange")
        write_keys(self.nodes, KEYS[0])
        stored_message_keys.write(self.nodes, KEYS[0])
        stored_delays.write(self.nodes)
        stored_amqp10.write(self.nodes)
        stored_amqp10.write_amended(self.nodes, KEYS[0])
        stored_mqtt.write(self.nodes, KEYS[0])
        self.messages()
        entry = self.publish("returned")
        for _ in range(2):
            self.channel.nack(self.get("returned", entry))
        entry.update(redelivered=True, headers={"x-delivery-count": 2})
        self.shared_message()
        if self.clustered:
            self.move_replica()
        # This leaves the first segments almost dead, so their live messages are relocated.
        for _ in range(25):
            self.publish_and_consume(100_000)
        wait_until(self.first_segment_is_reclaimed, "the first segment is reclaimed")
        self.indexed_backlog()
        self.publish("large", 200_000)
        if not self.clustered:
            self.model["non-durable"].clear()

    def second_run(self) -> None:
        stored_stuck.write_ended(self.nodes, KEYS[0])
        self.connect(1)
        self.second_definitions()
        self.federation(2)
        write_keys(self.nodes, KEYS[1])
        stored_message_keys.write(self.nodes, KEYS[1])
        stored_moves.write(self.nodes, KEYS[1])
        stored_rabbitmq_4.write(self.nodes, KEYS[1])
        stored_rabbitmq_43.write(self.nodes, KEYS[1])
        stored_history.write(self.nodes, KEYS[1])
        stored_pause.write(self.nodes, KEYS[1])
        stored_kept.write(self.nodes, KEYS[1])
        stored_stuck.write(self.nodes, KEYS[1])
        stored_routing_keys.write(self.nodes, KEYS[1])
        stored_restore.write(self.nodes)
        stored_calls.write(self.nodes, KEYS[1])
        stored_mqtt.write(self.nodes, KEYS[1])
        if not self.clustered:
            stored_bounds.write(self.nodes, KEYS[1])
        stored_notes.write(self.nodes, KEYS[1])
        stored_streams.write(self.nodes, KEYS[1])
        stored_delays.write(self.nodes)
        stored_amqp10.write_amended(self.nodes, KEYS[1])
        # It is larger than a segment.
        self.publish("large", 1_200_000)
        self.messages()
        self.publish("returned")
        self.publish("dead-lettering")

    def expected(self) -> Json:
        """What the data folders must hold after a restart."""
        api = self.nodes.apis[0]
        listings = {path: api.get(path).json for path in LISTINGS}
        definitions = {key: value for key, value in listings["/definitions"].items() if isinstance(value, list)}
        for queue in definitions["queues"]:
            # Only a node with RabbitMQ 4's behaviour reports this argument, and the test's nodes lack it.
            # MQTT declares its queues with it.
            if queue["arguments"].get("x-queue-type") == "classic" and not queue["name"].startswith("mqtt-"):
                del queue["arguments"]["x-queue-type"]
        if not self.clustered:
            definitions["queues"] = [queue for queue in definitions["queues"] if queue["durable"]]
            del self.model["non-durable"]
        queues: Json = {}
        for name, entries in self.model.items():
            messages = [{key: value for key, value in entry.items() if key != "priority"} for entry in entries]
            queues[name] = {"stream": name.startswith("stream"), "durable": name != "non-durable", "messages": messages}
        queues["ttl"]["expires_s"] = self.started_s + TEN_YEARS_MS // 1000
        queues["indexed"]["numbered_messages"] = INDEXED_MESSAGES
        queues["expiring"]["dead_letters_to"] = "dead-letters"
        return {
            "nodes": len(self.nodes.nodes),
            "listings": {**listings, "/definitions": definitions},
            "logins": LOGINS,
            "routes": ROUTES,
            "deduplication_keys": KEYS,
            "rabbitmq_4_queues": KEYS,
            "rabbitmq_43_queues": KEYS,
            "has_restore": True,
            "moved_queues": KEYS,
            "histories": KEYS,
            "paused_queues": KEYS,
            "kept_messages": KEYS,
            "stuck_messages": KEYS,
            "call_views": KEYS,
            "bounded_queues": [] if self.clustered else KEYS,
            "queues_with_notes": KEYS,
            "tracked_streams": KEYS,
            "super_streams": KEYS,
            "keyed_queues": KEYS,
            "mqtt_sessions": KEYS,
            "amqp10": stored_amqp10.BARE.hex(),
            "amended_queues": KEYS,
            "hidden_routing_keys": KEYS,
            "delays": stored_delays.expected(self.started_s),
            "members": {queue: self.members(queue) for queue in ("one-replica", "three-replicas") if self.clustered},
            "queues": queues,
        }


def checkpoints(folder: Path) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in folder.rglob("*.checkpoint")}


def configure_peers(nodes: Nodes) -> None:
    founders = {
        f"cluster_formation.classic_config.nodes.{number}": f"node{number}@127.0.0.1:{port}"
        for number, port in enumerate(PEER_PORTS, 1)
    }
    for node, port in zip(nodes.nodes, PEER_PORTS, strict=True):
        node.settings.update({**founders, "cluster.listen": f"127.0.0.1:{port}", "cluster.log_keep_bytes": 0})
        node.settings["cluster.zone"] = f"zone-{port}"


def write_folders(binary: str, folder: Path, count: int, killed: bool) -> Json:
    nodes = Nodes(binary, folder, count, BOOT_ID)
    if count > 1:
        configure_peers(nodes)

    def start(checkpoint_interval_ms: int, compatibility: str) -> None:
        for node in nodes.nodes:
            node.settings["journal.checkpoint_interval_ms"] = checkpoint_interval_ms
            node.settings["leveret.compatibility"] = compatibility
        nodes.start()

    try:
        stored_mqtt.listen(nodes)
        stored_streams.listen(nodes)
        writer = Writer(nodes)
        start(100, "rabbitmq-4")
        stored_moves.write(nodes, KEYS[0])
        stored_rabbitmq_4.write(nodes, KEYS[0])
        stored_rabbitmq_43.write(nodes, KEYS[0])
        stored_history.write(nodes, KEYS[0])
        stored_pause.write(nodes, KEYS[0])
        stored_kept.write(nodes, KEYS[0])
        stored_stuck.write(nodes, KEYS[0])
        stored_routing_keys.write(nodes, KEYS[0])
        stored_calls.write(nodes, KEYS[0])
        if count == 1:
            stored_bounds.write(nodes, KEYS[0])
        stored_notes.write(nodes, KEYS[0])
        stored_streams.write(nodes, KEYS[0])
        nodes.stop()

        start(100, "rabbitmq-3")
        writer.first_run()
        nodes.stop()

        start(86_400_000, "rabbitmq-4")
        # The node that stopped first may lack entries that the others have purged. It serves clients
        # while it receives a snapshot, which becomes its checkpoint.
        assert count == 1 or equal_mirrors(nodes.nodes)
        before = checkpoints(folder)
        writer.second_run()
        expected = writer.expected()
        # An exclusive queue must not outlive its connection.
        writer.channel.declare("exclusive", durable=True, exclusive=True)
        if count > 1:
            assert equal_mirrors(nodes.nodes)
        # A move's new group adds its first checkpoint, which is empty.
        changed = [file for file, content in before.items() if file.read_bytes() != content]
        assert before and not changed, f"the second run must be in the journal only: {changed}"
        if killed:
            nodes.kill()
        else:
            nodes.stop()
        return expected
    finally:
        nodes.close()


def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


def lines(value: Any, indent: str = "") -> str:
    """JSON with one line for each element of a list, such as a message or a definition."""
    inner = indent + " "
    if isinstance(value, dict) and value:
        pairs = (f"{inner}{json.dumps(key)}: {lines(item, inner)}" for key, item in value.items())
        return "{\n" + ",\n".join(pairs) + f"\n{indent}}}"
    if isinstance(value, list) and value:
        return "[\n" + ",\n".join(inner + json.dumps(item) for item in value) + f"\n{indent}]"
    return json.dumps(value)


def pack(folder: Path, expected: Json, fixture: Path) -> None:
    fixture.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(fixture.with_suffix(".tar.xz"), "w:xz") as archive:
        for number in range(1, expected["nodes"] + 1):
            archive.add(folder / f"node{number}", f"node{number}", filter=anonymous)
    fixture.with_suffix(".json").write_text(lines(expected) + "\n")


def write_backup(binary: str, folder: Path, output: Path) -> None:
    """Starts the standalone node in `folder`, and saves its backup."""
    with closing(Nodes(binary, folder, 1, BOOT_ID)) as nodes:
        nodes.start()
        backup = subprocess.check_output([binary, "backup", "-", "--data-dir", nodes.nodes[0].data_dir])
    output.write_bytes(lzma.compress(backup))


def main() -> None:
    binary, output = sys.argv[1], Path(sys.argv[2])
    for layout, count in (("standalone", 1), ("cluster", 3)):
        for end in ("stopped", "killed"):
            with tempfile.TemporaryDirectory() as temporary:
                folder = Path(temporary)
                expected = write_folders(binary, folder, count, end == "killed")
                pack(folder, expected, output / f"{layout}-{end}")
                if (layout, end) == ("standalone", "stopped"):
                    write_backup(binary, folder, output / "standalone-stopped.backup.xz")


if __name__ == "__main__":
    main()
