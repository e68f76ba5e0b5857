"""The script that plants faults in queue moves still fits the code."""

import runpy

from harness.paths import ROOT


def test_each_fault_has_exactly_one_place():
    faults = runpy.run_path(str(ROOT / "tests/simulation/plant_move_faults.py"))["FAULTS"]
    counts = {name: (ROOT / path).read_text().count(text) for name, (path, text, _) in faults.items()}
    assert list(counts.values()) == [1] * 10, counts
