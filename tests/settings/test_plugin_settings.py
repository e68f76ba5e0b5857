"""Settings of RabbitMQ's plugins. The expected behaviour is that of RabbitMQ 4.2."""

import subprocess
import time
from contextlib import closing

import pytest
from harness.amqp10 import Client
from harness.bridge import Bridge
from harness.federation import channel_to, take
from harness.management import DEADLINE_S, start
from harness.mqtt_wire import DISCONNECT, MqttWire, Will, text
from harness.protocols import enable
from proton import Message, symbol

pytestmark = pytest.mark.leveret_only


def test_predeclared_topology_is_the_default_of_both_ends_of_a_shovel(launch):
    node = start(launch, "predeclared", **{"shovel.topology.predeclared": "true"})
    api = node.api
    shovel = {"src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to", "reconnect-delay": 0.1}
    with node.server:
        for overrides, missing, declared in ({}, "to", []), ({"dest-predeclared": False}, "from", ["to"]):
            api.put("/parameters/shovel/%2F/s", {"value": shovel | overrides})
            api.eventually("/shovels", lambda rows, name=missing: rows and f"no queue '{name}'" in rows[0].get("reason", ""))
            assert [queue["name"] for queue in api.get("/queues").json] == declared
        api.put("/queues/%2F/from", {"durable": True})
        api.eventually("/shovels", lambda rows: [row["state"] for row in rows] == ["running"])


@pytest.mark.parametrize("has_totals", [False, True])
def test_disabled_statistics_stay_available_to_the_page(launch, has_totals):
    node = start(launch, f"totals-{has_totals}".lower(), **{"management.disable_stats": "true", "management.enable_queue_totals": str(has_totals).lower()})
    with node.server:
        node.api.put("/queues/%2F/q", {"durable": True})
        for query in "", "?disable_stats=false":
            overview = node.api.get(f"/overview{query}").json
            assert (overview["disable_stats"], overview["enable_queue_totals"]) == (True, has_totals)
            assert ("messages" in node.api.get(f"/queues{query}").json[0]) == has_totals
        assert "mem_used" not in node.api.get("/nodes").json[0]
        assert "mem_used" in node.api.get("/nodes", **{"X-Leveret-Page": "1"}).json[0]


def test_migrate_counts_messages_despite_disabled_statistics(launch, tmp_path):
    old, new = (start(launch, name, **{"management.disable_stats": "true"}) for name in ("old", "new"))
    with old.server, new.server, closing(Bridge(new.server.binary, old, new, tmp_path)) as bridge:
        old.api.put("/queues/%2F/q", {"durable": True})
        old.api.post("/exchanges/%2F/amq.default/publish", {"routing_key": "q", "properties": {}, "payload": "x", "payload_encoding": "string"})
        assert "messages" not in old.api.get("/queues/%2F/q").json
        assert "1 with 1 messages" in subprocess.check_output([*bridge.migrate, "--dry-run"], text=True, timeout=DEADLINE_S)


def test_mqtt_client_id_annotation_reaches_only_other_protocols(launch):
    enable(server := launch("annotating", **{"mqtt.message_interceptors.incoming.set_client_id_annotation.enabled": "true"}))
    with server.start():
        channel = channel_to(server.url())
        channel.queue_declare("q")
        channel.queue_bind("q", "amq.topic", "#")
        client = MqttWire(server, "sensor", will=Will("gone")).subscribe("t", 0)
        for properties in b"", b"\x26" + text("x-opt-mqtt-client-id") + text("another"):
            client.start("t", b"x", 0, properties=properties)
            assert client.receive().properties == properties
        with_will = b"\x04"
        client.send(DISCONNECT, with_will)
        assert [take(channel, "q")[1].headers["x-opt-mqtt-client-id"] for _ in range(3)] == ["sensor"] * 3


def test_outgoing_timestamp_replaces_that_of_the_publisher(launch):
    name, server = "x-opt-rabbitmq-sent-time", launch("stamping", **{"message_interceptors.outgoing.timestamp.enabled": "true"})
    with server.start(), Client(server) as client:
        address, channel = client.queue(), channel_to(server.url())
        queue = address.removeprefix("/queues/")
        client.fill(address, *[Message("x", annotations={symbol(name): 1, symbol("x-own"): 2})] * 3)
        before_ms = time.time_ns() // 10**6
        got = channel.basic_get(queue, auto_ack=True)[1].headers
        channel.basic_qos(prefetch_count=1)
        consumed = next(channel.consume(queue, inactivity_timeout=DEADLINE_S))[1].headers
        received = client.receiver(address).receive().annotations
        for fields in got, consumed, received:
            assert before_ms <= fields[name] <= time.time_ns() // 10**6
            assert fields["x-own"] == 2


def test_amqp10_events_have_annotations(launch):
    server = launch("events", **{"leveret.event_exchange": "true", "event_exchange.protocol": "amqp_1_0"})
    with server.start(), Client(server) as client:
        address, channel = client.queue(), channel_to(server.url())
        channel.queue_bind(address.removeprefix("/queues/"), "amq.rabbitmq.event", "exchange.created")
        before_ms = time.time_ns() // 10**6
        channel.exchange_declare("small", auto_delete=True, arguments={"a_b": [1, "c"]})
        channel.exchange_declare("large", arguments={"a": "x" * 100_000})
        receiver = client.receiver(address)
        small, large = receiver.receive(), receiver.receive()
        expected = {"x-opt-name": "small", "x-opt-auto-delete": True, "x-opt-arguments": {"a_b": [1, "c"]}, "x-opt-user-who-performed-action": "guest"}
        assert {key: small.annotations.get(key) for key in expected} == expected
        assert round(small.creation_time * 1000) >= before_ms and small.durable and not small.properties
        assert large.annotations["x-opt-name"] == "large" and "x-opt-arguments" not in large.annotations
