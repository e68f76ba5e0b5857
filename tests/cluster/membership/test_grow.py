"""A standalone node becomes the first member of a cluster, with its data."""

import contextlib
import select
import socket
import socketserver
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pika
import pytest
from harness.cluster import Cluster, ctl, equal_mirrors, name_of, rows, status, wait_for_voters
from harness.logins import running
from harness.mqtt_wire import MqttWire
from harness.options import kind
from harness.servers import free_port, serves
from test_nodes import PERSISTENT, connect, until
from test_reset import fill, keeps, lacks

LIST_KEY = "cluster_formation.classic_config.nodes."
# Few groups and small segments keep the starts cheap.
SETTINGS = {"cluster.queue_groups": "2", "journal.segment_size_bytes": "1MiB"}


@pytest.fixture
def trio(pytestconfig, tmp_path):
    """Three standalone nodes with the same cookie. None is started."""
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("a cluster is made of the leveret binary")
    made = Cluster(pytestconfig.getoption("--binary"), tmp_path / "grow", **SETTINGS)
    for node in made.nodes:
        node.settings = {key: value for key, value in node.settings.items() if not key.startswith(LIST_KEY)}
    yield made
    print(made.report())
    made.close()


def start(*nodes):
    """Starts nodes without a list. The first start is made without the cookie, which saves the wait for a cluster's notice."""
    for node in nodes:
        cookie = node.settings.pop("cluster.cookie_file")
        node.start().stop()
        node.settings["cluster.cookie_file"] = cookie
        node.start()


def restart_with_list(trio, *nodes):
    for node in nodes:
        if node.process is not None:
            node.stop()
        node.settings |= trio.founders()
        node.start(wait=False)


def address(trio, at=0):
    return f"{name_of(trio.nodes[at])}:{trio.ports[at]}"


def is_standalone(node):
    return not (node.data_dir / "cluster" / "identity").exists()


def drain(channel, queue):
    """Takes all messages. Returns (body, redelivered, headers) of each."""
    count = channel.queue_declare(queue, passive=True).method.message_count
    taken = [channel.basic_get(queue, auto_ack=True) for _ in range(count)]
    return [(body, method.redelivered, properties.headers or {}) for method, properties, body in taken]


def read_stream(channel, queue, count):
    """(offset, body) of the first messages."""
    channel.basic_qos(prefetch_count=count)
    messages = channel.consume(queue, arguments={"x-stream-offset": "first"}, inactivity_timeout=60)
    read = [next(messages) for _ in range(count)]
    channel.cancel()
    return [(properties.headers["x-stream-offset"], body) for _, properties, body in read]


def test_two_nodes_join_at_once_and_get_all_data_of_a_standalone_node(trio):
    one, two, three = trio.nodes
    start(one, two, three)
    ctl(one, "add_user", "nova", "secret")
    ctl(one, "set_policy", "short", "^limited$", '{"max-length": 2}')
    channel = connect(one).channel()
    channel.confirm_delivery()
    channel.exchange_declare("events", "fanout")
    declared = {
        "mixed": (True, {}),
        "transient": (False, {}),
        "priority": (True, {"x-max-priority": 3}),
        "quorum": (True, {"x-queue-type": "quorum"}),
        "stream": (True, {"x-queue-type": "stream", "x-max-length-bytes": 10**6}),
        "limited": (True, {}),
    }
    for queue, (durable, arguments) in declared.items():
        channel.queue_declare(queue, durable=durable, arguments=arguments)
        channel.queue_bind(queue, "events")
    channel.queue_declare("exclusive", exclusive=True)
    sent = [b"%d" % n for n in range(6)]
    for n, body in enumerate(sent):
        channel.basic_publish("events", "", body, pika.BasicProperties(delivery_mode=1 + n % 2, priority=n % 3))
    offsets = read_stream(channel, "stream", 6)
    channel.basic_get("mixed", auto_ack=True)
    for queue in ("mixed", "transient", "quorum"):
        channel.basic_get(queue)

    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: ctl(node, "join_cluster", address(trio)), (two, three)))
    wait_for_voters(one, 3)
    for node in trio.nodes:
        node.wait_serving()
    assert equal_mirrors(trio.nodes) == 5
    one.kill()

    assert "nova" in [user["user"] for user in rows(two, "list_users")]
    assert lacks(two, "exclusive")
    channel = connect(three).channel()
    channel.confirm_delivery()
    channel.basic_publish("events", "", b"new", PERSISTENT)
    taken = {queue: drain(channel, queue) for queue in declared if queue != "stream"}
    assert {queue: [body for body, _, _ in messages] for queue, messages in taken.items()} == {
        "mixed": [*sent[1:], b"new"],
        "transient": [*sent, b"new"],
        "priority": [b"2", b"5", b"1", b"4", b"0", b"3", b"new"],
        "quorum": [*sent, b"new"],
        "limited": [b"5", b"new"],
    }
    assert all(taken[queue][0][1] for queue in ("mixed", "transient", "quorum")), "unacknowledged messages are marked"
    assert taken["quorum"][0][2]["x-delivery-count"] == 1
    assert read_stream(channel, "stream", 7) == [*offsets, (offsets[-1][0] + 1, b"new")]
    # The first member finds its cluster again without a list.
    one.start()
    assert len(status(one)["membership"]) == 3


def test_messages_keep_their_deadlines(trio):
    one, two, _ = trio.nodes
    start(one, two)
    channel = connect(one).channel()
    channel.confirm_delivery()
    channel.queue_declare("expired", durable=True)
    dead_letter = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "expired"}
    channel.queue_declare("by-queue", durable=True, arguments=dead_letter | {"x-message-ttl": 5000})
    channel.queue_declare("by-message", arguments=dead_letter)
    channel.basic_publish("", "by-queue", b"first", PERSISTENT)
    channel.basic_publish("", "by-message", b"second", pika.BasicProperties(expiration="5000"))
    channel.basic_publish("", "by-message", b"stays", pika.BasicProperties(expiration="3600000"))
    ctl(two, "join_cluster", address(trio))
    wait_for_voters(one, 2)
    two.wait_serving()
    channel = connect(two).channel()
    until(lambda: channel.queue_declare("expired", passive=True).method.message_count >= 2, "the messages do not expire")
    assert {body for body, _, _ in drain(channel, "expired")} == {b"first", b"second"}
    assert [body for body, _, _ in drain(channel, "by-message")] == [b"stays"]


def test_queue_gets_the_target_group_size_of_its_policy(trio):
    one, two, _ = trio.nodes
    start(one, two)
    connect(one).channel().queue_declare("raised", durable=True, arguments={"x-queue-type": "quorum", "x-quorum-initial-group-size": 1})
    ctl(one, "set_operator_policy", "raised", "^raised$", '{"target-group-size": 3}')
    ctl(two, "join_cluster", address(trio))
    wait_for_voters(one, 2)
    assert "fewer replicas" not in ctl(one, "check_mirrors", code=None)


def test_listed_nodes_form_a_cluster_from_the_only_one_with_data(trio):
    one, two, three = trio.nodes
    # The node with the data is not the first by name. One other has run before, and one has not.
    start(one, three)
    fill(three, "q")
    three.kill()
    restart_with_list(trio, three, two)
    until(lambda: name_of(one) in ctl(three, "cluster_status", code=None), "the node does not say what it waits for")
    assert is_standalone(three) and not serves(three.port)
    restart_with_list(trio, one)
    for node in trio.nodes:
        node.wait_serving()
    wait_for_voters(three, 3)
    assert keeps(one, "q") and equal_mirrors(trio.nodes) == 5


def test_transient_messages_survive_only_the_restarts_of_a_growth(trio):
    one, two, three = trio.nodes
    cookie = one.settings.pop("cluster.cookie_file")

    def publish(*numbers):
        with connect(one) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.exchange_declare("all", "fanout")
            for queue in "durable", "transient":
                channel.queue_declare(queue, durable=queue == "durable")
                channel.queue_bind(queue, "all")
            for number in numbers:
                channel.basic_publish("all", "", b"%d" % number, PERSISTENT if number % 2 else None)

    one.start()
    publish(0, 1)
    one.restart()
    assert lacks(one, "transient") and keeps(one, "durable")
    publish(2, 3, 4)
    one.stop()
    one.settings["cluster.cookie_file"] = cookie
    # The first attempt leaves the inter-node port closed.
    trio.cookie.chmod(0o644)
    one.start()
    until(lambda: "cannot open the inter-node port" in one.log(), "the cookie is refused")
    trio.cookie.chmod(0o600)
    one.restart()
    with connect(one) as connection:
        assert connection.channel().basic_get("transient", auto_ack=True)[2] == b"2"
    publish(5, 6)
    restart_with_list(trio, one)
    until(lambda: name_of(two) in ctl(one, "cluster_status", code=None), "the node waits for its peers")
    restart_with_list(trio, one, two, three)
    for node in trio.nodes:
        node.wait_serving()
    wait_for_voters(one, 3)
    with connect(two) as connection:
        taken = {queue: b"".join(body for body, _, _ in drain(connection.channel(), queue)) for queue in ("durable", "transient")}
    assert taken == {"durable": b"123456", "transient": b"3456"}


def test_empty_non_durable_queues_keep_their_bindings_and_make_no_node_a_used_one(trio):
    one, two, three = trio.nodes
    start(one, two)
    fill(one, "q")
    for node in one, two:
        with connect(node) as connection:
            channel = connection.channel()
            channel.queue_declare("calls")
            channel.queue_bind("calls", "amq.fanout")
    restart_with_list(trio, two, three, one)
    for node in trio.nodes:
        node.wait_serving()
    with connect(one) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("amq.fanout", "", b"call", mandatory=True)
        assert channel.basic_get("calls", auto_ack=True)[2] == b"call"
    wait_for_voters(one, 3)


def test_node_starts_after_a_crash_with_the_transient_messages_that_it_had_kept(trio):
    one = trio.nodes[0]
    cookie = one.settings.pop("cluster.cookie_file")
    with connect(one.start()) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for queue in "durable", "transient":
            channel.queue_declare(queue, durable=queue == "durable")
            for body in b"taken", b"left":
                channel.basic_publish("", queue, body)
    one.stop()
    one.settings["cluster.cookie_file"] = cookie
    with connect(one.start()) as connection:
        channel = connection.channel()
        assert [channel.basic_get(queue, auto_ack=True)[2] for queue in ("durable", "transient")] == [b"taken"] * 2
        channel.queue_bind("transient", "amq.fanout")
    fill(one, "later")
    one.kill()
    one.start()
    assert lacks(one, "transient") and keeps(one, "durable") and keeps(one, "later")


def test_node_with_retained_messages_does_not_join(trio):
    one, two, _ = trio.nodes
    two.ports = {"mqtt": free_port()}
    two.settings["mqtt.listeners.tcp.default"] = f"{two.host}:{two.ports['mqtt']}"
    start(one, two)
    client = MqttWire(two, "sensor")
    client.publish("state", b"on", retain=True)
    client.leave()
    assert "this node has retained MQTT messages" in ctl(two, "join_cluster", address(trio), code=69)


def test_data_of_two_nodes_are_neither_merged_nor_erased(trio):
    one, two, three = trio.nodes
    start(one, two)
    fill(one, "first")
    fill(two, "second")
    assert "this node has queues" in ctl(two, "join_cluster", address(trio), code=69)
    restart_with_list(trio, one, two, three)
    for node, other in ((one, two), (two, one)):
        refusal = f"there are other data on {name_of(other)}"
        until(lambda node=node, refusal=refusal: refusal in ctl(node, "cluster_status", code=None), "no refusal")
        assert is_standalone(node) and not serves(node.port)
    ctl(two, "reset")
    ctl(two, "start_app")
    wait_for_voters(two, 3)
    assert keeps(two, "first") and lacks(two, "second")


def test_stopped_node_or_wrong_cookie_starts_no_conversion(trio, tmp_path):
    one, two, three = trio.nodes
    other = tmp_path / "other-cookie"
    other.write_text("another secret")
    other.chmod(0o600)
    three.settings["cluster.cookie_file"] = str(other)
    start(one, two, three)
    client = connect(one)
    assert "cookie" in ctl(three, "join_cluster", address(trio), code=69)
    client.channel().queue_declare("still-connected")
    ctl(one, "stop_app")
    assert "start_app" in ctl(two, "join_cluster", address(trio), code=69)
    assert all(map(is_standalone, trio.nodes))


def test_inter_node_port_is_closed_without_a_cookie_and_may_be_taken(trio):
    one, two, _ = trio.nodes
    del one.settings["cluster.cookie_file"]
    one.start()
    with socket.create_server(("127.0.0.1", trio.ports[0])), socket.create_server(("127.0.0.1", trio.ports[1])):
        start(two)
        until(lambda: "cannot open the inter-node port" in two.log(), "no warning")
        fill(two, "q")


def test_join_cluster_uses_the_dist_port_of_the_cli(trio, monkeypatch):
    one, two, _ = trio.nodes
    start(one, two)
    monkeypatch.setenv("RABBITMQ_DIST_PORT", str(trio.ports[0]))
    ctl(two, "join_cluster", name_of(one))
    wait_for_voters(one, 2)


@pytest.mark.parametrize("delay_s", (0, 0.02, 0.1, 0.4))
def test_both_nodes_are_killed_during_the_conversion(trio, delay_s):
    one, two, three = trio.nodes
    start(one, three)
    fill(one, "q")
    # Without its inter-node port the joiner cannot be admitted, however late it is killed.
    with socket.create_server(("127.0.0.1", trio.ports[1])), ThreadPoolExecutor() as pool:
        start(two)
        pool.submit(ctl, two, "join_cluster", address(trio), code=None)
        until(lambda: "another node joins" in one.log(), "the conversion does not begin")
        two.close()
        time.sleep(delay_s)
        one.kill()
    one.start()
    assert keeps(one, "q")
    ctl(three, "join_cluster", address(trio))
    wait_for_voters(one, 2)
    three.wait_serving()
    assert keeps(three, "q")


def test_backlog_reaches_a_joiner_that_is_killed_and_old_segments_are_compacted(trio):
    one, two, _ = trio.nodes
    one.settings |= {"journal.checkpoint_interval_ms": "200", "cluster.log_keep_bytes": "0"}
    one.settings["cluster.catch_up_bytes_per_second"] = "2MiB"
    start(one, two)
    channel = connect(one).channel()
    channel.confirm_delivery()
    for queue in ("few", "many"):
        channel.queue_declare(queue, durable=True)
    for n in range(200):
        channel.basic_publish("", "many", bytes(50_000), PERSISTENT)
        if n % 10 == 0:
            channel.basic_publish("", "few", b"%d" % n, PERSISTENT)
    old = sorted((one.data_dir / "journal").glob("*.journal"))[:8]
    ctl(two, "join_cluster", address(trio))
    until(lambda: len(list((two.data_dir / "journal").glob("*.journal"))) > 3, "no messages are copied")
    two.kill()
    two.start()
    wait_for_voters(one, 2)
    assert equal_mirrors(trio.nodes) == 5
    channel = connect(two).channel()
    assert channel.queue_delete("many").method.message_count == 200

    def is_compacted():
        # A checkpoint round needs a write.
        channel.exchange_declare(f"x-{time.monotonic_ns()}")
        return not any(path.exists() for path in old)

    until(is_compacted, "a few messages keep the standalone node's segments")
    assert [body for body, _, _ in drain(channel, "few")] == [b"%d" % n for n in range(0, 200, 10)]


def test_target_without_a_cookie_is_reported_as_such(trio):
    one, two, _ = trio.nodes
    del one.settings["cluster.cookie_file"]
    one.start()
    start(two)
    assert "has the cookie" in ctl(two, "join_cluster", address(trio), code=69)


def test_repeated_join_cluster_that_outlasts_the_first_leaves_the_node_serving(trio):
    one, two, _ = trio.nodes
    start(one, two)
    fill(one, "kept")
    has_joined = threading.Event()

    class Proxy(socketserver.BaseRequestHandler):
        """Hides the target from its conversion until the first join is complete."""

        def handle(self):
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", trio.ports[0])) as target:
                other = {self.request: target, target: self.request}
                while is_standalone(one) or has_joined.is_set():
                    source = select.select(list(other), [], [])[0][0]
                    if not (data := source.recv(65536)):
                        return
                    other[source].sendall(data)

    # The first join_cluster has left this file and restarted the node.
    two.stop()
    (two.data_dir / "cluster").mkdir(exist_ok=True)
    (two.data_dir / "cluster" / "join").write_text(address(trio))
    two.start(wait=False)
    until(lambda: "succeeded" in ctl(two, "ping", code=None), "the node answers commands")
    with running(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Proxy)) as proxy, ThreadPoolExecutor() as pool:
        repeated = pool.submit(ctl, two, "join_cluster", f"{name_of(one)}:{proxy.server_address[1]}")
        try:
            two.wait_serving()
            assert not repeated.done(), repeated.result()
        finally:
            has_joined.set()
        assert "already" in repeated.result()
    two.wait_serving()
    keeps(two, "kept")
