"""A work queue. Usage: tasks.py send TASK... | work"""

import signal
import sys
import time
from queue import SimpleQueue

import pika
from pika.adapters.thread_safe_connection import Channel
from pika.frame import Method
from pika.spec import Basic

URL = "amqp://guest:guest@127.0.0.1:5672/%2F"


def send(channel: Channel, tasks: list[str]) -> None:
    channel.queue_declare("tasks", durable=True)
    confirms: SimpleQueue[Method] = SimpleQueue()
    channel.confirm_delivery(confirms.put)
    for task in tasks:
        channel.basic_publish("", "tasks", task, pika.BasicProperties(delivery_mode=2))
        if not isinstance(confirms.get(timeout=10).method, Basic.Ack):
            sys.exit(f"The broker refused {task}")
        print(f"Sent {task}")


def on_task(channel: Channel, delivery: Basic.Deliver, _: pika.BasicProperties, body: bytes) -> None:
    print(f"Done: {body.decode()}")
    channel.basic_ack(delivery.delivery_tag)


def work(channel: Channel) -> None:
    channel.queue_declare("tasks", durable=True)
    channel.basic_qos(prefetch_count=1)
    print("Waiting for tasks")
    channel.basic_consume("tasks", on_task)
    while channel.is_open:
        time.sleep(1)


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
with pika.Connection(pika.URLParameters(URL)) as connection:
    match sys.argv[1:]:
        case ["send", *tasks]:
            send(connection.channel(), tasks)
        case ["work"]:
            work(connection.channel())
        case _:
            sys.exit(__doc__)
