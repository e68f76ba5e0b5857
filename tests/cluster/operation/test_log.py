"""What an operator reads in the log at a start, a stop and a failover."""

import re
import signal

import pytest
from harness.cluster import ctl, name_of
from harness.servers import Leveret, StartFailed, free_port
from test_nodes import connect, until


def lines(node, text, since=0):
    return [line for line in node.log()[since:].splitlines() if re.search(text, line)]


def test_start_logs_version_addresses_url_and_completion_in_order(pytestconfig, tmp_path):
    http = free_port()
    settings = {"management.tcp.port": http, "management.path_prefix": "/mq"}
    with Leveret(pytestconfig.getoption("--binary"), tmp_path / "data", settings=settings).start() as node:
        until(lambda: "Server startup complete" in node.log(), "the start is not logged as complete")
        expected = (
            r"starting Leveret version=\d+\.\d+\.\d+",
            rf"listening for AMQP address=127.0.0.1:{node.port}",
            rf"url=http://127.0.0.1:{http}/mq/\n",
            "Server startup complete",
        )
        assert re.search(".*".join(expected), node.log(), re.DOTALL), node.log()
        client = connect(node)
        assert node.stop() == 0
        # A slow step is a wall-clock bound, which a busy machine can exceed.
        assert client.is_open and not lines(node, "WARN (?!one step of an operation took)|ERROR")


def test_reason_of_a_failed_start_is_in_the_log_file(pytestconfig, tmp_path):
    (tmp_path / "broken.json").write_text("{")
    settings = {"log.file": tmp_path / "node.log", "load_definitions": tmp_path / "broken.json"}
    with Leveret(pytestconfig.getoption("--binary"), tmp_path / "data", settings=settings) as node, pytest.raises(StartFailed):
        node.start()
    assert re.search("ERROR.*broken.json", (tmp_path / "node.log").read_text())


def test_failover_is_two_lines_and_a_clean_stop_logs_no_error(cluster):
    one, two, three = cluster.nodes
    peer = f" peer={name_of(three)}"

    def failovers():
        return [line.split()[3].rstrip(";") for line in lines(one, "INFO failover ")]

    def fail_over(fault, warning):
        until(lambda: failovers()[-1:] != ["started"], "an earlier failover does not complete")
        mark = len(one.log())
        fault()
        until(lambda: lines(one, f"WARN {warning}.*{peer}", mark), "the peer is not named")
        until(lambda: lines(one, rf"INFO failover complete.*{name_of(three)}\S* after_ms=\d+", mark), "service is not logged as back")
        assert not lines(one, "INFO leading", mark)

    def wait_until_up(action):
        mark = len(one.log())
        action()
        until(lambda: lines(one, f"INFO node is up{peer}", mark), "the return is not logged")

    fail_over(three.kill, "node is gone")
    wait_until_up(cluster.start)
    # The manual of 0.1.0 tells operators to look for "node is silent" and "node was heard late".
    fail_over(lambda: three.signal(signal.SIGSTOP), "node is silent")
    wait_until_up(lambda: three.signal(signal.SIGCONT))
    ctl(one, "await_online_nodes", "3")
    seen = failovers()
    assert len(seen) >= 4 and seen == (["started", "complete"] * len(seen))[: len(seen)]
    mark = len(one.log())
    for node in (three, two, one):
        assert node.stop() == 0
        until(lambda: lines(one, f"INFO node has stopped as planned{peer}", mark), "the stop is not logged")
        assert not lines(one, "WARN node is gone", mark)
        assert len(lines(node, "Server startup complete")) == 1
        assert not lines(node, "ERROR|peer=\\d")
