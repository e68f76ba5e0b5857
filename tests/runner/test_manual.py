"""The manual names earlier releases only on the upgrade page."""

import re

from harness.paths import ROOT

DOCS = ROOT / "docs"

def test_only_the_upgrade_page_names_earlier_releases():
    # A table of figures names the build that it has measured.
    figures = re.compile(r"<!-- figures: .*?<!-- end -->", re.DOTALL)
    pages = list(DOCS.glob("*/*.md"))
    versions = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    release = re.compile(rf"(?<![\w.])({'|'.join(map(re.escape, versions[1:]))})(?!\.?\d)|(previous|earlier|older|old) release")
    assert [page for page in pages if release.search(figures.sub("", page.read_text()))] == [DOCS / "operate/upgrade.md"]

def test_each_release_begins_with_a_summary_of_at_most_ten_lines():
    for release in (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1:]:
        version, *summary = filter(None, release.split("\n### ")[0].splitlines())
        assert 5 <= len(summary) <= 10, version

def test_newest_checklist_has_at_most_twelve_bullets_that_each_name_a_check():
    newest = (ROOT / "CHANGELOG.md").read_text().split("\n### Upgrade checklist")[1].split("\n#")[0]
    bullets = re.findall(r"^ *(?:-|\d+\.) .*", newest, re.MULTILINE)
    assert 1 <= len(bullets) <= 12
    assert [bullet for bullet in bullets if " Check: " not in bullet] == []

def test_readme_begins_with_the_commands_to_run_to_publish_and_to_test():
    first_screen = (ROOT / "README.md").read_text().partition("![")[0].splitlines()[:32]
    commands = ["cargo run --release", "leveret publish hello 'Hello, world'", "tests/run"]
    assert [line for line in first_screen if line in commands] == commands
