"""Environment variables that decide how strict and how repeatable a test run is."""

import os
import random
from typing import NoReturn

import pytest


def missing_tool(reason: str) -> NoReturn:
    """Skips the current test for lack of a program. Under `CI=true` the test fails instead."""
    if os.environ.get("CI") == "true":
        pytest.fail(f"{reason}; under CI=true a missing tool is a failure", pytrace=False)
    pytest.skip(reason)


def timing_is_checked() -> bool:
    """Whether another project's suite keeps its wall-clock bounds. `tests/run --timing` turns this on."""
    return "LEVERET_TEST_TIMING" in os.environ


def seed() -> int:
    """The seed of a test's random choices: `LEVERET_SEED`, which `tests/run` sets, or else a new one."""
    return int(os.environ.get("LEVERET_SEED", random.SystemRandom().randrange(2**32)))
