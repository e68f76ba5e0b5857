"""Calls with replies. Usage: calls.py serve | call TEXT"""

import signal
import sys

import pika
from pika.adapters.blocking_connection import BlockingChannel

URL = "amqp://guest:guest@127.0.0.1:5672/%2F"


def serve(channel: BlockingChannel) -> None:
    channel.queue_declare("requests", durable=True)
    channel.basic_qos(prefetch_count=1)
    print("Waiting for requests")
    for delivery, request, body in channel.consume("requests"):
        if request.reply_to:
            reply = pika.BasicProperties(correlation_id=request.correlation_id)
            channel.basic_publish("", request.reply_to, body.decode().upper(), reply)
        channel.basic_ack(delivery.delivery_tag)


def call(channel: BlockingChannel, text: str) -> None:
    channel.queue_declare("requests", durable=True)
    replies = channel.queue_declare("", exclusive=True).method.queue
    request = pika.BasicProperties(reply_to=replies, correlation_id="1", expiration="10000")
    channel.basic_publish("", "requests", text, request)
    for delivery, reply, body in channel.consume(replies, auto_ack=True, inactivity_timeout=10):
        if delivery is None:
            sys.exit("No reply within 10 s")
        if reply.correlation_id == request.correlation_id:
            print(body.decode())
            return


signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
with pika.BlockingConnection(pika.URLParameters(URL)) as connection:
    match sys.argv[1:]:
        case ["serve"]:
            serve(connection.channel())
        case ["call", text]:
            call(connection.channel(), text)
        case _:
            sys.exit(__doc__)
