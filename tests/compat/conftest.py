"""The checks of installation and of upgrades from a release's binary compile a whole workspace or build packages, so only
`--long` collects them. A rolling upgrade is also collected if its release's binary is given."""

import os
from pathlib import Path

import pytest
from previous_release import OLDEST_PEER, PREVIOUS


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_long = collection_path.name in ("test_installed.py", "test_packages.py", "test_skipped_releases.py")
    release = {"test_rolling_upgrade.py": PREVIOUS, "test_encryption_upgrade.py": OLDEST_PEER}.get(collection_path.name)
    is_long |= release is not None and not os.environ.get(release.variable)
    return True if is_long and not config.getoption("--long") else None
