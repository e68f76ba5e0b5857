"""Checks that a healthy broker has nothing to report: no finding of `doctor`, no alert of the manual, and no warning."""

import json
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import cast

from harness.cluster import ctl
from harness.management import DEADLINE_S, Managed
from harness.servers import Leveret

# The tests share their machine with compilers, so its disk can really be slow.
OF_THE_MACHINE = ("slow_disk", "slow_node")
# The warnings of the same causes.
SLOW_MACHINE = re.compile("one step of an operation took over|this node is much slower than its peers")
WARNING = re.compile(r" (WARN|ERROR) ")
# The alerts of docs/operate/monitoring.md and docs/operate/damage.md, and the counters of lost and refused work. All stay 0.
ALERTS = (
    "leveret_alarms_minority",
    "leveret_publishers_blocked",
    "leveret_replicas_paused",
    "leveret_queues_without_leader",
    "leveret_finalize_due",
    "leveret_damage_found_total",
    "leveret_damage_repaired_messages_total",
    "leveret_damage_set_aside_messages_total",
    "leveret_damage_unacknowledged_losses",
    "leveret_dead_letter_cycles_total",
    "rabbitmq_alarms_memory_used_watermark",
    "rabbitmq_alarms_free_disk_space_watermark",
    "rabbitmq_auth_attempts_failed_total",
    "rabbitmq_global_messages_unroutable_dropped_total",
    "rabbitmq_global_messages_unroutable_returned_total",
)


def findings(node: Leveret, window_s: int) -> list[tuple[str, str, list[str]]]:
    output = ctl(node, "doctor", "--window", str(window_s), "--formatter", "json", code=None)
    found = json.loads(output.splitlines()[0])["findings"]
    return [(it["kind"], it["summary"], it["evidence"]) for it in found if it["kind"] not in OF_THE_MACHINE]


def alerts(node: Managed, is_member: bool) -> list[str]:
    lines = node.metrics.send("GET", "/metrics").body.decode().splitlines()
    samples = [(re.split(r"[{ ]", line)[0], float(line.split()[-1]), line) for line in lines if line and not line.startswith("#")]
    assert not is_member or set(ALERTS) <= {name for name, _, _ in samples}, set(ALERTS) - {name for name, _, _ in samples}
    return [line for name, value, line in samples if (name in ALERTS and value != 0) or (name == "leveret_group_spare_members" and value < 1)]


def assert_quiet(nodes: Iterable[Managed]) -> None:
    """Waits until all nodes are quiet. Waiting hides no counter, and no finding that the longest window remembers."""
    nodes, deadline = list(nodes), time.monotonic() + DEADLINE_S
    for node in nodes:
        server = cast("Leveret", node.server)
        while noise := [*findings(server, 600), *findings(server, 10), *alerts(node, len(nodes) > 1)]:
            assert time.monotonic() < deadline, noise
            time.sleep(0.5)


@contextmanager
def quietly(nodes: Sequence[Leveret], since_start: bool = False) -> Iterator[None]:
    """Asserts that no node logs a warning or an error during the block, and that `doctor` then has no finding.

    With `since_start`, the whole log of each running process counts.
    """
    starts = {node: node.log_start if since_start else node.log_path.stat().st_size for node in nodes if node.log_path.exists()}
    yield
    deadline = time.monotonic() + DEADLINE_S
    running = [node for node in nodes if node.process]
    while (found := [finding for node in running for window_s in (600, 10) for finding in findings(node, window_s)]) and time.monotonic() < deadline:
        time.sleep(0.5)
    logs = {node.data_dir.name: node.log_path.read_bytes()[starts.get(node, 0) :].decode() for node in nodes}
    warnings = [f"{name}: {line}" for name, log in logs.items() for line in log.splitlines() if WARNING.search(line) and not SLOW_MACHINE.search(line)]
    assert not warnings and not found, "\n".join([*warnings, *map(str, found)])
