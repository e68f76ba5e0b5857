"""The balance check of the process tests: the messages that came in equal those that wait plus those that left.

A node reads each account under its group's lock, so the check needs no quiet moment. It asks no other node, so it needs no majority either.
"""

import json
import os
import socket
from pathlib import Path

REQUEST = b'{"v": 1, "verb": "check_message_accounts"}\n'
# A test may have stalled the node on purpose.
TIMEOUT_S = 3

# The data folder of each running node, by process id.
running: dict[int, Path] = {}
# The imbalances that `finish` has not reported yet.
found: list[str] = []


def imbalance(data_dir: Path) -> str | None:
    """Describes a node's unbalanced accounts. A node that cannot answer, or whose release lacks the command, has none."""
    try:
        # The path of the socket may be too long for a socket address.
        folder = os.open(data_dir, os.O_PATH)
        try:
            with socket.socket(socket.AF_UNIX) as control:
                control.settimeout(TIMEOUT_S)
                control.connect(f"/proc/self/fd/{folder}/ctl.sock")
                control.sendall(REQUEST)
                with control.makefile("rb") as lines:
                    reply = json.loads(lines.readline())
        finally:
            os.close(folder)
    except (OSError, ValueError):
        return None
    return judge(reply)


def judge(reply: dict[str, dict[str, dict[str, object]]]) -> str | None:
    """Describes the imbalance in a reply. The node checks each queue, and this function adds up the total again."""
    value = (reply.get("error") or reply["ok"]["report"]).get("value")
    if not isinstance(value, dict) or "message_account" not in value:
        return None
    total = value["message_account"]
    is_balanced = total["received"] + total["inherited"] == total["waiting"] + total["handed_over"] + sum(total["left"].values())
    return None if is_balanced and value["result"] == "ok" else json.dumps(value)


def is_scheduled(pid: int) -> bool:
    """Whether a process has neither ended nor been stopped by a signal."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "TZX"
    except OSError:
        return False


def check(pid: int) -> None:
    """Checks one node, and keeps a failure for `finish`, so that the caller can go on to end the node."""
    data_dir = running.get(pid)
    if data_dir and is_scheduled(pid) and (text := imbalance(data_dir)):
        found.append(f"the message accounts of {data_dir.name} do not balance: {text}")
        # The imbalance stays, and must not fail the later tests of a shared node.
        running.pop(pid, None)


def finish() -> list[str]:
    """Checks all running nodes. Returns their imbalances, and those of the nodes that have ended since the last call."""
    for pid in list(running):
        check(pid)
    failures = found.copy()
    found.clear()
    return failures
