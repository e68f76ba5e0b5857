"""A worker whose failed messages are retried. Usage: retries.py work"""

import signal
import sys

import pika
from pika.adapters.blocking_connection import BlockingChannel

URL = "amqp://guest:guest@127.0.0.1:5672/%2F"


def work(channel: BlockingChannel) -> None:
    channel.basic_qos(prefetch_count=1)
    print("Waiting for mail")
    for delivery, _, body in channel.consume("mail"):
        address = body.decode()
        if "@" in address:
            print(f"Mailed {address}")
            channel.basic_ack(delivery.delivery_tag)
        else:
            print(f"Cannot mail {address}")
            channel.basic_reject(delivery.delivery_tag, requeue=True)


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
with pika.BlockingConnection(pika.URLParameters(URL)) as connection:
    match sys.argv[1:]:
        case ["work"]:
            work(connection.channel())
        case _:
            sys.exit(__doc__)
