"""Runs HAProxy with a packaged or generated file."""

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from .servers import have
from .switches import missing_tool


def unprivileged(text: str) -> str:
    """The configuration without the lines that need root, the package's user or many file descriptors."""
    text = re.sub(r"(?m)^ +(user|group) haproxy\n", "", text)
    return re.sub(r"(?m)^( +maxconn) \d+$", r"\1 200", text)


@contextmanager
def running(text: str, folder: Path) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    """Yields the master process, which reloads on SIGUSR2, and the log, which has each change of a check's result."""
    if not have("haproxy"):
        missing_tool("there is no haproxy")
    config, log = folder / "haproxy.cfg", folder / "haproxy.log"
    config.write_text(unprivileged(text).replace("\ndefaults\n", "\ndefaults\n    option log-health-checks\n"))
    with log.open("w") as output, subprocess.Popen(["haproxy", "-W", "-db", "-f", config], stdout=output, stderr=output) as process:
        try:
            yield process, log
        finally:
            process.terminate()
            print(log.read_text()[-3000:])
