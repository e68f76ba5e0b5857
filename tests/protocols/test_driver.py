"""When the driver lets a connection's input continue: during alarms, and with many queued events."""

import struct
import time
from contextlib import ExitStack, closing, contextmanager

import pytest
from harness import stream_wire
from harness.cluster import ctl
from harness.federation import until
from harness.management import DEADLINE_S, Three
from harness.mqtt_wire import PUBACK, MqttWire, sized, text
from harness.protocols import enable, start_with_protocols
from harness.stomp_wire import StompWire, encode
from harness.stream_brokers import stream_client
from methods import encode as method
from methods import encode_properties
from wire import BODY, HEADER, METHOD, Broker, Refused, Wire, frame

pytestmark = pytest.mark.leveret_only
PROTOCOLS = ["amqp", "mqtt", "stomp", "stream"]
# A body of 256 KiB or more has a reservation of memory.
LARGE = bytes(300_000)
# All reservations together may have half of this.
BUDGET_BYTES = 16 << 20
ALARMS = {
    "memory": ("mem_alarm", "set_vm_memory_high_watermark", "0", "0.6"),
    "disk": ("disk_free_alarm", "set_disk_free_limit", "1000000GB", "50MB"),
}


@pytest.fixture(scope="module")
def node(launch):
    settings = {"leveret.memory_budget": BUDGET_BYTES, "max_message_size": BUDGET_BYTES, "consumer_timeout": 1000}
    with (node := start_with_protocols(launch, settings)).server:
        yield node


@contextmanager
def alarm(node, kind):
    field, command, raised, usual = ALARMS[kind]
    ctl(node.server, command, raised)
    try:
        node.api.eventually("/nodes", lambda all: any(it.get(field) for it in all))
        yield
    finally:
        ctl(node.server, command, usual)
    node.api.eventually("/nodes", lambda all: not any(it.get(field) for it in all))


@contextmanager
def channel_of(node, user="guest"):
    wire = Wire.opened(Broker.parse(node.server.url())._replace(user=user))
    with wire.sock:
        yield wire.channel()


def publish_frames(key, body, size=None):
    data = frame(METHOD, 1, method("basic.publish", {"exchange": "amq.topic", "routing_key": key}))
    data += frame(HEADER, 1, struct.pack(">HHQ", 60, 0, size or len(body)) + encode_properties({}))
    return data + b"".join(frame(BODY, 1, body[at : at + 100_000]) for at in range(0, len(body), 100_000))


class Publisher:
    """Publishes to a queue of its own. The queue, the routing key and the user have the same name."""

    def __init__(self, stack, node, protocol, name):
        self.api, self.server, self.protocol, self.name = node.api, node.server, protocol, name
        self.api.put(f"/users/{name}", {"password": "guest", "tags": ""})
        self.api.put(f"/permissions/%2F/{name}", {"configure": ".*", "write": ".*", "read": ".*"})
        self.reader = stack.enter_context(channel_of(node))
        self.reader.declare(name, durable=True, arguments={"x-queue-type": "stream"} if protocol == "stream" else {})
        self.reader.bind(name, "amq.topic", name)
        if protocol == "amqp":
            channel = stack.enter_context(channel_of(node, name))
            channel.confirm()
            self.socket = channel.wire.sock
            self.encode = lambda body: publish_frames(name, body)
            self.confirmed = lambda: channel.expect("basic.ack", timeout=DEADLINE_S)
        elif protocol == "mqtt":
            mqtt = MqttWire(node.server, name, login=(name, "guest"))
            self.socket = stack.enter_context(mqtt.socket)
            self.encode = lambda body: b"\x32" + sized(text(name) + b"\0\1\0" + body)
            self.confirmed = lambda: mqtt.expect(PUBACK)
        elif protocol == "stream":
            stream = stack.enter_context(stream_client(node.server, user=name))
            stream.declare_publisher(name)
            self.socket, self.next_offset = stream.socket, 0
            # The frame has version 1, publisher 0, and one entry with the id 1.
            head = struct.pack(">HHBIQ", stream_wire.Key.PUBLISH, 1, 0, 1, 1)
            self.encode = lambda body: stream_wire.sized(head + stream_wire.sized(body))
            self.confirmed = lambda: stream.expect(stream_wire.Key.PUBLISH_CONFIRM)
        else:
            stomp = stack.enter_context(StompWire(node.server.ports["stomp"])).connect(login=name, passcode="guest")
            self.socket = stomp.socket
            self.encode = lambda body: encode("SEND", body, destination=f"/topic/{name}", receipt="r")
            self.confirmed = stomp.receipt

    def wait(self, holds):
        self.api.eventually("/connections", lambda all: any(it["user"] == self.name and holds(it) for it in all))

    def wait_state(self, state):
        self.wait(lambda it: it["state"] == state)

    def begin(self):
        """Sends all but the end of a large message. Returns that end, once the broker has read the rest."""
        data = self.encode(LARGE)
        self.socket.sendall(data[:-1000])
        self.wait(lambda it: it.get("recv_oct", 0) >= len(data) - 1000)
        return data[-1000:]

    def stored(self):
        """The bodies that have arrived since the last call."""
        if self.protocol != "stream":
            return self.reader.bodies(self.name)
        with stream_client(self.server) as client:
            start, self.next_offset = self.next_offset, client.stats(self.name)["last_chunk_id"] + 1
            client.subscribe(self.name, start)
            return [body for _, body in client.receive(self.next_offset - start)]


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_begun_body_completes_when_a_disk_alarm_becomes_a_memory_alarm(node, protocol, name):
    with ExitStack() as stack:
        publisher = Publisher(stack, node, protocol, name[-8:])
        end = publisher.begin()
        with ExitStack() as memory:
            with alarm(node, "disk"):
                publisher.wait(lambda it: it["state"] in ("blocking", "blocked"))
                publisher.socket.sendall(end)
                publisher.wait_state("blocked")
                memory.enter_context(alarm(node, "memory"))
                assert publisher.stored() == []
            publisher.confirmed()
            assert publisher.stored() == [LARGE]
            # The connection is read again, until its next publish.
            publisher.wait_state("blocking")
            publisher.socket.sendall(publisher.encode(b"next"))
            publisher.wait_state("blocked")
            assert publisher.stored() == []
        publisher.confirmed()
        assert publisher.stored() == [b"next"]


def test_begun_body_completes_during_the_alarm_of_a_peer(pytestconfig, tmp_path):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path)) as cluster:
        for member in cluster.nodes:
            enable(member)
            member.settings["cluster.alarm_scope"] = "cluster"
        cluster.start()
        cluster.apis[0].eventually("/cluster-version", lambda versions: versions["cluster_version"] >= 8)
        for kind in ALARMS:
            with ExitStack() as stack:
                publishers = [Publisher(stack, cluster.managed(0), it, f"{it}-{kind}") for it in PROTOCOLS]
                ends = [it.begin() for it in publishers]
                with alarm(cluster.managed(1), kind):
                    for publisher, end in zip(publishers, ends, strict=True):
                        publisher.wait_state("blocking")
                        publisher.socket.sendall(end)
                        publisher.confirmed()
                        publisher.socket.sendall(publisher.encode(b"next"))
                        publisher.wait_state("blocked")
                for publisher in publishers:
                    publisher.confirmed()
                    assert publisher.stored() == [LARGE, b"next"]


def test_acks_are_read_although_many_cancellations_wait_for_them(node, name):
    """While memory is low, 16,384 unacked deliveries pause the deliveries, and the events behind them."""
    unacked, consumers = 16_384, 1100
    with channel_of(node) as channel, channel_of(node) as other:
        other.declare(name, arguments={"x-consumer-timeout": 900_000})
        other.bind(name, "amq.topic", name)
        other.declare(f"{name}-deleted")
        other.wire.send_raw(publish_frames(name, b"x") * unacked)
        tags = {channel.consume(f"{name}-deleted") for _ in range(consumers)}
        channel.consume(name)
        channel.deliveries(unacked)
        # Memory counts as low only above 48 MiB. An open transaction cannot move to disk.
        ballast = other.wire.channel()
        ballast.call("tx.select")
        for _ in range(64):
            ballast.publish("", name, b"x" * (1 << 20))
        ballast.declare(name, passive=True)
        with alarm(node, "memory"):
            # Each listing of the channels polls the connection.
            until(lambda: node.api.get("/channels") and "pausing deliveries" in node.server.log(), "the deliveries are paused")
            other.delete(f"{name}-deleted")
            node.api.get("/channels")
            channel.ack(0, multiple=True)
            assert {channel.expect("basic.cancel").consumer_tag for _ in tags} == tags


def test_failed_channel_releases_the_reservation_of_its_body(node, name):
    """A reservation that stayed would put the next body beyond the limit, and the alarm would stop that body."""
    with ExitStack() as stack:
        stalled, other = stack.enter_context(channel_of(node)), stack.enter_context(channel_of(node))
        stalled.wire.answers_close = False
        stalled.declare(name)
        stalled.consume(name)
        second = stalled.wire.channel()
        stalled.wire.send_raw(publish_frames(name, b"start", size=BUDGET_BYTES))
        # The reply follows the header, which has made the reservation.
        second.declare(name, passive=True)
        other.publish("", name)
        stalled.deliveries(1)
        with pytest.raises(Refused, match="timed out"):
            stalled.next(DEADLINE_S)
        publisher = Publisher(stack, node, "amqp", name[-8:])
        end = publisher.begin()
        with alarm(node, "memory"):
            publisher.wait_state("blocking")
            publisher.socket.sendall(end)
            publisher.confirmed()
        assert publisher.stored() == [LARGE]


def test_doctor_forgets_the_wait_for_memory_of_a_failed_channel(node, name):
    announcement = publish_frames(name, b"", size=BUDGET_BYTES)
    with channel_of(node) as failed:
        failed.declare(name)
        failed.consume(name)
        with ExitStack() as stack:
            # The node admits one of these bodies each second, so the last one still waits at its consumer's timeout.
            other, *earlier = [stack.enter_context(channel_of(node)) for _ in range(9)]
            for channel in *earlier, failed:
                channel.wire.send_raw(announcement)
            other.publish("", name)
            failed.deliveries(1)
            with pytest.raises(Refused, match="timed out"):
                failed.next(DEADLINE_S)
        node.api.eventually("/connections", lambda all: len(all) == 1)
        failed.wire.channel()
        # The doctor reports a wait that has lasted 5 s.
        time.sleep(6)
        assert "wait for memory" not in ctl(node.server, "doctor", code=None)
