"""Runs the recipes of docs/clients/key-recipes.md word for word."""

import os
import re
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from harness import manual
from harness.federation import until
from harness.keyed import running
from harness.paths import ROOT
from judge import application_runs

PAGE = ROOT / "docs/clients/key-recipes.md"
TEST_PROGRAMS = Path(sys.executable).parent


@pytest.fixture(scope="module")
def broker(pytestconfig, tmp_path_factory):
    with running(pytestconfig, tmp_path_factory.mktemp("recipes"), 1) as (node,):
        yield node


@contextmanager
def recipe(node, folder, policy, sender, programs=TEST_PROGRAMS, **variables):
    """Sets a policy and runs the block that starts `sender`. Yields a function that returns the output so far."""
    for program in manual.code_blocks(PAGE, "python"):
        (folder / program.splitlines()[0].removeprefix("# ")).write_text(program)
    manual.run(node, manual.shell_block(PAGE, f"set_policy {policy} "))
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CELERY_")}
    environment |= {"PATH": f"{programs}:{os.environ['PATH']}", "AMQP_URL": node.url(), "no_proxy": "*", **variables}
    command, log = ["sh", "-ec", manual.shell_block(PAGE, f"python {sender}")], folder / "output"
    with log.open("a") as file:
        shell = subprocess.Popen(command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True)

    def output():
        assert shell.poll() is None, "the recipe has ended"
        return log.read_text()

    try:
        yield output
    finally:
        with suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()
        print(log.read_text())


def matches(output, pattern, count):
    until(lambda: len(re.findall(pattern, output())) >= count, f"the workers have printed {count} lines")
    return re.findall(pattern, output())


def test_orders_by_customer(broker, tmp_path):
    with recipe(broker, tmp_path, "orders", "send_orders.py") as output:
        lines = matches(output, r"(ann|bob|eve): (placed|paid|shipped)", 9)
    for customer in ("ann", "bob", "eve"):
        assert [event for name, event in lines if name == customer] == ["placed", "paid", "shipped"]


def test_tenants_of_a_celery_application(broker, tmp_path):
    application_runs.install()
    with recipe(broker, tmp_path, "tenants", "reports.py", application_runs.ENVIRONMENT / "bin") as output:
        tenants = matches(output, r"report \d+ for (large|small)", 53)
    assert tenants[:6].count("small") == 3, tenants


class BusyOnce(BaseHTTPRequestHandler):
    """An API that records its calls, and refuses the first."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.server.calls.append((body, time.monotonic()))
        self.send_response(429 if len(self.server.calls) == 1 else 204)
        self.end_headers()


@pytest.fixture
def api():
    with HTTPServer(("127.0.0.1", 0), BusyOnce) as server:
        server.calls = []
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server
        server.shutdown()


def test_calls_to_a_rate_limited_api(broker, api, tmp_path):
    with recipe(broker, tmp_path, "calls", "send_calls.py", API_URL=f"http://127.0.0.1:{api.server_port}/") as output:
        until(lambda: "Traceback" in output() or len(api.calls) >= 11, "all calls are made")
    (refused, refused_at), *accepted = api.calls
    assert sorted(body for body, _ in accepted) == [f"account={name}&item={item}" for name in ("north", "south") for item in range(5)]
    assert dict(accepted)[refused] - refused_at >= 0.48
    # Each of the two workers has at most one delivery before the first call. The account of the refused call needs four
    # more: a burst of two, and two that take a second.
    assert accepted[-1][1] - refused_at >= 0.98
