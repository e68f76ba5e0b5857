"""Retry queues in two common styles. Message N fails N % 4 times, and is parked after its third failure.

As in Spring Cloud Stream, a consumer of `spring` rejects a message, a TTL returns it, and `x-death` counts the rounds. As in MassTransit, an
exchange of the message's type feeds the exchange and the quorum queue `transit`. Its consumer publishes a failed message to the next of two
waiting queues, or to `transit_error`.
"""

import contextlib
import threading
import time
from typing import Any

import pika
import stage

COUNT = 24
QUORUM = {"x-queue-type": "quorum"}


def connect(ports: list[int]) -> Any:
    channel = pika.BlockingConnection([pika.URLParameters(stage.url(port)) for port in ports]).channel()
    channel.confirm_delivery()
    return channel


def declare(channel: Any) -> None:
    def back_to(queue: str) -> dict[str, str]:
        return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}

    queues = {
        "spring": back_to("spring.dlq"),
        "spring.dlq": {**back_to("spring"), "x-message-ttl": 500},
        "spring.parkingLot": {},
        "transit": QUORUM,
        "transit_error": QUORUM,
        **{f"transit_wait{tier}": {**QUORUM, **back_to("transit"), "x-message-ttl": 400 * tier} for tier in (1, 2)},
    }
    for queue, arguments in queues.items():
        channel.queue_declare(queue, durable=True, arguments=arguments)
    for exchange in "Orders:Submit", "transit":
        channel.exchange_declare(exchange, "fanout", durable=True)
    channel.exchange_bind("transit", "Orders:Submit")
    channel.queue_bind("transit", "transit")


def handle(channel: Any, method: Any, properties: Any, body: bytes) -> None:
    style, (phase, number), headers = method.consumer_tag, body.decode().split(), properties.headers or {}
    if phase == "spanning" and not stage.is_dead():
        stage.record("held", [style, number])
        return
    deaths = [[it["queue"], it["reason"], it["count"]] for it in headers.get("x-death", [])]
    failures = headers.get("MT-Redelivery-Count", 0) if style == "transit" else sum(it[2] for it in deaths if it[1] == "rejected")
    if failures >= int(number) % 4:
        stage.record(f"{phase} {style}", [int(number), "done", failures, deaths])
    elif failures == 2:
        channel.basic_publish("", "spring.parkingLot" if style == "spring" else "transit_error", body, properties)
        stage.record(f"{phase} {style}", [int(number), "parked", failures, deaths])
    elif style == "spring":
        return channel.basic_reject(method.delivery_tag, requeue=False)
    else:
        properties.headers = {**headers, "MT-Redelivery-Count": failures + 1}
        channel.basic_publish("", f"transit_wait{failures + 1}", body, properties)
    channel.basic_ack(method.delivery_tag)


def consume(queue: str) -> None:
    while True:
        with contextlib.suppress(pika.exceptions.AMQPError):
            channel = connect(stage.AMQP_PORTS)
            channel.basic_qos(prefetch_count=8)
            channel.basic_consume(queue, handle, consumer_tag=queue)
            channel.start_consuming()
        time.sleep(0.5)


def publish(phase: str) -> None:
    with (channel := connect(stage.AMQP_PORTS)).connection:
        for number in range(COUNT):
            for exchange in "", "Orders:Submit":
                channel.basic_publish(exchange, "spring", f"{phase} {number}", pika.BasicProperties(delivery_mode=2))


def report(phase: str) -> None:
    for style, parking in ("spring", "spring.parkingLot"), ("transit", "transit_error"):
        done = stage.awaited(f"{phase} {style}", COUNT)
        # Only the order among messages with equally many rounds is independent of time.
        stage.report(f"{phase}: {style}", sorted(done, key=lambda it: it[2]))
        with (channel := connect(stage.AMQP_PORTS[-1:])).connection:
            parked = []
            while body := channel.basic_get(parking, auto_ack=True)[2]:
                parked.append(body.decode())
            stage.report(f"{phase}: {parking}", parked)


def main() -> None:
    with (channel := connect(stage.AMQP_PORTS[-1:])).connection:
        declare(channel)
    for queue in "spring", "transit":
        threading.Thread(target=consume, args=(queue,), daemon=True).start()
    publish("before")
    report("before")
    stage.await_others()
    publish("spanning")
    stage.awaited("held", 16)
    stage.await_death()
    for style in "spring", "transit":
        stage.report(f"spanning: {style}", sorted(stage.awaited(f"spanning {style}", COUNT)))
    with (channel := connect(stage.AMQP_PORTS[-1:])).connection:
        stage.report("spanning: parked", [channel.queue_purge(it).method.message_count for it in ("spring.parkingLot", "transit_error")])
    publish("after")
    report("after")


if __name__ == "__main__":
    main()
