"""Publish and subscribe. Usage: events.py publish KEY TEXT | subscribe PATTERN"""

import signal
import sys
import time

import pika
from pika.adapters.thread_safe_connection import Channel
from pika.spec import Basic

URL = "amqp://guest:guest@127.0.0.1:5672/%2F"


def publish(channel: Channel, key: str, text: str) -> None:
    channel.exchange_declare("events", "topic", durable=True)
    channel.basic_publish("events", key, text)


def on_event(channel: Channel, delivery: Basic.Deliver, _: pika.BasicProperties, body: bytes) -> None:
    print(f"{delivery.routing_key}: {body.decode()}")
    channel.basic_ack(delivery.delivery_tag)


def subscribe(channel: Channel, pattern: str) -> None:
    channel.exchange_declare("events", "topic", durable=True)
    queue = channel.queue_declare("", exclusive=True).method.queue
    channel.queue_bind(queue, "events", pattern)
    print(f"Waiting for {pattern}")
    channel.basic_consume(queue, on_event)
    while channel.is_open:
        time.sleep(1)


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
with pika.Connection(pika.URLParameters(URL)) as connection:
    match sys.argv[1:]:
        case ["publish", key, text]:
            publish(connection.channel(), key, text)
        case ["subscribe", pattern]:
            subscribe(connection.channel(), pattern)
        case _:
            sys.exit(__doc__)
