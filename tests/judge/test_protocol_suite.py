"""The protocol suite passes on RabbitMQ 4.2, and on Leveret with `leveret.compatibility = rabbitmq-4`."""

import subprocess
import sys

import pytest
from harness.paths import TESTS

from judge import brokers


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("which", ["rabbitmq", "leveret"])
def test_protocol_suite(which, binary, tmp_path):
    with brokers.rabbitmq(tmp_path) if which == "rabbitmq" else brokers.leveret(binary, tmp_path) as (node,):
        api = f"http://127.0.0.1:{node.api.port}"
        options = ["-q", "-n", "4", "--tb=short", "--broker", node.server.url(), "--http-api", api]
        assert subprocess.run([sys.executable, "-m", "pytest", *options], cwd=TESTS / "spec").returncode == 0
