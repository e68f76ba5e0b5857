"""Product code asks the table of features, and compares no version with a number."""

import re
from pathlib import Path

import pytest
from harness.rust_source import product_code

ROOT = Path(__file__).resolve().parents[2]
TABLE = ROOT / "storage/bytes/src/features.rs"
NUMBERED_VERSION = re.compile(r"(?<!Addr::)\bV[2-9]\b|(?:cluster|data)_version(?:\(\))?\s*[<>=!]=?\s*\d")
# These define the numbers, or have versions of a client protocol.
OWN_VERSIONS = ("cluster/src/version/mod.rs", "broker/protocols/mqtt/")


@pytest.fixture(scope="module")
def sources():
    files = (file.relative_to(ROOT) for folder in ("broker", "cluster") for file in (ROOT / folder).glob("**/src/**/*.rs"))
    return {str(file): product_code(ROOT / file) for file in files if not any(part.endswith("tests") for part in file.with_suffix("").parts)}


@pytest.mark.parametrize("code", ["base.cluster_version() >= V6", "store.data_version() < 3", "report.cluster_version >= 7"])
def test_comparison_with_a_number_is_recognized(code):
    assert NUMBERED_VERSION.search(code)


def test_no_version_is_compared_with_a_number(sources):
    found = [file for file, code in sources.items() if not file.startswith(OWN_VERSIONS) and NUMBERED_VERSION.search(code)]
    assert not found, f"add a feature to {TABLE.relative_to(ROOT)}, and ask whether it is on"


def test_every_feature_is_used(sources):
    features = set(re.findall(r"^ +(\w+) = \d+,$", TABLE.read_text(), re.MULTILINE))
    paths = re.findall(r"\b(?:Cluster|Data)Feature::([A-Z]\w+|\{[^}]*\})", "".join(sources.values()))
    assert features == set(re.findall(r"\w+", " ".join(paths)))
