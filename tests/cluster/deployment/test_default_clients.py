"""oslo.messaging's calls and Celery's tasks, with their default settings, while each of three nodes is killed in turn."""

import itertools
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Event

import pytest
from harness.cluster import ctl, rows
from harness.federation import until
from harness.paths import TESTS
from harness.traffic import program
from judge import application_runs
from test_oslo_suite import address

pytestmark = pytest.mark.leveret_only

TASKS = 100


@pytest.mark.timeout(900)
def test_calls_and_tasks_succeed_while_each_node_is_killed(cluster, tmp_path):
    application_runs.install()
    nodes, records, python = cluster.nodes, tmp_path / "records", application_runs.ENVIRONMENT / "bin/python"
    records.mkdir()
    project = {"BROKERS": " ".join(node.url() for node in nodes), "RECORDS": str(records)}
    answered, is_over = [], Event()
    with ExitStack() as stack:
        server, caller = (
            stack.enter_context(program([sys.executable, TESTS / "interop/oslo_peer.py", address(cluster), name, "{}"], tmp_path / name))
            for name in ("server", "caller")
        )
        stack.enter_context(program([python, "-m", "celery", "--quiet", "-A", "celery_project", "worker"], tmp_path / "worker", **project))
        sender = stack.enter_context(program([python, "celery_project.py"], tmp_path / "sender", **project))
        server('{"do": "start_server"}')
        until(lambda: any(row["name"] == "compute.server" for row in rows(nodes[0], "list_queues", "name")), "the server listens")

        def call():
            for number in itertools.takewhile(lambda _: not is_over.is_set(), itertools.count()):
                answer = json.loads(caller(json.dumps({"do": "call", "to": "server", "first": number, "count": 1})))
                assert answer == {"value": [["server", number]]}
                answered.append(number)

        calls = stack.enter_context(ThreadPoolExecutor(1)).submit(call)
        stack.callback(is_over.set)

        def more_calls():
            goal = len(answered) + 50
            until(lambda: len(answered) >= goal or calls.done() and calls.result(), "further calls are answered")

        def is_done(number):
            return (records / str(number)).exists()

        for at, victim in enumerate(nodes):
            first = 2 * at * TASKS
            sender(f"send {first} {first + TASKS}")
            # Celery asks for no confirms, so a task that is in flight to the node would die with it.
            until(lambda first=first: is_done(first + TASKS // 4), "the worker is busy")
            more_calls()
            victim.kill()
            sender(f"send {first + TASKS} {first + 2 * TASKS}")
            more_calls()
            cluster.start()
            ctl(victim, "await_online_quorum_plus_one")
        until(lambda: all(map(is_done, range(6 * TASKS))), "all tasks have run")
        is_over.set()
        calls.result()
        until(lambda: not any(row["messages"] for row in rows(nodes[0], "list_queues", "name", "messages")), "all queues are empty")
        assert "dead_letters_stuck" not in ctl(nodes[0], "doctor", "--formatter", "json", code=None)
