"""Whatever the node and the commands create is private, also under umask 0."""

import contextlib
import os
import subprocess

import pytest
from harness import management
from harness.cluster import ctl
from harness.federation import until

pytestmark = pytest.mark.leveret_only


@pytest.fixture(autouse=True)
def open_umask():
    before = os.umask(0)
    yield
    os.umask(before)


def shared(folder):
    """The entries below `folder` that other users may use, with their modes."""
    modes = {}
    for path in folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            modes[str(path.relative_to(folder))] = path.lstat().st_mode & 0o777
    return {name: oct(mode) for name, mode in modes.items() if mode & 0o077}


def test_files_of_a_node_and_its_commands(launch, tmp_path):
    log = {"log.file": tmp_path / "logs/new/node.log", "log.file.rotation.size": 1000, "log.file.rotation.count": 2, "log.file.rotation.compress": "true"}
    node, api, _ = management.start(launch, "private", **log)
    target = management.start(launch, "target")

    def run(*words):
        done = subprocess.run([os.path.abspath(node.binary), *map(str, words)], cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
        assert done.returncode == 0, done.stderr

    with node, target.server:
        assert api.put("/traces/%2F/t", {"format": "json", "pattern": "#"}).status == 201
        run("declare", "q", "--port", node.port)
        run("publish", "q", "secret", "--port", node.port)
        assert api.delete("/traces/%2F/t").status == 204
        (tmp_path / "existing.json").write_text("x" * 100_000)
        for name in "definitions.json", "existing.json":
            ctl(node, "export_definitions", tmp_path / name)
        assert (tmp_path / "existing.json").read_text() == (tmp_path / "definitions.json").read_text()
        run("backup", "all.backup", "--data-dir", node.data_dir)
        run("messages", "export", "q", "messages.jsonl", "--data-dir", node.data_dir)
        run("migrate", "--from", f"amqp+http://guest:guest@127.0.0.1:{api.port}", "--to", f"amqp+http://guest:guest@127.0.0.1:{target.api.port}")
        until(lambda: list(tmp_path.rglob("*.gz")), "the log is rotated")
        assert {"all.backup", "messages.jsonl", "leveret-migrate.json"} <= {path.name for path in tmp_path.iterdir()}
        assert {"journal", "checkpoints", "traces", "audit.jsonl"} <= {path.name for path in node.data_dir.iterdir()}
        assert shared(tmp_path) == {} == shared(node.data_dir)

        # An earlier release has created its folders by the umask.
        node.stop()
        for path in node.data_dir.iterdir():
            if path.is_dir() and path.name != "reserve":
                path.chmod(0o777)
        node.start()
        assert shared(node.data_dir) == {}
