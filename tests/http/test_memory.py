"""Memory follows what a node holds: it stays below the watermark, and returns to the system."""

import json
import os
import select
import socket
import ssl
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from harness.authority import Authority
from harness.cluster import ctl, name_of, rows
from harness.management import start
from harness.options import address
from harness.servers import free_port
from methods import encode, encode_properties
from wire import BODY, HEADER, METHOD, Refused, Wire, frame

pytestmark = pytest.mark.leveret_only

MIB = 1 << 20
DEADLINE_S = 120
# The copies of a message for 12 consumers: one for each queue group, and a few while it is received.
COPIES_MAX = min(12, max(4, len(os.sched_getaffinity(0)))) + 4


def anonymous(server):
    """The bytes that the memory alarm counts."""
    lines = Path(f"/proc/{server.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("RssAnon"))


class Growth:
    """Samples a server's memory during a `with` block; `peak` is its largest growth."""

    def __init__(self, server):
        self.server, self.before, self.peak = server, anonymous(server), 0
        self.done = threading.Event()
        self.thread = threading.Thread(target=self.sample)

    def sample(self):
        while True:
            is_last = self.done.wait(0.01)
            self.peak = max(self.peak, anonymous(self.server) - self.before)
            if is_last:
                return

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.done.set()
        self.thread.join()
        print(f"memory grew by {self.peak / MIB:.1f} MiB from {self.before / MIB:.1f} MiB")


def wait(condition, what):
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, what
        time.sleep(0.05)


def channel_of(server):
    wire = Wire.opened(address(server))
    wire.sock.settimeout(DEADLINE_S)
    return wire.channel()


def limited(launch, name, mib):
    return start(launch, name, **{"vm_memory_high_watermark.absolute": f"{mib}MiB", "memory_monitor_interval": 100})


def fanout(channel, name, count):
    """Declares `count` durable queues that are bound to the fanout exchange `name`."""
    channel.exchange(name, "fanout")
    queues = [f"{name}-{number}" for number in range(count)]
    for queue in queues:
        channel.declare(queue, durable=True)
        channel.bind(queue, name)
    return queues


def publish(channel, exchange, key, body, count=1, **properties):
    """Publishes and waits for the confirms."""
    for _ in range(count):
        channel.publish(exchange, key, body, **properties)
    channel.sent = getattr(channel, "sent", 0) + count
    while channel.expect("basic.ack", timeout=DEADLINE_S).delivery_tag < channel.sent:
        pass


def broadcast(server, consumers, name, size):
    """Sends one message to consumers that do not read. Returns its body."""
    publisher = channel_of(server)
    for consumer, queue in zip(consumers, fanout(publisher, name, len(consumers)), strict=True):
        consumer.consume(queue)
    publisher.confirm()
    body = bytes(range(251)) * (size // 251)
    publish(publisher, name, "", body)
    for consumer in consumers:
        wait(lambda sock=consumer.wire.sock: is_readable(sock), "a delivery starts")
    return body


def is_readable(sock):
    return bool(select.select([sock], [], [], 0)[0])


def receive(consumers, body):
    for consumer in consumers:
        assert consumer.deliveries(1, timeout=DEADLINE_S)[0].body == body
        consumer.wire.sock.close()


def test_large_message_for_slow_consumers_is_in_memory_once(launch, name):
    with launch(name).start() as server:
        consumers = [channel_of(server) for _ in range(12)]
        with Growth(server) as growth:
            body = broadcast(server, consumers, name, 10 * MIB)
        assert growth.peak < COPIES_MAX * 10 * MIB
        receive(consumers, body)


def test_large_message_from_disk_is_in_memory_once(launch, name):
    with launch(name).start() as server:
        publisher, body = channel_of(server), b"x" * 10 * MIB
        queues = fanout(publisher, name, 24)
        publisher.confirm()
        publish(publisher, name, "", body, delivery_mode=2)
        server.restart()
        consumers = [channel_of(server) for _ in queues]
        with Growth(server) as growth:
            for consumer, queue in zip(consumers, queues, strict=True):
                consumer.consume(queue)
                wait(lambda sock=consumer.wire.sock: is_readable(sock), "a delivery starts")
        assert growth.peak < 120 * MIB
        receive(consumers[:2], body)


def test_large_message_is_shared_over_tls(launch, name, tmp_path):
    authority, port = Authority(tmp_path, "authority"), free_port()
    certificate, key = authority.sign("/CN=localhost", "subjectAltName=DNS:localhost")
    settings = {"listeners.ssl.default": f"127.0.0.1:{port}", "ssl_options.certfile": certificate, "ssl_options.keyfile": key}
    context = ssl.create_default_context(cafile=authority.pem)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT

    class Secure(Wire):
        @classmethod
        def dialled(cls, broker):
            return cls(context.wrap_socket(socket.create_connection((broker.host, port)), server_hostname="localhost"))

    with launch(name, **settings).start() as server:
        consumers = [Secure.opened(address(server)).channel() for _ in range(12)]
        with Growth(server) as growth:
            body = broadcast(server, consumers, name, 10 * MIB)
        assert growth.peak < COPIES_MAX * 10 * MIB
        receive(consumers, body)


def test_large_message_is_shared_between_nodes(three, name):
    """Each of the eight queue groups has its own copy; the 80 consumers add none."""
    consumers = [channel_of(three.nodes[1]) for _ in range(80)]
    with Growth(three.nodes[0]) as first, Growth(three.nodes[1]) as second, Growth(three.nodes[2]) as third:
        body = broadcast(three.nodes[0], consumers, name, 4 * MIB)
    assert max(first.peak, second.peak, third.peak) < 40 * 4 * MIB
    receive(consumers, body)


@pytest.mark.parametrize("how", ["purge", "delete", "consume"])
def test_memory_of_a_backlog_in_many_queues_returns(launch, name, how):
    managed = limited(launch, name, 48)
    with managed.server as server:
        channel = channel_of(server)
        queues = fanout(channel, name, 500)
        before = anonymous(server)
        channel.confirm()
        publish(channel, name, "", b"x" * 100, 2000, delivery_mode=2)
        wait(lambda: managed.api.get("/health/checks/alarms").status == 200, "the alarm ends with the backlog in place")
        assert channel.declare(queues[0], passive=True).message_count == 2000
        if how == "consume":
            reader = channel_of(server)
            for queue in queues:
                reader.send("basic.consume", queue=queue, no_ack=True)
            received = 0
            while received < 500 * 2000 * 100:
                received += reader.wire.sock.recv(MIB).count(b"x")
        else:
            for queue in queues:
                channel.call(f"queue.{how}", queue=queue)
        wait(lambda: anonymous(server) < before + 12 * MIB, "the memory returns")


@pytest.mark.parametrize("delivery_mode", [1, 2])
@pytest.mark.parametrize("unacknowledged", [False, True])
def test_few_large_messages_leave_memory(launch, name, delivery_mode, unacknowledged):
    """The backlog is twice the watermark, and nothing consumes it."""
    with limited(launch, name, 32).server as server:
        channel, holder = channel_of(server), channel_of(server)
        channel.declare(name, durable=True)
        channel.confirm()
        bodies = [bytes([number]) * MIB for number in range(64)]
        for body in bodies:
            publish(channel, "", name, body, delivery_mode=delivery_mode)
            if unacknowledged:
                assert holder.get(name, no_ack=False).body == body
        wait(lambda: anonymous(server) < 32 * MIB, "the bodies leave memory")
        holder.close()
        assert channel.bodies(name) == bodies


def test_many_large_publishes_at_once_complete(launch, name):
    """Together the bodies are over twice the watermark, and they arrive interleaved."""
    with limited(launch, name, 48).server as server:
        channel = channel_of(server)
        channel.declare(name, durable=True)
        publishers = [channel_of(server) for _ in range(30)]
        together = threading.Barrier(len(publishers))
        head = frame(METHOD, 1, encode("basic.publish", {"routing_key": name}))
        head += frame(HEADER, 1, struct.pack(">HHQ", 60, 0, 32 * 131000) + encode_properties({"delivery_mode": 2}))

        def send(publisher):
            publisher.confirm()
            together.wait()
            publisher.wire.sock.settimeout(DEADLINE_S)
            publisher.wire.send_raw(head)
            for _ in range(32):
                publisher.wire.send_raw(frame(BODY, 1, b"x" * 131000))
                time.sleep(0.01)
            publisher.expect("basic.ack", timeout=DEADLINE_S)

        with Growth(server), ThreadPoolExecutor(len(publishers)) as pool:
            list(pool.map(send, publishers))
        assert channel.declare(name, passive=True).message_count == len(publishers)


def test_open_transactions_are_counted_and_refused_before_they_raise_the_alarm(launch, name):
    managed = limited(launch, name, 64)
    with managed.server as server:
        first, second, small = (channel_of(server) for _ in range(3))
        first.declare(name)
        for channel in (first, second, small):
            channel.call("tx.select")

        def add(channel, mib):
            for _ in range(mib * 8):
                channel.publish("", name, bytes(MIB // 8))
            channel.qos(0)

        add(first, 24)
        parts = json.loads(ctl(server, "memory_breakdown", "--formatter", "json"))
        assert parts["transactions"]["bytes"] >= 24 * MIB
        with pytest.raises(Refused, match=r"406 .*open transactions of this node are larger than 41943040 bytes"):
            add(second, 17)
        small.publish("", name, b"small")
        for channel in (small, first):
            channel.call("tx.commit")
        assert first.declare(name, passive=True).message_count == 1 + 24 * 8
        assert json.loads(ctl(server, "memory_breakdown", "--formatter", "json"))["transactions"]["bytes"] == 0


def test_open_transaction_of_mandatory_messages_raises_no_alarm_that_blocks_its_commit(launch, name):
    with limited(launch, name, 1024).server as server:
        channel = channel_of(server)
        channel.declare(name)
        channel.call("tx.select")
        before = anonymous(server)
        for _ in range(15 * 16):
            channel.publish("", name, bytes(MIB // 16), mandatory=True)
        channel.qos(0)
        # The messages alone exceed this watermark, and so would a copy of them.
        ctl(server, "set_vm_memory_high_watermark", "absolute", str(before + 12 * MIB))
        channel.publish("", name, b"last", mandatory=True)
        channel.call("tx.commit")
        assert channel.declare(name, passive=True).message_count == 15 * 16 + 1


def test_consumer_that_never_acknowledges_is_paused_when_memory_is_low(launch, name):
    managed, total = limited(launch, name, 128), 3_000_000
    with managed.server as server:
        channel, holder = channel_of(server), channel_of(server)
        channel.declare(name, durable=True)
        one = frame(METHOD, 1, encode("basic.publish", {"routing_key": name}))
        one += frame(HEADER, 1, struct.pack(">HHQ", 60, 0, 1) + encode_properties({"delivery_mode": 2}))
        one += frame(BODY, 1, b"x")
        channel.wire.sock.settimeout(DEADLINE_S)
        for _ in range(total // 10_000):
            channel.wire.send_raw(one * 10_000)
        wait(lambda: channel.declare(name, passive=True).message_count == total, "the backlog is stored")

        def reads_until(condition):
            while is_readable(holder.wire.sock):
                holder.wire.sock.recv(MIB)
            return condition()

        def ready():
            return channel.declare(name, passive=True).message_count

        holder.send("basic.consume", queue=name)
        wait(lambda: reads_until(lambda: "pausing deliveries" in server.log() or ready() == 0), "the deliveries end")
        wait(lambda: reads_until(lambda: managed.api.get("/health/checks/alarms").status == 200), "no alarm stays")
        left = ready()
        print(f"{total - left} unacknowledged messages, {anonymous(server) / MIB:.0f} MiB")
        assert left > 0
        holder.ack(0, multiple=True)
        wait(lambda: reads_until(lambda: ready() < left - 20_000), "the deliveries continue")


def test_lists_of_other_nodes_are_passed_on(three, name):
    """The list of consumers is longer than what a node parses of a peer's answer."""
    channels = [channel_of(node) for node in three.nodes]
    channels[0].declare(name)
    tags = [f"{number:0200}" for number in range(400)]
    for number, tag in enumerate(tags):
        channels[number % 3].consume(name, tag)
    for where in ([], ["--node", name_of(three.nodes[2])]):
        listed = rows(three.nodes[0], "list_consumers", "queue_name", "consumer_tag", *where)
        assert sorted(row["consumer_tag"] for row in listed if row["queue_name"] == name) == tags
        assert len(rows(three.nodes[0], "list_channels", "number", *where)) >= 3
    for channel in channels:
        channel.wire.close()


def check_listings(launch, name, count):
    managed = start(launch, name)
    with managed.server as server:
        api, names = managed.api, [f"q{number:05}" for number in range(count)]
        channel = channel_of(server)
        for queue in names:
            channel.send("queue.declare", queue=queue, nowait=True)
        channel.send("queue.declare", queue=names[-1], passive=True)
        channel.expect("queue.declare-ok", timeout=DEADLINE_S)
        with Growth(server) as growth:
            whole = api.get("/queues")
            assert whole.headers["transfer-encoding"] == "chunked"
            assert [queue["name"] for queue in whole.json] == names
            page = api.get("/queues?page=2&page_size=3&sort=messages&sort_reverse=true")
            assert "content-length" in page.headers
            assert [queue["name"] for queue in page.json["items"]] == names[-4:-7:-1]
            assert len(api.get("/bindings").json) == count
            definitions = api.get("/definitions").json
            assert len(definitions["queues"]) == count
            assert json.loads(ctl(server, "export_definitions", "-", "-q")) == definitions
            assert len(ctl(server, "list_queues", "name", "arguments", "-s").splitlines()) == count
            metrics = managed.metrics.send("GET", "/metrics/per-object").body
            assert metrics.count(b"\nrabbitmq_queue_messages_ready{") == count
        assert growth.peak < 12 * MIB + count * 2048


def test_listings_are_streamed(launch, name):
    check_listings(launch, name, 3000)


def test_listings_of_thirty_thousand_queues_are_streamed(launch, name):
    check_listings(launch, name, 30_000)


def test_breakdown_names_where_memory_is(launch, name):
    managed = start(launch, name)
    with managed.server as server:
        channel = channel_of(server)
        channel.declare(name)
        channel.confirm()
        publish(channel, "", name, b"x" * 4 * MIB)
        parts = json.loads(ctl(server, "memory_breakdown", "--formatter", "json"))
        assert parts["message_bodies"]["bytes"] >= 4 * MIB
        assert parts["queues"]["bytes"] > 0 and parts["connections"]["bytes"] > 0
        node = managed.api.get("/nodes").json[0]["name"]
        memory = managed.api.get(f"/nodes/{node}/memory").json["memory"]
        assert memory["binary"] >= 4 * MIB and memory["queue_procs"] == parts["queues"]["bytes"]
        metrics = managed.metrics.send("GET", "/metrics").body.decode()
        assert f'leveret_memory_bytes{{use="queues"}} {memory["queue_procs"]}\n' in metrics
