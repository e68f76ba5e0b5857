"""Runs the commands of docs/operate/upgrade.md against a node."""

from pathlib import Path

from harness.manual import run, shell_blocks
from harness.paths import ROOT
from harness.servers import Leveret

STOP, AWAIT_START, FINALIZE, SHOW_VERSION = shell_blocks(ROOT / "docs/operate/upgrade.md")


def replace_binary(node: Leveret, binary: Path | str) -> None:
    """Upgrades or rolls back one node of a cluster of three."""
    node.ask("told to stop")
    run(node, STOP)
    assert node.wait() == 0, node.log()
    node.binary = str(binary)
    node.start()
    run(node, AWAIT_START)
