"""The redelivered flag, the delivery limit and dead-letter cycles, across pauses and crashes."""

import signal
import socket

import pika
import pytest
from harness import amqp10
from harness.cluster import name_of, rows
from harness.servers import Leveret
from proton import Message
from test_nodes import PERSISTENT, connect, until

LIMIT = 3
LIMITED = {"x-queue-type": "quorum", "x-delivery-limit": LIMIT, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}


def fill(node, queue, bodies, arguments=None):
    with connect(node) as connection:
        channel = connection.channel()
        channel.queue_declare(queue, durable=True, arguments=arguments)
        channel.tx_select()
        for body in bodies:
            channel.basic_publish("", queue, body, PERSISTENT)
        channel.tx_commit()


def take(channel, queue, count, **options):
    """The next deliveries as (method, properties, body)."""
    deliveries = channel.consume(queue, inactivity_timeout=60, **options)
    taken = [next(deliveries) for _ in range(count)]
    assert all(method for method, _, _ in taken), f"{queue} did not deliver {count} messages"
    return taken


def leader_of(cluster, queue):
    def leaders():
        (row,) = (row for row in rows(cluster.nodes[0], "list_queues", "name", "leader") if row["name"] == queue)
        return [node for node in cluster.nodes if name_of(node) == row["leader"]]

    found = []
    until(lambda: found.extend(leaders()) or found, "the queue has no leader")
    return found[0]


def crash_with_each_delivery(nodes, victim, restart):
    """Kills the consumer's node while it holds the first message, until another message comes first."""
    fill(nodes[0], "dead", [])
    fill(nodes[0], "work", [b"poison", b"innocent"], LIMITED)
    counts = []
    while len(counts) <= LIMIT + 1:
        node = victim()
        channel = connect(node).channel()
        channel.basic_qos(prefetch_count=1)
        ((_, properties, body),) = take(channel, "work", 1)
        count = (properties.headers or {}).get("x-delivery-count", 0)
        if body == b"innocent":
            assert count == 0
            break
        counts.append(count)
        # The confirm shows that the log has the delivery, which precedes this message.
        channel.confirm_delivery()
        channel.basic_publish("", "work", b"later", PERSISTENT)
        node.kill()
        restart()
    assert counts == list(range(LIMIT + 1))
    ((_, properties, body),) = take(connect(nodes[0]).channel(), "dead", 1)
    assert (body, properties.headers["x-first-death-reason"]) == (b"poison", "delivery_limit")


def test_delivery_limit_counts_crashes_of_a_standalone_node(pytestconfig, tmp_path):
    with Leveret(pytestconfig.getoption("--binary"), tmp_path / "data").start() as node:
        crash_with_each_delivery([node], lambda: node, node.start)


def test_delivery_limit_counts_crashes_of_the_leader(cluster):
    crash_with_each_delivery(cluster.nodes, lambda: leader_of(cluster, "work"), cluster.start)


@pytest.mark.parametrize("on_leader", [True, False])
def test_paused_node_marks_the_deliveries_that_it_has_not_written(cluster, on_leader):
    count, size = 2000, 4000
    fill(cluster.nodes[0], "work", [b"%d " % n + bytes(size) for n in range(count)])
    leader = leader_of(cluster, "work")
    paused = leader if on_leader else next(node for node in cluster.nodes if node is not leader)
    other = next(node for node in cluster.nodes if node is not paused)

    slow = connect(paused)
    slow._impl._transport._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
    channel, flags = slow.channel(), []
    channel.basic_consume("work", lambda _channel, method, _properties, _body: flags.append(method.redelivered))
    seen = []

    def is_backed_up():
        (row,) = rows(other, "list_queues", "messages_unacknowledged")
        seen.append(row["messages_unacknowledged"])
        return seen[-1] and seen[-5:] == [seen[-1]] * 5

    until(is_backed_up, "the consumer's socket does not fill")
    paused.signal(signal.SIGSTOP)
    try:
        with connect(other) as connection:
            take(connection.channel(), "work", count, auto_ack=True)
        # The kernel sends what the node wrote before its pause.
        before = None
        while before != len(flags):
            before = len(flags)
            slow.sleep(0.5)
    finally:
        paused.signal(signal.SIGCONT)

    try:
        # The reply follows the deliveries that the node had encoded.
        channel.basic_qos(prefetch_count=0)
        slow.sleep(0.5)
    except pika.exceptions.AMQPConnectionError:
        pass
    # The first one may have been written in part.
    assert all(flags[before + 1 :])


def test_amqp10_transfer_that_waits_for_the_window_is_first_acquired_only_while_its_lease_holds(cluster):
    paused, other = cluster.nodes[:2]
    fill(paused, "work", [b"1", b"2", b"3"])

    def is_first_acquired(payload):
        message = Message()
        message.decode(payload)
        return message.first_acquirer

    with amqp10.Raw(paused) as raw:
        raw.send(amqp10.attach(1, "/queues/work", True), amqp10.frame(amqp10.FLOW, 0, 1, 0, 100, 1, 0, 3))
        raw.message()
        until(lambda: rows(other, "list_queues", "messages_unacknowledged")[0]["messages_unacknowledged"] == 3, "the session holds no transfers")
        raw.send(amqp10.frame(amqp10.FLOW, 1, 1, 0, 100))
        assert is_first_acquired(raw.message())
        paused.signal(signal.SIGSTOP)
        try:
            with connect(other) as connection:
                take(connection.channel(), "work", 3, auto_ack=True)
            raw.send(amqp10.frame(amqp10.FLOW, 2, 1, 0, 100))
        finally:
            paused.signal(signal.SIGCONT)
        # The node may close the connection first.
        code, _, payload = raw.next(amqp10.TRANSFER, amqp10.DETACH, amqp10.CLOSE)
        assert code != amqp10.TRANSFER or not is_first_acquired(payload)


def test_only_a_cycle_without_a_client_is_dropped_and_reported(pytestconfig, tmp_path):
    def delay(target):
        return {"x-message-ttl": 10, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": target}

    with Leveret(pytestconfig.getoption("--binary"), tmp_path / "data").start() as node:
        fill(node, "work", [])
        fill(node, "delay-1", [], delay("work"))
        fill(node, "delay-2", [b"task"], delay("delay-1"))
        channel = connect(node).channel()
        for turn in (1, 2, 3):
            ((_, properties, body),) = take(channel, "work", 1, auto_ack=True)
            assert {death["queue"]: death["count"] for death in properties.headers["x-death"]} == {"delay-1": turn, "delay-2": turn}
            channel.basic_publish("", "delay-2", body, properties)
        assert "dead-letter cycle" not in node.log()

        fill(node, "ping", [], delay("pong"))
        fill(node, "pong", [], delay("ping"))
        for _ in range(2):
            channel.basic_publish("", "ping", b"task", properties)
        until(lambda: 'queue="pong" target="ping" total=2' in node.log(), "the cycle is not logged", describe=node.log)
