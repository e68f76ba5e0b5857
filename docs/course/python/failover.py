"""Clients that survive a node's failure. Usage: failover.py count | receive"""

import itertools
import signal
import sys
import time
from collections.abc import Callable

import pika
from pika.adapters.blocking_connection import BlockingChannel
from pika.adapters.utils.connection_workflow import AMQPConnectorException

PORTS = (5672, 5673, 5674)


def on_any_node(job: Callable[[BlockingChannel], None]) -> None:
    for port in itertools.cycle(PORTS):
        url = f"amqp://guest:guest@127.0.0.1:{port}/%2F?heartbeat=5"
        try:
            with pika.BlockingConnection(pika.URLParameters(url)) as connection:
                channel = connection.channel()
                channel.queue_declare("numbers", durable=True)
                print(f"Connected to port {port}")
                job(channel)
        except (pika.exceptions.AMQPError, AMQPConnectorException) as error:
            print(f"Port {port} failed: {error!r}")
        time.sleep(0.2)


def count() -> None:
    number = 1

    def publish(channel: BlockingChannel) -> None:
        nonlocal number
        channel.confirm_delivery()
        while True:
            channel.basic_publish("", "numbers", str(number), pika.BasicProperties(delivery_mode=2))
            print(f"Confirmed {number}")
            number += 1
            channel.connection.sleep(0.2)

    on_any_node(publish)


def receive(channel: BlockingChannel) -> None:
    channel.basic_qos(prefetch_count=1)
    for delivery, _, body in channel.consume("numbers"):
        print(f"Received {body.decode()}")
        channel.basic_ack(delivery.delivery_tag)


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
match sys.argv[1:]:
    case ["count"]:
        count()
    case ["receive"]:
        on_any_node(receive)
    case _:
        sys.exit(__doc__)
