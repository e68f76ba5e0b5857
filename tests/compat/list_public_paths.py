"""Prints every public path of a release's library crates, one `KIND PATH` a line.

Run it once for a release, on rustdoc's JSON of that release:

    RUSTC_BOOTSTRAP=1 RUSTDOCFLAGS='-Z unstable-options --output-format json --document-hidden-items' \\
        cargo doc --workspace --lib --no-deps --exclude leveret-commit --exclude leveret-simulation --exclude leveret-tests
    python tests/compat/list_public_paths.py target/doc/*.json > tests/compat/api/COMMIT.txt

An item is listed under each path that reaches it. The members of a type (methods, constants,
fields, variants) are listed under the type's shortest path only.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Item = dict[str, Any]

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

    def paths(self) -> Iterator[tuple[str, str]]:
        yield from self.children(self.root, self.root["name"])
        for item_id, paths in self.found.items():
            yield from self.members(self.item(item_id), min(paths, key=lambda p: (p.count("::"), p)))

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
        yield KINDS[kind], path
        self.found.setdefault(item["id"], []).append(path)
        if kind == "module":
            yield from self.children(item, path)

    def members(self, item: Item, path: str) -> Iterator[tuple[str, str]]:
        kind = kind_of(item)
        inner = item["inner"][kind]
        if kind == "trait":
            yield from self.associated(inner["items"], path)
        if kind == "struct":
            yield from (("field", f"{path}::{name}") for name in self.fields(inner["kind"]))
        if kind == "enum":
            for variant in map(self.item, inner["variants"]):
                at = f"{path}::{variant['name']}"
                yield "variant", at
                for name in self.fields(variant["inner"]["variant"]["kind"]):
                    yield "variant-field", f"{at}::{name}"
        if kind in ("struct", "enum", "union"):
            for block in (self.item(impl)["inner"]["impl"] for impl in inner["impls"]):
                if block["trait"] is None:
                    yield from self.associated(block["items"], path)

    def associated(self, item_ids: list[int], path: str) -> Iterator[tuple[str, str]]:
        for item in map(self.item, item_ids):
            yield MEMBER_KINDS[kind_of(item)], f"{path}::{item['name']}"

    def fields(self, shape: str | dict[str, Any]) -> list[str]:
        """The public fields of a struct or a variant. rustdoc gives a private tuple field as null."""
        if isinstance(shape, str):
            return []
        item_ids = shape["tuple"] if "tuple" in shape else next(iter(shape.values()))["fields"]
        return [self.item(item_id)["name"] for item_id in item_ids if item_id is not None]


def main() -> None:
    found = {entry for file in sys.argv[1:] for entry in Crate(Path(file)).paths()}
    for kind, path in sorted(found, key=lambda entry: (entry[1].split("::"), entry[0])):
        print(kind, path)


if __name__ == "__main__":
    main()
