"""MQTT with settings that need brokers of their own."""

from contextlib import ExitStack

import pika
import pytest

from judge import brokers
from judge.compare import Both
from judge.mqtt_client import Client

SETTINGS = {"mqtt.sparkplug": "true", "mqtt.durable_queue_type": "quorum", "mqtt.disconnect_on_unauthorized": "false"}


@pytest.fixture(scope="module")
def own(binary, tmp_path_factory):
    folder = tmp_path_factory.mktemp("mqtt")
    with brokers.rabbitmq(folder, SETTINGS) as rabbitmq, brokers.leveret(binary, folder, settings=SETTINGS) as leveret, ExitStack() as stack:
        yield Both(*(stack.enter_context(brokers.virtual_host(name, nodes, "v")) for name, nodes in (("rabbitmq", rabbitmq), ("leveret", leveret))))


@pytest.mark.parametrize("topic", ["spBv1.0/plant/NDATA/edge", "spAv12.34/a", "spBv1/a", "a/spBv1"])
def test_sparkplug_topic_crosses_to_amqp_and_back(own, topic):
    def cross(side):
        with pika.BlockingConnection(pika.URLParameters(side.url())) as connection:
            channel, client = connection.channel(), Client(side).connect("")
            channel.queue_bind(queue := channel.queue_declare("", exclusive=True).method.queue, "amq.topic", "#")
            client.publish(topic, b"", properties={"response_topic": topic})
            method, properties, _ = channel.basic_get(queue)
            client.subscribe([(topic.split("/")[0] + "/#", 0)])
            channel.basic_publish("amq.topic", method.routing_key, b"", properties)
            back = client.receive()
            client.leave()
            # RabbitMQ deletes an exclusive queue after `close-ok`. A publish of the next test that meets it gets no PUBACK.
            channel.queue_delete(queue)
            return method.routing_key, properties.headers, back

    assert own.same(topic, cross)[2]["topic"] == topic


@pytest.mark.parametrize("version", [4, 5])
def test_refused_client_stays_connected(own, version):
    def requests(side):
        side.api.put("/users/device", {"password": "secret", "tags": ""})
        side.api.put("/permissions/v/device", dict.fromkeys(("configure", "write", "read"), ".*"))
        side.api.put("/topic-permissions/v/device", {"exchange": "amq.topic", "write": "^own", "read": "^own"})
        client = Client(side, version).connect("", login=["v:device", "secret"])
        suback = client.subscribe([("own/a", 1), ("other", 1), ("own/b", 0)])
        return suback, client.publish("other", b""), client.publish("own/a", b""), client.receive()["topic"], client.leave()

    own.same("refusals", requests)


@pytest.mark.shows("mqtt.delivery-limit")
def test_message_outlasts_many_lost_connections(own):
    def deliveries(side):
        client, count = Client(side, 4).connect("flaky", False), 0
        client.subscribe([("flaky/#", 1)])
        client.publish("flaky", b"held")
        while count < 25 and client.receive(acknowledges=False)["body"] == b"held":
            count += 1
            client.leave()
            client = Client(side, 4).connect("flaky", False)
            if count == 21:
                client.publish("flaky/marker", b"")
        return count

    own.differs("mqtt.delivery-limit", deliveries, rabbitmq=21, leveret=25)
