"""A bind to `x-recent-history` pauses the publishers of every protocol, and none loses or repeats a message."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness.any_client import Amqp10, Mqtt, Stomp
from harness.options import address
from harness.protocols import start_with_protocols
from wire import Wire

pytestmark = pytest.mark.leveret_only


@pytest.fixture(scope="module")
def node(launch):
    with (node := start_with_protocols(launch)).server:
        yield node


@pytest.mark.parametrize("kind", [Amqp10, Mqtt, Stomp])
def test_new_queues_get_consecutive_messages(node, kind):
    name, stop, binder = kind.__name__, threading.Event(), Wire.opened(address(node.server)).channel()
    binder.exchange(name, "x-recent-history")
    binder.call("exchange.bind", source="amq.topic", destination=name, routing_key=name)

    def publish():
        with kind(node) as publisher:
            for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
                publisher.publish(name, b"%d" % number)

    with ThreadPoolExecutor(1) as pool:
        published = pool.submit(publish)
        try:
            for _ in range(10):
                channel = binder.wire.channel()
                queue = channel.declare(auto_delete=True).queue
                channel.bind(queue, name)
                channel.qos(30)
                channel.consume(queue)
                numbers = [int(message.body) for message in channel.deliveries(30)]
                assert numbers == list(range(numbers[0], numbers[0] + 30))
                channel.close()
        finally:
            stop.set()
            published.result()
    binder.wire.close()
