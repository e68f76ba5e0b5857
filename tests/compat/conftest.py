"""The checks of installation and of the rolling upgrade compile a whole workspace or build packages, so only `--long`
collects them. The rolling upgrade is also collected if an earlier release's binary is given."""

import os
from pathlib import Path

import pytest
from previous_release import RELEASES


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_long = collection_path.name in ("test_installed.py", "test_packages.py")
    is_long |= collection_path.name == "test_rolling_upgrade.py" and not any(os.environ.get(release.variable) for release in RELEASES)
    is_long |= collection_path.name in ("test_link_upgrade.py", "test_shovel_upgrade.py") and not os.environ.get(RELEASES[1].variable)
    is_long |= collection_path.name == "test_checks_upgrade.py" and not os.environ.get("LEVERET_TEST_BINARY_0_4_0")
    return True if is_long and not config.getoption("--long") else None
