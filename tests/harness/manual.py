"""Reads the commands of the manual, so that tests run what the pages say."""

import re
import textwrap
from pathlib import Path

SHELL_BLOCK = re.compile(r"^([ \t]*)```sh[ \t]*\n(.*?)^\1```[ \t]*$", re.MULTILINE | re.DOTALL)


def shell_blocks(path: Path | str) -> list[str]:
    """Returns the text of each fenced `sh` block of a Markdown file, in order and without the indentation of a list."""
    return [textwrap.dedent(block) for _, block in SHELL_BLOCK.findall(Path(path).read_text(encoding="utf-8"))]
