"""The binary of the previous release: named by an environment variable, or built from git."""

import os
import subprocess
from pathlib import Path

from harness.paths import TARGET
from public_api import RELEASE, extract_release

VARIABLE = "LEVERET_TEST_PREVIOUS_BINARY"


def previous_binary() -> Path:
    """Returns the binary. The first call builds it under the target directory, which takes minutes."""
    if named := os.environ.get(VARIABLE):
        return Path(named).resolve()
    target = TARGET.resolve() / "compat" / f"{RELEASE}-build"
    binary = target / "release" / "leveret"
    if not binary.exists():
        source = extract_release(target / "source")
        command = ["cargo", "build", "--release", "--locked", "-p", "leveret", "--target-dir", str(target)]
        subprocess.run(command, cwd=source, check=True)
    return binary
