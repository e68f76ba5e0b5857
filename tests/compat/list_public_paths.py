"""Lists the public paths of the library crates, one `KIND PATH` a line, from rustdoc's JSON.

    python tests/compat/list_public_paths.py --check
    python tests/compat/list_public_paths.py > tests/compat/api/VERSION-COMMIT.txt

Both commands run rustdoc, and fail on its warnings. `--check` is the gate's part `docs`. It also
fails on a path that is neither in a release's list nor in `new_public_paths.txt`, and on a new type
that could never gain a field or a variant. The second command writes the changes since the last
release, in the format of `released_paths.py`.

An item is listed under each path that reaches it. The members of a type (methods, constants,
fields, variants) are listed under the type's shortest path only. Internal items are left out: a
crate's hidden module `internal`, and the hidden methods and constants of a type that no release lists.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from released_paths import by_commit, changes, in_order, lines_of

Item = dict[str, Any]

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
NEW_PATHS = HERE / "new_public_paths.txt"
# These crates serve only the build and the tests.
NOT_OFFERED = {"leveret_allocator", "leveret_commit", "leveret_simulation", "leveret_tests"}

# rustdoc's name of a kind, and the name in the list.
KINDS = {
    "module": "mod",
    "struct": "struct",
    "enum": "enum",
    "union": "union",
    "trait": "trait",
    "type_alias": "type",
    "function": "fn",
    "constant": "const",
    "static": "static",
    "macro": "macro",
    "variant": "variant",
}
MEMBER_KINDS = {"function": "method", "assoc_const": "assoc-const", "assoc_type": "assoc-type"}


def kind_of(item: Item) -> str:
    return str(next(iter(item["inner"])))


def has_attribute(item: Item, text: str) -> bool:
    return text in str(item["attrs"])


def is_hidden(item: Item) -> bool:
    return has_attribute(item, "doc(hidden)")


def member_entry(member: Item, parent: str) -> tuple[str, str]:
    return MEMBER_KINDS[kind_of(member)], f"{parent}::{member['name']}"


def is_closed(item: Item) -> bool:
    """Whether a new field or variant of this type would break programs."""
    kind = kind_of(item)
    if kind not in ("struct", "enum") or has_attribute(item, "non_exhaustive"):
        return False
    shape = item["inner"][kind].get("kind")
    if kind == "enum" or shape == "unit":
        return True
    return None not in shape["tuple"] if "tuple" in shape else not shape["plain"]["has_stripped_fields"]


class Crate:
    """The rustdoc JSON of one crate."""

    def __init__(self, file: Path) -> None:
        self.doc = json.loads(file.read_text())
        self.root = self.item(self.doc["root"])
        # The paths under which each item of this crate was found, by item id.
        self.found: dict[int, list[str]] = {}

    def item(self, item_id: int) -> Item:
        item: Item = self.doc["index"][str(item_id)]
        return item

    def paths(self, released_paths: set[str]) -> Iterator[tuple[str, str]]:
        yield from self.children(self.root, self.root["name"])
        for item_id, paths in self.found.items():
            item = self.item(item_id)
            shortest = min(paths, key=lambda p: (p.count("::"), p))
            yield from self.members(item, shortest)
            for member, hidden in self.inherent_members(item):
                if not hidden or any(f"{path}::{member['name']}" in released_paths for path in paths):
                    yield member_entry(member, shortest)

    def children(self, parent: Item, prefix: str) -> Iterator[tuple[str, str]]:
        """The names in a module, or the variants of an enum that a glob imports."""
        inner = parent["inner"][kind_of(parent)]
        for item in map(self.item, inner["items"] if "items" in inner else inner["variants"]):
            if kind_of(item) != "use":
                yield from self.named(item, f"{prefix}::{item['name']}")
                continue
            use = item["inner"]["use"]
            if use["is_glob"]:
                yield from self.children(self.item(use["id"]), prefix)
            elif str(use["id"]) in self.doc["index"]:
                yield from self.named(self.item(use["id"]), f"{prefix}::{use['name']}")
            else:
                yield KINDS[self.doc["paths"][str(use["id"])]["kind"]], f"{prefix}::{use['name']}"

    def named(self, item: Item, path: str) -> Iterator[tuple[str, str]]:
        kind = kind_of(item)
        if kind == "module" and item["inner"]["module"]["is_stripped"]:
            return
        if path == f"{self.root['name']}::internal" and is_hidden(item):
            return
        yield KINDS[kind], path
        self.found.setdefault(item["id"], []).append(path)
        if kind == "module":
            yield from self.children(item, path)

    def members(self, item: Item, path: str) -> Iterator[tuple[str, str]]:
        """The items of a trait, and the fields and variants of a type. Programs depend on them even if they are hidden."""
        kind = kind_of(item)
        inner = item["inner"][kind]
        if kind == "trait":
            yield from (member_entry(member, path) for member in map(self.item, inner["items"]))
        if kind == "struct":
            yield from (("field", f"{path}::{name}") for name in self.fields(inner["kind"]))
        if kind == "enum":
            for variant in map(self.item, inner["variants"]):
                at = f"{path}::{variant['name']}"
                yield "variant", at
                for name in self.fields(variant["inner"]["variant"]["kind"]):
                    yield "variant-field", f"{at}::{name}"

    def inherent_members(self, item: Item) -> Iterator[tuple[Item, bool]]:
        """A type's own methods and constants, each with whether it or its `impl` block is hidden."""
        kind = kind_of(item)
        if kind not in ("struct", "enum", "union"):
            return
        for block in map(self.item, item["inner"][kind]["impls"]):
            if block["inner"]["impl"]["trait"] is None:
                for member in map(self.item, block["inner"]["impl"]["items"]):
                    yield member, is_hidden(block) or is_hidden(member)

    def fields(self, shape: str | dict[str, Any]) -> list[str]:
        """The public fields of a struct or a variant. rustdoc gives a private tuple field as null."""
        if isinstance(shape, str):
            return []
        item_ids = shape["tuple"] if "tuple" in shape else next(iter(shape.values()))["fields"]
        return [self.item(item_id)["name"] for item_id in item_ids if item_id is not None]


def document() -> list[Path]:
    """Runs rustdoc on the workspace. Returns the JSON files of the crates that programs may use."""
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=ROOT))
    # With `--examples` the dependencies have the same features as for clippy, and its metadata is reused.
    command = ["cargo", "doc", "--workspace", "--locked", "--keep-going", "--no-deps", "--lib", "--bin", "leveret-bench", "--examples"]
    environment = {**os.environ, "RUSTDOC": str(HERE / "rustdoc-json"), "RUSTDOCFLAGS": "-D warnings"}
    if subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode != 0:
        sys.exit("rustdoc has failed, so the public paths are unknown")
    names = {target["name"] for package in metadata["packages"] for target in package["targets"] if "lib" in target["kind"]}
    return [Path(metadata["target_directory"], "doc", f"{name}.json") for name in sorted(names - NOT_OFFERED)]


def listing(crates: list[Crate], released: set[str]) -> list[str]:
    released_paths = {line.split()[1] for line in released}
    return in_order({f"{kind} {path}" for crate in crates for kind, path in crate.paths(released_paths)})


def problems(crates: list[Crate], released: set[str], intended: set[str]) -> Iterator[str]:
    """Compares the crates with the lines of the releases' lists, and with those that the next release is to add."""
    released_paths = {line.split()[1] for line in released}
    new = [line for line in listing(crates, released) if line.split()[1] not in released_paths]
    yield from (f"new public path: {line}" for line in new if line not in intended)
    yield from (f"listed as new, but released or not public: {line}" for line in sorted(intended.difference(new)))
    for crate in crates:
        for item_id, paths in crate.found.items():
            if released_paths.isdisjoint(paths) and is_closed(crate.item(item_id)):
                yield f"new type that needs #[non_exhaustive] or a private field: {paths[0]}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", nargs="*", type=Path, help="read these JSON files instead of running rustdoc")
    parser.add_argument("--check", action="store_true", help="compare the paths with the committed lists")
    options = parser.parse_args()
    crates = [Crate(file) for file in options.files or document()]
    releases = list(by_commit().values())
    released = {line for lines in releases for line in lines}
    if not options.check:
        sys.stdout.writelines(f"{line}\n" for line in changes(releases[-1], set(listing(crates, released))))
        return 0
    found = list(problems(crates, released, lines_of(NEW_PATHS)))
    if found:
        print(*found, sep="\n")
        print("A released path must work in every later release. Make a new item pub(crate).")
        print("If our other crates need it, make it a #[doc(hidden)] method, or export it only from the crate's module `internal`.")
        print(f"If programs need it, add its line to {NEW_PATHS.relative_to(ROOT)}.")
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
