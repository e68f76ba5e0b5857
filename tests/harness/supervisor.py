"""Acts as systemd's watchdog does for one node, with the settings of the packaged unit."""

import re
import signal
import socket
import threading
import time
import uuid
from contextlib import suppress

from harness.paths import ROOT
from harness.servers import Leveret

UNIT: dict[str, str] = dict(re.findall(r"^(\w+)=(.*)$", (ROOT / "broker/packaging/leveret.service").read_text(), re.MULTILINE))
TIMEOUT_S, RESTART_S = float(UNIT["WatchdogSec"]), float(UNIT["RestartSec"])
SIGNAL = signal.Signals[UNIT.get("WatchdogSignal", "SIGABRT")]


class Supervisor:
    """Receives a node's notifications. While `kills` is set, it signals a node whose keepalive is late. The caller starts and restarts the node."""

    def __init__(self, node: Leveret, timeout_s: float = TIMEOUT_S, kills: bool = True) -> None:
        self.node, self.timeout_s, self.kills = node, timeout_s, kills
        self.received: list[str] = []
        name = f"leveret-test-{uuid.uuid4()}"
        # The `prefix` for the node's `start`.
        self.prefix = ["env", f"NOTIFY_SOCKET=@{name}", f"WATCHDOG_USEC={timeout_s * 1e6:.0f}"]
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(f"\0{name}")
        self._socket.settimeout(0.05)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()

    def _watch(self) -> None:
        process, deadline = None, 0.0
        while not self._closed.is_set():
            with suppress(TimeoutError):
                assignment = self._socket.recv(256).decode().strip()
                name, _, value = assignment.partition("=")
                if name == "WATCHDOG_USEC":
                    self.timeout_s = int(value) / 1e6
                process = None if name == "STOPPING" else self.node.process
                deadline = time.monotonic() + self.timeout_s
                self.received.append(assignment)
            if process and self.kills and time.monotonic() > deadline:
                process.send_signal(SIGNAL)
                process = None

    def keepalives(self) -> int:
        return self.received.count("WATCHDOG=1")

    def close(self) -> None:
        self._closed.set()
        self._thread.join()
        self._socket.close()
