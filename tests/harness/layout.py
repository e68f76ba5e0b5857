"""Prints the import cycles of a crate, among its top-level modules and inside each group, and the size of the node's central types.

Run it in `tests` as `python -m harness.layout [SOURCE_FOLDER...]`. Tests are ignored.
"""

import argparse
import graphlib
import os
import re
import sys
import tomllib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path

from harness.paths import ROOT
from harness.rust_source import Module, RustPath, end_of_item, expand, modules

NODE = ROOT / "broker/core/node/src"
BINARY = ROOT / "broker/src"
AMQP = ROOT / "broker/protocols/amqp/src"

Edge = tuple[str, str]
# For each pair of an importing and an imported module, the lines that import.
Imports = dict[Edge, list[str]]


def from_root(path: RustPath, module: RustPath) -> RustPath:
    """Rewrites `path`, as it is written in `module`, so that it starts at the crate's root."""
    if path[0] == "crate":
        return path[1:]
    parents = path.count("super")
    return module[: len(module) - parents] + tuple(name for name in path[parents:] if name != "self")


def is_group(module: Module) -> bool:
    """Whether a module only declares modules and re-exports their items."""
    return not re.search(r"\b(fn|struct|enum|trait|impl|type|const|static)\b", module.code)


def re_exports(crate: list[Module]) -> dict[RustPath, RustPath]:
    """For each name that the root or a group imports from a module of this crate, the path that it stands for."""
    paths = {module.path for module in crate}
    found = {}
    for module in crate:
        if module.path and not is_group(module):
            continue
        for use in re.finditer(r"\buse\s", module.code):
            for path, name, _ in expand(module.code, use.end()):
                target = from_root(path, module.path)
                if target[: 1 if path[0] == "crate" else len(module.path) + 1] in paths:
                    if name == "*":
                        raise ValueError(f"{module.file}: name the items that are re-exported from `{'::'.join(target[:-1])}`")
                    found[*module.path, name] = target
    return found


def resolve(path: RustPath, aliases: Mapping[RustPath, RustPath]) -> RustPath:
    """Replaces each re-exported name in `path` by the path of its definition."""
    for length in range(1, len(path) + 1):
        if path[:length] in aliases:
            return resolve(aliases[path[:length]] + path[length:], aliases)
    return path


def imports(source: Path) -> dict[RustPath, Imports]:
    """The imports between the children of the root, whose path is empty, and between those of each top-level group."""
    crate = modules(source)
    aliases = re_exports(crate)
    parents = [module.path for module in crate if not module.path or (len(module.path) == 1 and is_group(module))]
    children = {parent: sorted({m.path[-1] for m in crate if m.path and m.path[:-1] == parent}) for parent in parents}
    edges: dict[RustPath, Imports] = {parent: {} for parent in parents}
    for module in crate:
        for found in re.finditer(r"(?<![\w:])(?:crate|super)::", module.code):
            for path, _, offset in expand(module.code, found.start()):
                target = resolve(from_root(path, module.path), aliases)
                line = f"{os.path.relpath(module.file, ROOT)}:{module.line_at(offset)}: {'::'.join(path)}"
                for parent, names in children.items():
                    depth = len(parent)
                    if module.path[:depth] == parent == target[:depth] and min(len(module.path), len(target)) > depth:
                        for name in names:
                            if target[depth] in (name, "*") and name != module.path[depth]:
                                edges[parent].setdefault((module.path[depth], name), []).append(line)
    return edges


def table_rows(file: Path) -> list[list[str]]:
    """For each table row of a page or of a module's comment that starts with a name in backticks, the cells."""
    rows = re.findall(r"^(?://! )?\| (\[?`.*) \|$", file.read_text(), re.MULTILINE)
    return [row.split(" | ") for row in rows]


def names_in(cell: str) -> list[str]:
    return re.findall(r"`([\w-]+)`", cell)


def crate_groups() -> Imports:
    """The dependencies between the groups of crates in `broker`. Optional and dev-dependencies do not count."""
    workspace = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["dependencies"]
    folders = {name: Path(it["path"]) for name, it in workspace.items() if isinstance(it, dict) and "path" in it}
    groups = {name: folder.parts[1 if folder.parts[0] == "broker" else 0] for name, folder in folders.items()}
    edges: Imports = defaultdict(list)
    for name, folder in folders.items():
        dependencies = tomllib.loads((ROOT / folder / "Cargo.toml").read_text()).get("dependencies", {})
        for used, options in dependencies.items():
            if used in groups and groups[used] != groups[name] and not options.get("optional"):
                edges[groups[name], groups[used]].append(f"{name} depends on {used}")
    return dict(edges)


def cycles(edges: Iterable[Edge]) -> list[list[str]]:
    """The sets of modules in which each one imports all others, directly or not."""
    reached: dict[str, set[str]] = defaultdict(set)
    for importer, imported in edges:
        reached[importer].add(imported)
    for middle, beyond in reached.items():
        for targets in reached.values():
            if middle in targets:
                targets |= beyond
    sets = {frozenset(b for b in targets if a in reached.get(b, ())) for a, targets in reached.items()}
    return sorted(sorted(members) for members in sets if members)


def layers(edges: Iterable[Edge]) -> list[list[str]]:
    """The modules of a crate without cycles, lowest first. Each imports only from earlier layers."""
    sorter: graphlib.TopologicalSorter[str] = graphlib.TopologicalSorter()
    for importer, imported in edges:
        sorter.add(importer, imported)
    sorter.prepare()
    found = []
    while layer := sorter.get_ready():
        found.append(sorted(layer))
        sorter.done(*layer)
    return found


def describe_cycles(edges: Imports) -> list[str]:
    """Names each cycle, with a small set of imports whose removal would break it."""
    lines = []
    for members in cycles(edges):
        lines.append(f"{len(members)} modules form a cycle: {', '.join(members)}")
        kept: list[Edge] = []
        inner = [edge for edge in edges if set(edge) <= set(members)]
        # These two build the parts, so an import of one is the first suspect, however many there are.
        for edge in sorted(inner, key=lambda edge: (edge[1] in ("wiring", "node"), -len(edges[edge]), edge)):
            if cycles([*kept, edge]):
                lines += [f"  {edge[0]} -> {edge[1]}", *(f"    {line}" for line in edges[edge])]
            else:
                kept.append(edge)
    return lines


def methods(of: str, crate: list[Module]) -> dict[str, Path]:
    """The inherent methods of the type `of`, each with its file."""
    return {
        name: module.file
        for module in crate
        for block in re.finditer(rf"\bimpl (?:\w+::)*{of} \{{", module.code)
        for name in re.findall(r"\bfn (\w+)", module.code[block.end() : end_of_item(module.code, block.start())])
    }


def counts() -> dict[str, int]:
    """Measures, by text search, how much code depends on `Node` and `ClusterNode`."""
    node, binary, amqp = map(modules, (NODE, BINARY, AMQP))
    found = {}
    for name in ("Node", "ClusterNode"):
        own = methods(name, node)
        found[f"methods of {name}"] = len(own)
        found[f"files that add methods to {name}"] = len(set(own.values()))
    shared = [module for module in node if not {"cluster_node", "placement"} & set(module.path[:2])]
    asks = re.compile(r"^.*\.(?:cluster|mirror|cluster\.get|is_replicated|own_id)\(\)", re.MULTILINE)
    for name, crate in (("the node's shared modules", shared), ("broker/src", binary), ("broker/protocols/amqp", amqp)):
        found[f"lines that ask for the cluster in {name}"] = sum(len(asks.findall(module.code)) for module in crate)
    called = {name for module in amqp for name in re.findall(r"\bnode(?:\(\))?\s*\.(\w+)\(", module.code)}
    found["methods of Node that broker/protocols/amqp calls"] = len(called - {"clone"})
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sources", nargs="*", type=Path, default=[NODE, BINARY], help="folders with a lib.rs")
    parser.add_argument("--imports", metavar="MODULE", help="print all imports of one module instead")
    options = parser.parse_args()
    failed = False
    for source in options.sources:
        for parent, edges in sorted(imports(source.resolve()).items()):
            if options.imports:
                lines = [f"{b}: {line}" for a, b in sorted(edges) if a == options.imports for line in edges[a, b]]
            elif lines := describe_cycles(edges):
                failed = True
            elif edges:
                lines = ["no cycle; the layers, lowest first:", *(f"  {', '.join(layer)}" for layer in layers(edges))]
            if lines:
                print(os.path.relpath(source.joinpath(*parent), ROOT), *lines, sep="\n  ")
    if not options.imports:
        for name, count in counts().items():
            print(f"{count:5} {name}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
