"""The clients in docs/examples."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from test_nodes import until

SURVIVOR = Path(__file__).parents[3] / "docs/examples/survivor.py"
LINE = re.compile(r"(\d+) confirmed, (-?\d+) on their way, longest pause [\d.]+ s")


@pytest.mark.parametrize("victim", (0, 1, 2))
def test_the_survivor_outlives_any_node(cluster, victim):
    """Its own is the first. Nothing that was confirmed is missing afterwards."""
    addresses = [f"amqp://guest:guest@127.0.0.1:{node.port}//" for node in cluster.nodes]
    client = subprocess.Popen([sys.executable, SURVIVOR, *addresses], stdout=subprocess.PIPE, text=True)

    def told():
        """What it says once a second: how many were confirmed, and how many of them have not come yet."""
        return [int(count) for count in LINE.match(client.stdout.readline()).groups()]

    try:
        before, _ = told()
        cluster.nodes[victim].kill()
        # A line may have been on its way.
        counts = [told()[0] for _ in range(4)]
        until(lambda: told()[1] <= 0, "confirmed messages are missing")
    finally:
        client.kill()
        client.wait()
    assert before < counts[0] < counts[-1]
