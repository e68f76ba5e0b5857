"""Messages of other protocols on federation links, and at 0-9-1 consumers with small frames."""

import uuid

import proton
import pytest
from harness.amqp10 import Client
from harness.federation import bound, federate, running
from harness.management import DEADLINE_S, start
from harness.mqtt_wire import MqttWire, text
from harness.options import address
from harness.protocols import start_with_protocols
from harness.stomp_wire import StompWire
from wire import Wire

pytestmark = pytest.mark.leveret_only


@pytest.fixture(scope="module")
def broker(launch):
    managed = start_with_protocols(launch)
    with managed.server:
        yield managed


@pytest.mark.parametrize("kind, trusts", [("exchanges", False), ("queues", True)])
def test_federation_keeps_the_sections_of_amqp_10(broker, launch, kind, trusts):
    server, api, _ = start(launch)
    queue = "fed" if kind == "queues" else "local"
    with server, Client(server) as consumer, Client(broker.server) as publisher:
        assert api.put(f"/queues/%2F/{queue}", {"durable": True}).status == 201
        federate(api, "%2F", broker.server.url(), trust_user_id=trusts)
        if kind == "exchanges":
            assert api.put("/exchanges/%2F/fed", {"type": "fanout"}).status == api.post("/bindings/%2F/e/fed/q/local").status == 201
            bound(broker.api, "%2F", "fed", [""])
        receiver = consumer.create_receiver(f"/queues/{queue}", credit=1)
        running(api, "%2F")
        fields = {"subject": "s", "group_sequence": 7, "reply_to_group_id": "g", "properties": {"id": uuid.UUID(int=5)}, "body": {"a": [1]}}
        publisher.fill(f"/{kind}/fed", proton.Message(user_id=b"guest", annotations={proton.symbol("x-own"): uuid.UUID(int=6)}, **fields))
        got = receiver.receive(DEADLINE_S)
        assert {name: getattr(got, name) for name in fields} == fields
        assert got.annotations["x-own"] == uuid.UUID(int=6) and "x-received-from" in got.annotations
        assert (got.user_id or None) == (b"guest" if trusts else None)


@pytest.mark.parametrize("protocol", ["amqp10", "mqtt", "stomp"])
def test_headers_are_cut_to_the_frame_size_of_each_consumer(broker, protocol):
    small, large = (Wire.opened(address(broker.server), frame_max=size).channel() for size in (4096, 131072))
    large.declare(protocol)
    large.bind(protocol, "amq.topic", protocol)
    headers = {"a": "small", "b": "x" * 6000, "c": "y" * 3000}
    if protocol == "amqp10":
        with Client(broker.server) as client:
            client.fill("/queues/amqp10", proton.Message(properties=headers, body=b"body", inferred=True))
    elif protocol == "mqtt":
        MqttWire(broker.server, "id").publish("mqtt", b"body", properties=b"".join(b"\x26" + text(name) + text(value) for name, value in headers.items()))
    else:
        with StompWire(broker.server.ports["stomp"]).connect() as client:
            client.call("SEND", b"body", destination="/topic/stomp", **headers)
    small.consume(protocol)
    (got,) = small.deliveries(1)
    assert len(got.raw_properties) + 20 <= 4096 and got.body == b"body"
    assert (headers.keys() & got.headers.keys(), got.headers["x-leveret-omitted-headers"]) == ({"a", "c"}, 1)
    small.wire.close()
    large.consume(protocol)
    assert large.deliveries(1)[0].headers.keys() >= headers.keys()
    large.wire.close()


def test_many_short_headers_are_cut_to_the_frame_size(broker):
    channel = Wire.opened(address(broker.server), frame_max=4096).channel()
    channel.declare("many")
    with Client(broker.server) as client:
        client.fill("/queues/many", proton.Message(properties={f"p{number}": "v" for number in range(1200)}, body=b"body", inferred=True))
    channel.consume("many")
    (got,) = channel.deliveries(1)
    channel.wire.close()
    assert len(got.raw_properties) + 20 <= 4096 and got.headers["x-leveret-omitted-headers"] > 0
