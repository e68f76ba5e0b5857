"""After a crash, a standalone node flags what consumers may have had, and not its backlog."""

from itertools import islice

import pika
import pytest

pytestmark = pytest.mark.leveret_only

BACKLOG, HELD = 3000, 100
# A burst of deliveries raises the bound by at most eight times its size.
FLAGGED_MAX = 10 * HELD
KINDS = {"plain": {}, "urgent": {"x-max-priority": 5}, "polled": {"x-queue-type": "quorum"}}


def take(channel, queue, count):
    """Returns the flag of each body, and acknowledges nothing."""
    channel.basic_qos(prefetch_count=count)
    deliveries = iter(lambda: channel.basic_get(queue), None) if queue == "polled" else channel.consume(queue, inactivity_timeout=60)
    return {body: method.redelivered for method, _, body in islice(deliveries, count)}


def test_two_crashes_flag_every_repeat_and_spare_the_backlog(launch):
    with launch("flags").start() as node:
        connection = pika.BlockingConnection(pika.URLParameters(node.url()))
        channel = connection.channel()
        channel.tx_select()
        for queue, arguments in KINDS.items():
            channel.queue_declare(queue, durable=True, arguments=arguments)
            for number in range(BACKLOG):
                channel.basic_publish("", queue, b"%d" % number, pika.BasicProperties(delivery_mode=2, priority=5 * (number == BACKLOG - 1)))
        channel.tx_commit()
        held = {queue: take(connection.channel(), queue, HELD) for queue in KINDS}
        for _ in range(2):
            node.kill()
            node.start()
        with pika.BlockingConnection(pika.URLParameters(node.url())) as connection:
            for queue in KINDS:
                flags = take(connection.channel(), queue, BACKLOG)
                assert len(flags) == BACKLOG and all(flags[body] for body in held[queue]), queue
                assert sum(flags.values()) <= FLAGGED_MAX, queue
