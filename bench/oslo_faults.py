#!/usr/bin/env python3
"""Counts the failed oslo.messaging calls, and measures the longest pause, while each node of three has each fault in turn.

The service has a list of the nodes and the README's settings, and calls its own RPC server every 50 ms. A call fails if it raises, or has no
reply after oslo.messaging's default of 60 s. The exit status is 1 if the service does not recover from a fault.
Run it as root, with the Python of `tests/run`. It needs `nft`, and moves into a network namespace of its own.
"""

import argparse
import ctypes
import itertools
import logging
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests"))

from harness.cluster import Cluster, ctl  # noqa: E402
from harness.supervisor import RESTART_S, Supervisor  # noqa: E402
from oslo_gap import CALL_INTERVAL_S, GIVE_UP_S, SETTINGS, STEADY_S, start_service, transport_url  # noqa: E402

CLONE_NEWNET = 0x40000000
# Each node runs with its own group id, by which the firewall finds its outgoing connections.
FIRST_GROUP = 54321


class Member:
    """A node under a supervisor, and its faults. Each fault returns when it is over."""

    def __init__(self, cluster: Cluster, at: int) -> None:
        self.node, self.group = cluster.nodes[at], FIRST_GROUP + at
        self.port, self.all_ports = cluster.ports[at], ", ".join(map(str, cluster.ports))
        self.supervisor = Supervisor(self.node, kills=False)

    def start(self) -> None:
        self.node.start(["setpriv", f"--regid={self.group}", "--clear-groups", *self.supervisor.prefix], wait=False)

    def kill(self) -> None:
        self.node.close_process()
        time.sleep(RESTART_S)
        self.start()

    def pause(self, seconds: float, watchdog: bool = False) -> None:
        self.supervisor.kills = watchdog
        self.node.signal(signal.SIGSTOP)
        with suppress(subprocess.TimeoutExpired):
            self.node.wait(seconds)
        self.supervisor.kills = False
        if self.node.process:
            self.node.signal(signal.SIGCONT)
        else:
            time.sleep(RESTART_S)
            self.start()

    def reject(self, seconds: float) -> None:
        rules = f"""table ip faults {{
            chain output {{
                type filter hook output priority 0
                tcp flags & rst == rst accept
                tcp dport {self.port} reject with tcp reset
                meta skgid {self.group} tcp dport {{ {self.all_ports} }} reject with tcp reset
            }}
        }}"""
        subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
        time.sleep(seconds)
        subprocess.run(["nft", "delete table ip faults"], check=True)


FAULTS: dict[str, Callable[[Member], None]] = {
    "kill": Member.kill,
    "pause-2s": lambda member: member.pause(2),
    "pause-15s": lambda member: member.pause(15),
    "pause-15s-watchdog": lambda member: member.pause(15, watchdog=True),
    "reject-0.5s": lambda member: member.reject(0.5),
    "reject-5s": lambda member: member.reject(5),
}


@dataclass
class Call:
    started: float
    answered: float | None = None
    error: str | None = None


class Caller(threading.Thread):
    """Starts calls at a fixed rate. Every call has a thread, so that a lost call delays no other."""

    def __init__(self, ping: Callable[[], object]) -> None:
        super().__init__(daemon=True)
        self.ping, self.stopping = ping, threading.Event()
        self.calls: list[Call] = []

    def run(self) -> None:
        while not self.stopping.wait(CALL_INTERVAL_S):
            self.calls.append(Call(time.monotonic()))
            threading.Thread(target=self.make, args=(self.calls[-1],), daemon=True).start()

    def make(self, call: Call) -> None:
        try:
            self.ping()
            call.answered = time.monotonic()
        except Exception as error:
            call.error = type(error).__name__

    def longest_pause(self, begin: float, end: float) -> float:
        replies = sorted(call.answered for call in self.calls if call.answered and begin < call.answered < end)
        return max(later - earlier for earlier, later in itertools.pairwise([begin, *replies, end]))

    def recovers(self) -> bool:
        """Waits until replies have arrived without a pause for `STEADY_S`."""
        deadline = time.monotonic() + GIVE_UP_S
        time.sleep(STEADY_S)
        while (now := time.monotonic()) < deadline:
            if self.longest_pause(now - STEADY_S, now) < 0.5:
                return True
            time.sleep(0.2)
        return False

    def finish(self) -> None:
        self.stopping.set()
        self.join()
        while any(not (call.answered or call.error) and time.monotonic() < call.started + GIVE_UP_S + 1 for call in self.calls):
            time.sleep(0.2)

    def row(self, name: str, begin: float, end: float) -> str:
        calls = [call for call in self.calls if begin <= call.started < end]
        errors = [call.error or "no reply" for call in calls if not call.answered]
        slowest = max((call.answered - call.started for call in calls if call.answered), default=float("nan"))
        return f"| {name} | {len(calls)} | {len(errors)} | {self.longest_pause(begin, end):.2f} | {slowest:.2f} | {', '.join(sorted(set(errors)))} |"


def isolate_network() -> None:
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a network namespace; run this script as root")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def measure(members: list[Member], faults: list[str], numbers: list[int]) -> bool:
    """Prints a row for each fault and node. Returns whether the service recovered every time."""
    caller = Caller(start_service(transport_url([member.node.port for member in members]), SETTINGS["heartbeat 10"]))
    caller.start()
    periods, is_working = [], caller.recovers()
    for fault, number in itertools.product(faults, numbers):
        if not is_working:
            break
        member, name, begin = members[number - 1], f"{fault}, node {number}", time.monotonic()
        print(name, file=sys.stderr)
        FAULTS[fault](member)
        member.node.wait_serving()
        ctl(members[number % len(members)].node, "await_online_quorum_plus_one")
        is_working = caller.recovers()
        periods.append((name, begin, time.monotonic()))
    caller.finish()
    print("| fault | calls | failed | longest pause, s | slowest answered call, s | errors |\n|---|--:|--:|--:|--:|---|")
    print(*(caller.row(*period) for period in periods), sep="\n", flush=True)
    return is_working


def run(options: argparse.Namespace) -> None:
    isolate_network()
    # oslo.messaging logs every attempt to reconnect.
    logging.disable()
    with ExitStack() as stack:
        folder = options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = stack.enter_context(closing(Cluster(options.binary.resolve(), folder)))
        members = [Member(cluster, at) for at in range(len(cluster.nodes))]
        for member in members:
            stack.callback(member.supervisor.close)
            member.start()
        for node in cluster.nodes:
            node.wait_serving()
        if not measure(members, options.fault or list(FAULTS), options.node or [1, 2, 3]):
            raise TimeoutError(f"the service got no steady replies within {GIVE_UP_S} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", type=Path, default=ROOT / "target/release/leveret")
    parser.add_argument("--fault", action="append", choices=list(FAULTS), help="default: all")
    parser.add_argument("--node", action="append", type=int, choices=[1, 2, 3], help="default: all")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="a new folder in which the nodes' data and logs stay")
    options = parser.parse_args()
    # A normal exit would wait for oslo.messaging's threads, which reconnect for ever.
    try:
        run(options)
    except (Exception, KeyboardInterrupt):
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    main()
