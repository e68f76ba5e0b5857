"""Reads the marks that a node has saved of its peers' disks. The format is in cluster/src/repair/progress.rs."""

from pathlib import Path


def read_progress(data_dir: Path) -> bytes:
    path = data_dir / "cluster" / "progress"
    return path.read_bytes() if path.exists() else b""


def has_mark(witness_dir: Path, data_dir: Path) -> bool:
    """Whether a witness has a mark of a node's current boot. The boot number alone also occurs among the applied members."""
    disk_id = read_progress(data_dir)[2:10]
    boot = (data_dir / "cluster" / "boot").read_bytes()[:8]
    return bool(disk_id) and disk_id + boot in read_progress(witness_dir)
