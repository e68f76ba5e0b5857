"""Reads and changes the files of a node's data directory, as storage/FORMAT.md describes them."""

import hashlib
import struct
from collections.abc import Callable
from pathlib import Path

from harness.servers import Leveret

NEWEST = 11
# The version of release 0.7.0, to which a start migrates older data.
OLDEST_SERVED = 10
VERSION_FILE = "checkpoints/group-4294967295.checkpoint"


def crc32c(data: bytes | bytearray, start: int = 0) -> int:
    crc = start ^ 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def data_version(node: Leveret) -> int:
    file = node.data_dir / VERSION_FILE
    return int.from_bytes(file.read_bytes()[8:12], "little") if file.exists() else 1


def write_data_version(node: Leveret, version: int) -> None:
    header = b"LEVCHKP\n" + struct.pack("<I64x", version)
    (node.data_dir / VERSION_FILE).write_bytes(header + struct.pack("<I", crc32c(header)))


def cluster_id(node: Leveret) -> bytes:
    identity: bytes = (node.data_dir / "cluster/identity").read_bytes()
    return identity[16:32]


def contents(node: Leveret) -> dict[Path, bytes]:
    """The digest of each file, and an empty one for each folder. The sockets that a killed node has left do not count."""
    return {path: hashlib.sha256(path.read_bytes()).digest() if path.is_file() else b"" for path in node.data_dir.rglob("*") if not path.is_socket()}


def rewrite_entry(node: Leveret, marker: bytes, change: Callable[[bytes], bytes]) -> tuple[int, int, int]:
    """Changes the journal record that contains `marker`, with valid checksums. Returns its index, term and group."""
    file = next(file for file in sorted(node.data_dir.glob("journal/*.journal")) if marker in file.read_bytes())
    data = bytearray(file.read_bytes())
    seed, found, at = crc32c(data[16:36]), data.rindex(marker), 4096
    while (end := at + 40 + struct.unpack_from("<I", data, at + 8)[0]) <= found:
        at = (end + 7) & ~7
    data[at + 40 : end] = change(bytes(data[at + 40 : end]))
    struct.pack_into("<I", data, at + 4, crc32c(data[at + 40 : end], seed))
    struct.pack_into("<I", data, at, crc32c(data[at + 4 : at + 40], seed ^ at))
    file.write_bytes(data)
    group, _, index, term = struct.unpack_from("<IIQQ", data, at + 16)
    return index, term, group
