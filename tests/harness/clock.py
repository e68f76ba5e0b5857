"""A wall clock for one node that a test can set, through libfaketime. The monotonic clock stays real."""

from pathlib import Path

from harness.servers import Leveret
from harness.switches import missing_tool


class HostClock:
    def __init__(self, node: Leveret) -> None:
        library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
        if library is None:
            missing_tool("libfaketime is not installed")
        self.file = Path(f"{node.data_dir}.clock")
        self.prefix = [
            "env",
            f"LD_PRELOAD={library}",
            f"FAKETIME_TIMESTAMP_FILE={self.file}",
            "FAKETIME_NO_CACHE=1",
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
        ]

    def set(self, ahead_hours: int) -> None:
        new = self.file.with_suffix(".new")
        new.write_text(f"{ahead_hours:+}h\n")
        new.replace(self.file)
