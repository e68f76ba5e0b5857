"""Follows the advice of `doctor` as an operator would, beside a client that must keep working."""

import json
import os
import subprocess
import time
from collections.abc import Callable
from typing import Any

from wire import Broker, Wire

from harness.management import DEADLINE_S
from harness.servers import serves

Finding = dict[str, Any]
Action = Callable[[], object]
# A test has no service manager and must not set the clock. It acts for these two programs itself.
SHELL = 'leveret() { "$BINARY" "$@"; }; systemctl() { :; }; timedatectl() { :; }\n'
DESTRUCTIVE = ("delete_", "purge_", "force_", "reset", "forget_", "delivery-limit")


def shell(node: Any, command: str) -> subprocess.CompletedProcess[str]:
    environment = {"BINARY": str(node.binary), "LEVERET_DATA_DIR": str(node.data_dir), "PATH": os.environ["PATH"]}
    return subprocess.run(["bash", "-c", SHELL + command], env=environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False)


def paste(node: Any, command: str) -> str:
    done = shell(node, command)
    assert done.returncode == 0, done
    return done.stdout


def connect(node: Any, user: str = "guest", password: str = "guest", vhost: str = "/") -> Any:
    """A channel in confirm mode on a new connection."""
    channel = Wire.opened(Broker("127.0.0.1", node.port, user, password, vhost)).channel()
    channel.confirm()
    return channel


def flattened(findings: list[Finding]) -> list[Finding]:
    """Each finding, followed by its effects and by the similar ones."""
    return [finding for first in findings for finding in (first, *first.get("effects", []), *flattened(first.get("similar", [])))]


def poll(node: Any, is_done: Callable[[list[Finding]], object], meanwhile: Action | None) -> list[Finding]:
    deadline = time.monotonic() + DEADLINE_S
    while True:
        done = shell(node, "leveret ctl doctor --window 10 --formatter json")
        if done.stdout:
            findings = flattened(json.loads(done.stdout).get("findings", []))
            assert not [it for it in findings if any(word in (it["command"] or "") for word in DESTRUCTIVE)]
            if is_done(findings):
                return findings
        assert time.monotonic() < deadline, done
        if meanwhile:
            meanwhile()
        time.sleep(0.4)


def find(node: Any, kind: str, text: str = "", meanwhile: Action | None = None) -> Finding:
    """Waits for a finding of this kind that contains `text`."""

    def matches(finding: Finding) -> bool:
        return bool(finding["kind"] == kind and text in json.dumps(finding))

    return next(filter(matches, poll(node, lambda found: any(map(matches, found)), meanwhile)))


def cure(node: Any, kind: str, text: str = "", *, meanwhile: Action | None = None, by_hand: Action | None = None, last_resort: bool = False, client: Any = None) -> Finding:
    """Waits for a finding, runs its command, and waits for its end. `client`, or a new one, must then work.

    `meanwhile` keeps the trouble up. `by_hand` is the part of the advice that concerns a client or a host.
    """
    finding = find(node, kind, text, meanwhile)
    if by_hand:
        by_hand()
    paste(node, finding["command"])
    if last_resort:
        assert any(verb in finding["last_resort"]["warning"] for verb in ("delete", "discard", "dead-letters"))
        paste(node, finding["last_resort"]["command"])
    poll(node, lambda found: all((it["kind"], it.get("queue")) != (kind, finding.get("queue")) for it in found) and serves(node.port), meanwhile)
    channel = client or connect(node)
    queue = channel.declare(exclusive=True).queue
    channel.put(queue, b"works")
    assert channel.bodies(queue) == [b"works"]
    channel.delete(queue)
    return finding
