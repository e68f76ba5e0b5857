"""A work queue. Usage: tasks.py send TASK... | work"""

import signal
import sys

import pika
from pika.adapters.blocking_connection import BlockingChannel

URL = "amqp://guest:guest@127.0.0.1:5672/%2F"


def send(channel: BlockingChannel, tasks: list[str]) -> None:
    channel.queue_declare("tasks", durable=True)
    channel.confirm_delivery()
    for task in tasks:
        channel.basic_publish("", "tasks", task, pika.BasicProperties(delivery_mode=2))
        print(f"Sent {task}")


def work(channel: BlockingChannel) -> None:
    channel.queue_declare("tasks", durable=True)
    channel.basic_qos(prefetch_count=1)
    print("Waiting for tasks")
    for delivery, _, body in channel.consume("tasks"):
        print(f"Done: {body.decode()}")
        channel.basic_ack(delivery.delivery_tag)


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
with pika.BlockingConnection(pika.URLParameters(URL)) as connection:
    match sys.argv[1:]:
        case ["send", *tasks]:
            send(connection.channel(), tasks)
        case ["work"]:
            work(connection.channel())
        case _:
            sys.exit(__doc__)
