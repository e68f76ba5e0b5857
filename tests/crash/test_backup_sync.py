"""A backup is on the disk before the command reports it."""

import subprocess

import pytest

pytestmark = pytest.mark.leveret_only


def test_redirected_backup_fails_if_its_file_cannot_be_synced(launch, tmp_path):
    failing_sync = ["strace", "--output=/dev/null", "--trace=fsync", "--inject=fsync:error=EIO"]
    with launch("standalone") as node, (tmp_path / "backup").open("wb") as output:
        node.start()
        command = [*failing_sync, node.binary, "backup", "-", "--data-dir", node.data_dir]
        done = subprocess.run(command, stdout=output, stderr=subprocess.PIPE, text=True, timeout=60, check=False)
    assert done.returncode != 0
    assert "cannot write standard output" in done.stderr and "Backed up" not in done.stderr
