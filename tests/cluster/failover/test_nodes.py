"""Any node serves any queue; what was confirmed survives nodes, and the whole cluster."""

import errno
import itertools
import re
import shlex
import signal
import socket
import subprocess
import threading
import time

import pika
import pytest
from harness.benchmark import report_figure
from harness.cluster import ctl

DEADLINE_S = 60
# Longer than any pause that is allowed, shorter than a client's patience.
PAUSE_S = 10
MIRRORED = {"x-ha-policy": "all"}
PERSISTENT = pika.BasicProperties(delivery_mode=2)


def connect(node):
    parameters = pika.URLParameters(node.url())
    parameters.blocked_connection_timeout = DEADLINE_S
    return pika.BlockingConnection(parameters)


def until(condition, what, seconds=DEADLINE_S, describe=lambda: ""):
    deadline = time.monotonic() + seconds
    pause_s = 0.02
    while not condition():
        assert time.monotonic() < deadline, f"waited {seconds} s in vain: {what} {describe()}"
        time.sleep(pause_s)
        pause_s = min(pause_s * 1.2, 0.15)


def refuses(node):
    """At once: a client that has to wait does not try the next address."""
    with socket.socket() as sock:
        sock.settimeout(DEADLINE_S)
        return sock.connect_ex((node.host, node.port)) == errno.ECONNREFUSED


def bodies(channel, queue, count):
    """Takes `count` messages by basic.get, acknowledged; fewer if there are no more for a while."""
    taken = []
    deadline = time.monotonic() + DEADLINE_S
    while len(taken) < count and time.monotonic() < deadline:
        method, _, body = channel.basic_get(queue)
        if method is None:
            time.sleep(0.02)
            continue
        channel.basic_ack(method.delivery_tag)
        taken.append(body)
    return taken


@pytest.mark.parametrize("durable", (True, False), ids=("durable", "transient"))
def test_every_node_serves_every_queue(cluster, name, durable):
    connections = [connect(node) for node in cluster.nodes]
    channels = [connection.channel() for connection in connections]
    for at, channel in enumerate(channels):
        queue = f"{name}-{at}"
        channel.queue_declare(queue, durable=durable, arguments=MIRRORED)
        publisher = channels[(at + 1) % 3]
        publisher.exchange_declare(f"{name}-x", "topic", durable=True)
        publisher.queue_bind(queue, f"{name}-x", f"key.{at}.#")
        publisher.confirm_delivery()
        sent = [b"%d" % n for n in range(50)]
        for body in sent:
            publisher.basic_publish(f"{name}-x", f"key.{at}.a", body, PERSISTENT, mandatory=True)
        taker = channels[(at + 2) % 3]
        assert taker.queue_declare(queue, passive=True).method.message_count == 50
        assert bodies(taker, queue, 50) == sent
    channels[0].queue_delete(f"{name}-0")
    with pytest.raises(pika.exceptions.ChannelClosedByBroker) as refused:
        channels[1].queue_declare(f"{name}-0", passive=True)
    assert refused.value.reply_code == 404
    for connection in connections:
        connection.close()


def test_a_queue_that_one_node_declares_exclusive_is_locked_for_the_others_and_goes_with_it(cluster, name):
    owner, other = connect(cluster.nodes[0]), connect(cluster.nodes[1])
    owner.channel().queue_declare(name, exclusive=True)
    with pytest.raises(pika.exceptions.ChannelClosedByBroker) as refused:
        other.channel().queue_declare(name, passive=True)
    assert refused.value.reply_code == 405
    owner.close()

    def gone():
        try:
            other.channel().queue_declare(name, passive=True)
        except pika.exceptions.ChannelClosedByBroker as error:
            return error.reply_code == 404
        return False

    until(gone, "the exclusive queue is still there")
    other.close()


class Consumer(threading.Thread):
    """Consumes queues through one node; notes (body, redelivered) before it acknowledges."""

    def __init__(self, node, queues):
        super().__init__(daemon=True)
        self.node, self.queues = node, queues
        self.seen, self.failure = [], None
        self.stopping = threading.Event()

    def run(self):
        try:
            connection = connect(self.node)
            channel = connection.channel()
            channel.basic_qos(prefetch_count=20)
            for queue in self.queues:
                channel.basic_consume(queue, self.take)
            while not self.stopping.is_set():
                connection.process_data_events(time_limit=0.05)
            connection.close()
        except BaseException as error:
            self.failure = error

    def take(self, channel, method, _, body):
        self.seen.append((body, method.redelivered))
        channel.basic_ack(method.delivery_tag)


@pytest.mark.parametrize("victim", (0, 1, 2))
def test_a_node_is_killed_and_the_others_clients_see_a_pause(cluster, name, victim):
    publishing, consuming = [node for at, node in enumerate(cluster.nodes) if at != victim]
    connection = connect(publishing)
    channel = connection.channel()
    channel.confirm_delivery()
    queues = [f"{name}-{at}" for at in range(16)]
    for at, queue in enumerate(queues):
        channel.queue_declare(queue, durable=at % 2 == 0, arguments=MIRRORED)
    consumer = Consumer(consuming, queues)
    consumer.start()
    sent, longest, number = [], 0.0, 0

    def publish(rounds):
        nonlocal longest, number
        for _ in range(rounds):
            for queue in queues:
                body = b"%d" % number
                began = time.monotonic()
                channel.basic_publish("", queue, body, PERSISTENT, mandatory=True)
                longest = max(longest, time.monotonic() - began)
                sent.append(body)
                number += 1

    publish(10)
    cluster.nodes[victim].kill()
    publish(20)
    cluster.nodes[victim].start()
    publish(10)
    until(lambda: len({body for body, _ in consumer.seen}) >= len(sent) or consumer.failure, "messages are missing")
    consumer.stopping.set()
    consumer.join()
    assert consumer.failure is None
    print(f"longest pause {longest:.3f} s, {len(sent)} messages")
    report_figure("longest confirm", longest, PAUSE_S)
    firsts, order = set(), {queue: [] for queue in range(16)}
    for body, redelivered in consumer.seen:
        assert body not in firsts or redelivered, f"{body} came twice without a mark"
        if body not in firsts:
            order[int(body) % 16].append(int(body))
        firsts.add(body)
    assert firsts == set(sent)
    for numbers in order.values():
        assert numbers == sorted(numbers)
    # The node that came back serves what the others have.
    back = connect(cluster.nodes[victim])
    assert back.channel().queue_declare(queues[0], passive=True).method.message_count == 0
    back.close()
    connection.close()


def test_everything_durable_is_back_after_all_nodes_were_killed(cluster, name):
    connection = connect(cluster.nodes[0])
    channel = connection.channel()
    channel.confirm_delivery()
    channel.exchange_declare(name, "direct", durable=True)
    channel.queue_declare(name, durable=True, arguments=MIRRORED)
    channel.queue_bind(name, name, "key")
    sent = [b"%d" % n for n in range(300)]
    for body in sent:
        channel.basic_publish(name, "key", body, PERSISTENT, mandatory=True)
    taken = bodies(channel, name, 100)
    assert taken == sent[:100]
    # An ack has no answer; what was confirmed behind it proves that it is kept.
    channel.basic_publish(name, "key", b"last", PERSISTENT, mandatory=True)
    cluster.kill()
    cluster.start()
    connection = connect(cluster.nodes[1])
    channel = connection.channel()
    channel.basic_publish(name, "key", b"after", PERSISTENT, mandatory=True)
    assert bodies(channel, name, 202) == [*sent[100:], b"last", b"after"]
    connection.close()


@pytest.mark.timeout(400)
def test_the_cluster_is_there_again_whatever_the_order_of_starts(cluster, name):
    """Two of three serve, whoever was stopped last; one alone refuses its clients."""
    channel = connect(cluster.nodes[0]).channel()
    channel.confirm_delivery()
    channel.queue_declare(name, durable=True, arguments=MIRRORED)
    channel.basic_publish("", name, b"0", PERSISTENT, mandatory=True)
    for number, (first, second, third) in enumerate(itertools.permutations(cluster.nodes)):
        for node in cluster.nodes:
            node.stop()
        first.start(wait=False)
        until(lambda first=first: "waiting for the others" in first.log(), "it does not look for the others")
        assert refuses(first)
        second.start()
        first.wait_serving()
        connection = connect(second)
        channel = connection.channel()
        channel.confirm_delivery()
        assert bodies(channel, name, 1) == [b"%d" % number]
        # Its confirm says that the ack before it is kept.
        channel.basic_publish("", name, b"%d" % (number + 1), PERSISTENT, mandatory=True)
        connection.close()
        third.start()


def test_a_minority_sends_its_clients_away_and_serves_again_with_a_majority(cluster, name):
    connection = connect(cluster.nodes[0])
    channel = connection.channel()
    channel.confirm_delivery()
    channel.queue_declare(name, durable=True, arguments=MIRRORED)
    channel.basic_publish("", name, b"before", PERSISTENT, mandatory=True)
    for node in cluster.nodes[1:]:
        node.kill()
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker) as closed:
        deadline = time.monotonic() + PAUSE_S
        while time.monotonic() < deadline:
            connection.process_data_events(time_limit=0.2)
    assert closed.value.reply_code == 320
    until(lambda: refuses(cluster.nodes[0]), "the node still takes connections")
    # Others may have taken what waits: how many do is not known here.
    listed = ctl(cluster.nodes[0], "list_queues", "-q", "name", "messages", "state").splitlines()
    assert f"{name}\t\tdown" in listed
    assert name in ctl(cluster.nodes[0], "list_queues", "-q", "--offline", "name").splitlines()
    assert name not in ctl(cluster.nodes[0], "list_queues", "-q", "--online", "name").splitlines()
    for node in cluster.nodes[1:]:
        node.start(wait=False)
    for node in cluster.nodes:
        node.wait_serving()
    connection = connect(cluster.nodes[0])
    assert bodies(connection.channel(), name, 1) == [b"before"]
    connection.close()


def test_a_minority_says_so_before_its_grace_is_over(cluster_of):
    grace_s = 8
    cluster = cluster_of({"cluster.minority_grace_ms": str(1000 * grace_s)})
    one, *others = cluster.nodes
    connection = connect(one)
    began = time.monotonic()
    for node in others:
        node.kill()
    check = [*shlex.split(one.ctl()), "check_readiness"]
    until(lambda: subprocess.run(check, capture_output=True).returncode == 69, "its health check passes", PAUSE_S)
    assert not refuses(one)
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker):
        while time.monotonic() < began + DEADLINE_S:
            connection.process_data_events(time_limit=0.2)
    assert grace_s - 1 < time.monotonic() - began
    report_figure("time until the clients are disconnected", time.monotonic() - began, grace_s + PAUSE_S)


def test_who_stood_still_itself_does_not_take_a_silent_node_for_up(cluster):
    """Those that it heard before get more time, as it could not listen; one that was silent gets none."""
    one, _, three = cluster.nodes
    three.signal(signal.SIGSTOP)
    try:
        until(lambda: re.search("node is silent.* peer=node3@", one.log()), "node 3 is silent")
        mark = len(one.log())
        one.signal(signal.SIGSTOP)
        time.sleep(0.6)
        one.signal(signal.SIGCONT)
        ctl(one, "add_vhost", "after")
        until(lambda: "add_vhost" in one.log()[mark:], "its log is written")
        assert "node is up peer=node3@" not in one.log()[mark:]
    finally:
        three.signal(signal.SIGCONT)


def test_each_queue_is_local_to_one_node(cluster, name):
    """Who asks each node for its own with `--local` counts none twice."""
    queues = sorted(f"{name}-{number}" for number in range(20))
    with connect(cluster.nodes[0]) as connection:
        channel = connection.channel()
        for queue in queues:
            channel.queue_declare(queue, durable=True, arguments=MIRRORED)

    def local():
        each = [ctl(node, "list_queues", "-q", "--local", "name").splitlines() for node in cluster.nodes]
        return sorted(queue for own in each for queue in own if queue in queues)

    until(lambda: local() == queues, "a queue is local to none or to several nodes", describe=local)


def test_a_client_that_leaves_as_the_majority_is_lost_is_answered(cluster, name):
    """Its exclusive queue goes when there is a majority again."""
    one, *others = cluster.nodes
    connection = connect(one)
    connection.channel().queue_declare(name, exclusive=True)
    for node in others:
        node.kill()
    closing = threading.Thread(target=connection.close, daemon=True)
    closing.start()
    closing.join(PAUSE_S)
    assert not closing.is_alive()
    for node in others:
        node.start(wait=False)
    for node in cluster.nodes:
        node.wait_serving()

    def is_gone():
        with connect(one) as connection:
            try:
                connection.channel().queue_declare(name, passive=True)
            except pika.exceptions.ChannelClosedByBroker as refused:
                return refused.reply_code == 404

    until(is_gone, "the exclusive queue is still there")


def test_a_minority_keeps_its_clients_if_it_is_told_to(cluster_of, name):
    """`cluster_partition_handling = ignore`: they are blocked, nothing is confirmed, and what was published is once there is a majority."""
    cluster = cluster_of({"cluster_partition_handling": "ignore"})
    one, *others = cluster.nodes
    connection, blocked = connect(one), set()
    connection.add_on_connection_blocked_callback(lambda _, frame: blocked.add(frame.method.reason))
    channel = connection.channel()
    channel.confirm_delivery()
    channel.queue_declare(name, durable=True, arguments=MIRRORED)
    for node in others:
        node.kill()
    # Who publishes from now on is told that he is blocked.
    until(lambda: "is not running" in ctl(one, "is_running"), "the node hears a majority")
    confirmed = threading.Event()

    def publish():
        channel.basic_publish("", name, b"x", PERSISTENT, mandatory=True)
        confirmed.set()

    publishing = threading.Thread(target=publish)
    publishing.start()
    # By then another node would have sent its clients away.
    assert not confirmed.wait(2)
    connect(one).close()
    for node in others:
        node.start(wait=False)
    assert confirmed.wait(DEADLINE_S)
    publishing.join()
    connection.process_data_events(0)
    assert blocked == {"no majority of the cluster"}
    assert bodies(connection.channel(), name, 1) == [b"x"]
    connection.close()
