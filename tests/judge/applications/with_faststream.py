"""A FastStream service behind a load balancer: topics, a chain of handlers, requests with direct replies, and rejected messages."""

import asyncio
import contextlib
from typing import Any

import stage
from faststream.rabbit import ExchangeType, RabbitBroker, RabbitExchange, RabbitQueue

ORDERS = RabbitExchange("orders", ExchangeType.TOPIC, durable=True)


def service(port: int) -> Any:
    broker = RabbitBroker(stage.url(port), logger=None)

    async def bill(order: dict[str, Any]) -> dict[str, Any]:
        if order["number"] % 5 == 0:
            raise ValueError("no credit")
        return order

    def noting(kind: str) -> Any:
        async def note(order: dict[str, Any]) -> None:
            stage.record(f"{order['phase']} {kind}", order["number"])

        return note

    async def price(count: int) -> int:
        return 3 * count

    rejects = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "unpaid"}
    billing = RabbitQueue("billing", durable=True, routing_key="order.*.created", arguments=rejects)
    broker.subscriber(billing, ORDERS)(broker.publisher("shipping")(bill))
    broker.subscriber(RabbitQueue("audit", durable=True, routing_key="order.eu.#"), ORDERS)(noting("audit"))
    for queue in "shipping", "unpaid":
        broker.subscriber(RabbitQueue(queue, durable=True))(noting(queue))
    broker.subscriber(RabbitQueue("prices", durable=True))(price)
    return broker


async def workflows(broker: Any, phase: str) -> None:
    for number in range(30):
        await broker.publish({"phase": phase, "number": number}, exchange=ORDERS, routing_key=f"order.{'eu' if number % 3 else 'us'}.created")
    for kind, count in ("audit", 20), ("shipping", 24), ("unpaid", 6):
        stage.report(f"{phase}: {kind}", await asyncio.to_thread(stage.awaited, f"{phase} {kind}", count))
    replies = [await broker.request(count, "prices") for count in range(5)]
    stage.report(f"{phase}: replies", [await reply.decode() for reply in replies])


async def main() -> None:
    await (first := service(stage.AMQP_PORTS[-1])).start()
    await first.stop()
    await (broker := service(stage.balancer(stage.AMQP_PORTS))).start()
    await workflows(broker, "before")
    await asyncio.to_thread(stage.await_others)
    await asyncio.to_thread(stage.await_death)
    async with asyncio.timeout(stage.DEADLINE_S):
        while True:
            with contextlib.suppress(Exception):
                await broker.request(0, "prices", timeout=5)
                break
            await asyncio.sleep(0.5)
    await workflows(broker, "after")
    await broker.stop()


if __name__ == "__main__":
    asyncio.run(main())
