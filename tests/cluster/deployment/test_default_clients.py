"""oslo.messaging's calls and Celery's tasks, with their default settings, while each of three nodes is killed or drained in turn."""

import itertools
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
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


@contextmanager
def services(cluster, tmp_path):
    """Yields an RPC caller, a sender of tasks, and the folder in which the worker records them."""
    application_runs.install()
    nodes, records, python = cluster.nodes, tmp_path / "records", application_runs.ENVIRONMENT / "bin/python"
    records.mkdir()
    project = {"BROKERS": " ".join(node.url() for node in nodes), "RECORDS": str(records)}
    with ExitStack() as stack:
        server, caller = (
            stack.enter_context(program([sys.executable, TESTS / "interop/oslo_peer.py", address(cluster), name, "{}"], tmp_path / name))
            for name in ("server", "caller")
        )
        stack.enter_context(program([python, "-m", "celery", "--quiet", "-A", "celery_project", "worker"], tmp_path / "worker", **project))
        sender = stack.enter_context(program([python, "celery_project.py"], tmp_path / "sender", **project))
        server('{"do": "start_server"}')
        until(lambda: any(row["name"] == "compute.server" for row in rows(nodes[0], "list_queues", "name")), "the server listens")
        yield caller, sender, records


@pytest.mark.timeout(900)
def test_drains_and_stops_leave_no_warning_about_a_client(cluster, tmp_path):
    numbers = itertools.count()
    with services(cluster, tmp_path) as (caller, sender, records):

        def work():
            number = next(numbers)
            sender(f"send {number} {number + 1}")
            assert json.loads(caller(json.dumps({"do": "call_patiently", "to": "server", "first": number, "count": 1}))) == {"value": [["server", number]]}
            caller(json.dumps({"do": "fanout", "first": number, "count": 1}))
            until((records / str(number)).exists, "the task has run")

        work()
        for node in cluster.nodes:
            ctl(node, "drain")
            work()
            ctl(node, "revive")
        for node in cluster.nodes:
            ctl(node, "await_online_quorum_plus_one")
            node.restart()
            work()
        findings = json.loads(ctl(cluster.nodes[0], "doctor", "--window", "600", "--formatter", "json", code=None).splitlines()[0])["findings"]
        assert not [found for found in findings if found["kind"] in ("clients_refused", "unroutable") and found["severity"] != "notice"]
    lines = [line for node in cluster.nodes for line in node.log_path.read_text().splitlines()]
    assert any("closing a client connection" in line and "drained" in line for line in lines)
    assert not [line for line in lines if " WARN " in line and " connection=" in line]


@pytest.mark.timeout(900)
def test_calls_and_tasks_succeed_while_each_node_is_killed(cluster, tmp_path):
    nodes, answered, is_over = cluster.nodes, [], Event()
    with ExitStack() as stack:
        caller, sender, records = stack.enter_context(services(cluster, tmp_path))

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
