"""AMQP 0-9-1: replies, errors, headers, and the messages that arrive."""

import pytest
from admin import HttpAdmin
from wire import Refused, Wire

from judge.queue_scenario import Run, Side


@pytest.mark.seeds(gate=3, long=90)
def test_random_operations_on_one_queue(both, seed):
    sides = both.each(lambda side: Side(side.amqp(), HttpAdmin(f"http://127.0.0.1:{side.api.port}")))
    Run(seed, *sides).run(150)


@pytest.mark.shows("amqp091.get-with-single-active-consumer")
def test_get_with_single_active_consumer(both):
    def get(side):
        channel = Wire.opened(side.amqp()).channel()
        channel.declare("q", durable=True, arguments={"x-queue-type": "quorum", "x-single-active-consumer": True})
        try:
            return channel.call("basic.get", queue="q").name
        except Refused as refusal:
            return refusal.code

    both.differs("amqp091.get-with-single-active-consumer", get, rabbitmq=405, leveret="basic.get-empty")
