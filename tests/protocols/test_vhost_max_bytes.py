"""The limit `max-bytes` blocks the publishers of one virtual host, and nothing else."""

import json
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pika
import proton
import pytest
from harness.any_client import Amqp10, Amqp091, Mqtt, Stomp, Stream, WebStomp
from harness.cluster import ctl, name_of
from harness.federation import until
from harness.management import DEADLINE_S, Three
from harness.mqtt_wire import MqttWire, Will, sized, text
from harness.page import opened
from harness.protocols import enable, start_with_protocols
from harness.stomp_wire import encode
from playwright.sync_api import expect

pytestmark = pytest.mark.leveret_only
BODY = bytes(1000)
HOUR_MS = 3_600_000


class Host:
    """A virtual host, as one node shows it. Its queue `q` gets the routing key `q` of `amq.topic`."""

    def __init__(self, node, name):
        self.node, self.api, self.name = node, node.api, name

    def create(self):
        self.api.put(f"/vhosts/{self.name}")
        self.declare("q")
        return self

    def declare(self, queue, arguments=None):
        assert self.api.put(f"/queues/{self.name}/{queue}", {"durable": True, "arguments": arguments or {}}).status == 201
        self.api.post(f"/bindings/{self.name}/e/amq.topic/q/{queue}", {"routing_key": queue})

    def client(self, kind=Amqp091):
        return kind(self.node, vhost=self.name)

    def fill(self, count, queue="q", body=BODY):
        with self.client() as client:
            for _ in range(count):
                client.publish(queue, body)

    def limit(self, value):
        assert self.api.put(f"/vhost-limits/{self.name}/max-bytes", {"value": value}).status == 204

    def state(self):
        (limits,) = self.api.get(f"/vhost-limits/{self.name}").json or [{}]
        return limits.get("message_bytes"), limits.get("publishers_blocked")

    def stored_bytes(self):
        return self.api.get(f"/vhost-limits/{self.name}").json[0].get("stored_bytes", 0)

    def reaches(self, used, is_blocked):
        until(lambda: self.state() == (used, is_blocked), f"the state is {used, is_blocked}")

    def has_connection(self, *states):
        until(lambda: any(it["state"] in states for it in self.api.get(f"/vhosts/{self.name}/connections").json), f"a connection is {states}")

    def mqtt(self, client_id, **options):
        return MqttWire(self.node.server, client_id, login=(f"{self.name}:guest", "guest"), **options)

    def connections(self):
        return self.api.get(f"/vhosts/{self.name}/connections").json

    def shovel(self, source, queue):
        value = {"src-uri": f"amqp:///{source.name}", "src-queue": "q", "dest-uri": f"amqp:///{self.name}", "dest-queue": queue}
        assert self.api.put(f"/parameters/shovel/{self.name}/in", {"value": value}).status == 201

    def post(self):
        return self.api.post(f"/exchanges/{self.name}/amq.topic/publish", {"routing_key": "q", "properties": {}, "payload": "", "payload_encoding": "string"})


class Notified:
    """A publisher without confirms. `notices` has the reason of each connection.blocked, and None for each connection.unblocked."""

    def __init__(self, host):
        self.connection, self.notices = host.client().connection, []
        self.connection.add_on_connection_blocked_callback(lambda _, frame: self.notices.append(frame.method.reason))
        self.connection.add_on_connection_unblocked_callback(lambda *_: self.notices.append(None))
        self.connection.channel().basic_publish("", "q", b"x")

    def next(self):
        until(lambda: self.connection.process_data_events(0) or self.notices, "a notice arrives")
        return self.notices.pop(0)


def leveret(node, tool, *words):
    return subprocess.run([node.server.binary, tool, *words, "--data-dir", node.server.data_dir], capture_output=True, text=True, timeout=150, check=False)


@pytest.fixture(scope="module")
def node(launch):
    settings = {"default_limits.vhosts.a.pattern": "^tenant$", "default_limits.vhosts.a.max_bytes": 77}
    with (node := start_with_protocols(launch, settings)).server:
        yield node


@pytest.fixture
def pool():
    with ThreadPoolExecutor() as threads:
        yield threads


@pytest.fixture
def host(node, name, pool):
    """Its deletion ends the clients that still wait in `pool`."""
    yield Host(node, name[-8:]).create()
    node.api.delete(f"/vhosts/{name[-8:]}")


@pytest.fixture
def full(host):
    host.fill(3)
    host.limit(2000)
    host.reaches(3000, True)
    return host


def test_limit_is_set_listed_and_cleared(node, host):
    limits = {"max-bytes": 5 << 40, "max-queues": 1}
    ctl(node.server, "set_vhost_limits", "-p", host.name, json.dumps(limits))
    assert json.loads(ctl(node.server, "-q", "list_vhost_limits", "-p", host.name)) == limits
    # The advice for the other limit keeps this one.
    assert f'"max-bytes":{5 << 40}' in ctl(node.server, "doctor", code=None)
    assert "max-bytes should be a number" in node.api.put(f"/vhost-limits/{host.name}/max-bytes", {"value": "1G"}).json["reason"]
    node.api.delete(f"/vhost-limits/{host.name}/max-queues")
    definitions = node.api.get("/definitions").json
    ctl(node.server, "clear_vhost_limits", "-p", host.name)
    assert node.api.get(f"/vhost-limits/{host.name}").json == []
    node.api.post("/definitions", definitions)
    assert node.api.get(f"/vhost-limits/{host.name}").json[0]["value"] == {"max-bytes": 5 << 40}
    host.reaches(0, False)
    node.api.put("/vhosts/tenant")
    assert node.api.get("/vhost-limits/tenant").json[0]["value"] == {"max-bytes": 77}
    node.api.delete("/vhosts/tenant")


@pytest.mark.parametrize("kind", [Amqp091, Amqp10, Mqtt, Stomp])
def test_publisher_waits_until_a_consumer_makes_room(node, host, kind, pool):
    host.limit(2900)
    sender = host.client(kind)
    for _ in range(3):
        sender.publish("q", BODY)
    host.has_connection("blocking", "blocked")
    if kind is Amqp10:
        sender.connection.wait(lambda: sender.sender.credit == 0)
    sent = pool.submit(sender.publish, "q", b"late")
    host.has_connection("blocked")
    with kind(node) as other:
        other.publish("elsewhere", BODY)
    with host.client() as consumer:
        tags = [consumer.channel.basic_get("q")[0].delivery_tag for _ in range(3)]
        assert consumer.channel.basic_get("q")[0] is None and not sent.done()
        consumer.channel.basic_ack(tags[-1], multiple=True)
        sent.result(DEADLINE_S)
        assert consumer.channel.basic_get("q")[2] == b"late"
    sender.close()


def test_stream_publisher_waits_until_the_limit_is_raised(host, pool):
    with host.client(Stream).prepare("events") as sender:
        host.fill(3)
        host.limit(2000)
        until(lambda: [it["state"] for it in host.connections()] == ["blocking"], "the publisher knows of the limit")
        sent = pool.submit(sender.publish, "events", b"late")
        host.has_connection("blocked")
        host.limit(10_000)
        sent.result(DEADLINE_S)


@pytest.mark.parametrize("command", ['set_vhost_limits {"max-bytes":4000}', 'set_vhost_limits {"max-bytes":-1}', "clear_vhost_limits", "purge_queue q", "delete_queue q"])
def test_block_has_a_reason_and_an_operator_ends_it(node, full, command):
    publisher, reason = Notified(full), "vhost is above its limit max-bytes (2000)"
    assert publisher.next() == reason
    assert full.post().refusal == (429, "publishers_blocked", reason)
    ctl(node.server, *command.split(), "-p", full.name)
    assert publisher.next() is None
    assert full.post().status == 200


def test_operator_sees_the_block(node, full, chromium):
    until(lambda: any("above its limit max-bytes" in line and full.name in line for line in node.server.log().splitlines()), "the block is logged")
    assert "In use: 3231 of 2000. Its publishers are blocked." in ctl(node.server, "doctor", code=None)
    with opened(chromium, node.api.port) as page:
        page.log_in()
        for view in "limits", f"vhosts/{full.name}":
            page.open(view)
            expect(page.row("max-bytes")).to_contain_text("2,000 (3,231 in use, publishers are blocked)")


def test_end_of_an_alarm_does_not_end_the_block(node, full):
    ctl(node.server, "set_vm_memory_high_watermark", "0")
    try:
        publisher = Notified(full)
        assert publisher.next() == "low on memory"
    finally:
        ctl(node.server, "set_vm_memory_high_watermark", "0.6")
    with full.client() as client:
        assert client.channel.queue_declare("q", passive=True).method.message_count == 3
    full.limit(3500)
    assert publisher.next() is None
    full.reaches(3001, False)


def test_messages_count_in_every_state(host):
    host.declare("retry", {"x-delayed-retry-type": "all", "x-delayed-retry-min": HOUR_MS})
    host.declare("stuck", {"x-queue-type": "quorum", "x-overflow": "reject-publish", "x-dead-letter-strategy": "at-least-once", "x-dead-letter-exchange": "missing"})
    host.declare("stream", {"x-queue-type": "stream"})
    host.declare("keyed", {"x-message-key": "routing-key"})
    for power, queue in enumerate(["q", "retry", "stuck", "stream", "keyed"]):
        host.fill(2, queue, bytes(10**power))
    with host.client() as client:
        channel = client.channel
        channel.basic_get("q")
        channel.basic_reject(channel.basic_get("retry")[0].delivery_tag, requeue=True)
        channel.basic_reject(channel.basic_get("stuck")[0].delivery_tag, requeue=False)
        channel.exchange_declare("later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
        channel.basic_publish("later", "", bytes(200_000), pika.BasicProperties(headers={"x-delay": HOUR_MS}))
        host.limit(222_221)
        host.reaches(222_222, True)


def test_worker_that_publishes_before_each_ack_drains_the_host(host, pool):
    """Its results take several allowances."""
    host.declare("results")
    host.fill(40, body=bytes(50_000))
    host.limit(1000)
    host.reaches(2_000_000, True)

    def work():
        with host.client() as worker:
            worker.channel.basic_qos(prefetch_count=1)
            for _, (method, _, body) in zip(range(40), worker.channel.consume("q"), strict=False):
                worker.publish("results", body[:25_000])
                worker.channel.basic_ack(method.delivery_tag)

    pool.submit(work).result(DEADLINE_S)
    host.reaches(1_000_000, True)


@pytest.mark.parametrize("kind", [Amqp10, Mqtt, Stomp])
def test_consumer_of_another_protocol_may_publish(host, kind, pool):
    worker = host.client(kind)
    if kind is Mqtt:
        worker.client.manual_ack_set(True)
    worker.subscribe("jobs")
    host.fill(1, "jobs")
    if kind is Amqp10:
        worker.connection.wait(lambda: worker.receiver.fetcher.has_message)
    host.limit(0)
    host.reaches(1000, True)
    pool.submit(worker.publish, "q", b"result").result(DEADLINE_S)
    host.reaches(1006, True)


def test_unacked_message_does_not_lift_the_limit(full, pool):
    def flood():
        client = full.client()
        client.channel.basic_get("q")
        while True:
            client.publish("q", bytes(64 << 10))

    flooding = pool.submit(flood)
    until(lambda: full.state()[0] > 256 << 10, "the allowance is used")
    # Twenty rounds, in which the usage must not keep growing.
    with pytest.raises(TimeoutError):
        flooding.result(3)
    assert full.state()[0] < 5 * (256 << 10)


def test_blocked_publisher_without_heartbeats_is_closed_after_it_has_given_up(node, full):
    publisher = MqttWire(node.server, "gives-up", login=(f"{full.name}:guest", "guest"), keep_alive_s=2)
    publisher.start("q", BODY, qos=0)
    full.has_connection("blocked")
    # The client's system drops the connection silently, as it does some minutes after a close with unsent data.
    publisher.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 500)
    with publisher.socket, pytest.raises(TimeoutError):
        while True:
            publisher.start("q", BODY, qos=0)
    until(lambda: full.api.get(f"/vhosts/{full.name}/connections").json == [], "the connection is closed")


def test_blocked_publishers_that_close_behind_unread_data_are_closed(node, full):
    """None of them has heartbeats."""
    frames = pika.frame.Method(1, pika.spec.Basic.Publish(routing_key="q")), pika.frame.Header(1, len(BODY), pika.BasicProperties()), pika.frame.Body(1, BODY)
    amqp, send = full.client(), encode("SEND", BODY, destination="/topic/q")
    web = full.client(WebStomp).wire.socket
    streams = {
        amqp.connection._impl._transport._sock: b"".join(frame.marshal() for frame in frames),
        full.mqtt("floods").socket: b"\x30" + sized(text("q") + b"\0" + BODY),
        full.client(Stomp).wire.socket: send,
        web: b"\x82\xfe" + len(send).to_bytes(2) + bytes(4) + send,
    }
    for stream, publish in streams.items():
        stream.settimeout(DEADLINE_S)
        stream.sendall(publish * 300)
        stream.setblocking(False)
    source = Host(node, f"{full.name}-source").create()
    source.fill(1, body=bytes(1 << 20))
    full.shovel(source, "q")
    until(lambda: [connection["state"] for connection in full.connections()] == ["blocked"] * 5, "all are blocked")
    # A close with unread input would send a reset.
    amqp.connection.process_data_events(0)
    for stream in streams:
        stream.close()
    node.api.delete(f"/parameters/shovel/{full.name}/in")
    until(lambda: not full.connections(), "the connections are closed")


def test_shovel_within_the_host_moves_its_backlog(host):
    host.declare("out")
    host.fill(6, body=bytes(400_000))
    host.limit(1000)
    host.reaches(2_400_000, True)
    host.shovel(host, "out")
    with host.client() as client:
        until(lambda: client.channel.queue_declare("out", passive=True).method.message_count == 6, "all are moved")


@pytest.mark.parametrize("kind", [Amqp091, Amqp10, Mqtt, Stomp])
def test_publish_passes_if_it_adds_to_no_backlog(full, kind, pool):
    def greet(key):
        if kind is Amqp10:
            worker.connection.create_sender(f"/exchanges/amq.topic/{key}").send(proton.Message(b"hello", inferred=True), error_states=[])
        else:
            worker.publish(key, b"hello")

    worker = full.client(kind)
    pool.submit(greet, "nobody").result(DEADLINE_S)
    full.declare("peer")
    sent = pool.submit(greet, "peer")
    full.has_connection("blocked")
    assert full.state() == (3000, True)
    with full.client() as peer:
        assert next(peer.channel.consume("peer", inactivity_timeout=DEADLINE_S))[2] == b"hello"
    sent.result(DEADLINE_S)


def test_amqp10_link_without_a_target_continues_once_its_queue_is_drained(host, pool):
    """Its messages exceed the bytes that may be in flight at the start of a block."""
    host.declare("replies")
    sender = host.client(Amqp10)
    sender.publish("replies", BODY)
    host.fill(3)
    host.limit(2000)
    sender.connection.wait(lambda: sender.sender.credit == 0)
    with host.client() as caller:
        replies = caller.channel.consume("replies", auto_ack=True, inactivity_timeout=DEADLINE_S)
        assert next(replies)[2] == BODY
        for _ in range(12):
            pool.submit(sender.publish, "replies", BODY * 30).result(DEADLINE_S)
            assert next(replies)[2] == BODY * 30
    host.reaches(3000, True)


def test_new_amqp10_link_without_a_target_may_greet(full, pool):
    worker = full.client(Amqp10)
    pool.submit(worker.publish, "nobody", b"hello").result(DEADLINE_S)
    assert full.state() == (3000, True)


@pytest.mark.parametrize("size", [10, 200_000])
def test_blocked_message_of_a_new_amqp10_link_waits_beside_its_consumers(full, size):
    """The larger message takes several frames."""
    full.declare("status")
    worker = full.client(Amqp10)
    worker.connection.wait(lambda: worker.sender.credit == 1)
    status = worker.sender.link.send(proton.Message(bytes(size), address="/queues/status", inferred=True))
    # The broker answers this attach, so it has read the message.
    receiver = worker.connection.create_receiver("/queues/q", credit=0)
    assert not status.remote_state
    assert full.api.get(f"/queues/{full.name}/status").json["messages"] == 0
    for _ in range(3):
        assert bytes(receiver.receive(DEADLINE_S).body) == BODY
        receiver.accept()
    worker.connection.wait(lambda: status.remote_state == proton.Delivery.ACCEPTED)
    # Proton may not have sent the last disposition yet.
    receiver.close()
    full.reaches(size, size > 2000)


def drain(worker):
    receiver = worker.connection.create_receiver("/queues/q", credit=0)
    for _ in range(3):
        assert bytes(receiver.receive(DEADLINE_S).body) == BODY
        receiver.accept()
    receiver.close()


@pytest.mark.parametrize("is_detached", [False, True])
def test_settled_message_of_a_new_amqp10_link_waits_beside_its_consumers(full, is_detached):
    """After the detach, the receiver takes the sender's handle."""
    full.declare("status")
    worker = full.client(Amqp10)
    worker.connection.wait(lambda: worker.sender.credit == 1)
    worker.sender.link.send(proton.Message(bytes(10), address="/queues/status", inferred=True)).settle()
    if is_detached:
        worker.sender.close()
    drain(worker)
    full.reaches(10, False)


def test_close_of_an_amqp10_connection_waits_for_its_settled_message(full, pool):
    sender = full.client(Amqp10)
    sender.connection.wait(lambda: sender.sender.credit == 1)
    sender.sender.link.send(proton.Message(BODY, address="/queues/q", inferred=True)).settle()
    closing = pool.submit(sender.close)
    with pytest.raises(TimeoutError):
        closing.result(0.5)
    full.limit(-1)
    closing.result(DEADLINE_S)
    until(lambda: full.api.get(f"/queues/{full.name}/q").json["messages"] == 4, "the message arrives")


def test_large_settled_message_of_a_new_amqp10_link_waits_and_is_not_lost(full, pool):
    sender = full.client(Amqp10)
    sender.connection.wait(lambda: sender.sender.credit == 1)
    sender.sender.link.send(proton.Message(bytes(600_000), address="/queues/q", inferred=True)).settle()
    closing = pool.submit(sender.close)
    with pytest.raises(TimeoutError):
        closing.result(0.5)
    full.limit(-1)
    closing.result(DEADLINE_S)
    until(lambda: full.api.get(f"/queues/{full.name}/q").json["messages"] == 4, "the message arrives")


def test_settled_message_of_a_new_amqp10_link_waits_beside_a_begun_large_one(host, pool):
    """The first message has reserved memory, which lets it complete during the block."""
    host.fill(3)
    client = host.client(Amqp10)
    first = client.sender.link
    client.connection.wait(lambda: first.credit > 0)
    encoded = proton.Message(bytes(2_000_000), address="/queues/q", inferred=True).encode()
    first.delivery(b"begun")
    first.stream(encoded[:-1])
    client.connection.wait(lambda: first.session.outgoing_bytes == 0)
    # The broker answers this attach, so it has read the frames.
    client.connection.create_receiver("/queues/q", credit=0).close()
    host.limit(2000)
    client.connection.wait(lambda: first.credit <= 1)
    late = client.connection.create_sender(None, name="late").link
    client.connection.wait(lambda: late.credit == 1)
    late.send(proton.Message(bytes(600_000), address="/queues/q", inferred=True)).settle()
    with pytest.raises(proton.Timeout):
        client.connection.wait(lambda: False, timeout=0.5)
    host.limit(-1)
    closing = pool.submit(client.close)
    until(lambda: host.api.get(f"/queues/{host.name}/q").json["messages"] == 4, "the message arrives")
    closing.result(DEADLINE_S)


def test_large_blocked_message_closes_its_new_amqp10_link_and_not_the_consumers(full):
    worker = full.client(Amqp10)
    worker.connection.wait(lambda: worker.sender.credit == 1)
    delivery = worker.sender.link.send(proton.Message(bytes(600_000), address="/queues/q", inferred=True))
    with pytest.raises(proton.utils.LinkDetached, match="amqp:resource-limit-exceeded"):
        worker.connection.wait(lambda: False, timeout=10)
    assert delivery.remote_state == proton.Delivery.REJECTED
    drain(worker)
    full.reaches(0, False)


@pytest.mark.parametrize("is_settled", [False, True])
def test_new_amqp10_links_do_not_lift_the_limit(full, is_settled):
    worker = full.client(Amqp10)
    worker.publish("nobody", b"hello")
    worker.connection.wait(lambda: worker.sender.credit == 1)
    delivery = worker.sender.link.send(proton.Message(BODY, address="/queues/q", inferred=True))
    if is_settled:
        delivery.settle()
    with pytest.raises(proton.Timeout):
        worker.connection.wait(lambda: False, timeout=0.5)
    assert full.state() == (3000, True)
    full.limit(-1)
    until(lambda: full.api.get(f"/queues/{full.name}/q").json["messages"] == 4, "the message arrives")


def test_headers_and_empty_messages_count(host):
    host.limit(20_000)
    with host.client() as client:
        client.channel.basic_publish("", "q", b"", pika.BasicProperties(headers={"context": "x" * 15_000}))
        until(lambda: host.stored_bytes() > 15_000, "the headers count")
        assert host.state() == (0, False)
        host.limit(host.stored_bytes())
        client.publish("q", b"")
        host.reaches(0, True)


def test_headers_use_up_the_allowance_of_a_consumer(full, pool):
    def flood():
        client = full.client()
        client.channel.basic_get("q")
        for _ in range(100):
            client.channel.basic_publish("", "q", b"", pika.BasicProperties(headers={"context": "x" * 100_000}))

    flooding = pool.submit(flood)
    until(lambda: full.stored_bytes() > 256 << 10, "the allowance is used")
    with pytest.raises(TimeoutError):
        flooding.result(1.5)
    assert full.stored_bytes() < 5_000_000


def test_further_routing_key_is_not_exempt(full, pool):
    pool.submit(full.client().channel.basic_publish, "", "nobody", BODY, pika.BasicProperties(headers={"CC": ["q"]}))
    full.has_connection("blocked")
    assert full.state() == (3000, True)


def test_worker_may_publish_as_much_as_it_holds(host, pool):
    host.fill(1, body=bytes(2_000_000))
    worker = host.client()
    worker.channel.basic_get("q")
    host.limit(1000)
    host.reaches(2_000_000, True)
    for _ in range(6):
        pool.submit(worker.publish, "q", bytes(300_000)).result(DEADLINE_S)


def test_retained_messages_and_wills_count_and_can_be_cleared(host):
    device = host.mqtt("device", will=Will("gone"))
    host.limit(900)
    host.reaches(len("device"), False)
    device.publish("state", BODY, retain=True)
    until(lambda: host.state()[1], "the host is blocked")
    assert host.mqtt("reader").subscribe("state").receive(ack=False).body == BODY
    device.publish("state", b"", retain=True)
    host.reaches(len("device"), False)


def test_stored_sessions_stay_within_the_limit(host):
    host.limit(300_000)
    will = Will("gone", delay_s=600, body=bytes(60_000))
    devices = [host.mqtt(f"device{number}", expiry_s=600, will=will) for number in range(6)]
    quota_exceeded = 0x97
    assert [device.code for device in devices] == [0] * 4 + [quota_exceeded] * 2
    assert host.mqtt("will", will=will).code == quota_exceeded
    assert host.mqtt("consumer").code == 0
    devices[0].leave()
    assert host.mqtt("device0", expiry_s=600).is_resumed


def test_wills_wait_while_the_usage_is_far_above_the_limit(full):
    for number in range(50):
        full.declare(f"q{number}")
        full.api.post(f"/bindings/{full.name}/e/amq.topic/q/q{number}", {"routing_key": "gone"})
    watcher = full.mqtt("watcher").subscribe("gone")
    watcher.socket.settimeout(2)
    with pytest.raises(TimeoutError):
        for number in range(300):
            full.mqtt(f"device{number}", will=Will("gone", body=bytes(20_000))).socket.close()
            watcher.receive()
    full.limit(-1)
    watcher.socket.settimeout(DEADLINE_S)
    watcher.receive()


def test_shovel_waits(node, full):
    source = Host(node, f"{full.name}-source").create()
    source.fill(2)
    full.shovel(source, "q")
    full.has_connection("blocked")
    assert full.state() == (3000, True)
    full.limit(6000)
    full.reaches(5000, False)


def test_job_may_move_and_not_copy(node, full):
    full.declare("other")
    assert leveret(node, "messages", "move", "q", "--to", "other", "-p", full.name).returncode == 0
    assert "max-bytes" in leveret(node, "messages", "copy", "other", "--to", "q", "-p", full.name).stderr
    full.reaches(3000, True)


def test_block_holds_after_a_restart_and_a_restore(node, full, tmp_path):
    node.server.restart()
    assert "(2000)" in Notified(full).next()
    assert leveret(node, "backup", tmp_path / "backup", "--vhost", full.name).returncode == 0
    node.api.delete(f"/vhosts/{full.name}")
    assert leveret(node, "restore", tmp_path / "backup").returncode == 0
    full.reaches(3000, True)


def test_cluster_counts_all_nodes_through_a_failover_and_a_restart(pytestconfig, tmp_path):
    cluster = Three(pytestconfig.getoption("--binary"), tmp_path)
    with ExitStack() as stack:
        stack.callback(cluster.close)
        for member in cluster.nodes:
            enable(member)
            member.settings |= {"default_limits.vhosts.a.max_bytes": 7999, "cluster_partition_handling": "ignore"}
        cluster.start()
        cluster.whole()
        hosts = [Host(cluster.managed(at), "shop") for at in range(3)]
        hosts[0].create()
        queues = [f"q{at}" for at in range(8)]
        for at, queue in enumerate(queues):
            hosts[at % 3].declare(queue)
            hosts[at % 3].fill(1, queue)
        for host in hosts:
            host.reaches(8000, True)
            assert host.stored_bytes() == 8 * 1078
        # Each node learns from the queue's leader that the queue is drained.
        with hosts[0].client() as peer:
            peer.subscribe("peer")
            for host in hosts:
                with host.client() as worker:
                    worker.connection.channel().basic_publish("amq.topic", "peer", b"hello")
                    assert peer.receive() == b"hello"
        leader = until(lambda: hosts[0].api.get("/queues/shop/q0").json.get("node"), "the queue has a leader")
        lost, *others = sorted(hosts, key=lambda it: name_of(it.node.server) != leader)
        publishers = [Notified(host) for host in others]
        assert all("(7999)" in it.next() for it in publishers)

        lost.node.server.kill()
        with Amqp091(others[0].node) as elsewhere:
            elsewhere.bound_queue("free")
            elsewhere.publish("free", BODY)
        lost.node.server.start()
        publishers.append(Notified(lost))
        assert "max-bytes" in publishers[-1].next()
        # A gap in the block would have let a waiting message in.
        for host in hosts:
            host.reaches(8000, True)
        with lost.client() as consumer:
            assert consumer.channel.basic_get("q")[0] is None
            consumer.channel.basic_ack(consumer.channel.basic_get("q0")[0].delivery_tag)
        assert [it.next() for it in publishers] == [None] * 3
        for host in hosts:
            host.reaches(7003, False)
