"""The check of the Rust API compiles the whole workspace, so only `--long` collects it."""

from pathlib import Path

import pytest


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return True if collection_path.name == "test_public_api.py" and not config.getoption("--long") else None
