"""Finds panics, such as failed assertions, in the logs of the nodes that tests start.

A node survives a panic in an HTTP request or during its stop, and a cluster survives the end of a node, so the test alone may pass.
"""

import re
from pathlib import Path

# Rust's own report: the thread and the location, and the first line of the message.
PANIC = re.compile(rb"^thread '.*panicked at .*(?:\n.*)?", re.MULTILINE)

# The offset up to which the log of each running node is read.
offsets: dict[Path, int] = {}
# The panics that `finish` has not reported yet.
found: list[str] = []


def read(log: Path) -> None:
    """Searches the lines that a node has completed since the last call."""
    if log not in offsets or not log.is_file():
        return
    with log.open("rb") as file:
        file.seek(offsets[log])
        text = file.read()
    text = text[: text.rfind(b"\n") + 1]
    offsets[log] += len(text)
    found.extend(f"{log.name}: {panic.decode(errors='replace')}" for panic in PANIC.findall(text))


def forget(log: Path) -> None:
    """Searches the rest of the log of a node that has ended."""
    read(log)
    offsets.pop(log, None)


def finish() -> list[str]:
    """Returns the panics since the last call, of running nodes and of those that have ended."""
    for log in list(offsets):
        read(log)
    failures = found.copy()
    found.clear()
    return failures
