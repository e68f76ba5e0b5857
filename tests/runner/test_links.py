"""Every relative link in the repository's Markdown files leads to a file, and to a heading if it names one."""

import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

from harness.lint import source_files

ROOT = Path(__file__).resolve().parents[2]
FENCED = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)
CODE_SPAN = re.compile(r"`[^`\n]*`")
HEADING = re.compile(r"^#{1,6} +(.+)$", re.MULTILINE)
INLINE_TARGET = re.compile(r"\]\(([^)\s]+)[^)]*\)")
REFERENCE_TARGET = re.compile(r"^\[[^\]]+\]: +(\S+)", re.MULTILINE)


def prose(page: Path) -> str:
    """The text of a page without its fenced code blocks."""
    return FENCED.sub("", page.read_text(encoding="utf-8"))


def anchors(page: Path) -> Iterator[str]:
    """The anchors that GitHub gives to the headings of a page."""
    seen: Counter[str] = Counter()
    for heading in HEADING.findall(prose(page)):
        text = INLINE_TARGET.sub("", heading).strip().lower()
        anchor = re.sub(r"[^\w\- ]", "", text).replace(" ", "-")
        yield f"{anchor}-{seen[anchor]}" if seen[anchor] else anchor
        seen[anchor] += 1


def broken_links(page: Path) -> Iterator[str]:
    """The targets of a page's relative links whose file or heading does not exist."""
    text = CODE_SPAN.sub("", prose(page))
    for target in INLINE_TARGET.findall(text) + REFERENCE_TARGET.findall(text):
        url = urlsplit(target)
        if url.scheme or url.netloc:
            continue
        path = page.parent / unquote(url.path) if url.path else page
        if not path.exists() or (url.fragment and path.suffix == ".md" and unquote(url.fragment) not in anchors(path)):
            yield target


def test_relative_links_resolve() -> None:
    pages = [file for file in source_files(ROOT) if file.suffix == ".md"]
    assert ROOT / "README.md" in pages
    assert [f"{page.relative_to(ROOT)}: {target}" for page in pages for target in broken_links(page)] == []


def test_missing_files_and_headings_are_found(tmp_path: Path) -> None:
    (tmp_path / "other.md").write_text("# The `ctl` tool's name\n## Twice\n## Twice\n```sh\n# comment\n```\n")
    page = tmp_path / "page.md"
    page.write_text(
        "# Top\n"
        "[a](other.md) [b](other.md#the-ctl-tools-name) [c](other.md#twice-1) [d](#top) [e](https://example.org/x)\n"
        "`[f](span.md)`\n```\n[g](fenced.md)\n```\n"
        "![h](gone.png) [`i`](other.md#comment) [j](#bottom)\n"
        "[k]: reference.md\n"
    )
    assert list(broken_links(page)) == ["gone.png", "other.md#comment", "#bottom", "reference.md"]
