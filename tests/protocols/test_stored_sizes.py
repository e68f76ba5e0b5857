"""The stored size of a queue equals that of its messages in the journal, for random messages of every protocol."""

import random
import string
import subprocess

import pika
import proton
import pytest
from harness.any_client import Amqp10, Amqp091, Stomp, Stream
from harness.cluster import rows
from harness.federation import until
from harness.journal import live_messages
from harness.mqtt_wire import MqttWire, text
from harness.protocols import start_with_protocols
from harness.switches import seed

pytestmark = pytest.mark.leveret_only
FIXED_OVERHEAD = 64
STREAM_LIMIT = 30_000
USER_PROPERTY = b"\x26"
QUEUES = {
    "classic": {},
    "priority": {"x-max-priority": 3},
    "quorum": {"x-queue-type": "quorum", "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "letters"},
    "limited": {"x-max-length": 20, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "letters"},
    "stream-events": {"x-queue-type": "stream", "x-max-length-bytes": STREAM_LIMIT},
    "letters": {},
}


class Publishers:
    """Each method publishes one persistent message with the routing key `events`."""

    def __init__(self, node):
        self.clients = [kind(node) for kind in (Amqp091, Amqp10, Stomp, Stream)]
        self.device = MqttWire(node.server, "device")

    def amqp091(self, body, headers):
        properties = pika.BasicProperties(delivery_mode=2, headers=headers, priority=len(body) % 4)
        self.clients[0].channel.basic_publish("amq.topic", "events", body, properties)

    @staticmethod
    def annotated(body, headers, **fields):
        annotations = {proton.symbol(f"x-{name}"): value for name, value in headers.items()}
        return proton.Message(body, properties=headers, annotations=annotations, durable=True, inferred=True, **fields)

    def amqp10(self, body, headers):
        self.clients[1].sender.send(self.annotated(body, headers, address="/exchanges/amq.topic/events"))

    def stomp(self, body, headers):
        self.clients[2].wire.call("SEND", body, destination="/topic/events", persistent="true", **headers)

    def stream(self, body, headers):
        self.clients[3].prepare("events").wire.publish(bytes(self.annotated(body, headers).encode()))

    def mqtt(self, body, headers):
        self.device.publish("events", body, properties=b"".join(USER_PROPERTY + text(name) + text(value) for name, value in headers.items()))

    def publish_random(self, draw):
        """Many messages are empty, or mostly headers."""
        body = draw.randbytes(draw.choice([0, 0, 4, draw.randrange(3000)]))
        headers = {f"h{at}": "".join(draw.choices(string.ascii_letters, k=draw.randrange(600))) for at in range(draw.randrange(5))}
        draw.choice([self.amqp091, self.amqp10, self.stomp, self.stream, self.mqtt])(body, headers)


def counts(node):
    return {queue["name"]: (queue.get("message_bytes"), queue.get("stored_bytes")) for queue in node.api.get("/queues/%2F").json}


def recount(node):
    """The body bytes and the stored size of each queue that has messages, from the journal's files."""
    sizes = []
    for messages in filter(None, live_messages(node.server.data_dir).values()):
        stored = sum(message.content_bytes + FIXED_OVERHEAD for message in messages.values())
        assert sum(message.op_bytes for message in messages.values()) <= stored, "the count bounds the journal's live bytes"
        sizes.append((sum(message.body_bytes for message in messages.values()), stored))
    return sorted(sizes)


def assert_counts_equal_the_journal(node):
    def are_equal():
        found = counts(node)
        (limits,) = node.api.get("/vhost-limits/%2F").json
        totals = tuple(map(sum, zip(*found.values(), strict=True)))
        return sorted(sizes for sizes in found.values() if sizes[1]) == recount(node) and (limits.get("message_bytes"), limits.get("stored_bytes")) == totals

    until(are_equal, "the counts equal the journal's live messages")


def settle_some(channel, draw):
    for _ in range(draw.randrange(25)):
        method, *_ = channel.basic_get(draw.choice(["classic", "priority", "quorum", "letters"]))
        if method and draw.random() < 0.5:
            channel.basic_ack(method.delivery_tag)
        elif method:
            channel.basic_reject(method.delivery_tag, requeue=draw.random() < 0.3)
    if draw.random() < 0.3:
        channel.queue_purge(draw.choice(["classic", "priority", "letters"]))


def leveret(node, *words):
    subprocess.run([node.server.binary, *words, "--data-dir", node.server.data_dir], check=True, capture_output=True)


def test_counts_equal_the_live_messages_of_the_journal(launch, tmp_path):
    draw = random.Random(seed())
    with (node := start_with_protocols(launch)).server:
        node.api.put("/vhost-limits/%2F/max-bytes", {"value": 1 << 30})
        for name, arguments in QUEUES.items():
            node.api.put(f"/queues/%2F/{name}", {"durable": True, "arguments": arguments})
            if name != "letters":
                node.api.post(f"/bindings/%2F/e/amq.topic/q/{name}", {"routing_key": "events"})
        for restart in node.server.restart, node.server.kill:
            publishers = Publishers(node)
            for _ in range(4):
                for _ in range(30):
                    publishers.publish_random(draw)
                settle_some(publishers.clients[0].channel, draw)
                assert_counts_equal_the_journal(node)
            restart()
            if restart == node.server.kill:
                node.server.start()
            assert_counts_equal_the_journal(node)
            # After the restart, the queue knows these messages only by their positions.
            leveret(node, "messages", "move", "classic", "--to", "letters", "--limit", "7")
            assert_counts_equal_the_journal(node)
        before = counts(node)
        assert STREAM_LIMIT - 10_000 < before["stream-events"][1] <= STREAM_LIMIT
        assert {row["name"]: row["stored_bytes"] for row in rows(node.server, "list_queues", "name", "stored_bytes")} == {name: sizes[1] for name, sizes in before.items()}
        exposed = node.metrics.send("GET", "/metrics/per-object").body.decode()
        assert f'leveret_queue_stored_bytes{{vhost="/",queue="letters"}} {before["letters"][1]}\n' in exposed

        leveret(node, "backup", tmp_path / "backup")
        node.api.delete("/vhosts/%2F")
        leveret(node, "restore", tmp_path / "backup")
        assert counts(node) == before
