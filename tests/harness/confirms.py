"""Publishes at a fixed rate, whatever the confirms do, and measures how long each one takes."""

import asyncio
import time
from collections.abc import Sequence
from typing import Any

import aio_pika

from .cluster import status


def terms(node: Any) -> dict[int, int]:
    """The Raft term of each group, as a node reports it."""
    return {group["group"]: group["term"] for group in status(node)["groups"]}


def await_balance(node: Any, deadline_s: float = 120) -> dict[int, int]:
    """Waits until the terms have stood still for three balancing intervals, and returns them."""
    deadline, seen = time.monotonic() + deadline_s, terms(node)
    while True:
        time.sleep(3)
        before, seen = seen, terms(node)
        if before == seen:
            return seen
        assert time.monotonic() < deadline, f"the terms keep rising: {seen}"


def declare(url: str, count: int) -> list[str]:
    """Declares this many durable queues, and returns their names."""

    async def run() -> list[str]:
        async with await aio_pika.connect(url) as connection:
            channel = await connection.channel()
            return [(await channel.declare_queue(f"paced-{n}", durable=True)).name for n in range(count)]

    return asyncio.run(run())


def confirm_waits(urls: Sequence[str], queues: Sequence[str], per_second: float, seconds: float) -> list[float]:
    """Publishes to all queues through all nodes in turn. Returns the seconds until each confirm, sorted."""

    async def publish(channel: aio_pika.abc.AbstractChannel, queue: str) -> float:
        began = time.monotonic()
        message = aio_pika.Message(b"x" * 100, delivery_mode=aio_pika.DeliveryMode.PERSISTENT)
        await channel.default_exchange.publish(message, queue)
        return time.monotonic() - began

    async def run() -> list[float]:
        connections = [await aio_pika.connect(url) for url in urls]
        channels = [await connection.channel() for connection in connections]
        began, tasks = time.monotonic(), []
        for n in range(int(per_second * seconds)):
            await asyncio.sleep(began + n / per_second - time.monotonic())
            queue = queues[n // len(channels) % len(queues)]
            tasks.append(asyncio.create_task(publish(channels[n % len(channels)], queue)))
        waits = await asyncio.gather(*tasks)
        for connection in connections:
            await connection.close()
        return sorted(waits)

    return asyncio.run(run())
