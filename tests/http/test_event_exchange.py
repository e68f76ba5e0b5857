"""The exchange `amq.rabbitmq.event`. The expected routing keys and headers are those of RabbitMQ 4.2."""

import json
import subprocess
import time

import pika
import pytest
from harness.amqp10 import Client
from harness.clock import HostClock
from harness.cluster import ctl, rows
from harness.federation import until
from harness.management import DEADLINE_S, start
from harness.servers import free_port, serves

pytestmark = pytest.mark.leveret_only

EXCHANGE = "amq.rabbitmq.event"
PLUGIN = "rabbitmq_event_exchange"
BY = "user_who_performed_action"


class Listener:
    def __init__(self, connection, *keys):
        channel = connection.channel()
        queue = channel.queue_declare("", exclusive=True).method.queue
        for key in keys:
            channel.queue_bind(queue, EXCHANGE, key)
        self.messages = channel.consume(queue, auto_ack=True, inactivity_timeout=DEADLINE_S)

    def until(self, last):
        """The routing keys and headers of the events up to the next one with the key `last`."""
        events = []
        while not events or events[-1][0] != last:
            method, properties, body = next(self.messages)
            assert method, events
            assert (method.exchange, properties.delivery_mode, body) == (EXCHANGE, 2, b"")
            assert properties.headers.pop("timestamp_in_ms") // 1000 == properties.timestamp
            events.append((method.routing_key, properties.headers))
        return events


@pytest.fixture(scope="module")
def node(launch):
    node = start(launch, "events", **{"leveret.event_exchange": "true", "leveret.worker_threads": 8})
    yield node
    node.server.close()


def test_events_of_a_client(node):
    with node.connect() as connection:
        listener = Listener(connection, "#")
        listener.until("consumer.created")
        with node.connect() as client:
            channel = client.channel()
            channel.exchange_declare("x", "topic", arguments={"large": "x" * 100_000})
            channel.queue_declare("q")
            channel.queue_bind("q", "x", "k", {"a": 1})
            channel.basic_cancel(channel.basic_consume("q", print))
            channel.queue_delete("q")
        events = listener.until("connection.closed")
    assert " ".join(key for key, _ in events) == (
        "user.authentication.success connection.created channel.created exchange.created queue.created binding.created "
        "consumer.created consumer.deleted binding.deleted queue.deleted channel.closed connection.closed"
    )
    headers = dict(events)
    assert headers["queue.deleted"] == {"name": "q", "type": "rabbit_classic_queue", "vhost": "/", BY: "guest"}
    assert headers["binding.created"]["arguments"] == ['{<<"a">>,signedint,1}']
    assert headers["connection.created"]["peer_host"] == "{127,0,0,1}"
    assert headers["channel.created"]["connection"] == headers["connection.closed"]["pid"]
    assert "arguments" not in headers["exchange.created"]


def test_events_of_operators_alarms_and_shovels(node):
    with node.connect() as connection:
        listener = Listener(connection, "user.*", "user.password.*", "parameter.set", "alarm.*", "shovel.#")
        ctl(node.server, "add_user", "u", "a")
        node.api.put("/users/u", {"password": "b", "tags": ""})
        ctl(node.server, "set_vm_memory_high_watermark", "absolute", "1000")
        *events, (_, alarm) = listener.until("alarm.set")
        ctl(node.server, "set_vm_memory_high_watermark", "0.6")
        assert listener.until("alarm.cleared") == [("alarm.cleared", alarm)] and alarm["source"] == "memory"
        assert events == [("user.created", {"name": "u", BY: "rmq-cli"}), ("user.password.changed", {"name": "u", BY: "guest"})]
        node.api.put("/parameters/shovel/%2F/s", {"value": {"src-uri": node.server.url(), "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}})
        assert "guest:" not in str(listener.until("shovel.worker.status"))
        node.api.delete("/parameters/shovel/%2F/s")
        assert listener.until("shovel.worker.removed")[-1][1]["name"] == "s"


def test_headers_follow_the_connection_and_the_settings(launch):
    node = start(launch, "headers", **{"leveret.event_exchange": "true", "default_queue_type": "quorum"})
    with node.server, node.connect() as connection:
        listener = Listener(connection, "connection.created", "vhost.created")
        node.api.put("/vhosts/new")
        assert listener.until("vhost.created")[-1][1]["default_queue_type"] == "quorum"
        node.api.put("/parameters/shovel/%2F/s", {"value": {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"}})
        assert listener.until("connection.created")[-1][1]["type"] == "direct"


def test_connection_event_has_the_figures_of_the_list_after_a_clock_step(launch):
    with launch("stepped", **{"leveret.event_exchange": "true"}) as node:
        clock = HostClock(node)
        clock.set(0)
        node.start(clock.prefix)
        with pika.BlockingConnection(pika.URLParameters(node.url())) as connection:
            listener = Listener(connection, "connection.created")
            clock.set(2)
            until(lambda: rows(node, "list_connections", "connected_at")[0]["connected_at"] / 1000 > time.time() + 3600, "the node sees the step")
            with Client(node):
                ((_, event),) = listener.until("connection.created")
                (listed,) = rows(node, "list_amqp10_connections", "connected_at", "channel_max")
    assert (event["channel_max"], event["connected_at"]) == (listed["channel_max"], pytest.approx(listed["connected_at"], abs=60_000))


def test_deleted_vhost_clears_its_only_limit_max_bytes(node):
    node.api.put("/vhosts/limited")
    node.api.put("/vhost-limits/limited/max-bytes", {"value": 1})
    with node.connect() as connection:
        listener = Listener(connection, "vhost.limits.cleared", "vhost.deleted")
        node.api.delete("/vhosts/limited")
        assert [key for key, _ in listener.until("vhost.deleted")] == ["vhost.limits.cleared", "vhost.deleted"]


def test_clients_cannot_forge_events_or_switch_them(node, api):
    with node.connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="403"):
            channel.basic_publish(EXCHANGE, "user.created", b"")
    assert node.api.delete(f"/exchanges/%2F/{EXCHANGE}").status == 401
    exchange = {"name": EXCHANGE, "vhost": "/", "type": "topic", "durable": True, "internal": True}
    api.put(f"/exchanges/%2F/{EXCHANGE}", exchange)
    api.post("/definitions", {"exchanges": [exchange]})
    assert api.get(f"/exchanges/%2F/{EXCHANGE}").status == 404


def test_offline_enable_precedes_the_definitions(node, tmp_path):
    etc, port = tmp_path / "etc/rabbitmq", free_port()
    etc.mkdir(parents=True)
    binding = {"vhost": "ops", "source": EXCHANGE, "destination": "q", "destination_type": "queue", "routing_key": "user.created"}
    (etc / "d.json").write_text(json.dumps({"queues": [{"vhost": "ops", "name": "q"}], "bindings": [binding]}))
    settings = f"listeners.tcp.1 = 127.0.0.1:{port}\nmanagement.tcp = none\nprometheus.tcp = none\n"
    (etc / "rabbitmq.conf").write_text(f"{settings}event_exchange.vhost = ops\nload_definitions = {etc}/d.json\n")
    (etc / "enabled_plugins").write_text("% a comment\n[rabbitmq_shovel].\n")
    environment = {"SYS_PREFIX": str(tmp_path), "HOME": str(tmp_path), "RABBITMQ_NODENAME": "events@localhost", "RABBITMQ_DIST_PORT": str(free_port())}
    process = {"executable": node.server.binary, "env": environment, "cwd": tmp_path, "text": True}

    def run(line):
        return subprocess.check_output(line.split(), timeout=DEADLINE_S, **process)

    run(f"rabbitmq-plugins enable --offline {PLUGIN}")
    assert (etc / "enabled_plugins").read_text() == f"[rabbitmq_shovel,{PLUGIN}].\n"
    with subprocess.Popen(["rabbitmq-server"], **process) as server:
        try:
            until(lambda: serves(port), "the start")
            assert f"Enabled plugins file: {etc}/enabled_plugins\n" in run("rabbitmq-plugins directories")
            run("rabbitmqctl add_user u p")
            until(lambda: "q\t1" in run("rabbitmqctl list_queues -p ops"), "the event")
        finally:
            server.kill()


def test_cluster_publishes_each_event_once(three):
    ctl(three.nodes[0], "is_enabled", PLUGIN, code=69)
    ctl(three.nodes[1], "enable", PLUGIN)
    three.nodes[2].kill()
    three.nodes[2].start()
    three.whole()
    with three.managed(0).connect() as connection:
        listener = Listener(connection, "exchange.*", "user.created")
        for at, api in enumerate(three.apis):
            api.put(f"/exchanges/%2F/x{at}", {"type": "topic"})
            api.post("/definitions", {"exchanges": [{"vhost": "/", "name": f"y{at}", "type": "topic"}]})
            ctl(three.nodes[at], "add_user", f"u{at}", "p")
            assert [(it["name"], it[BY]) for _, it in listener.until("user.created")] == [(f"x{at}", "guest"), (f"y{at}", "guest"), (f"u{at}", "rmq-cli")]
    ctl(three.nodes[1], "disable", PLUGIN)
    assert {"name": EXCHANGE} not in rows(three.nodes[0], "list_exchanges", "name")
    ctl(three.nodes[2], "is_enabled", PLUGIN, code=69)


def test_connection_event_has_the_facts_of_the_handshake(node):
    with node.connect() as connection:
        listener = Listener(connection, "connection.created")
        with Client(node.server) as client:
            ((_, headers),) = listener.until("connection.created")
            assert headers["container_id"] == client.container.container_id
