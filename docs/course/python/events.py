"""Publish and subscribe. Usage: events.py publish KEY TEXT | subscribe PATTERN"""

import signal
import sys

import pika
from pika.adapters.blocking_connection import BlockingChannel

URL = "amqp://guest:guest@127.0.0.1:5672/%2F"


def publish(channel: BlockingChannel, key: str, text: str) -> None:
    channel.exchange_declare("events", "topic", durable=True)
    channel.confirm_delivery()
    channel.basic_publish("events", key, text)


def subscribe(channel: BlockingChannel, pattern: str) -> None:
    channel.exchange_declare("events", "topic", durable=True)
    queue = channel.queue_declare("", exclusive=True).method.queue
    channel.queue_bind(queue, "events", pattern)
    print(f"Waiting for {pattern}")
    for delivery, _, body in channel.consume(queue):
        print(f"{delivery.routing_key}: {body.decode()}")
        channel.basic_ack(delivery.delivery_tag)


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
with pika.BlockingConnection(pika.URLParameters(URL)) as connection:
    match sys.argv[1:]:
        case ["publish", key, text]:
            publish(connection.channel(), key, text)
        case ["subscribe", pattern]:
            subscribe(connection.channel(), pattern)
        case _:
            sys.exit(__doc__)
