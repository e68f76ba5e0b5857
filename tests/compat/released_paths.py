"""The public paths of each release, one `KIND PATH` a line.

The files are `api/VERSION-COMMIT.txt`. The first has a full list, and each later one has the lines
that its release added. A line `-KIND PATH` is one that the release stopped listing, because a type
or its members moved. The old path must still work.
"""

from collections.abc import Iterable
from pathlib import Path

FOLDER = Path(__file__).resolve().parent / "api"


def lines_of(file: Path) -> set[str]:
    return {line for line in map(str.strip, file.read_text(encoding="utf-8-sig").splitlines()) if line and not line.startswith("#")}


def in_order(lines: Iterable[str]) -> list[str]:
    """Sorts lines by path, and then by kind."""
    return sorted(lines, key=lambda line: (line.split()[1].split("::"), line))


def version_of(file: Path) -> list[int]:
    return [int(number) for number in file.stem.partition("-")[0].split(".")]


def by_commit(folder: Path = FOLDER) -> dict[str, set[str]]:
    """The full list of each release, from the oldest to the newest."""
    releases = {}
    lines: set[str] = set()
    for file in sorted(folder.glob("*.txt"), key=version_of):
        changed = lines_of(file)
        lines = {line for line in lines | changed if not line.startswith("-") and f"-{line}" not in changed}
        releases[file.stem.partition("-")[2]] = lines
    return releases


def changes(before: set[str], after: set[str]) -> list[str]:
    """The lines of the file for a release whose full list is `after`."""
    return in_order(after - before) + in_order(f"-{line}" for line in before - after)
