"""Judges the work of one operation at two sizes of a dimension, of which the larger is ten times the smaller."""

from typing import NamedTuple

from growth.meter import Work, demangle


class Limits(NamedTuple):
    # The instructions for each object from which a function of a fixed job counts as a scan.
    scan: int
    # The instructions of one slice.
    slice: int


OPTIMISED = Limits(scan=2, slice=150_000_000)
UNOPTIMISED = Limits(scan=10, slice=1_500_000_000)


def grown(small: Work, large: Work, factor: int, least: int) -> list[str]:
    """The functions that ran at both sizes, and grew by `factor` and by `least` instructions."""
    # The path through the allocator depends on which thread frees a block, so it counts only in the total.
    pairs = ((name, small.functions[name], count) for name, count in large.functions.most_common() if not name.startswith(("mi_", "_mi_")))
    return [name for name, before, count in pairs if 0 < before * factor <= count and count - before >= least]


def excess(small: Work, large: Work, size: int, is_fixed: bool, limits: Limits) -> list[str]:
    """The functions whose work grew faster than the job. Single functions show that long before the total does."""
    # Below this size, a spin loop or a deeper tree could pass for a scan.
    size, total = max(size, 1000), large.functions.total()
    if total > small.functions.total() * (3 if is_fixed else 25):
        return [name for name, _ in (large.functions - small.functions).most_common()]
    if is_fixed:
        return grown(small, large, 4, limits.scan * size)
    return grown(small, large, 50, max(total // 20, limits.scan * size * size // 4))


def faults(small: Work, large: Work, size: int, is_fixed: bool, limits: Limits) -> list[str]:
    found = []
    if names := excess(small, large, size, is_fixed, limits):
        # The largest counts are often those of library code, so the node's own functions follow.
        names = names[:2] + [name for name in names[2:] if "leveret" in name][:3]
        found.append(f"grows from {small.functions.total():,} to {large.functions.total():,} instructions")
        found += [f"  {small.functions[name]:,} to {large.functions[name]:,} in {text}" for name, text in zip(names, demangle(*names), strict=True)]
    if large.longest.instructions > limits.slice:
        found.append(f"has a slice ({large.longest.kind}) of {large.longest.instructions:,} instructions")
        found += [f"  at {name}" for name in demangle(*large.longest.stack) if "leveret" in name][:8]
    return found
