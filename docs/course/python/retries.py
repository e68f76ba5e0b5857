"""A worker whose failed messages are retried. Usage: retries.py work"""

import signal
import sys
import time

import pika
from pika.adapters.thread_safe_connection import Channel
from pika.spec import Basic

URL = "amqp://guest:guest@127.0.0.1:5672/%2F"


def on_mail(channel: Channel, delivery: Basic.Deliver, _: pika.BasicProperties, body: bytes) -> None:
    address = body.decode()
    if "@" in address:
        print(f"Mailed {address}")
        channel.basic_ack(delivery.delivery_tag)
    else:
        print(f"Cannot mail {address}")
        channel.basic_reject(delivery.delivery_tag, requeue=True)


def work(channel: Channel) -> None:
    channel.basic_qos(prefetch_count=1)
    print("Waiting for mail")
    channel.basic_consume("mail", on_mail)
    while channel.is_open:
        time.sleep(1)


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
with pika.Connection(pika.URLParameters(URL)) as connection:
    match sys.argv[1:]:
        case ["work"]:
            work(connection.channel())
        case _:
            sys.exit(__doc__)
