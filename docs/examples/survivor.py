#!/usr/bin/env python3
"""Publishes numbers to a durable queue and takes them out again, through whichever node is there; a line a second says how it goes.

    pip install kombu
    python3 docs/examples/survivor.py            the three nodes of `leveret local-cluster`; or give addresses: amqp://...

Kill any node meanwhile: nothing that was confirmed is missing.
"""

import contextlib
import signal
import socket
import sys
import time

from kombu import Connection, Consumer, Producer, Queue

NODES = sys.argv[1:] or [f"amqp://guest:guest@127.0.0.1:{port}//" for port in (5672, 5673, 5674)]
QUEUE = Queue("survivor", durable=True)


def main():
    confirmed, received = 0, set()
    told = last = time.monotonic()
    pause = 0.0

    def receive(number, message):
        received.add(number)
        message.ack()

    options = {"confirm_publish": True, "read_timeout": 5, "write_timeout": 5}
    with Connection(NODES, transport_options=options, heartbeat=5) as connection:
        # Errors are met by another connection, to the next node in the list.
        def everything(channel):
            nonlocal confirmed, told, last, pause
            with Consumer(channel, [QUEUE], callbacks=[receive], prefetch_count=100):
                producer = Producer(channel)
                while True:
                    producer.publish(confirmed + 1, routing_key=QUEUE.name, declare=[QUEUE], delivery_mode=2)
                    confirmed += 1
                    # A delivery may come before its confirm: then there is nothing to wait for.
                    with contextlib.suppress(socket.timeout):
                        connection.drain_events(timeout=0.001)
                    now = time.monotonic()
                    pause, last = max(pause, now - last), now
                    if now - told >= 1:
                        told = now
                        missing = confirmed - len(received)
                        print(f"{confirmed} confirmed, {missing} on their way, longest pause {pause:.2f} s", flush=True)

        connection.autoretry(everything)()


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the program without a traceback.
    main()
