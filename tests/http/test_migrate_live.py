"""`leveret migrate` beside working clients, between two Leveret brokers."""

import subprocess
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote

import pika
import pytest
from harness.bridge import Bridge, until
from harness.logins import running
from harness.management import DEADLINE_S, Three, start

pytestmark = pytest.mark.leveret_only

FANOUT = "compute_fanout_" + "a" * 32
STREAM = {"x-queue-type": "stream"}


@pytest.fixture
def pair(launch, tmp_path):
    old, new = start(launch, "old"), start(launch, "new")
    with old.server, new.server, closing(Bridge(new.server.binary, old, new, tmp_path)) as bridge:
        yield old, new, bridge


class Consumer:
    def __init__(self, side, queue, exchange=None, arguments=None, auto_delete=False):
        self.connection = side.connect()
        self.channel = self.connection.channel()
        self.bodies = []
        self.channel.queue_declare(queue, durable=True, auto_delete=auto_delete, arguments=arguments)
        if exchange:
            self.channel.exchange_declare(exchange, "fanout")
            self.channel.queue_bind(queue, exchange, "key")
        self.channel.basic_qos(prefetch_count=100)
        self.channel.basic_consume(queue, self.receive)

    def receive(self, channel, method, _properties, body):
        self.bodies.append(int(body))
        channel.basic_ack(method.delivery_tag)

    def wait_for(self, numbers):
        until(lambda: self.connection.sleep(0.2) or set(numbers) <= set(self.bodies))
        return sorted(self.bodies)


def publish(side, exchange, key, numbers):
    with side.connect() as connection:
        channel = connection.channel()
        channel.tx_select()
        for number in numbers:
            channel.basic_publish(exchange, key, b"%d" % number)
        channel.tx_commit()


def names(side, kind):
    return {it["name"] for it in side.api.get(f"/{kind}").json}


def bound(side, exchange):
    return {it["destination"] for it in side.api.get("/bindings").json if it["source"] == exchange}


def run(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)


def test_plain_migration_leaves_a_consumed_queue_alone(pair):
    old, _, bridge = pair
    server = Consumer(old, "conductor")
    publish(old, "", "conductor", range(160))
    done = run(*bridge.migrate)
    assert "conductor has consumers at the source and was left alone, with 60 ready" in done.stdout
    assert done.returncode == 1
    assert "leveret.compatibility" not in done.stdout
    server.wait_for(range(160))


def test_bridge_tries_the_next_node_if_one_fails_during_its_start(pair):
    class FailingNode(BaseHTTPRequestHandler):
        def do_GET(self):
            if self.path == "/api/overview":
                self.send_response(200)
                self.end_headers()
                self.wfile.write(b"{}")

    _, _, bridge = pair
    with running(ThreadingHTTPServer(("127.0.0.1", 0), FailingNode)) as node:
        at = bridge.migrate.index("--from") + 1
        bridge.migrate[at] = f"amqp+http://guest:guest@127.0.0.1:{node.server_port},{bridge.migrate[at]}"
        bridge.start()


def test_messages_follow_a_consumer_that_moves_and_moves_back(pair):
    old, new, bridge = pair
    Consumer(old, "work", "jobs").connection.close()
    bridge.start()
    for side in (old, new, old):
        publish(old, "jobs", "", range(100))
        publish(new, "jobs", "", range(100, 200))
        server = Consumer(side, "work")
        assert server.wait_for(range(200)) == list(range(200))
        server.connection.close()
    for side in (old, new):
        side.api.eventually("/queues/%2F/work", lambda it: (it["consumers"], it["messages"]) == (0, 0))
    assert "is running; stop it first" in run(*bridge.migrate, "--live").stderr


def test_new_fanout_queues_and_streams_get_each_message_once(pair):
    old, new, bridge = pair
    bridge.start()
    readers = [Consumer(new, FANOUT, "all"), Consumer(old, "other", "all"), *(Consumer(side, "log", "all", STREAM) for side in (old, new))]
    until(lambda: len(bound(old, "all")) == len(bound(new, "all")) == 4)
    for count, side in enumerate((old, new, old, new), 1):
        publish(side, "all", "", [count - 1])
        for reader in readers:
            assert reader.wait_for(range(count)) == list(range(count))
    readers[0].channel.queue_delete(FANOUT)
    readers[1].channel.queue_unbind("other", "all", "key")
    until(lambda: FANOUT not in names(old, "queues") | names(new, "queues"))
    until(lambda: "other" not in bound(old, "all") | bound(new, "all"))


def test_queue_that_refuses_the_bridge_does_not_stop_others(pair):
    old, new, bridge = pair
    # The start copies the permissions, which would end the destination's consumer.
    bridge.start()
    old.api.put("/permissions/%2F/guest", {"configure": ".*", "write": ".*", "read": "work"})
    servers = [Consumer(new, queue) for queue in ("denied", "work")]
    bridge.expect("ACCESS_REFUSED")
    publish(old, "", "work", [1])
    servers[1].wait_for([1])


def disconnect_bridge(side):
    for it in side.api.get("/connections").json:
        if it.get("client_properties", {}).get("connection_name") == "leveret migrate":
            side.api.delete(f"/connections/{quote(it['name'], safe='')}")


def permit(side, write):
    assert side.api.put("/permissions/%2F/guest", {"configure": ".*", "write": write, "read": ".*"}).status < 300


def test_auto_delete_copies_outlast_the_bridge_and_its_connections(pair):
    old, new, bridge = pair
    readers = [Consumer(side, name, "all", auto_delete=True) for side, name in ((old, "a"), (new, "b"))]
    bridge.start()
    sent = 0
    for interrupt in lambda: None, bridge.stop, bridge.close, lambda: [disconnect_bridge(side) for side in (old, new)]:
        interrupt()
        for side in old, new:
            publish(side, "all", "", range(sent, sent := sent + 70))
        if bridge.process is None:
            bridge.start()
        for reader in readers:
            reader.wait_for(range(sent))
    readers[0].connection.close()
    until(lambda: "a" not in names(old, "queues") | names(new, "queues"))


def test_expiring_copy_keeps_its_messages_when_its_original_is_gone(pair):
    old, new, bridge = pair
    Consumer(old, "a-expiring", arguments={"x-expires": 3_600_000}).connection.close()
    marker = Consumer(old, FANOUT)
    bridge.start()
    publish(new, "", "a-expiring", [1])
    for name in "a-expiring", FANOUT:
        marker.channel.queue_delete(name)
    # The bridge deletes copies in the order of their names.
    until(lambda: FANOUT not in names(new, "queues"))
    with new.connect() as connection:
        assert connection.channel().basic_get("a-expiring")[2] == b"1"


@pytest.mark.parametrize(("write", "taken"), [("^work$", 0), ("^(work|amq.default)$", 3)], ids=["default-exchange", "original-exchange"])
def test_missing_write_permission_requeues_nothing(pair, write, taken):
    """RabbitMQ counts each requeue towards the delivery limit, and then drops the message."""
    old, new, bridge = pair
    server = Consumer(new, "work", "jobs")
    bridge.start()
    bridge.stop()
    publish(old, "jobs", "", range(3))
    permit(new, write)
    bridge.start(awaited="ACCESS_REFUSED")
    bridge.expect("Clients on the old broker")
    attempts = new.server.log().count("connection opened")
    until(lambda: new.server.log().count("connection opened") > attempts + 3)
    old.api.eventually("/queues/%2F/work", lambda it: it["messages_unacknowledged"] == taken)
    permit(new, ".*")
    assert server.wait_for(range(3)) == [0, 1, 2]
    queue = old.api.eventually("/queues/%2F/work", lambda it: it.get("message_stats", {}).get("ack") == 3)
    assert queue["message_stats"]["deliver"] == 3


def test_finish_after_a_kill_moves_backlogs_and_removes_the_bridge(pair):
    old, new, bridge = pair
    Consumer(old, "backlog").connection.close()
    publish(old, "", "backlog", range(10))
    last = Consumer(old, FANOUT)
    before = names(old, "queues"), names(old, "exchanges")
    server, _reader = Consumer(new, "work", "jobs"), Consumer(new, "log", "all", STREAM)
    bridge.start()
    publish(old, "jobs", "", range(600))
    server.wait_for([0])
    bridge.close()
    bridge.start("--finish")
    bridge.expect("Clients on the old broker: 1")
    assert len(server.wait_for(range(600))) <= 650
    # This connection stands for one of the killed bridge whose end the source has not noticed.
    with pika.BlockingConnection(pika.ConnectionParameters(old.server.host, old.server.port, client_properties={"connection_name": "leveret migrate"})) as dead:
        dead.channel().basic_get("backlog")
        last.connection.close()
        bridge.expect("has unacked messages at the source")
    assert bridge.wait() == 0
    assert (names(old, "queues"), names(old, "exchanges")) == before
    until(lambda: names(new, "queues") == {"backlog", "work", "log"})
    assert Consumer(new, "backlog").wait_for(range(10)) == list(range(10))


@pytest.mark.parametrize("order", [1, -1], ids=["destination", "source"])
def test_bridge_continues_on_another_node(launch, tmp_path, order):
    single = start(launch, "single")
    with single.server, closing(Three(single.server.binary, tmp_path / "cluster")) as three:
        three.start()
        three.whole()
        with closing(Bridge(three.binary, *(single, three.managed(0))[::order], tmp_path)) as bridge:
            here, there = Consumer(single, "here"), Consumer(three.managed(1), "there")
            bridge.start()
            publish(single, "", "there", range(60))
            publish(three.managed(1), "", "here", range(60))
            three.nodes[0].kill()
            later = Consumer(three.managed(1), "later")
            until(lambda: "later" in names(single, "queues"))
            publish(single, "", "later", range(60))
            publish(three.managed(1), "", "here", [60])
            here.wait_for(range(61))
            there.wait_for(range(60))
            later.wait_for(range(60))
