"""The harness keeps an old error of a channel out of pika's later polls."""

import pika
import pytest
from harness.federation import until
from pika.exceptions import ChannelClosedByBroker


@pytest.fixture
def connection(shared):
    with pika.BlockingConnection(pika.URLParameters(shared.url())) as connection:
        yield connection


def test_error_that_a_call_has_raised_is_not_raised_by_a_poll(connection, name):
    with pytest.raises(ChannelClosedByBroker, match=name):
        connection.channel().queue_declare(name, passive=True)
    connection.process_data_events(0)


def test_new_error_is_raised_once_by_the_connection_and_never_by_another_channel(connection, name):
    reader = connection.channel()
    deliveries = reader.consume(reader.queue_declare("", exclusive=True).method.queue, inactivity_timeout=0)
    next(deliveries)
    # Unlike `basic_publish` of the blocking channel, this does not read the socket.
    (publisher := connection.channel())._impl.basic_publish(name, "", b"")
    until(lambda: next(deliveries) and publisher.is_closed, "the broker closes the channel")
    with pytest.raises(ChannelClosedByBroker, match=name):
        connection.process_data_events(0)
    connection.process_data_events(0)
