"""Reads the live messages out of a standalone node's journal, by storage/FORMAT.md and the layout of an entry."""

import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

SEGMENT_HEADER_BYTES, RECORD_HEADER_BYTES = 4096, 40
ENTRY_RECORD, METADATA_GROUP = 1, 0
ENQUEUE, SETTLE, CHUNK = 1, 2, 7
FIRST_REFUSED_SLOT = 0xFFFE
# Bit 63 of a queue id is a mark.
ID_MASK = (1 << 63) - 1


class Stored(NamedTuple):
    body_bytes: int
    # The exchange name, the routing key, the properties and the body.
    content_bytes: int
    op_bytes: int


def entries(data_dir: Path) -> Iterator[bytes]:
    """The entries of the queue groups. The journal must not have recycled or removed a segment."""
    for segment in sorted((data_dir / "journal").glob("*.journal")):
        data, at = segment.read_bytes(), SEGMENT_HEADER_BYTES
        while at + RECORD_HEADER_BYTES <= len(data) and data[at + 12]:
            length, kind, group = struct.unpack_from("<IB3xI", data, at + 8)
            at += RECORD_HEADER_BYTES
            if kind == ENTRY_RECORD and group != METADATA_GROUP:
                yield data[at : at + length]
            at += (length + 7) // 8 * 8


def live_messages(data_dir: Path) -> dict[int, dict[int, Stored]]:
    """The messages that no Settle op names, by queue id and sequence number."""
    queues: dict[int, dict[int, Stored]] = {}
    for entry in entries(data_dir):
        count, ops, table_at = struct.unpack_from("<HII", entry, 2)
        table = [list(struct.unpack_from("<QQ", entry, table_at + 16 * slot)) for slot in range(count)]
        at = 16
        for _ in range(ops):
            kind, flags, slots, length = struct.unpack_from("<BBHI", entry, at)
            if kind == CHUNK:
                assert struct.unpack_from("<HH", entry, at + 20) == (0, 1), "a chunk must have one message"
            if kind in (ENQUEUE, CHUNK):
                body, properties, exchange, key = struct.unpack_from("<IIBB", entry, at + 8)
                for slot in struct.unpack_from(f"<{slots}H", entry, at + 32):
                    if slot < FIRST_REFUSED_SLOT:
                        queue, seq = table[slot]
                        queues.setdefault(queue & ID_MASK, {})[seq] = Stored(body, body + properties + exchange + key, length)
                        table[slot][1] += 1
            elif kind == SETTLE:
                live = queues.get(table[struct.unpack_from("<H", entry, at + 8)[0]][0] & ID_MASK, {})
                for item in range(at + 16, at + length, 24 if flags else 16):
                    first, messages = struct.unpack_from("<QI", entry, item)
                    for seq in [seq for seq in live if first <= seq < first + messages]:
                        del live[seq]
            at += length
    return queues
