"""Calls with replies. Usage: calls.py serve | call TEXT"""

import signal
import sys
import time
from threading import Event

import pika
from pika.adapters.thread_safe_connection import Channel
from pika.spec import Basic

URL = "amqp://guest:guest@127.0.0.1:5672/%2F"


def call(channel: Channel, text: str) -> None:
    channel.queue_declare("requests", durable=True)
    replies = channel.queue_declare("", exclusive=True).method.queue
    request = pika.BasicProperties(reply_to=replies, correlation_id="1", expiration="10000")
    answered = Event()

    def on_reply(_channel: Channel, _delivery: Basic.Deliver, reply: pika.BasicProperties, body: bytes) -> None:
        if reply.correlation_id == request.correlation_id and not answered.is_set():
            print(body.decode())
            answered.set()

    channel.basic_consume(replies, on_reply, auto_ack=True)
    channel.basic_publish("", "requests", text, request)
    if not answered.wait(timeout=10):
        sys.exit("No reply within 10 s")


def on_request(channel: Channel, delivery: Basic.Deliver, request: pika.BasicProperties, body: bytes) -> None:
    if request.reply_to:
        reply = pika.BasicProperties(correlation_id=request.correlation_id)
        channel.basic_publish("", request.reply_to, body.decode().upper(), reply)
    channel.basic_ack(delivery.delivery_tag)


def serve(channel: Channel) -> None:
    channel.queue_declare("requests", durable=True)
    channel.basic_qos(prefetch_count=1)
    print("Waiting for requests")
    channel.basic_consume("requests", on_request)
    while channel.is_open:
        time.sleep(1)


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
with pika.Connection(pika.URLParameters(URL)) as connection:
    match sys.argv[1:]:
        case ["serve"]:
            serve(connection.channel())
        case ["call", text]:
            call(connection.channel(), text)
        case _:
            sys.exit(__doc__)
