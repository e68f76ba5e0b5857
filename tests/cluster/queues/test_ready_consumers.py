"""A consumer with room gets every message despite TTLs and length limits, and one without room protects none."""

import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest
from harness.cluster import Cluster, ctl, rows
from harness.options import kind
from proton.utils import BlockingConnection
from test_nodes import PERSISTENT, connect, until
from test_redelivery import fill, leader_of, take

TTL, LIMIT = {"x-message-ttl": 0}, {"x-max-length": 5}
REFUSING = {**LIMIT, "x-overflow": "reject-publish"}
strict = pytest.mark.parametrize("arguments", [TTL, LIMIT, {"x-max-length-bytes": 20}], ids=["ttl", "length", "bytes"])
# A long timeout keeps a loaded machine from causing a failover.
SETTINGS = {"cluster.silence_ms": 5000, "cluster.queue_groups": 1}


@pytest.fixture(scope="module")
def shared(pytestconfig, tmp_path_factory):
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("a cluster is made of the leveret binary")
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("ready"), **SETTINGS)
    try:
        yield cluster.start()
    finally:
        cluster.close()


def declare(cluster, queue, arguments):
    """Declares a queue, and returns a node that does not lead it."""
    fill(cluster.nodes[0], queue, [], arguments)
    leader = leader_of(cluster, queue)
    return next(node for node in cluster.nodes if node is not leader)


def numbered(count, size=4):
    return [b"%0*d" % (size, n) for n in range(count)]


def subscribe(channel, queue, **options):
    bodies = []
    channel.basic_consume(queue, lambda *delivery: bodies.append(delivery[3]), **options)
    return bodies


def receive(channel, got, expected):
    def has_all():
        channel.connection.process_data_events(0.01)
        return len(got) >= len(expected)

    until(has_all, "all messages arrive", 20, lambda: f"{len(got)} of {len(expected)}")
    assert got == expected


def ready(node, queue):
    return next(row["messages_ready"] for row in rows(node, "list_queues", "name", "messages_ready") if row["name"] == queue)


@strict
def test_channel_prefetch_on_another_node(shared, name, arguments):
    node = declare(shared, name, arguments)
    with connect(node) as connection:
        channel = connection.channel()
        channel.basic_qos(prefetch_count=200, global_qos=True)
        got = subscribe(channel, name)
        fill(node, name, numbered(205), arguments)
        receive(channel, got, numbered(200))
        until(lambda: ready(node, name) == (0 if arguments is TTL else 5), "the full window protects nothing")


def test_link_credit_on_another_node(shared, name):
    node = declare(shared, name, LIMIT)
    connection = BlockingConnection(f"amqp://guest:guest@{node.host}:{node.port}", 20, allow_insecure_mechs=True)
    try:
        receiver = connection.create_receiver(f"/queues/{name}", credit=100)
        # The delivery shows that the broker has the credit.
        for bodies in (numbered(1), numbered(90)):
            fill(node, name, bodies, LIMIT)
            messages = [receiver.receive() for _ in bodies]
            assert [bytes(it.body) for it in messages] == bodies
    finally:
        connection.close()


def test_queues_that_share_a_channel_prefetch(shared, name):
    """Each queue borrows more slots than it needs, so the window seems full to the last ones."""
    queues = [f"{name}-{n}" for n in range(8)]
    node = declare(shared, queues[0], TTL)
    with connect(node) as connection:
        channel, got = connection.channel(), []
        channel.basic_qos(prefetch_count=len(queues), global_qos=True)
        channel.exchange_declare(name, "fanout")
        for queue in queues:
            channel.queue_declare(queue, durable=True, arguments=TTL)
            channel.queue_bind(queue, name)
            channel.basic_consume(queue, lambda *delivery: got.append(delivery[3]))
        channel.basic_publish(name, "", b"all", PERSISTENT)
        receive(channel, got, [b"all"] * len(queues))


@pytest.mark.parametrize("arguments", [TTL, LIMIT], ids=["ttl", "length"])
def test_burst_that_fills_the_connection(shared, name, arguments):
    node, bodies = declare(shared, name, arguments), numbered(40, 100_000)
    with connect(node) as connection, ThreadPoolExecutor() as pool:
        channel = connection.channel()
        got = subscribe(channel, name, auto_ack=True)
        published = pool.submit(fill, node, name, bodies, arguments)
        receive(channel, got, bodies)
        published.result()


def test_consumer_that_stops_reading_protects_nothing_and_uses_no_delivery_limit(shared, name):
    arguments = {"x-queue-type": "quorum", "x-max-length": 150, "x-delivery-limit": 0}
    node = declare(shared, name, arguments)
    connection = connect(node)
    subscribe(connection.channel(), name)
    fill(node, name, numbered(400, 50_000), arguments)
    until(lambda: ready(node, name) == 150, "the limit holds")
    with connect(node) as other:
        channel = other.channel()
        channel.queue_purge(name)
        (listed,) = (it for it in rows(node, "list_connections", "pid", "peer_port") if it["peer_port"] == connection._impl._transport._sock.getsockname()[1])
        ctl(node, "close_connection", listed["pid"], "it does not read")
        # The deliveries that were written have used up the limit. Those in the outbox have not.
        ((method, _, _),) = take(channel, name, 1)
        assert method.redelivered


def test_move_counts_the_retries_of_its_destination(shared, name):
    source = f"queue-{uuid.uuid4().hex}"
    arguments = {"x-queue-type": "quorum", "x-max-length": 2, "x-delayed-retry-type": "all", "x-delayed-retry-min": 600_000}
    node = declare(shared, name, arguments)
    fill(node, name, [b"retried"], arguments)
    fill(node, source, numbered(2))
    with connect(node) as connection:
        channel = connection.channel()
        channel.basic_reject(channel.basic_get(name)[0].delivery_tag)
        channel.queue_declare(name, passive=True)
    command = [node.binary, "messages", "move", source, "--to", name, "--data-dir", node.data_dir]
    assert "length limit" in subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stderr
    assert ready(node, source) == 2


@pytest.mark.parametrize("change", ["drain", "stop", "kill"])
def test_change_of_leader(cluster_of, change):
    cluster = cluster_of(SETTINGS)
    queues = {"ttl": TTL, "length": LIMIT, "refusing": REFUSING, "counted": {**TTL, "x-queue-type": "quorum", "x-delivery-limit": 9}}
    for queue, arguments in queues.items():
        fill(cluster.nodes[0], queue, [], arguments)
    # A new cluster still balances its leaders, so one answer decides both roles.
    leader = leader_of(cluster, "ttl")
    node = next(it for it in cluster.nodes if it is not leader)
    changes = {"drain": lambda: ctl(leader, "drain"), "stop": leader.stop, "kill": leader.kill}
    with connect(node) as connection, ThreadPoolExecutor() as pool:
        channel, sent = connection.channel(), []
        got = {queue: subscribe(channel, queue, auto_ack=True) for queue in queues}
        for queue in queues:
            channel.queue_bind(queue, "amq.fanout")
        changed, after = pool.submit(changes[change]), 0
        while (after := after + changed.done()) < 100:
            sent.append(b"%d" % len(sent))
            channel.basic_publish("amq.fanout", "", sent[-1], pika.BasicProperties(delivery_mode=2))
            connection.sleep(0.002)
        changed.result()
        for bodies in got.values():
            receive(channel, bodies, sent)
    cluster.start()


@pytest.mark.parametrize("change", ["drain", "kill"])
def test_change_of_leader_with_keys_and_rates(cluster_of, change):
    """The burst stands for messages that have waited for the change. A failure also empties the buckets of the rates."""
    cluster = cluster_of(SETTINGS)
    keyed = {"x-message-key": "routing-key"}
    rules = [{"x-delivery-rate": 20}, {**keyed, "x-key-delivery-rate": 20}, {**keyed, "x-key-concurrency": 1}]
    queues = {f"q{at}-{next(iter(limit))}": {**rule, **limit} for at, rule in enumerate(rules) for limit in (TTL, LIMIT)}
    for queue, arguments in queues.items():
        fill(cluster.nodes[0], queue, [], arguments)
    leader = leader_of(cluster, next(iter(queues)))
    node = next(other for other in cluster.nodes if other is not leader)
    with connect(node) as connection:
        channel, got = connection.channel(), {queue: [] for queue in queues}

        def take_and_ack(channel, method, _, body):
            got[method.consumer_tag].append(body)
            channel.basic_ack(method.delivery_tag)

        def publish(bodies):
            for body in bodies:
                channel.basic_publish("amq.fanout", "key", body, PERSISTENT)

        for queue in queues:
            channel.queue_bind(queue, "amq.fanout")
            channel.basic_consume(queue, take_and_ack, consumer_tag=queue)
        sent = numbered(31)
        publish(sent[:1])
        for bodies in got.values():
            receive(channel, bodies, sent[:1])
        if change == "drain":
            ctl(leader, "drain")
        else:
            leader.kill()
        publish(sent[1:])
        for bodies in got.values():
            receive(channel, bodies, sent)
    cluster.start()
