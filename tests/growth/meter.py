"""Runs nodes under the Valgrind tool of meter.c, and reads their instruction counts."""

import contextlib
import mmap
import re
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from harness.management import DEADLINE_S

COUNTERS = 1 << 19
# Nodes are at rest if these passes find no runnable thread, and fewer instructions than this are executed meanwhile.
REST_PASSES, REST_INTERVAL_S, REST_INSTRUCTIONS = 3, 0.001, 200_000


class Slice(NamedTuple):
    instructions: int = 0
    kind: str = ""
    stack: tuple[str, ...] = ()


class Work(NamedTuple):
    """The instructions of all nodes by function, and their longer slices."""

    functions: Counter[str]
    slices: list[Slice]
    seconds: float

    @property
    def longest(self) -> Slice:
        return max(self.slices, default=Slice())

    def least(self, other: "Work") -> "Work":
        """The work that two runs have in common. Timers and amortised work drop out."""
        return Work(self.functions & other.functions, self.slices + other.slices, min(self.seconds, other.seconds))


def build_tool(folder: Path) -> None:
    def config(option: str) -> list[str]:
        return subprocess.check_output(["pkg-config", option, "valgrind"], text=True).split()

    flags = ["-O2", "-DVGA_amd64", "-DVGO_linux", "-DVGP_amd64_linux", "-fno-stack-protector", "-fno-builtin", "-fno-pie"]
    flags += ["-static", "-nostdlib", "-u_start", f"-Wl,-Ttext-segment={config('--variable=valt_load_address')[0]}"]
    libraries = [*config("--libs"), "-lgcc-sup-amd64-linux"]
    source = Path(__file__).with_suffix(".c")
    subprocess.run(["cc", *flags, *config("--cflags"), source, *libraries, "-o", folder / "meter-amd64-linux"], check=True)
    preload = next(Path(config("--variable=prefix")[0]).glob("lib*/valgrind/vgpreload_core-amd64-linux.so"))
    (folder / preload.name).symlink_to(preload)


def demangle(*names: str) -> list[str]:
    text = subprocess.check_output(["c++filt"], input="\n".join(names), text=True)
    return re.sub(r"::h[0-9a-f]{16}.*", "", text).splitlines()


class Meter:
    """The counters of one process, which is started under `prefix`. The caller then sets `pid`."""

    def __init__(self, tool: Path, stem: Path) -> None:
        self.log, self.log_offset, self.pid = stem.with_suffix(".meter"), 0, 0
        self.names: list[str] = []
        self.seen: list[int] = []
        with stem.with_suffix(".counters").open("w+b") as file:
            file.truncate(8 * COUNTERS)
            self.counters = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
        # Valgrind counts `rep movsb` and `rep stosb` once for each byte.
        tunables = ":".join(f"glibc.cpu.x86_rep_{name}_threshold={1 << 40}" for name in ("movsb", "stosb"))
        self.prefix = ["env", f"VALGRIND_LIB={tool}", f"GLIBC_TUNABLES={tunables}", "valgrind", "--tool=meter", "--quiet"]
        self.prefix += ["--vgdb=no", "--fair-sched=yes", f"--log-file={self.log}", f"--counters={file.name}"]

    def is_runnable(self) -> bool:
        for thread in Path(f"/proc/{self.pid}/task").iterdir():
            with contextlib.suppress(OSError):
                if (thread / "stat").read_bytes().rpartition(b") ")[2][0] in b"RD":
                    return True
        return False

    def take(self, functions: Counter[str]) -> list[Slice]:
        """Adds the instructions since the last call to `functions`, and returns the slices."""
        with self.log.open() as log:
            log.seek(self.log_offset)
            lines = log.read().split("\n")[:-1]
        slices = []
        for line in lines:
            self.log_offset += len(line) + 1
            match line.split():
                case ["function", *words]:
                    self.names.append(" ".join(words))
                    self.seen.append(0)
                case ["slice", instructions, kind, *stack]:
                    slices.append(Slice(int(instructions), kind, tuple(stack)))
        before, self.seen = self.seen, self.counters[1 : 1 + len(self.names)].tolist()
        for name, old, new in zip(self.names, before, self.seen, strict=True):
            if old != new:
                functions[name] += new - old
        return slices


def await_rest(meters: list[Meter]) -> None:
    def is_asleep() -> bool:
        time.sleep(REST_INTERVAL_S)
        return not any(map(Meter.is_runnable, meters))

    deadline = time.monotonic() + DEADLINE_S
    while True:
        before = sum(meter.counters[0] for meter in meters)
        # One pass over the threads can miss both sides of a wakeup.
        if all(is_asleep() for _ in range(REST_PASSES)) and sum(meter.counters[0] for meter in meters) - before < REST_INSTRUCTIONS:
            return
        time.sleep(5 * REST_INTERVAL_S)
        assert time.monotonic() < deadline, "the nodes do not come to rest"


def measure(meters: list[Meter], action: Callable[[], object]) -> Work:
    """Runs `action`. Returns the work from the end of the last measurement until the nodes are at rest again."""
    started, functions = time.monotonic(), Counter[str]()
    action()
    await_rest(meters)
    return Work(functions, [each for meter in meters for each in meter.take(functions)], time.monotonic() - started)
