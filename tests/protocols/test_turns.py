"""Consumers that share a window take turns. Nine queues in a cluster's eight groups cover the same group and different ones."""

import socket
from collections import Counter, deque

import methods
import pytest
from harness import amqp10, protocols
from harness.cluster import Cluster, balance_leaders
from harness.mqtt_wire import PUBACK, MqttWire
from harness.options import address
from wire import METHOD, Wire, frame

pytestmark = pytest.mark.leveret_only
QUEUES = 9


@pytest.fixture(scope="module", params=["one-node", "three-nodes"])
def server(request, launch, pytestconfig, tmp_path_factory):
    if request.param == "one-node":
        with launch("turns") as node:
            protocols.enable(node)
            yield node.start()
        return
    # An explicit number of groups spreads the queues over the leaders.
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("turns"), **{"cluster.queue_groups": 8})
    protocols.enable(cluster.nodes[0])
    try:
        balance_leaders(cluster.start().nodes)
        yield cluster.nodes[0]
    finally:
        cluster.close()


@pytest.fixture
def channel(server):
    wire = Wire.opened(address(server))
    yield wire.channel()
    wire.close()


@pytest.fixture
def fill(server, name):
    """Gives each of so many queues so many messages, and returns their names."""
    channel, queues = Wire.opened(address(server)).channel(), []

    def fill(count, messages, size=1):
        queues.extend(f"{name}-{number}" for number in range(count))
        channel.confirm()
        for queue in queues:
            channel.declare(queue, durable=True)
            channel.put(queue, *[bytes(size)] * messages)
        return queues

    yield fill
    for queue in queues:
        channel.delete(queue)
    channel.wire.close()


def await_leaders(probe, queues):
    """A leader's reply follows what it has sent before, such as its request for further slots."""
    for queue in queues:
        probe.declare(queue, passive=True)


class Worker:
    """One consumer for each queue, under one window."""

    def __init__(self, channel, queues, window):
        self.channel, self.queues, self.probe = channel, queues, channel.wire.channel()
        channel.qos(window, global_=True)
        for queue in queues:
            channel.consume(queue, queue)
        self.held = deque(channel.deliveries(window))
        await_leaders(self.probe, queues)

    def take(self, count):
        new = self.channel.deliveries(count)
        self.held += new
        await_leaders(self.probe, {it.consumer_tag for it in new})
        return [it.consumer_tag for it in new]


@pytest.mark.parametrize(("window", "batch"), [(1, 1), (4, 1), (4, 4), (36, 36)])
def test_queues_share_a_channels_prefetch(channel, fill, window, batch):
    worker, served = Worker(channel, fill(QUEUES, 110), window), []
    while len(served) < max(72, QUEUES * batch):
        tags = [worker.held.popleft().delivery_tag for _ in range(batch)]
        channel.ack(tags[-1], multiple=True)
        served += worker.take(batch)
    counts = [served.count(queue) for queue in worker.queues]
    assert min(counts) >= len(served) / QUEUES / 3, counts


def test_requeued_message_does_not_keep_the_window(channel, fill):
    poisoned, other = queues = fill(2, 1)
    worker = Worker(channel, queues, 1)
    served = []
    for _ in range(20):
        channel.reject(worker.held.popleft().delivery_tag)
        served += worker.take(1)
        # The requeue has been applied before the next delivery is settled.
        while sum(worker.probe.declare(queue, passive=True).message_count for queue in queues) != 1:
            pass
    assert min(served.count(poisoned), served.count(other)) >= 8, served


def test_only_busy_queue_gets_the_whole_window(channel, fill):
    busy, *idle = queues = fill(3, 8)
    worker = Worker(channel, queues, 8)
    for queue in idle:
        worker.probe.call("queue.purge", queue=queue)
    worker.probe.confirm()
    worker.probe.put(busy, *[b""] * 16)
    for _ in range(2):
        channel.ack(0, multiple=True)
        assert worker.take(8) == [busy] * 8


def test_links_share_a_sessions_window(server, fill):
    queues = fill(3, 100)
    start = amqp10.LOGIN + amqp10.frame(amqp10.OPEN, "raw") + amqp10.frame(amqp10.BEGIN, None, 0, 0, 100)
    probe = Wire.opened(address(server)).channel()
    with amqp10.Raw(server, start) as client:
        for handle, queue in enumerate(queues):
            client.send(amqp10.attach(handle, f"/queues/{queue}", True))
            client.next(amqp10.ATTACH)
            client.send(amqp10.frame(amqp10.FLOW, 0, 0, 0, 100, handle, 0, 1000))
            # The window is closed, so the messages wait in the session.
            while probe.declare(queue, passive=True).message_count == 100:
                pass
        served = []
        for seen in range(0, 60, 2):
            client.send(amqp10.frame(amqp10.FLOW, seen, 2, 0, 100))
            served += [client.next(amqp10.TRANSFER)[1][0] for _ in range(2)]
            await_leaders(probe, queues)
    probe.wire.close()
    assert min(map(served.count, range(3))) >= 5, served


def test_shared_subscriptions_share_the_receive_maximum(server, name):
    client = MqttWire(server, name, properties=b"\x21\0\2")
    publisher = MqttWire(server, f"{name}-publisher")
    topics = [f"{name}/{number}" for number in range(3)]
    for topic in topics:
        client.subscribe(f"$share/{name}/{topic}")
    for topic in topics:
        for _ in range(40):
            publisher.publish(topic, b"")
    served = []
    for _ in range(60):
        message = client.receive(ack=False)
        client.ack(PUBACK, message.id)
        # A commit through the same node gives the leaders the time of a round trip.
        publisher.publish(message.topic, b"")
        served.append(message.topic)
    assert min(map(served.count, topics)) >= 5, served
    publisher.leave()
    client.socket.close()


def test_queues_share_a_connections_output(server, channel, fill):
    each = 640
    queues = fill(3, each, 16 << 10)
    # The kernel's buffers then hold about 4 MiB, which the first consumer may get.
    channel.wire.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
    consumes = [{"queue": queue, "consumer_tag": queue, "no_ack": True, "nowait": True} for queue in queues]
    channel.wire.send_raw(b"".join(frame(METHOD, channel.number, methods.encode("basic.consume", it)) for it in consumes))
    probe, served = Wire.opened(address(server)).channel(), []
    while len(served) < 3 * each:
        served += [it.consumer_tag for it in channel.deliveries(16)]
        await_leaders(probe, queues)
    probe.wire.close()
    start = max(map(served.index, queues))
    counts = Counter(served[start : start + 300])
    assert start < each and min(counts[queue] for queue in queues) >= 30, (start, counts)
