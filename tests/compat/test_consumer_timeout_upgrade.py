"""A consumer's own `x-consumer-timeout` needs cluster version 7."""

import pika
import pytest
from harness.cluster import ctl
from harness.federation import until
from test_stored_data import unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only


def test_own_timeout_waits_for_the_finalize(unpack):  # noqa: F811
    nodes, _ = unpack("v6", "standalone-stopped", False)
    nodes.start()
    connection, api = pika.BlockingConnection(pika.URLParameters(nodes.nodes[0].url())), nodes.apis[0]
    own, later = connection.channel(), connection.channel()
    for channel, of_queue, of_consumer in (own, 600_000, {"x-consumer-timeout": 1}), (later, 1000, {}):
        queue = channel.queue_declare("", exclusive=True, arguments={"x-consumer-timeout": of_queue}).method.queue
        channel.basic_consume(queue, lambda *_: None, arguments=of_consumer)
        channel.basic_publish("", queue, b"a")
    until(lambda: connection.process_data_events() or later.is_closed, "the queue's timeout applies")
    assert own.is_open
    api.eventually("/consumers", lambda all: 600_000 in [it["consumer_timeout"] for it in all])
    api.eventually("/cluster-version", lambda versions: versions["finalize_due"])
    ctl(nodes.nodes[0], "finalize_upgrade")
    until(lambda: connection.process_data_events() or own.is_closed, "the consumer's timeout applies")
