"""The queues for calls share a leader, whatever the number of workers. Other queues, and a load beyond one leader, spread."""

import struct
import threading
from contextlib import ExitStack, contextmanager
from uuid import uuid4

import methods
import pika
from harness.cluster import balance_leaders, name_of, rows
from harness.federation import until
from test_power import opened
from wire import HEADER, METHOD, Broker, Wire, frame


def leaders_of_new_queues(nodes, prefix, count, connection_name=None, **options):
    """Declares queues through all nodes in turn, and deletes them again."""
    with ExitStack() as stack:
        channels = []
        for node in nodes:
            parameters = pika.URLParameters(node.url())
            parameters.client_properties = connection_name and {"connection_name": connection_name}
            channels.append(stack.enter_context(pika.BlockingConnection(parameters)).channel())
        names = [f"{prefix}{uuid4().hex}" for _ in range(count)]
        for at, name in enumerate(names):
            channels[at % len(nodes)].queue_declare(name, **options)
            stack.callback(channels[0].queue_delete, name)
        return {row["leader"] for row in rows(nodes[0], "list_queues", "name", "leader") if row["name"] in names}


@contextmanager
def endless_publishes(node):
    """Keeps a worker of the node busy with unroutable messages, which wait for no other node."""
    wire = Wire.opened(Broker(node.host, node.port, "guest", "guest", "/"))
    number = wire.channel().number
    method = frame(METHOD, number, methods.encode("basic.publish", {"routing_key": "nowhere"}))
    publishes = (method + frame(HEADER, number, struct.pack(">HHQH", 60, 0, 0, 0))) * 2000
    must_stop = threading.Event()

    def publish():
        while not must_stop.is_set():
            wire.send_raw(publishes)

    publisher = threading.Thread(target=publish)
    publisher.start()
    try:
        yield
    finally:
        must_stop.set()
        publisher.join()
        wire.sock.close()


def test_queues_for_calls_share_a_leader_and_others_spread(cluster_of):
    nodes = cluster_of({"leveret.worker_threads": 8, "cluster.silence_ms": 5000}).nodes
    balance_leaders(nodes)
    oslo = f"nova-conductor:4711:{uuid4()}"
    for durable in (False, True):
        for prefix, count, client in [("reply_", 12, None), ("compute.", 12, oslo), ("requests_", 4, None)]:
            # Queues spread while a node is busy or answers late, as it may after its start.
            until(lambda: len(leaders_of_new_queues(nodes, prefix, count, client, durable=durable)) == 1, f"{prefix} has one leader")  # noqa: B023
        until(lambda: len(leaders_of_new_queues(nodes, "bulk_", 24, durable=durable)) == 3, "other queues have three leaders")  # noqa: B023


def test_new_reply_queues_leave_a_leader_whose_worker_is_full(cluster_of):
    nodes = cluster_of({"leveret.worker_threads": 8, "cluster.silence_ms": 5000}).nodes
    balance_leaders(nodes)
    connection, channel = opened(nodes[0])
    channel.queue_declare("reply_first")
    until(lambda: leaders_of_new_queues(nodes, "reply_", 6) == {name_of(nodes[0])}, "the first node leads the shared group")
    with endless_publishes(nodes[0]):
        until(lambda: len(leaders_of_new_queues(nodes, "reply_", 6)) == 3, "each node leads the reply queues of its clients")
    connection.close()


def test_shared_group_keeps_its_messages_and_consumers_when_its_leader_is_killed(cluster_of):
    nodes = cluster_of({}).nodes
    queues = [f"reply_{number}" for number in range(6)]

    def leaders():
        return {row["leader"] for row in rows(nodes[0], "list_queues", "name", "leader")}

    def share_a_leader():
        connection, channel = opened(nodes[0])
        for queue in queues:
            channel.queue_delete(queue)
        for queue in queues:
            channel.queue_declare(queue)
        connection.close()
        return len(leaders()) == 1

    until(share_a_leader, "the queues have one leader")
    (leader,) = (node for node in nodes if name_of(node) in leaders())
    connection, channel = opened(next(node for node in nodes if node is not leader))
    received = []
    for queue in queues:
        channel.basic_consume(queue, lambda _channel, method, _properties, body: received.append((method.routing_key, body)))
        channel.basic_publish("", queue, b"before")
    leader.kill()
    for queue in queues:
        channel.basic_publish("", queue, b"after")
    until(lambda: connection.process_data_events(0.05) or len(received) == 2 * len(queues), "all messages arrive")
    assert sorted(received, key=lambda pair: pair[0]) == [(queue, body) for queue in queues for body in (b"before", b"after")]
    connection.close()
    leader.start()
