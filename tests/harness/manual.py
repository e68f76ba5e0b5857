"""Reads the commands of the manual, so that tests run what the pages say."""

import os
import re
import subprocess
import tempfile
import textwrap
from collections.abc import Mapping
from pathlib import Path

from harness.servers import Leveret

BLOCK = re.compile(r"^([ \t]*)```(\w+)[ \t]*\n(.*?)^\1```[ \t]*$", re.MULTILINE | re.DOTALL)
TIMEOUT_S = 240


def code_blocks(path: Path | str, language: str) -> list[str]:
    """Returns the text of each fenced block of a language in a Markdown file, in order and without the indentation of a list."""
    return [textwrap.dedent(block) for _, tag, block in BLOCK.findall(Path(path).read_text(encoding="utf-8")) if tag == language]


def shell_blocks(path: Path | str) -> list[str]:
    """Returns the `sh` blocks of a Markdown file."""
    return code_blocks(path, "sh")


def shell_block(path: Path, text: str) -> str:
    """Returns the one `sh` block of a Markdown file that contains `text`."""
    (block,) = [block for block in shell_blocks(path) if text in block]
    return block


def adapted(block: str, replacements: Mapping[str, object]) -> str:
    """Replaces a block's example names in one pass, so that no replacement changes another."""
    return re.sub("|".join(map(re.escape, replacements)), lambda found: str(replacements[found[0]]), block)


def run(node: Leveret, commands: str) -> str:
    """Runs commands as on the node's host, and returns their output. All must succeed."""
    with tempfile.TemporaryDirectory() as folder:
        for name in ("leveret", "rabbitmqctl"):
            Path(folder, name).symlink_to(Path(node.binary).resolve())
        path = folder + os.pathsep + os.environ["PATH"]
        environment = {**os.environ, "PATH": path, "LEVERET_DATA_DIR": str(node.data_dir)}
        done = subprocess.run(
            ["sh", "-ec", commands],
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
    assert done.returncode == 0, f"{commands}{done.stdout}{done.stderr}"
    return done.stdout
