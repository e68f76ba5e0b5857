"""The harness notices a panic of a node, although the test does not."""

from harness import panics
from harness.servers import Leveret

REPORT = "thread 'management' (7) panicked at storage/src/journal/tail.rs:1:9:\nthe tail is out of order"


def test_panic_is_reported_once_although_the_node_exits_normally(tmp_path):
    program = tmp_path / "leveret"
    program.write_text(f'#!/bin/sh\necho started\necho "{REPORT}" >&2\necho stopped\n')
    program.chmod(0o755)
    server = Leveret(program, tmp_path / "node")
    for _ in range(2):
        assert server.start(wait=False).wait() == 0
        assert panics.finish() == [f"node.log: {REPORT}"]


def test_panic_of_a_running_node_is_reported_when_its_line_is_complete(tmp_path):
    log = tmp_path / "node.log"
    panics.offsets[log] = 0
    log.write_text(REPORT[:20])
    assert panics.finish() == []
    log.write_text(REPORT + "\n")
    assert panics.finish() == [f"node.log: {REPORT}"]
    panics.forget(log)
    assert panics.finish() == []
