"""Checks a folder of Markdown pages."""

import re
from pathlib import Path


def dead_links(folder: Path) -> list[str]:
    """The relative links that lead to no file within `folder`."""
    return [
        f"{page.relative_to(folder)}: {link}"
        for page in folder.rglob("*.md")
        for link in re.findall(r"\]\(([^):#]+)[)#]", page.read_text())
        if not ((target := (page.parent / link).resolve()).is_file() and target.is_relative_to(folder.resolve()))
    ]
