"""Delivery counts, queue listings and elections while leaders move as planned."""

from concurrent.futures import ThreadPoolExecutor
from itertools import product

from harness.cluster import balance_leaders, ctl, rows
from harness.confirms import terms
from harness.management import Api
from harness.servers import free_port
from test_kept_state import channel_of
from test_nodes import connect
from test_redelivery import fill

METADATA_GROUP = 0
QUEUES = [f"work{n}" for n in range(8)]


def start(cluster_of):
    # A long timeout keeps a loaded machine from causing a failover.
    nodes = cluster_of({"cluster.silence_ms": 5000}).nodes
    for queue in QUEUES:
        fill(nodes[0], queue, [queue.encode()], {"x-queue-type": "quorum", "x-delivery-limit": 1_000_000})
    return nodes


def move_leaders(nodes):
    """Leaves the clients of the first node connected."""
    for node in nodes[1:]:
        ctl(node, "drain")
        ctl(node, "revive")
        ctl(nodes[0], "rebalance", "all")


def test_every_delivery_is_counted_while_leaders_move(cluster_of):
    nodes, counts = start(cluster_of), {queue: [] for queue in QUEUES}

    def requeue(channel, method, properties, body):
        counts[body.decode()].append((properties.headers or {}).get("x-delivery-count", 0))
        channel.basic_nack(method.delivery_tag)

    with connect(nodes[0]) as connection, ThreadPoolExecutor() as pool:
        channel = connection.channel()
        for queue in QUEUES:
            channel.basic_consume(queue, requeue)
        moves = pool.submit(move_leaders, nodes)
        while not moves.done():
            connection.process_data_events(0.05)
        moves.result()
    for seen in counts.values():
        assert 0 < len(seen) == len(set(seen))


def test_listing_has_every_length_while_leaders_move(cluster_of):
    nodes = start(cluster_of)
    with ThreadPoolExecutor() as pool:
        moves = pool.submit(move_leaders, nodes)
        while not moves.done():
            assert [row["messages"] for row in rows(nodes[0], "list_queues", "messages")] == [1] * len(QUEUES)
        moves.result()


def test_restarted_node_keeps_the_leaderships_that_it_is_given(cluster_of):
    # The peers react to an exit for as long as this timeout, so the node is back well before they stop.
    nodes = cluster_of({"cluster.queue_groups": 3, "cluster.silence_ms": 5000}).nodes
    ctl(nodes[2], "await_online_quorum_plus_one")
    ctl(nodes[2], "drain")
    balance_leaders(nodes[:2])
    before = terms(nodes[0])
    nodes[2].restart()
    ctl(nodes[2], "revive")
    balance_leaders(nodes)
    elections = {group: term - before[group] for group, term in terms(nodes[0]).items() if group != METADATA_GROUP}
    assert max(elections.values()) == 1, elections


def test_busy_consumer_sees_no_flag_and_counters_stay_exact_while_leaders_move(cluster_of):
    nodes, total = start(cluster_of), 0
    api = Api(free_port())
    nodes[0].settings.update({"management.tcp.ip": "127.0.0.1", "management.tcp.port": api.port})
    nodes[0].restart()
    balance_leaders(nodes)
    publisher, consumer = channel_of(nodes[0]), channel_of(nodes[0])
    queues = [f"urgent{n}" for n in range(8)]
    consumer.qos(5)
    for queue in queues:
        publisher.declare(queue, durable=True, arguments={"x-max-priority": 5})
        consumer.consume(queue)
    with ThreadPoolExecutor() as pool:
        moves = pool.submit(move_leaders, nodes)
        while not moves.done():
            for queue, priority in product(queues, range(2)):
                publisher.put(queue, *[b"job"] * 10, priority=priority)
            for _ in range(20 * len(queues)):
                (message,) = consumer.deliveries(1)
                assert not message.redelivered
                consumer.ack(message.delivery_tag)
            total += 20
        moves.result()
    for queue in queues:
        stats = api.eventually(f"/queues/%2F/{queue}", lambda report: report.get("messages") == 0)["message_stats"]
        assert [stats[key] for key in ("publish", "deliver", "ack")] == [total] * 3
