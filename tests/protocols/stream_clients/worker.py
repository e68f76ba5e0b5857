"""The worker of test_stream_clients.py, with rstream."""

import asyncio
import sys
from typing import Any

import rstream
from rstream.exceptions import OffsetNotFound


async def work(port: str, stream: str, mode: str) -> None:
    options: dict[str, Any] = {"port": int(port), "username": "guest", "password": "guest", "load_balancer_mode": mode == "load-balancer"}
    confirms, deliveries = asyncio.Queue[Any](), asyncio.Queue[tuple[int, int]]()

    async def stored() -> int:
        try:
            return await consumer.query_offset(stream, "reader")
        except OffsetNotFound:
            return -1

    async def resume(*_: Any) -> Any:
        return rstream.OffsetSpecification(rstream.OffsetType.OFFSET, await stored() + 1)

    def deliver(message: Any, context: Any) -> None:
        deliveries.put_nowait((int(message.body), context.offset))

    async with rstream.Producer("127.0.0.1", **options) as producer, rstream.Consumer("127.0.0.1", **options) as consumer:
        group = {"single-active-consumer": "true", "name": "reader"}
        await consumer.subscribe(stream, deliver, decoder=rstream.amqp_decoder, properties=group, consumer_update_listener=resume)
        while line := await asyncio.to_thread(sys.stdin.readline):
            first, last = map(int, line.split())
            messages = [rstream.RawMessage(bytes(rstream.AMQPMessage(body=b"%d" % number)), number) for number in range(first, last + 1)]
            await producer.send_batch(stream, messages, "writer", confirms.put_nowait)
            for _ in messages:
                assert (status := await confirms.get()).is_confirmed, status
            numbers: list[int] = []
            while last not in numbers:
                number, offset = await deliveries.get()
                numbers.append(number)
            await consumer.store_offset(stream, "reader", offset)
            while await stored() != offset:
                pass
            print(numbers, flush=True)


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
