"""The site that docs/tools/build-site builds has every page, and its links lead to its own files and anchors."""

import html
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from harness.paths import ROOT
from harness.programs import provide
from harness.switches import missing_tool

DOCS = ROOT / "docs"
BUILD = [sys.executable, DOCS / "tools/build-site"]
TARGET = re.compile(r'<(?:a|img|link|script|iframe)\b[^>]*? (?:href|src)="([^"]*)"')
ID = re.compile(r'<[^>]*? id="([^"]*)"')


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    provide(["mdbook"])
    if not shutil.which("mdbook"):
        missing_tool("the site needs mdbook, or micromamba to install it")
    folder = tmp_path_factory.mktemp("site").resolve()
    subprocess.run([*BUILD, folder], check=True)
    return folder


def broken_links(site: Path) -> Iterator[str]:
    # The links of the page for missing files start at the server's root.
    pages = {page: page.read_text("utf-8") for page in sorted(site.rglob("*.html")) if page.name != "404.html"}
    ids = {page: set(ID.findall(text)) for page, text in pages.items()}
    for page, text in pages.items():
        for target in TARGET.findall(text):
            url = urlsplit(html.unescape(target))
            if url.scheme or url.netloc:
                continue
            path = (page.parent / unquote(url.path)).resolve() if url.path else page
            has_anchor = not url.fragment or unquote(url.fragment) in ids.get(path, ())
            if not (path.is_file() and path.is_relative_to(site) and has_anchor):
                yield f"{page.relative_to(site)}: {target}"


def test_summary_lists_every_page():
    listed = {DOCS / path for path in re.findall(r"\]\((.+)\)", (DOCS / "SUMMARY.md").read_text("utf-8"))}
    # docs/packaging is a symbolic link to a source folder.
    pages = {page for page in DOCS.glob("*/**/*.md") if not page.is_relative_to(DOCS / "packaging")}
    assert DOCS / "concepts/guarantees.md" in pages
    assert pages - listed == set()


def test_links_and_anchors_of_the_site_resolve(site):
    assert "concepts/guarantees.html" in TARGET.findall((site / "index.html").read_text("utf-8"))
    assert list(broken_links(site)) == []


def test_search_finds_the_pages_for_users(site):
    (index,) = (file.read_text("utf-8") for file in site.glob("searchindex*.js"))
    assert "operate/upgrade.html#finalize" in index
    assert "internals/versions.html#finalize" not in index


def test_missing_files_and_anchors_are_found(tmp_path):
    site = tmp_path.resolve() / "site"
    site.mkdir()
    (tmp_path / "outside.txt").touch()
    (site / "other.html").write_text('<h2 id="here">Here</h2>')
    good = ["other.html", "other.html#here", "#top", "https://example.org/x"]
    bad = ["gone.html", "other.html#top", "#here", "../outside.txt"]
    links = "".join(f'<a class="x" href="{target}">x</a>' for target in good + bad)
    (site / "page.html").write_text(f'<h1 id="top">Top</h1>{links}<img src="gone.svg">')
    assert list(broken_links(site)) == [f"page.html: {target}" for target in [*bad, "gone.svg"]]


def test_build_keeps_a_folder_with_other_files(tmp_path):
    (tmp_path / "notes.txt").write_text("mine")
    done = subprocess.run([*BUILD, tmp_path], capture_output=True, text=True)
    assert done.returncode == 1 and "has other files" in done.stderr
    assert (tmp_path / "notes.txt").read_text() == "mine"
