"""What a quorum queue keeps of AMQP 1.0's outcomes: the failed deliveries and the annotations of `modified`."""

import subprocess
import time

import pika
import pytest
from harness.amqp10 import Client
from harness.cluster import Cluster, name_of
from harness.federation import take, until
from harness.management import start
from harness.options import address
from proton import Delivery, Message, symbol, timestamp
from wire import Wire


def modify(client, queue, failed=True, undeliverable=False, **annotations):
    """Gives the queue's one message back, and returns it as it came."""
    until(lambda: client.ready(queue) == 1, "the message is ready")
    receiver = client.receiver(queue)
    message = receiver.receive()
    outcome = receiver.fetcher.unsettled[0].local
    outcome.failed, outcome.undeliverable = failed, undeliverable
    outcome.annotations = {symbol(name.replace("_", "-")): value for name, value in annotations.items()}
    receiver.settle(Delivery.MODIFIED)
    receiver.close()
    return message


def added(message):
    return message.delivery_count, {name: value for name, value in message.annotations.items() if name in ("x-try", "x-why")}


def commit(client, queue):
    """A confirm follows the earlier changes of its queue to the disks."""
    until(lambda: client.ready(queue) == 1, "the message is requeued")
    client.fill(queue, "later")


def test_annotations_merge_and_reach_other_protocols_and_dead_letters(shared):
    with Client(shared) as client, pika.BlockingConnection(pika.URLParameters(shared.url())) as connection:
        dead = client.queue()
        queue = client.queue(queue_type="quorum", dead_letter_exchange="", dead_letter_routing_key=dead.removeprefix("/queues/"))
        client.fill(queue, Message("job", durable=True, subject="s", annotations={symbol("x-try"): 0}))
        assert added(modify(client, queue, x_try=1, x_why="busy")) == (0, {"x-try": 0})
        assert added(modify(client, queue, failed=False, x_try=2, x_exchange="forged")) == (1, {"x-try": 1, "x-why": "busy"})
        last = modify(client, queue, undeliverable=True, x_why="poison")
        assert (added(last), last.annotations["x-exchange"]) == ((1, {"x-try": 2, "x-why": "busy"}), "")
        letter = modify(client, dead, failed=False)
        assert (added(letter), letter.subject, letter.body) == ((2, {"x-try": 2, "x-why": "poison"}), "s", "job")
        headers = take(connection.channel(), dead.removeprefix("/queues/"))[1].headers
        assert (headers["x-try"], headers["x-why"]) == (2, "poison")


def test_message_is_kept_without_annotations_that_exceed_the_limit(node):
    with Client(node) as client:
        client.fill(queue := client.queue(queue_type="quorum"), "job")
        modify(client, queue, x_try=1)
        modify(client, queue, x_why="w" * 40_000)
        assert added(modify(client, queue)) == (2, {"x-try": 1})
        until(lambda: "dropped the annotations of a modified outcome" in node.log(), "the node has warned")


@pytest.mark.leveret_only
def test_small_frame_omits_an_annotation_and_no_header_of_the_publisher(node):
    channel = Wire.opened(address(node), frame_max=4096).channel()
    with Client(node) as client, pika.BlockingConnection(pika.URLParameters(node.url())) as connection:
        queue = client.queue(queue_type="quorum")
        name = queue.removeprefix("/queues/")
        connection.channel().basic_publish("", name, b"job", pika.BasicProperties(headers={"own": "o" * 3000}))
        modify(client, queue, x_why="w" * 2000)
        channel.consume(name)
        (got,) = channel.deliveries(1)
    channel.wire.close()
    assert ({"own", "x-why"} & got.headers.keys(), got.headers["x-leveret-omitted-headers"]) == ({"own"}, 1)


@pytest.mark.parametrize("end", ["kill", "stop"])
def test_count_and_annotations_survive_a_restart(node, end):
    with Client(node) as client:
        client.fill(queue := client.queue(queue_type="quorum"), "job")
        modify(client, queue, x_try=1)
        modify(client, queue, x_why="busy")
        commit(client, queue)
    getattr(node, end)()
    with Client(node.start()) as client:
        found = {it.body: added(it) for it in client.drain(client.receiver(queue))}
        assert found == {"job": (2, {"x-try": 1, "x-why": "busy"}), "later": (0, {})}


def annotate_one_of_two_copies(client):
    """Returns two quorum queues that share a stored message. A consumer of the first has annotated it."""
    queues = [client.queue(queue_type="quorum") for _ in range(2)]
    for queue in queues:
        binding = {"source": "amq.fanout", "destination_queue": queue.removeprefix("/queues/"), "binding_key": "", "arguments": {}}
        assert client.request("POST", "/bindings", binding)[0] == 204
    client.fill("/exchanges/amq.fanout", "job")
    modify(client, queues[0], x_try=1)
    commit(client, queues[0])
    return queues


def assert_restored(source, target, queues, file):
    subprocess.run([source.binary, "backup", file, "--data-dir", source.data_dir], check=True)
    subprocess.run([target.binary, "restore", file, "--data-dir", target.data_dir], check=True)
    with Client(target) as client:
        found = [{it.body: added(it) for it in client.drain(client.receiver(queue))} for queue in queues]
    assert found == [{"job": (1, {"x-try": 1}), "later": (0, {})}, {"job": (0, {})}]


def test_annotations_are_in_a_backup(launch, tmp_path):
    with launch("source").start() as source, launch("target").start() as target, Client(source) as client:
        assert_restored(source, target, annotate_one_of_two_copies(client), tmp_path / "backup")


def test_annotations_are_in_the_backup_of_a_cluster(node, tmp_path):
    cluster = Cluster(node.binary, tmp_path / "cluster", **{"cluster.queue_groups": 1})
    try:
        with Client(source := cluster.start().nodes[1]) as client:
            assert_restored(source, node, annotate_one_of_two_copies(client), tmp_path / "backup")
    finally:
        cluster.close()


def test_count_and_annotations_survive_the_loss_of_the_leader(shared, tmp_path):
    cluster = Cluster(shared.binary, tmp_path, **{"cluster.queue_groups": 1})
    try:
        with Client(cluster.start().nodes[0]) as first:
            first.fill(queue := first.queue(queue_type="quorum"), "job")
            leader = until(lambda: first.request("GET", queue)[1].get("leader"), "the queue has a leader")
        survivor, _, victim = sorted(cluster.nodes, key=lambda node: name_of(node) == leader)
        with Client(survivor) as client:
            modify(client, queue, x_try=1)
            commit(client, queue)
            victim.kill()
            receiver = client.receiver(queue)
            found = {it.body: added(it) for it in (receiver.receive(), receiver.receive())}
            assert found == {"job": (1, {"x-try": 1}), "later": (0, {})}
    finally:
        cluster.close()


def delay(client, queue, seconds):
    """Returns the queue's one message with a delivery time, and returns that time."""
    due = time.time() + seconds
    modify(client, queue, failed=False, x_opt_delivery_time=timestamp(due * 1000 + 1))
    client.fill(queue, "later")
    return due


def assert_delayed(client, queue, due):
    receiver = client.receiver(queue)
    times = {receiver.receive().body: time.time() for _ in range(2)}
    assert times["job"] >= due


def test_delivery_time_needs_the_rules_of_rabbitmq_43(shared):
    with Client(shared) as client:
        client.fill(queue := client.queue(queue_type="quorum"), "job")
        delay(client, queue, 3600)
        assert [message.body for message in client.drain(client.receiver(queue))] == ["job", "later"]


def test_delivery_time_survives_a_restart_and_exceeds_the_longest_retry(launch):
    node = launch("node")
    node.settings["leveret.compatibility"] = "rabbitmq-4.3"
    with node.start():
        with Client(node) as client:
            client.fill(queue := client.queue(queue_type="quorum", delayed_retry_type="all", delayed_retry_min=1, delayed_retry_max=1), "job")
            due = delay(client, queue, 3.5)
        node.kill()
        with Client(node.start()) as client:
            assert_delayed(client, queue, due)


def test_delayed_message_is_counted_after_a_change_of_the_mode(launch):
    node, api, _ = start(launch, **{"leveret.compatibility": "rabbitmq-4.3"})
    with node:
        with Client(node) as client:
            client.fill(queue := client.queue(queue_type="quorum"), "job")
            delay(client, queue, 3600)
        api.eventually("/queues", lambda queues: queues[0].get("messages_delayed") == 1)
        node.kill()
        node.settings["leveret.compatibility"] = "rabbitmq-4"
        node.start()
        api.eventually("/queues", lambda queues: queues[0].get("messages_delayed") == 1)


def test_delivery_time_survives_the_loss_of_the_leader(shared, tmp_path):
    cluster = Cluster(shared.binary, tmp_path, **{"cluster.queue_groups": 1, "leveret.compatibility": "rabbitmq-4.3"})
    try:
        with Client(cluster.start().nodes[0]) as first:
            first.fill(queue := first.queue(queue_type="quorum"), "job")
            leader = until(lambda: first.request("GET", queue)[1].get("leader"), "the queue has a leader")
        survivor, _, victim = sorted(cluster.nodes, key=lambda node: name_of(node) == leader)
        with Client(survivor) as client:
            due = delay(client, queue, 3)
            victim.kill()
            assert_delayed(client, queue, due)
    finally:
        cluster.close()
