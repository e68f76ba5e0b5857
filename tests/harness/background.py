"""Runs commands beside the tests. By default they have idle priority, and use only the processor time that the tests leave over."""

import contextlib
import os
import signal
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from harness.paths import ROOT

LOWEST_PRIORITY = 19


@dataclass(frozen=True)
class Outcome:
    """The result of one command of a part."""

    part: str
    command: Sequence[str]
    code: int
    output: str
    seconds: float
    processor_seconds: float


def wait_measured(child: subprocess.Popen[str]) -> tuple[int, float]:
    """Waits for a child. Returns its exit code, and the processor time of it and of the processes that it waited for."""
    _, status, usage = os.wait4(child.pid, 0)
    child.returncode = os.waitstatus_to_exitcode(status)
    return child.returncode, usage.ru_utime + usage.ru_stime


class Background:
    """Commands that run one after another in a thread, from `start` until `finish`. A failure is printed at once."""

    def __init__(self, checks: Mapping[str, Sequence[Sequence[str]]], niceness: int = LOWEST_PRIORITY) -> None:
        self._niceness = niceness
        self._commands = [(part, command) for part, commands in checks.items() for command in commands]
        self._outcomes: list[Outcome] = []
        self._thread = threading.Thread(target=self._run_all, daemon=True)
        # Guards `_child` and `_cancelled`, so that no command starts after `cancel`.
        self._lock = threading.Lock()
        self._child: subprocess.Popen[str] | None = None
        self._cancelled = False

    def start(self) -> None:
        """Starts the commands. Later calls do nothing."""
        if self._thread.ident is None:
            self._thread.start()

    def finish(self) -> list[Outcome]:
        """Waits for all commands, and returns the outcomes that no earlier call has returned."""
        self.start()
        self._thread.join()
        outcomes, self._outcomes = self._outcomes, []
        return outcomes

    def cancel(self) -> None:
        """Kills the command that is running, and starts no other."""
        with self._lock, contextlib.suppress(ProcessLookupError):
            self._cancelled = True
            if self._child is not None and self._child.returncode is None:
                os.killpg(self._child.pid, signal.SIGKILL)

    def _run_all(self) -> None:
        for part, command in self._commands:
            started = time.monotonic()
            try:
                code, processor_seconds, output = self._run(command)
            except OSError as error:
                code, processor_seconds, output = 1, 0, f"{error}\n"
            self._outcomes.append(Outcome(part, command, code, output, time.monotonic() - started, processor_seconds))
            if code != 0 and not self._cancelled:
                print(f"\n{output}== {part} FAILED in the background, with exit code {code}", flush=True)

    def _run(self, command: Sequence[str]) -> tuple[int, float, str]:
        with self._lock:
            if self._cancelled:
                return 1, 0, "cancelled\n"
            child = self._child = subprocess.Popen(
                ["nice", f"-n{self._niceness}", *command],
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                errors="replace",
                start_new_session=True,
            )
        # A kernel with autogroups divides time between sessions first, and applies `nice` only within one.
        with contextlib.suppress(OSError):
            Path(f"/proc/{child.pid}/autogroup").write_text(str(self._niceness))
        assert child.stdout is not None
        with child.stdout:
            output = child.stdout.read()
        return *wait_measured(child), output
