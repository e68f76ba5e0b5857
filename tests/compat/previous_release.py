"""The binaries of earlier releases: named by an environment variable, or built from git."""

import os
import subprocess
from pathlib import Path
from typing import NamedTuple

from data_files import OLDEST_SERVED
from harness.paths import ROOT, TARGET


def extract_release(commit: str, folder: Path) -> Path:
    """Writes the release's files into `folder`. They get the commit's time, so cargo's cache stays valid."""
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if archive.returncode != 0:
        raise RuntimeError(f"cannot read commit {commit}; in a shallow clone, run `git fetch --unshallow`")
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", str(folder)], input=archive.stdout, check=True)
    return folder


class Release(NamedTuple):
    name: str
    commit: str
    # Its newest cluster version.
    version: int
    # The environment variable that names its binary.
    variable: str

    def binary(self) -> Path:
        """Returns the binary. The first call builds it under the target directory, which takes minutes."""
        if named := os.environ.get(self.variable):
            return Path(named).resolve()
        target = TARGET.resolve() / "compat" / f"{self.commit}-build"
        binary = target / "release" / "leveret"
        if not binary.exists():
            source = extract_release(self.commit, target / "source")
            command = ["cargo", "build", "--release", "--locked", "-p", "leveret", "--target-dir", str(target)]
            environment = dict(os.environ)
            if not (source / ".cargo/config.toml").exists():
                # Cargo would otherwise use the allocator flags of the enclosing checkout.
                environment.setdefault("CFLAGS_x86_64_unknown_linux_gnu", "")
            subprocess.run(command, cwd=source, env=environment, check=True)
        return binary


RELEASES = (
    Release("0.1.0", "cd123c8", 1, "LEVERET_TEST_PREVIOUS_BINARY"),
    Release("0.2.0", "f2ffe3e5", 5, "LEVERET_TEST_BINARY_0_2_0"),
    Release("0.3.0", "907cc21b", 6, "LEVERET_TEST_BINARY_0_3_0"),
    Release("0.4.0", "f5272a5a", 7, "LEVERET_TEST_BINARY_0_4_0"),
    Release("0.5.0", "0ec00282", 8, "LEVERET_TEST_BINARY_0_5_0"),
    Release("0.6.0", "048ddac6", 9, "LEVERET_TEST_BINARY_0_6_0"),
    Release("0.7.0", "b3758999", 10, "LEVERET_TEST_BINARY_0_7_0"),
)
BY_NAME = {release.name: release for release in RELEASES}
# The release from which a rolling upgrade starts.
PREVIOUS = RELEASES[-1]
# The oldest release beside which a node runs.
OLDEST_PEER = next(release for release in RELEASES if release.version == OLDEST_SERVED)
