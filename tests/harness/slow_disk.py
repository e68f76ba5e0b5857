"""Slows the syncs of real nodes down, with a preloaded library."""

import subprocess
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

# Delays each fdatasync by the milliseconds that the file SLOW_SYNC_FILE names, while it exists.
SLOW_SYNC = """
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int fdatasync(int fd) {
    int ms = 0;
    FILE *file = fopen(getenv("SLOW_SYNC_FILE"), "r");
    if (file) {
        if (fscanf(file, "%d", &ms) == 1) usleep(ms * 1000);
        fclose(file);
    }
    return syscall(SYS_fdatasync, fd);
}
"""


def slow_syncs(nodes: Iterable[Any], folder: Path) -> Callable[[Any, int], object]:
    """Prepares nodes that have not started. Returns a function that sets a node's delay in milliseconds."""
    library = folder / "slow_sync.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=SLOW_SYNC, text=True, check=True)
    for node in nodes:
        node.environment = {**node.environment(), "LD_PRELOAD": str(library), "SLOW_SYNC_FILE": f"{node.data_dir}.delay"}.copy
    return lambda node, ms: Path(f"{node.data_dir}.delay").write_text(str(ms))
