"""Clients that survive a node's failure. Usage: failover.py count | receive"""

import itertools
import signal
import sys
import time
from collections.abc import Callable
from queue import Empty, SimpleQueue

import pika
from pika.adapters.thread_safe_connection import Channel
from pika.adapters.utils.connection_workflow import AMQPConnectorException
from pika.frame import Method
from pika.spec import Basic

PORTS = (5672, 5673, 5674)


def on_any_node(job: Callable[[Channel], None]) -> None:
    for port in itertools.cycle(PORTS):
        url = f"amqp://guest:guest@127.0.0.1:{port}/%2F?heartbeat=5"
        try:
            with pika.Connection(pika.URLParameters(url)) as connection:
                channel = connection.channel()
                channel.queue_declare("numbers", durable=True)
                print(f"Connected to port {port}")
                job(channel)
        except (pika.exceptions.AMQPError, AMQPConnectorException, OSError, Empty) as error:
            print(f"Port {port} failed: {error!r}")
        time.sleep(0.2)


def count() -> None:
    number = 1

    def publish(channel: Channel) -> None:
        nonlocal number
        confirms: SimpleQueue[Method] = SimpleQueue()
        channel.confirm_delivery(confirms.put)
        while True:
            channel.basic_publish("", "numbers", str(number), pika.BasicProperties(delivery_mode=2))
            if isinstance(confirms.get(timeout=5).method, Basic.Ack):
                print(f"Confirmed {number}")
                number += 1
            time.sleep(0.2)

    on_any_node(publish)


def on_number(channel: Channel, delivery: Basic.Deliver, _: pika.BasicProperties, body: bytes) -> None:
    print(f"Received {body.decode()}")
    channel.basic_ack(delivery.delivery_tag)


def receive(channel: Channel) -> None:
    channel.basic_qos(prefetch_count=1)
    channel.basic_consume("numbers", on_number)
    while channel.is_open:
        time.sleep(0.2)
    raise ConnectionError("the channel is closed")


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
match sys.argv[1:]:
    case ["count"]:
        count()
    case ["receive"]:
        on_any_node(receive)
    case _:
        sys.exit(__doc__)
