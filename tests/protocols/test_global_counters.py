"""The node's counters of publishers, unroutable messages and dead letters, which need a node without other clients."""

import pytest
from harness.amqp10 import Client
from harness.federation import until
from harness.management import Api
from harness.servers import free_port
from proton import Delivery, Message

pytestmark = pytest.mark.leveret_only


@pytest.fixture(scope="module")
def counted(launch):
    """A client, and a function that reads one series."""
    metrics, node = Api(free_port(), None), launch("counted")
    node.settings["prometheus.tcp.port"] = metrics.port

    def read(series):
        lines = metrics.send("GET", "/metrics").body.decode().splitlines()
        (line,) = (line for line in lines if line.startswith(f"rabbitmq_global_{series} "))
        return int(line.split()[-1])

    with node.start(), Client(node) as client:
        yield client, read


def test_each_sending_link_is_a_publisher(counted):
    client, read = counted
    senders = [client.create_sender("/exchanges/amq.fanout", name=f"sender{n}") for n in range(3)]
    seen = []
    for sender in senders:
        seen.append(read('publishers{protocol="amqp10"}'))
        sender.close()
    assert [*seen, read('publishers{protocol="amqp10"}')] == [3, 2, 1, 0]


def test_unroutable_settled_message_is_dropped_and_an_unsettled_one_returned(counted):
    client, read = counted
    sender = client.create_sender("/exchanges/amq.direct/nowhere")
    sender.link.send(Message("settled")).settle()
    assert sender.send(Message("unsettled"), error_states=[]).remote_state == Delivery.RELEASED
    sender.close()
    assert [read(f'messages_unroutable_{how}_total{{protocol="amqp10"}}') for how in ("dropped", "returned")] == [1, 1]


@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_dead_letter_without_its_exchange_counts_as_dropped(counted, kind):
    client, read = counted

    def counts():
        series = 'messages_dead_lettered_expired_total{{queue_type="rabbit_{}_queue",dead_letter_strategy="{}"}}'
        return [read(series.format(kind, strategy)) for strategy in ("disabled", "at_most_once")]

    client.fill(client.queue(queue_type=kind, message_ttl=0, dead_letter_exchange="missing", dead_letter_strategy="at-most-once"), "a", "b")
    client.fill(client.queue(queue_type=kind, message_ttl=0, dead_letter_exchange="amq.fanout", dead_letter_strategy="at-most-once"), "c")
    until(lambda: sum(counts()) == 3, "the messages have expired")
    assert counts() == [2, 1]
