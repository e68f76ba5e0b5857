"""The checks of the Rust API and of installation compile the whole workspace, so only `--long` collects them."""

from pathlib import Path

import pytest


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    is_long = collection_path.name in ("test_public_api.py", "test_installed.py")
    return True if is_long and not config.getoption("--long") else None
