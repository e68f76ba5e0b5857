"""Decodes AMQP 1.0 values into a form that compares equal only if their types are equal too."""

import struct
from io import BytesIO
from typing import Any

CONSTANTS = {0x40: None, 0x41: True, 0x42: False, 0x43: "uint:0", 0x44: "ulong:0"}
NUMBERS = {
    0x50: ("ubyte", "B"), 0x51: ("byte", "b"), 0x52: ("uint", "B"), 0x53: ("ulong", "B"), 0x54: ("int", "b"), 0x55: ("long", "b"),
    0x60: ("ushort", "H"), 0x61: ("short", "h"), 0x70: ("uint", "I"), 0x71: ("int", "i"), 0x72: ("float", "f"), 0x73: ("char", "I"),
    0x74: ("decimal32", "I"), 0x80: ("ulong", "Q"), 0x81: ("long", "q"), 0x82: ("double", "d"), 0x83: ("timestamp", "q"), 0x98: ("uuid", "16s"),
}  # fmt: skip
# The name and the fields of each composite type and section.
COMPOSITES = {
    0x10: "open container hostname max-frame-size channel-max idle-time-out out-locales in-locales offered desired properties",
    0x11: "begin remote-channel next-outgoing-id incoming-window outgoing-window handle-max offered desired properties",
    0x12: "attach name handle role snd-mode rcv-mode source target unsettled incomplete delivery-count max-message-size offered desired properties",
    0x13: "flow next-incoming-id incoming-window next-outgoing-id outgoing-window handle delivery-count credit available drain echo properties",
    0x14: "transfer handle id tag format settled more rcv-mode state resume aborted batchable",
    0x15: "disposition role first last settled state batchable",
    0x16: "detach handle closed error",
    0x17: "end error",
    0x18: "close error",
    0x1D: "error condition description info",
    0x24: "accepted",
    0x25: "rejected error",
    0x26: "released",
    0x27: "modified failed undeliverable annotations",
    0x28: "source address durable expiry-policy timeout dynamic node-properties mode filter default-outcome outcomes capabilities",
    0x29: "target address durable expiry-policy timeout dynamic node-properties capabilities",
    0x2B: "delete-on-close",
    0x40: "sasl-mechanisms mechanisms",
    0x44: "sasl-outcome code data",
    0x70: "header durable priority ttl first-acquirer delivery-count",
    0x73: "properties id user to subject reply-to correlation-id content-type encoding expiry creation-time group sequence reply-to-group",
}
# A field with its default value counts as absent. Every flag is false by default.
DEFAULTS = {"snd-mode": "ubyte:2", "rcv-mode": "ubyte:0", "durable": "uint:0", "timeout": "uint:0"}
SECTIONS = {0x71: "delivery-annotations", 0x72: "annotations", 0x74: "application", 0x75: "data", 0x76: "sequence", 0x77: "value", 0x78: "footer"}


def number(value: str) -> int:
    """The number in a decoded value such as `uint:7`."""
    return int(value.partition(":")[2])


def read(source: BytesIO, code: int | None = None) -> Any:
    """A number becomes `type:value`, a symbol `:name`, and a composite a dictionary of its `kind` and the fields that are set."""
    code = source.read(1)[0] if code is None else code
    if code == 0:
        return described(read(source), read(source))
    if code in CONSTANTS:
        return CONSTANTS[code]
    if code in NUMBERS:
        name, layout = NUMBERS[code]
        return f"{name}:{struct.unpack('>' + layout, source.read(struct.calcsize('>' + layout)))[0]}"
    if code in (0x45, 0x56):
        return [] if code == 0x45 else source.read(1) != b"\0"
    width = 4 if code & 0x10 else 1
    data = source.read(int.from_bytes(source.read(width)))
    if code < 0xC0:
        return data if code & 15 == 0 else ":" * (code & 15 == 3) + data.decode(errors="backslashreplace")
    inner = BytesIO(data)
    count = int.from_bytes(inner.read(width))
    if code >= 0xE0:
        shared = inner.read(1)
        return {"array": [read(inner, shared[0]) for _ in range(count)]}
    items = [read(inner) for _ in range(count)]
    return dict(zip(map(str, items[::2]), items[1::2], strict=True)) if code & 1 else items


def described(descriptor: str, content: Any) -> dict[str, Any]:
    code = number(descriptor) if descriptor.startswith("ulong:") else -1
    if code not in COMPOSITES:
        return {"kind": SECTIONS.get(code, descriptor), "content": content}
    kind, *names = COMPOSITES[code].split()
    fields = zip(names, content, strict=False)
    return {"kind": kind} | {name: it for name, it in fields if it is not None and it is not False and it != DEFAULTS.get(name)}


def sections(payload: bytes) -> dict[str, Any]:
    """The sections of a message by name; those of the body in a list. An empty section counts as absent."""
    source, found = BytesIO(payload), dict[str, Any]()
    while source.tell() < len(payload):
        section = read(source)
        kind = section.pop("kind")
        if kind in ("data", "sequence", "value"):
            found.setdefault("body", []).append({kind: section["content"]})
        elif content := section.get("content", section):
            found[kind] = content
    return found
