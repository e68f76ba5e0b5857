"""Seeded AMQP 1.0 messages, and the comparable form of a delivered one."""

import time
import uuid
from random import Random
from typing import Any

from harness import amqp10 as a
from harness.amqp10 import encode
from proton import byte, float32, int32, short, symbol, timestamp, ubyte, uint, ulong, ushort

from judge import differences
from judge.amqp10_types import number

SCALARS: list[Any] = [None, True, False, "", "zürich", symbol("s"), b"bytes", b"\xff\0", 0, -5, 2**40, byte(-1), ubyte(200), short(-300), ushort(300)]
SCALARS += [int32(7), uint(7), ulong(7), 1.5, float32(0.5), timestamp(1_700_000_000_123)]
NESTED = [[1, "a"], [], {"key": int32(1)}]
IDS = ["id", "", "i" * 300, ulong(9), uuid.UUID(int=2**100 + 7), b"binary"]
# No annotation gets the first of the scalars.
differences.listed("amqp10.null-annotation")


def some(random: Random, choices: list[Any], chance: float = 0.4) -> Any:
    return random.choice(choices) if random.random() < chance else None


def pairs(random: Random, names: list[Any], values: list[Any]) -> dict[Any, Any]:
    return {name: random.choice(values) for name in random.sample(names, random.randint(1, len(names)))}


def message(random: Random, label: str, to: str | None = None, is_converted: bool = False) -> bytes:
    """A message with any subset of the sections. Its body has the label."""
    header = [random.random() < 0.6, some(random, [ubyte(it) for it in (0, 4, 9)]), some(random, [uint(600_000)]), None, some(random, [uint(3)], 0.1)]
    properties = [
        some(random, IDS), some(random, [b"guest"], 0.2), to, some(random, ["subject"]), some(random, ["/queues/a%20b", "plain", "/exchanges/x/k", "/exchanges/amq.topic/r.a%20b"]),
        some(random, IDS), some(random, [symbol("text/plain")]), some(random, [symbol("gzip")], 0.2), some(random, [timestamp(4_000_000_000_000)], 0.1),
        some(random, [timestamp(1_700_000_000_999)]), some(random, ["group"]), some(random, [uint(2)], 0.1), some(random, ["other"], 0.1),
    ]  # fmt: skip
    data = encode(a.DATA, label.encode())
    bodies = [data] * 3 + [data + encode(a.DATA, bytes(9000)), encode(a.VALUE, label), encode(a.VALUE, {"n": label}), encode(a.SEQUENCE, [label, 1]) * 2]
    body = random.choice(bodies)
    has_footer = body.startswith(data) or not (is_converted and differences.listed("amqp10.footer"))
    optional = [
        (0.8, encode(a.HEADER, header)),
        (0.1, encode(0x71, {symbol("x-hop"): 1})),
        (0.4, encode(a.ANNOTATIONS, pairs(random, [symbol("x-a"), symbol("x-opt-b")], SCALARS[1:] + NESTED))),
        (1 if to else 0.7, encode(a.PROPERTIES, properties)),
        (0.5, encode(a.APPLICATION, pairs(random, ["a", "b c", "ü"], SCALARS))),
        (1, body),
        (0.1 * has_footer, encode(a.FOOTER, {symbol("x-sum"): uint(1)})),
    ]
    return b"".join(section for chance, section in optional if random.random() < chance)


def timeless(value: Any) -> Any:
    """Replaces the times of a message's deaths by their order, once they are seen to be recent."""
    if isinstance(value, list):
        return [timeless(it) for it in value]
    if not isinstance(value, dict):
        return value
    if ":first-time" not in value:
        return {key: timeless(it) for key, it in value.items()}
    first, last = (number(value[key]) for key in (":first-time", ":last-time"))
    is_one_time = first == last or value[":count"] != "ulong:1"
    return value | dict.fromkeys((":first-time", ":last-time"), is_one_time and time.time() - 3600 < first / 1000 <= last / 1000 <= time.time() + 1)
