"""Finds the `leveret` binary, and runs its server and its control commands."""

import os
import subprocess
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path
from typing import IO

Settings = Mapping[str, str | int | float | bool]
"""Keys and values as in rabbitmq.conf."""

TIMEOUT_S = 60.0
"""How long a start, a stop or a control command may take."""


class LeveretError(RuntimeError):
    """A node did not start or stop, or a control command failed."""


def binary() -> Path:
    """The program that `LEVERET_BINARY` names, or else the one of this package."""
    if named := os.environ.get("LEVERET_BINARY"):
        return Path(named)
    try:
        files = metadata.files("leveret") or []
    except metadata.PackageNotFoundError:
        files = []
    candidates = [Path(file.locate()) for file in files if file.name == "leveret"]
    # `pip install --target` moves the program, and does not record that.
    candidates.append(Path(__file__).parents[1] / "bin" / "leveret")
    for candidate in candidates:
        if candidate.is_file():
            return candidate.resolve()
    raise LeveretError("the program leveret is missing. Install the package again, or set LEVERET_BINARY")


def environment() -> dict[str, str]:
    """This process's variables, without those that are meant for another broker."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("RABBITMQ_", "LEVERET_"))}


def spawn(options: list[str], settings: Settings, stdout: IO[bytes] | int, log: IO[bytes]) -> subprocess.Popen[bytes]:
    """Starts a node, which stops when this process exits."""
    values = {key: str(value).lower() if isinstance(value, bool) else value for key, value in settings.items()}
    return subprocess.Popen(
        [binary(), "server", *options, *(f"--set={key}={value}" for key, value in values.items())],
        stdin=subprocess.DEVNULL,
        stdout=stdout,
        stderr=log,
        env={**environment(), "LEVERET_ENDS_WITH": str(os.getpid())},
        # Ctrl-C must not stop the node before the teardown of its clients.
        start_new_session=True,
    )


def stop(process: subprocess.Popen[bytes]) -> None:
    """Shuts a node down, unless it has exited."""
    process.terminate()
    try:
        process.wait(TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
        raise LeveretError(f"the node did not stop within {TIMEOUT_S:.0f} s, and was killed") from None


def read_log(log: IO[bytes]) -> str:
    """Reads a log without moving the offset at which its node writes."""
    return os.pread(log.fileno(), os.fstat(log.fileno()).st_size, 0).decode(errors="replace")


def ctl(data_dir: Path, words: tuple[str, ...]) -> str:
    done = subprocess.run(
        [str(binary()), "ctl", "--data-dir", str(data_dir), *words],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        env=environment(),
        timeout=TIMEOUT_S,
    )
    if done.returncode != 0:
        raise LeveretError(f"leveret ctl exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout
