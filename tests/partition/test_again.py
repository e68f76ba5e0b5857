"""A trial in which a healthy node was logged as unreachable fails, and is not run again."""

import pytest
import workload
from verdict import judge

made = []


class SlowAtFirst(workload.Trial):
    """Without nodes; all that could be checked is right."""

    def __init__(self, *_, **__):
        made.append(self)
        self.lines = []
        self.slow = ["node 1: node 2 was silent"] if len(made) == 1 else []

    def finish(self):
        return judge([], {}, set())


@pytest.fixture
def make(monkeypatch):
    monkeypatch.setattr(workload, "Trial", SlowAtFirst)
    return lambda: []


def test_a_trial_fails_if_a_healthy_node_was_unreachable(trial):
    with pytest.raises(AssertionError, match="node 2 was silent"):
        trial().accept()
    assert len(made) == 1
