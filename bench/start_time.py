#!/usr/bin/env python3
"""Measures how long `leveret server --ephemeral` takes to print its URLs: start_time.py BINARY [RUNS]."""

import json
import statistics
import subprocess
import sys
import time


def start_ms(binary: str) -> float:
    started = time.perf_counter()
    with subprocess.Popen([binary, "server", "--ephemeral"], stdout=subprocess.PIPE) as node:
        assert node.stdout
        line = node.stdout.readline()
        elapsed = time.perf_counter() - started
        node.terminate()
    if not line or "amqp" not in json.loads(line):
        sys.exit("the node did not start")
    return 1000 * elapsed


def main() -> None:
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    times = [start_ms(sys.argv[1]) for _ in range(int(sys.argv[2]) if sys.argv[2:] else 51)]
    print(f"ready after {statistics.median(times):.1f} ms (median of {len(times)}; {min(times):.1f} to {max(times):.1f})")


if __name__ == "__main__":
    main()
