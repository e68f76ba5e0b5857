"""Reads the modules of a Rust crate as text: without comments, literals and test-only items."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

RustPath = tuple[str, ...]

COMMENT_OR_LITERAL = re.compile(
    r"""//[^\n]* | /\*.*?\*/ | \bb?r(\#*)".*?"\1 | "(?:\\.|[^"\\])*" | '(?:\\.[^']*|[^'\\])'""", re.DOTALL | re.VERBOSE
)
TEST_ONLY = re.compile(r"#\[cfg\((?:all\()?test\b[^\]]*\]")
PATH_TOKEN = re.compile(r"\s*(::|\w+|\S)")


@dataclass(frozen=True)
class Module:
    """A module. In `code`, everything else in the file is blank, so offsets are those of the file."""

    path: RustPath
    file: Path
    code: str

    def line_at(self, offset: int) -> int:
        return self.code.count("\n", 0, offset) + 1


def blank(text: str) -> str:
    return "\n".join(" " * len(line) for line in text.split("\n"))


def end_of_item(code: str, start: int) -> int:
    """The offset after the item, statement or block that begins at `start`."""
    depth = 0
    for mark in re.compile(r"[()\[\]{};]").finditer(code, start):
        depth += (mark[0] in "([{") - (mark[0] in ")]}")
        if depth < 0:
            return mark.start()
        if depth == 0 and mark[0] in "};":
            return mark.end()
    return len(code)


def product_code(file: Path) -> str:
    code = COMMENT_OR_LITERAL.sub(lambda found: blank(found[0]), file.read_text())
    while found := TEST_ONLY.search(code):
        end = end_of_item(code, found.start())
        code = code[: found.start()] + blank(code[found.start() : end]) + code[end:]
    return code


def modules(source: Path) -> list[Module]:
    """The modules that `lib.rs` in the folder `source` declares, at any depth. The root is last."""

    def walk(path: RustPath, file: Path, code: str) -> Iterator[Module]:
        while found := re.search(r"\bmod (\w+)\s*([;{])", code):
            child, end = (*path, found[1]), end_of_item(code, found.start())
            if found[2] == "{":
                yield from walk(child, file, blank(code[: found.end()]) + code[found.end() : end - 1])
            else:
                folder = source.joinpath(*child)
                own = folder / "mod.rs" if (folder / "mod.rs").exists() else folder.with_suffix(".rs")
                yield from walk(child, own, product_code(own))
            code = code[: found.start()] + blank(code[found.start() : end]) + code[end:]
        yield Module(path, file, code)

    return list(walk((), source / "lib.rs", product_code(source / "lib.rs")))


def expand(code: str, start: int) -> Iterator[tuple[RustPath, str, int]]:
    """Expands the path or `use` tree at `start`. Yields each path, the name that it binds, and its offset."""
    prefixes: list[RustPath] = []
    path: RustPath = ()
    name, offset, previous = "", start, "::"
    for found in PATH_TOKEN.finditer(code, start):
        token = found[1]
        if previous == "as":
            name = token
        elif previous in ("::", "{", ",") and re.fullmatch(r"\w+|\*", token):
            path = path if token == "self" and path else (*path, token)
            name, offset = path[-1], found.start(1)
        elif token == "{" and previous == "::":
            prefixes.append(path)
            name = ""
        elif token not in ("::", "as"):
            if name:
                yield path, name, offset
            if token == "}" and prefixes:
                prefixes.pop()
            if not prefixes:
                return
            path, name = prefixes[-1], ""
        previous = token
