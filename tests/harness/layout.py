"""Prints the import cycles among the top-level modules of a crate, and the size of the node's central types.

Run it in `tests` as `python -m harness.layout [SOURCE_FOLDER...]`. Tests and the `compat` module, which keeps
the paths of earlier releases, are ignored.
"""

import argparse
import graphlib
import os
import re
import sys
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path

from harness.paths import ROOT
from harness.rust_source import Module, RustPath, end_of_item, expand, modules

NODE = ROOT / "broker/core/node/src"
BINARY = ROOT / "broker/src"
AMQP = ROOT / "broker/protocols/amqp/src"

Edge = tuple[str, str]
# For each pair of an importing and an imported module, the lines that import.
Imports = dict[Edge, list[str]]


def product_modules(source: Path) -> list[Module]:
    return [module for module in modules(source) if "compat" not in module.path]


def from_root(path: RustPath, module: RustPath) -> RustPath:
    """Rewrites `path`, as it is written in `module`, so that it starts at the crate's root."""
    if path[0] == "crate":
        return path[1:]
    parents = path.count("super")
    return module[: len(module) - parents] + tuple(name for name in path[parents:] if name != "self")


def imports(source: Path) -> Imports:
    """The imports between top-level modules. A name that the root re-exports counts for its module."""
    *children, root = product_modules(source)
    tops = {module.path[0] for module in children}
    owners = {top: top for top in tops}
    for found in re.finditer(r"\buse\s", root.code):
        for path, name, _ in expand(root.code, found.end()):
            if (top := from_root(path, ())[0]) in tops:
                if name == "*":
                    raise ValueError(f"{root.file}: name the items that the root re-exports from `{top}`")
                owners[name] = top
    edges: Imports = defaultdict(list)
    for module in children:
        for found in re.finditer(r"(?<![\w:])(?:crate|super)::", module.code):
            for path, _, offset in expand(module.code, found.start()):
                first = "".join(from_root(path, module.path)[:1])
                for top in sorted(tops) if first == "*" else [owners.get(first, module.path[0])]:
                    if top != module.path[0]:
                        line = f"{os.path.relpath(module.file, ROOT)}:{module.line_at(offset)}: {'::'.join(path)}"
                        edges[module.path[0], top].append(line)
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
        # `node` wires the parts, so an import of it is the first suspect, however many there are.
        for edge in sorted(inner, key=lambda edge: (edge[1] == "node", -len(edges[edge]), edge)):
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
    node, binary, amqp = map(product_modules, (NODE, BINARY, AMQP))
    found = {}
    for name in ("Node", "ClusterNode"):
        own = methods(name, node)
        found[f"methods of {name}"] = len(own)
        found[f"files that add methods to {name}"] = len(set(own.values()))
    shared = [module for module in node if not {"cluster", "membership", "placement"} & set(module.path[:1])]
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
        edges = imports(source.resolve())
        if options.imports:
            lines = [f"{b}: {line}" for a, b in sorted(edges) if a == options.imports for line in edges[a, b]]
        elif lines := describe_cycles(edges):
            failed = True
        else:
            lines = ["no cycle; the layers, lowest first:", *(f"  {', '.join(layer)}" for layer in layers(edges))]
        print(os.path.relpath(source, ROOT), *lines, sep="\n  ")
    if not options.imports:
        for name, count in counts().items():
            print(f"{count:5} {name}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
