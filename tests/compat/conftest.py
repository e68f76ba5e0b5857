"""The checks of installation and of upgrades from a release's binary compile a whole workspace or build packages, so only
`--long` collects them. A rolling upgrade is also collected if its release's binary is given."""

import os
from pathlib import Path

import pytest
from previous_release import PREVIOUS

NEED_PREVIOUS = ("test_rolling_upgrade.py", "test_encryption_upgrade.py", "test_upgrade_check.py")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_long = collection_path.name in ("test_installed.py", "test_packages.py", "test_skipped_releases.py")
    is_long |= collection_path.name in NEED_PREVIOUS and not os.environ.get(PREVIOUS.variable)
    return True if is_long and not config.getoption("--long") else None
