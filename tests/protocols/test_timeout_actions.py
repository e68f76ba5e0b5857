"""`consumer-timeout-action`, a consumer's own timeout, and automatic acks under `key-concurrency`.

Most tests set the timeout by policy once their deliveries are in place, so no step races with a deadline.
"""

import socket
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pika
import pytest
from harness.amqp10 import BEGIN, END, FLOW, LOGIN, OPEN, TRANSFER, Client, Raw, attach, frame
from harness.any_client import Stomp
from harness.cluster import ctl, name_of
from harness.federation import until
from harness.management import Three
from harness.mqtt_wire import DISCONNECT, PUBACK, MqttWire
from harness.protocols import enable, start_with_protocols
from harness.stomp_wire import StompError
from pika.exceptions import ChannelClosedByBroker
from proton import Delivery, LinkException, symbol, ulong
from proton.reactor import AtMostOnce, LinkOption

pytestmark = pytest.mark.leveret_only
# The arguments of a consumer that gets each redelivery, and may keep it.
RESCUER = {"consumer_timeout": 3_600_000, "priority": 9}
REFUSAL = "key-concurrency needs manual acknowledgements"


def three_nodes(pytestconfig, folder):
    cluster = Three(pytestconfig.getoption("--binary"), folder)
    for member in cluster.nodes:
        enable(member)
        member.settings["cluster.queue_groups"] = 1
    return closing(cluster)


def follower_and_leader(cluster):
    cluster.apis[0].put("/queues/%2F/probe", {"durable": True, "arguments": {"x-queue-type": "quorum"}})
    leader = until(lambda: cluster.apis[0].get("/queues/%2F/probe").json.get("leader"), "the group has a leader")
    at = [name_of(it) for it in cluster.nodes].index(leader)
    return cluster.managed((at + 1) % 3), cluster.nodes[at]


@pytest.fixture(scope="module", params=["standalone", "cluster"])
def node(request, launch, pytestconfig, tmp_path_factory):
    if request.param == "standalone":
        with (node := start_with_protocols(launch)).server:
            yield node
    else:
        with three_nodes(pytestconfig, tmp_path_factory.mktemp("timeouts")) as cluster:
            yield follower_and_leader(cluster.start())[0]


@pytest.fixture
def worker(node):
    with node.connect() as connection:
        yield Worker(connection)


def named(values, prefix=""):
    return {prefix + key.replace("_", "-"): value for key, value in values.items()}


def set_policy(node, name, **keys):
    assert node.api.put(f"/policies/%2F/{name}", {"pattern": name, "apply-to": "queues", "definition": named(keys)}).status < 300


def expire(node, name, action):
    set_policy(node, name, consumer_timeout=1, consumer_timeout_action=action)


def limit_keys(node, name):
    set_policy(node, name, message_key="routing-key", key_concurrency=1)


class Worker:
    """A pika channel, and a second one that declares, publishes and counts."""

    def __init__(self, connection):
        self.connection, self.channel, self.other = connection, connection.channel(), connection.channel()
        self.other.confirm_delivery()
        self.cancelled = []
        self.channel.add_on_cancel_callback(self.cancelled.append)

    def queue(self, *bodies, **arguments):
        self.other.queue_declare(name := uuid.uuid4().hex, durable=True, arguments=named({"queue_type": "quorum", **arguments}, "x-"))
        self.put(name, *bodies)
        return name

    def put(self, queue, *bodies):
        for body in bodies:
            self.other.basic_publish("", queue, body)

    def consume(self, queue, count=0, auto_ack=False, **arguments):
        """Waits for `count` deliveries. The returned list keeps growing."""
        got = []
        self.channel.basic_consume(queue, lambda _, *delivery: got.append(delivery), auto_ack, arguments=named(arguments, "x-"))
        self.wait(lambda: len(got) >= count)
        return got

    def wait(self, holds):
        until(lambda: self.connection.process_data_events() or holds(), "the channel has the expected state")

    def await_timeout(self, holds=lambda: False):
        """Waits until the broker closes the channel for a late ack, and fails if `holds` comes first."""
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="delivery acknowledgement"):
            self.wait(holds)

    def await_counts(self, queue, ready, consumers=0):
        def counts():
            found = self.other.queue_declare(queue, passive=True).method
            return found.message_count, found.consumer_count

        until(lambda: counts() == (ready, consumers), f"the queue has {ready} ready messages and {consumers} consumers")

    def close(self):
        """Fails if the broker has closed the channel."""
        self.channel.basic_qos()
        self.channel.close()


def test_requeue_frees_the_slot_and_late_settlements_leave_the_redelivery(node, worker):
    channel, queue = worker.channel, worker.queue(b"a", b"b")
    channel.basic_qos(prefetch_count=1)
    slow = worker.consume(queue, 1)
    channel.basic_qos(prefetch_count=2)
    rescuer = worker.consume(queue, 1, **RESCUER)
    expire(node, queue, "requeue")
    worker.wait(lambda: len(rescuer) == 2)
    method, properties, body = rescuer[1]
    assert (body, method.redelivered, properties.headers["x-delivery-count"]) == (b"a", True, 1)
    for flag in False, True:
        channel.basic_ack(1, multiple=flag)
        channel.basic_nack(1, multiple=flag, requeue=False)
        channel.basic_reject(1, requeue=flag)
    worker.put(queue, b"c")
    worker.wait(lambda: len(slow) > 1)
    assert (slow[1][2], len(rescuer), worker.cancelled) == (b"c", 2, [])
    worker.close()
    worker.await_counts(queue, 3)


def test_late_multiple_ack_of_a_get_covers_only_earlier_deliveries(worker):
    patient, hurried = worker.queue(*[b"p"] * 3), worker.queue(b"h", b"h", consumer_timeout=1, consumer_timeout_action="requeue")
    channel = worker.channel
    channel.basic_get(patient)
    late = [channel.basic_get(it)[0].delivery_tag for it in (hurried, patient, hurried, patient)][::2]
    worker.await_counts(hurried, 2)
    channel.basic_ack(late[0], multiple=True)
    channel.basic_ack(late[1], multiple=True)
    channel.basic_ack(99)
    with pytest.raises(ChannelClosedByBroker, match="unknown delivery tag 99"):
        channel.basic_qos()
    worker.await_counts(patient, 1)
    worker.await_counts(hurried, 2)


@pytest.mark.parametrize("settle", ["ack", "reject", "later ack with multiple"])
def test_commit_that_settles_a_late_delivery_fails_and_changes_nothing(worker, settle):
    jobs, patient, results = worker.queue(b"job", consumer_timeout=1, consumer_timeout_action="requeue"), worker.queue(b"p"), worker.queue()
    channel = worker.channel
    channel.tx_select()
    late, kept = (channel.basic_get(queue)[0].delivery_tag for queue in (jobs, patient))
    worker.await_counts(jobs, 1)
    channel.basic_publish("", results, b"result")
    if settle == "ack":
        channel.basic_ack(late)
    elif settle == "reject":
        channel.basic_reject(late, requeue=False)
    channel.basic_ack(kept, multiple="multiple" in settle)
    with pytest.raises(ChannelClosedByBroker, match="transaction rolled back: it settles a delivery that was requeued"):
        channel.tx_commit()
    worker.await_counts(patient, 1)
    worker.await_counts(jobs, 1)
    worker.await_counts(results, 0)


def test_stomp_commit_that_settles_a_late_delivery_fails(node, worker):
    jobs, results = worker.queue(b"a"), worker.queue()
    with Stomp(node).wire as wire:
        late = wire.call("SUBSCRIBE", id="s", destination=f"/amq/queue/{jobs}", ack="client").receive()
        expire(node, jobs, "requeue")
        worker.await_counts(jobs, 1, 1)
        wire.call("BEGIN", transaction="t").call("ACK", id=late.headers["ack"], transaction="t")
        wire.send("SEND", b"result", destination=f"/amq/queue/{results}", transaction="t")
        with pytest.raises(StompError, match="transaction rolled back"):
            wire.call("COMMIT", transaction="t")
    worker.await_counts(jobs, 1)
    worker.await_counts(results, 0)


def test_rolled_back_ack_times_out(node, worker):
    worker.channel.tx_select()
    worker.channel.basic_get(queue := worker.queue(b"a", b"b"))
    worker.channel.basic_get(queue)
    worker.channel.basic_ack(1)
    worker.channel.basic_qos()
    expire(node, queue, "requeue")
    worker.await_counts(queue, 1)
    worker.channel.tx_rollback()
    worker.await_counts(queue, 2)


def test_own_timeout_is_never_early_and_counts_as_a_failure(worker):
    dead = worker.queue()
    queue = worker.queue(consumer_timeout_action="requeue", delivery_limit=1, dead_letter_exchange="", dead_letter_routing_key=dead,
                         delayed_retry_type="failed", delayed_retry_min=1)
    got, started = worker.consume(queue, consumer_timeout=1500), time.monotonic()
    worker.put(queue, b"a")
    worker.wait(lambda: got)
    worker.await_counts(queue, 1, 1)
    assert time.monotonic() - started >= 1.5
    worker.channel.basic_ack(1)
    worker.wait(lambda: len(got) == 2)
    worker.await_counts(dead, 1)
    assert time.monotonic() - started >= 3
    worker.await_counts(queue, 0, 1)


def test_cancel_ends_only_the_late_consumer(node, worker):
    queue = worker.queue(b"a")
    worker.consume(queue, 1)
    rescuer = worker.consume(queue, consumer_timeout="3600000")
    node.api.eventually("/consumers", lambda all: 3_600_000 in [it["consumer_timeout"] for it in all if it["queue"]["name"] == queue])
    expire(node, queue, "cancel")
    worker.wait(lambda: rescuer and worker.cancelled)
    worker.channel.basic_ack(1)
    worker.await_counts(queue, 0, 1)
    worker.close()
    worker.await_counts(queue, 1)


def test_channel_closes_by_default_and_without_cancel_notifications(node, worker):
    parameters = pika.ConnectionParameters(node.server.host, node.server.port, client_properties={"capabilities": {}})
    with pika.BlockingConnection(parameters) as connection:
        plain = Worker(connection)
        # An older delivery with a longer timeout must not hide the late one.
        worker.consume(worker.queue(b"older"), 1, consumer_timeout=600_000)
        worker.consume(worker.queue(b"a"), consumer_timeout=1)
        plain.consume(plain.queue(b"a", consumer_timeout_action="cancel"), consumer_timeout=1)
        worker.await_timeout()
        plain.await_timeout()


def test_own_timeout_of_0_is_ignored(node, worker):
    worker.consume(queue := worker.queue(b"a", consumer_timeout=600_000), 1, consumer_timeout=0)
    worker.channel.basic_get(later := worker.queue(b"b", consumer_timeout=1, consumer_timeout_action="requeue"))
    worker.await_counts(later, 1)
    worker.channel.basic_qos()
    node.api.eventually("/consumers", lambda all: [it["consumer_timeout"] for it in all if it["queue"]["name"] == queue] == [600_000])


def test_late_consumer_with_a_blocked_publish_is_closed(node, worker):
    queue = worker.queue(b"a", delivery_limit=2)
    with node.connect() as connection:
        blocked, notices = Worker(connection), []
        connection.add_on_connection_blocked_callback(lambda *it: notices.append(it))
        got = blocked.consume(queue, 1)
        ctl(node.server, "set_vm_memory_high_watermark", "0")
        try:
            blocked.wait(lambda: blocked.channel.basic_publish("", "nowhere", b"result") or notices)
            expire(node, queue, "requeue")
            blocked.await_timeout(lambda: len(got) > 1)
            assert len(got) == 1
            worker.await_counts(queue, 1)
        finally:
            ctl(node.server, "set_vm_memory_high_watermark", "0.6")


def test_late_client_that_stops_reading_is_closed(node, worker):
    queue = worker.queue(consumer_timeout=1, consumer_timeout_action="requeue")
    with Stomp(node).wire as wire:
        wire.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        wire.call("SUBSCRIBE", id="s", destination=f"/amq/queue/{queue}", ack="client")
        worker.put(queue, bytes(8 << 20))
        worker.await_counts(queue, 1)


def test_deadlines_survive_the_loss_of_the_leader(pytestconfig, tmp_path):
    with three_nodes(pytestconfig, tmp_path) as cluster:
        node, leader = follower_and_leader(cluster.start())
        with node.connect() as connection:
            worker = Worker(connection)
            queues = {action: worker.queue(b"a") for action in ("requeue", "cancel")}
            rescuers = [worker.consume(it, 1) and worker.consume(it, **RESCUER) for it in queues.values()]
            for action, queue in queues.items():
                set_policy(node, queue, consumer_timeout=1000, consumer_timeout_action=action)
            leader.kill()
            worker.wait(lambda: all(rescuers) and worker.cancelled)
            worker.channel.basic_ack(2, multiple=True)
            worker.await_counts(queues["requeue"], 0, 2)
            worker.close()
            for queue in queues.values():
                worker.await_counts(queue, 1)


class OwnTimeout(LinkOption):
    def apply(self, link):
        link.properties = {symbol("rabbitmq:consumer-timeout"): ulong(1)}


@pytest.mark.parametrize("action", ["requeue", "cancel"])
def test_amqp10_releases_the_delivery_and_keeps_the_link(node, worker, action):
    queue = worker.queue(b"a", consumer_timeout_action=action)
    with Client(node.server) as client:
        receiver = client.receiver(f"/queues/{queue}", options=OwnTimeout())
        receiver.link.flow(1)
        client.wait(lambda: receiver.fetcher.has_message)
        _, delivery = receiver.fetcher.incoming.popleft()
        client.wait(lambda: delivery.remote_state == Delivery.RELEASED)
        assert delivery.settled == (action == "requeue")
        worker.await_counts(queue, 1, 1)
        if action == "cancel":
            assert client.drain(receiver) == []
        receiver.link.flow(1)
        client.ready(f"/queues/{queue}")
        delivery.update(Delivery.ACCEPTED)
        delivery.settle()
        client.wait(lambda: receiver.fetcher.has_message)
        assert receiver.fetcher.pop().delivery_count == (action == "requeue")
    worker.await_counts(queue, 1)


@pytest.mark.parametrize(("window", "action"), [(0, "requeue"), (1, "cancel")])
def test_amqp10_session_ends_if_its_window_holds_back_a_late_delivery(node, worker, window, action):
    queue = worker.queue(bytes(2000))
    with Raw(node.server, LOGIN + frame(OPEN, "raw", None, 512) + frame(BEGIN, None, 0, window, 100)) as raw:
        raw.send(attach(0, f"/queues/{queue}", True), frame(FLOW, 0, window, 0, 100, 0, 0, 1))
        worker.await_counts(queue, 0, 1)
        if window:
            raw.next(TRANSFER)
        expire(node, queue, action)
        until(lambda: worker.other.queue_declare(queue, passive=True).method.message_count, "the message is requeued")
        raw.send(frame(FLOW, window, 100, 0, 100))
        assert raw.next(TRANSFER, END)[0] == END


@pytest.mark.parametrize("action", ["requeue", "cancel"])
def test_stomp_ignores_the_late_ack(node, worker, action):
    queue = worker.queue(b"a", consumer_timeout_action=action)
    with Stomp(node).wire as wire:
        wire.send("SUBSCRIBE", id="s", destination=f"/amq/queue/{queue}", ack="client", x_consumer_timeout=1)
        late = wire.receive()
        if action == "cancel":
            with pytest.raises(StompError, match=r"Server cancelled subscription.*timed out"):
                wire.receive()
        else:
            worker.await_counts(queue, 1, 1)
        wire.call("ACK", id=late.headers["ack"])
        if action == "requeue":
            assert wire.receive().headers["redelivered"] == "true"
    worker.await_counts(queue, 1)


def ready_in_shared_queue(node, name):
    return [queue.get("messages_ready") for queue in node.api.get("/queues").json if name in queue["name"] and queue["name"].startswith("mqtt-share-")]


def test_mqtt_requeues_only_from_a_shared_subscription(node):
    name = uuid.uuid4().hex
    member, single = MqttWire(node.server, f"m{name}").subscribe(f"$share/g/{name}"), MqttWire(node.server, name).subscribe(name)
    member.publish(name, b"a")
    late = member.receive(ack=False)
    expire(node, name, "requeue")
    until(lambda: ready_in_shared_queue(node, name) == [1], "the message is requeued")
    member.ack(PUBACK, late.id)
    assert member.receive(ack=False).body == b"a"
    assert b"timed out" in single.expect(DISCONNECT)
    expire(node, name, "cancel")
    member.await_close()
    single.await_close()


def test_sole_late_mqtt_member_gets_nothing_until_its_puback(node):
    name, receive_maximum_1 = uuid.uuid4().hex, b"\x21\0\1"
    member = MqttWire(node.server, name, properties=receive_maximum_1).subscribe(f"$share/g/{name}")
    member.publish(name, b"a")
    late = member.receive(ack=False)
    expire(node, name, "requeue")
    until(lambda: ready_in_shared_queue(node, name) == [1], "the message is requeued")
    member.ack(PUBACK, late.id)
    assert member.receive().body == b"a"
    member.leave()


def take(worker, got, bodies):
    """Waits for one delivery at a time, and acks it."""
    for body in bodies:
        worker.wait(lambda: got)
        method, _, received = got.pop(0)
        assert received == body
        worker.channel.basic_ack(method.delivery_tag)


@contextmanager
def hung_amqp091(node, queue):
    with node.connect() as connection:
        hung = Worker(connection)
        hung.channel.basic_qos(prefetch_count=2)
        hung.consume(queue, 2, priority=9)
        yield lambda: hung.channel.basic_ack(2)


@contextmanager
def hung_amqp10(node, queue):
    with Raw(node.server, LOGIN + frame(OPEN, "raw") + frame(BEGIN, None, 0, 100, 100)) as raw:
        raw.send(attach(0, f"/queues/{queue}", True), frame(FLOW, 0, 100, 0, 100, 0, 0, 5000))
        raw.next(TRANSFER), raw.next(TRANSFER)
        yield lambda: raw.send(frame(FLOW, 2, 100, 0, 100, 0, 2, 5000))


@contextmanager
def hung_stomp(node, queue):
    with Stomp(node).wire as wire:
        wire.send("SUBSCRIBE", id="s", destination=f"/amq/queue/{queue}", ack="client")
        _, last = wire.receive(), wire.receive()
        yield lambda: wire.call("ACK", id=last.headers["ack"])


@pytest.mark.parametrize("hang", [hung_amqp091, hung_amqp10, hung_stomp])
def test_late_consumer_yields_to_a_busy_one_until_it_responds(node, worker, hang):
    with hang(node, queue := worker.queue(b"a", b"b")) as respond:
        worker.channel.basic_qos(prefetch_count=1)
        got = worker.consume(queue, consumer_timeout=3_600_000, priority=-1)
        expire(node, queue, "requeue")
        take(worker, got, [b"a", b"b"])
        set_policy(node, queue, consumer_timeout=3_600_000)
        worker.put(queue, b"c", b"d")
        worker.await_counts(queue, 1, 2)
        respond()
        worker.await_counts(queue, 0, 2)


KINDS = {"plain": {}, "single": {"single_active_consumer": True}, "keyed": {"message_key": "routing-key", "key_concurrency": 2}}


def test_sole_late_consumer_uses_up_no_further_deliveries(node, worker):
    cases = [(hang, worker.queue(b"a", b"b", delivery_limit=1, **kind)) for hang in (hung_amqp091, hung_amqp10, hung_stomp) for kind in KINDS.values()]
    with ExitStack() as stack:
        responses = [stack.enter_context(hang(node, queue)) for hang, queue in cases]
        for _, queue in cases:
            expire(node, queue, "requeue")
        for (_, queue), respond in zip(cases, responses, strict=True):
            worker.await_counts(queue, 2, 1)
            set_policy(node, queue, consumer_timeout=3_600_000)
            respond()
            worker.await_counts(queue, 0, 1)


@pytest.mark.parametrize("kind", KINDS)
def test_jobs_wait_for_a_new_worker_while_all_others_are_late(node, worker, kind):
    queue = worker.queue(b"a", b"b", delivery_limit=3, **KINDS[kind])
    with hung_amqp091(node, queue), node.connect() as connection:
        others = Worker(connection)
        held = [others.consume(queue) for _ in range(2)]
        expire(node, queue, "requeue")
        others.wait(lambda: all(held))
        worker.await_counts(queue, 2, 3)
        take(worker, worker.consume(queue, consumer_timeout=3_600_000), [b"a", b"b"])


def test_late_amqp10_link_with_credit_resumes_at_its_outcome(node, worker):
    queue = worker.queue(b"a", consumer_timeout_action="requeue")
    with Client(node.server) as client:
        receiver = client.receiver(f"/queues/{queue}", options=OwnTimeout())
        receiver.link.flow(100)
        client.wait(lambda: receiver.fetcher.has_message)
        _, delivery = receiver.fetcher.incoming.popleft()
        client.wait(lambda: delivery.remote_state == Delivery.RELEASED)
        worker.await_counts(queue, 1, 1)
        delivery.update(Delivery.ACCEPTED)
        delivery.settle()
        client.wait(lambda: receiver.fetcher.has_message)


@pytest.mark.parametrize("action", ["requeue", "cancel", "close"])
def test_late_single_active_consumer_hands_over_in_order(node, worker, action):
    queues = [worker.queue(b"a", b"b", single_active_consumer=True) for _ in range(3)]
    with hung_amqp091(node, queues[0]), hung_amqp10(node, queues[1]), hung_stomp(node, queues[2]):
        worker.put(queues[0], b"c")
        successors = [worker.consume(queue, consumer_timeout=3_600_000) for queue in queues]
        for queue in queues:
            expire(node, queue, action)
        for got in successors:
            take(worker, got, [b"a", b"b"])


def test_late_mqtt_member_yields_until_its_puback(node, worker):
    name = uuid.uuid4().hex
    member = MqttWire(node.server, name).subscribe(f"$share/g/{name}")
    member.publish(name, b"a")
    late = member.receive(ack=False)
    (queue,) = until(lambda: [q["name"] for q in node.api.get("/queues").json if name in q["name"] and q["name"].startswith("mqtt-share-")], "the queue is listed")
    worker.channel.basic_qos(prefetch_count=1)
    got = worker.consume(queue, consumer_timeout=3_600_000, priority=-1)
    expire(node, name, "requeue")
    worker.wait(lambda: got)
    member.publish(name, b"b")
    worker.await_counts(queue, 1, 2)
    member.ack(PUBACK, late.id)
    assert member.receive().body == b"b"
    member.leave()


def test_late_consumer_still_yields_under_a_new_leader(pytestconfig, tmp_path):
    with three_nodes(pytestconfig, tmp_path) as cluster:
        node, leader = follower_and_leader(cluster.start())
        with node.connect() as connection, hung_amqp091(node, queue := (worker := Worker(connection)).queue(b"a", b"b")):
            worker.channel.basic_qos(prefetch_count=1)
            got = worker.consume(queue, consumer_timeout=3_600_000)
            expire(node, queue, "requeue")
            worker.await_counts(queue, 1, 2)
            set_policy(node, queue, consumer_timeout=3_600_000)
            leader.kill()
            worker.put(queue, b"c")
            take(worker, got, [b"a", b"b", b"c"])


@pytest.mark.parametrize("event", ["failover", "move"])
def test_sole_late_consumer_gets_nothing_from_a_new_leader(pytestconfig, tmp_path, event):
    with three_nodes(pytestconfig, tmp_path) as cluster:
        node, leader = follower_and_leader(cluster.start())
        with node.connect() as connection, hung_amqp091(node, queue := (worker := Worker(connection)).queue(b"a", b"b")) as respond:
            expire(node, queue, "requeue")
            worker.await_counts(queue, 2, 1)
            set_policy(node, queue, consumer_timeout=3_600_000)
            if event == "failover":
                leader.kill()
            else:
                set_policy(node, queue, ha_mode="exactly", ha_params=1)
                node.api.eventually(f"/queues/%2F/{queue}", lambda found: len(found.get("members", ())) == 1)
            worker.put(queue, b"c")
            worker.await_counts(queue, 3, 1)
            respond()
            worker.await_counts(queue, 1, 1)


@pytest.fixture
def keyed_vhost(node):
    """A virtual host in which all queues have `key-concurrency`."""
    node.api.put(f"/vhosts/{(vhost := uuid.uuid4().hex)}")
    assert node.api.put(f"/policies/{vhost}/all", {"pattern": ".*", "definition": {"message-key": "routing-key", "key-concurrency": 1}}).status == 201
    yield vhost
    node.api.delete(f"/vhosts/{vhost}")


def test_aliveness_test_works_under_key_concurrency(node, keyed_vhost):
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(lambda _: node.api.get(f"/aliveness-test/{keyed_vhost}").json, range(6))) == [{"status": "ok"}] * 6


def test_trace_works_under_key_concurrency(node, keyed_vhost):
    assert node.api.put(f"/traces/{keyed_vhost}/keyed", {"format": "json", "pattern": "#"}).status == 201
    for _ in range(3):
        node.api.post(f"/exchanges/{keyed_vhost}/amq.topic/publish", {"routing_key": "k", "properties": {}, "payload": "", "payload_encoding": "string"})
    until(lambda: node.api.get("/trace-files/keyed.log").body.count(b"\n") == 3, "the trace has all messages")


def test_key_concurrency_refuses_automatic_acks(node, worker):
    limit_keys(node, queue := worker.queue(b"a", b"b"))
    with pytest.raises(ChannelClosedByBroker, match=f"406.*{REFUSAL}"):
        worker.consume(queue, auto_ack=True)
    with pytest.raises(ChannelClosedByBroker, match=f"406.*{REFUSAL}"):
        worker.connection.channel().basic_get(queue, auto_ack=True)
    with Stomp(node).wire as wire, pytest.raises(StompError, match=REFUSAL):
        wire.call("SUBSCRIBE", id="s", destination=f"/amq/queue/{queue}")
    with Client(node.server) as client, pytest.raises(LinkException, match=REFUSAL):
        client.receiver(f"/queues/{queue}", options=AtMostOnce()).receive()
    shovel = {"src-uri": "amqp://", "src-queue": queue, "dest-uri": "amqp://", "dest-queue": worker.queue(), "ack-mode": "no-ack"}
    node.api.put(f"/parameters/shovel/%2F/{queue}", {"value": shovel})
    node.api.eventually("/shovels", lambda all: REFUSAL in str(all))
    node.api.delete(f"/parameters/shovel/%2F/{queue}")
    assert worker.other.basic_get(f"amq.peek.{queue}", auto_ack=True)[2] == b"a"
    request = {"count": 9, "ackmode": "ack_requeue_false", "encoding": "auto"}
    for body in "ab":
        got = until(lambda: node.api.post(f"/queues/%2F/{queue}/get", request).json, "the key is free")
        assert [it["payload"] for it in got] == [body]


def test_key_concurrency_ends_attached_consumers_with_automatic_acks(node, worker):
    queue = worker.queue()
    worker.consume(queue, auto_ack=True)
    manual = worker.consume(queue)
    with Stomp(node).wire as wire, Client(node.server) as client:
        wire.call("SUBSCRIBE", id="s", destination=f"/amq/queue/{queue}")
        receiver = client.receiver(f"/queues/{queue}", options=AtMostOnce())
        limit_keys(node, queue)
        with pytest.raises(StompError, match=REFUSAL):
            wire.receive()
        with pytest.raises(LinkException, match=REFUSAL):
            receiver.receive()
        worker.wait(lambda: worker.cancelled)
        worker.await_counts(queue, 0, 1)
    worker.put(queue, b"a")
    worker.wait(lambda: manual)


def test_key_concurrency_refuses_qos_0_only_for_a_new_shared_subscription(node):
    name = uuid.uuid4().hex
    MqttWire(node.server, f"old{name}", 600).subscribe(f"$share/old/{name}", 0).leave()
    limit_keys(node, name)
    for group in "old", "new":
        MqttWire(node.server, name).subscribe(f"$share/{group}/{name}", 0, code=0x83).await_close()
    clients = MqttWire(node.server, name).subscribe(name, 0), MqttWire(node.server, f"old{name}", 600)
    for body in b"a", b"b":
        clients[0].publish(name, body)
    for client in clients:
        assert client.bodies(2) == [b"a", b"b"]
        client.leave()


def test_blocked_shovel_loses_its_channel_instead_of_collecting_copies(launch):
    with (node := start_with_protocols(launch)).server, node.connect() as connection:
        channel = connection.channel()
        channel.queue_declare("source", durable=True)
        channel.queue_declare("full", durable=True, arguments={"x-max-length": 0, "x-overflow": "reject-publish"})
        channel.basic_publish("", "source", b"held")
        shovel = {"src-uri": "amqp://", "src-queue": "source", "dest-uri": "amqp://", "dest-queue": "full"}
        assert node.api.put("/parameters/shovel/%2F/blocked", {"value": shovel}).status < 300
        expire(node, "source", "requeue")
        until(lambda: "PRECONDITION_FAILED - delivery acknowledgement" in node.server.log(), "the channel is closed")
