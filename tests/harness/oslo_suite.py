"""oslo.messaging's own functional tests, from its installed package, against any transport URL.

`interop/oslo-functional.txt` is what passes on RabbitMQ 3.10.8. Left out is test_rabbitmq.py: it starts a cluster of
three RabbitMQ nodes itself. So are the tests for Kafka. The suite is run by stestr, as its authors do; pytest would not see its scenarios.
"""

import io
import os
import re
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import subunit
import testtools
from harness.switches import timing_is_checked

EXPECTED = [
    line
    for line in (Path(__file__).parents[1] / "interop" / "oslo-functional.txt").read_text().splitlines()
    if line and not line.startswith("#")
]
# The tests mostly wait, many of them on the 10 s in which a listener looks up from its socket.
WORKERS = 12
SUITE_DEADLINE_S = 600
# These tests wait a second or less for a message, or want 100 notifications in two seconds. They run after the others, alone.
IMPATIENT = [test for test in EXPECTED if ".NotifyTestCase." in test or ".MetricsTestCase." in test]


def unpack(folder):
    """A copy of the installed package with its tests, in a folder of its own."""
    unpacked = folder / "source"
    shutil.copytree(Path(find_spec("oslo_messaging").origin).parent, unpacked / "oslo_messaging")
    (unpacked / "oslo_messaging/tests/functional/test_rabbitmq.py").unlink()
    if not timing_is_checked():
        # test_simple_batch is a benchmark too: it leaves about a second for 100 confirmed notifications. Here it gets 30, and
        # waits for its three batches instead of for a silence. The last, partial batch comes only with the timeout.
        tests = unpacked / "oslo_messaging/tests/functional/test_functional.py"
        before, after = tests.read_text().split("get_timeout = 3\n        batch_timeout = 2\n")
        first, rest = after.split("events = listener.get_events(timeout=get_timeout)\n")
        batches = "events = [listener.events.get(timeout=get_timeout) for _ in range(3)] + listener.get_events()\n"
        tests.write_text(f"{before}get_timeout = 120\n        batch_timeout = 30\n{first}{batches}{rest}")
    return unpacked


def run_suite(url, source, alone=IMPATIENT, only_those=False):
    """Runs each test once: {test: (status, details)}, with the status "success" for what passed. The tests of `alone` run one by one
    after the others; with `only_those` the others do not run."""
    binaries = Path(sys.executable).parent
    stestr = [binaries / "stestr", "--test-path", "./oslo_messaging/tests/functional", "--top-dir", "."]
    environment = {
        **os.environ,
        "RPC_TRANSPORT_URL": url,
        "NOTIFY_TRANSPORT_URL": url,
        "TRANSPORT_DRIVER": "rabbit",
        "PATH": f"{binaries}{os.pathsep}{os.environ['PATH']}",
    }
    common = {"cwd": source, "env": environment, "stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}

    def run(*options):
        command = [*stestr, "run", *options]
        subprocess.run(command, **common, stderr=subprocess.STDOUT, timeout=SUITE_DEADLINE_S)
        # What is printed mixes the lines of workers; the stored stream does not.
        return statuses(subprocess.run([*stestr, "last", "--subunit"], **common).stdout)

    (source / "alone").write_text("".join(f"^{re.escape(test)}$\n" for test in alone))
    found = {} if only_those else run("--concurrency", str(WORKERS), "--exclude-list", "alone")
    if alone:
        found |= run("--concurrency", "1", "--include-list", "alone")
    return {test: outcome for test, outcome in found.items() if ".test_kafka_" not in test}


def statuses(stream):
    """{test: (status, details)} of a subunit stream."""
    found = {}

    def note(test):
        details = "\n".join(content.as_text() for content in test["details"].values())
        found[test["id"]] = (test["status"], details)

    result = testtools.StreamToDict(note)
    result.startTestRun()
    subunit.ByteStreamToStreamResult(io.BytesIO(stream), non_subunit_name="noise").run(result)
    result.stopTestRun()
    found.pop("noise", None)
    return found
