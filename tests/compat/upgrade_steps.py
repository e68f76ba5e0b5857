"""Runs the commands of docs/operate/upgrade.md against a node."""

import os
import subprocess
import tempfile
from pathlib import Path

from harness.manual import shell_blocks
from harness.paths import ROOT
from harness.servers import Leveret

SHOW_VERSION, STOP, AWAIT_START, FINALIZE = shell_blocks(ROOT / "docs/operate/upgrade.md")
TIMEOUT_S = 240


def run(node: Leveret, commands: str) -> str:
    """Runs commands as on the node's host, and returns their output. All must succeed."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "leveret").symlink_to(Path(node.binary).resolve())
        path = folder + os.pathsep + os.environ["PATH"]
        environment = {**os.environ, "PATH": path, "LEVERET_DATA_DIR": str(node.data_dir)}
        done = subprocess.run(
            ["sh", "-ec", commands], env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
    assert done.returncode == 0, f"{commands}{done.stdout}{done.stderr}"
    return done.stdout


def replace_binary(node: Leveret, binary: Path | str) -> None:
    """Upgrades or rolls back one node of a cluster of three."""
    node.ask("told to stop")
    run(node, STOP)
    assert node.wait() == 0, node.log()
    node.binary = str(binary)
    node.start()
    run(node, AWAIT_START)
