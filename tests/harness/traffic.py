"""The light, ordinary traffic of an OpenStack service and of a Celery project."""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event, Lock
from typing import NamedTuple

from judge import application_runs

from harness.federation import until
from harness.paths import TESTS
from harness.servers import Leveret

# The options that docs/start/openstack.md asks for in a cluster.
OSLO_OPTIONS = "kombu_failover_strategy=shuffle&kombu_reconnect_delay=0.1&heartbeat_timeout_threshold=10"
REQUESTS = json.dumps([{"method": "echo", "server": "compute1"}, {"method": "echo", "cast": True}, {"method": "echo", "cast": True, "fanout": True}])
INTERVAL_S = 0.25


@contextmanager
def program(command: Sequence[str | Path], log: Path, **variables: str) -> Iterator[Callable[[str], str]]:
    """Yields a function that sends the program a line, and returns the line of its answer."""
    with log.open("w") as errors:
        process = subprocess.Popen(
            command,
            cwd=TESTS / "cluster/deployment",
            env=os.environ | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            start_new_session=True,
        )

    def ask(line: str) -> str:
        assert process.stdout
        print(line, file=process.stdin, flush=True)
        answer: str = process.stdout.readline()
        assert answer, log.read_text()[-3000:]
        return answer

    try:
        yield ask
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.communicate()


class Traffic(NamedTuple):
    # Waits until further calls and tasks have succeeded.
    await_work: Callable[[], None]
    # While it is held, the clients send nothing.
    pause: Lock


@contextmanager
def traffic(nodes: Sequence[Leveret], folder: Path) -> Iterator[Traffic]:
    """Runs calls, casts, fanouts and tasks through any of `nodes`."""
    application_runs.install()
    python, records = application_runs.ENVIRONMENT / "bin/python", folder / "records"
    records.mkdir(parents=True)
    project = {"BROKERS": " ".join(node.url() for node in nodes), "RECORDS": str(records)}
    hosts = ",".join(f"guest:guest@127.0.0.1:{node.port}" for node in nodes)
    answers: list[str] = []
    is_over, pause = Event(), Lock()
    # The pool ends last, because only the end of a program interrupts a wait for its answer.
    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        service = stack.enter_context(program([sys.executable, TESTS / "harness/rpc_service.py", f"rabbit://{hosts}/?{OSLO_OPTIONS}", "compute1"], folder / "service"))
        stack.enter_context(program([python, "-m", "celery", "--quiet", "-A", "celery_project", "worker", "--concurrency=1"], folder / "worker", **project))
        sender = stack.enter_context(program([python, "celery_project.py"], folder / "sender", **project))

        def send() -> None:
            for number in itertools.count():
                with pause:
                    answers.append(json.loads(service(REQUESTS))[0])
                    sender(f"send {number} {number + 1}")
                if is_over.wait(INTERVAL_S):
                    return

        sending = pool.submit(send)
        stack.callback(is_over.set)

        def await_work() -> None:
            goal = len(answers) + 4
            until(lambda: sending.done() or any(int(record.name) >= goal for record in records.iterdir()), f"task {goal} has run")
            assert not sending.done(), sending.exception()
            assert set(answers) == {"SECRET"}, answers

        await_work()
        yield Traffic(await_work, pause)
