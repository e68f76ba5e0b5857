"""The Python package's fixtures, from their source. compat/test_wheel.py builds and installs the package."""

import importlib
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import pika
import pytest
from harness.bridge import until
from harness.paths import ROOT
from harness.servers import serves

pytestmark = pytest.mark.leveret_only

SOURCE = ROOT / "broker/packaging/python"


@pytest.fixture
def leveret(pytestconfig, monkeypatch, tmp_path):
    monkeypatch.setenv("LEVERET_BINARY", str(Path(pytestconfig.getoption("--binary")).resolve()))
    monkeypatch.setenv("PYTHONPATH", str(SOURCE))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    # Otherwise `tempfile` could cache this folder, which is removed after the test.
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.syspath_prepend(SOURCE)
    return importlib.import_module("leveret")


def run_pytest(folder, source):
    (folder / "test_user.py").write_text(source)
    command = [sys.executable, "-m", "pytest", "-p", "leveret.pytest_plugin", "-q"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, timeout=240).stdout


def test_failover_example_passes(leveret, tmp_path):
    output = run_pytest(tmp_path, (ROOT / "docs/examples/test_failover.py").read_text())
    assert "1 passed" in output, output


def test_fixture_takes_settings_and_a_failure_shows_the_log(leveret, tmp_path, monkeypatch):
    monkeypatch.setenv("RABBITMQ_DEFAULT_USER", "another")
    source = """
import pytest

@pytest.fixture
def leveret_settings():
    return {"default_vhost": "mine", "leveret.plugins.web_mqtt": True}

def test_passes(leveret_broker):
    assert leveret_broker.url == f"amqp://guest:guest@{leveret_broker.host}:{leveret_broker.port}/mine"
    assert "web_mqtt" in leveret_broker.urls

def test_fails(leveret_broker):
    leveret_broker.ctl("delete_queue", "-p", "mine", "missing")
"""
    output = run_pytest(tmp_path, source)
    assert "1 failed, 1 passed" in output, output
    assert "LeveretError" in output and output.count("Server startup complete") == 1
    assert not list(tmp_path.glob("leveret-*"))


def test_failed_start_raises_with_the_reason(leveret, tmp_path):
    with pytest.raises(leveret.LeveretError, match="no_such_key"):
        leveret.Broker({"no_such_key": 1})
    with pytest.raises(leveret.LeveretError, match="no_such_key"):
        leveret.Cluster(3, {"no_such_key": 1}, tmp_path)
    assert not list(tmp_path.iterdir())


def test_cluster_comes_back_after_all_nodes_were_killed(leveret, tmp_path):
    with leveret.Cluster(3, {"default_pass": "p@ss"}, tmp_path) as cluster:
        with pika.BlockingConnection(pika.URLParameters(cluster.urls[0])) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare("q", durable=True)
            channel.basic_publish("", "q", b"kept", pika.BasicProperties(delivery_mode=2))
        for node in cluster.nodes:
            node.kill()
            assert node.pid is None and not serves(node.port)
            with socket.socket() as other, pytest.raises(OSError, match="in use"):
                other.bind((node.host, node.port))
        for node in cluster.nodes:
            node.restart()
        for url in cluster.urls:
            with pika.BlockingConnection(pika.URLParameters(url)) as connection:
                assert connection.channel().queue_declare("q", passive=True).method.message_count == 1
    assert not list(tmp_path.iterdir())


def test_nodes_end_when_the_test_process_is_killed(leveret):
    source = "import leveret; held = leveret.Broker(), leveret.Cluster(1); print(held[0].port, held[1].nodes[0].port, flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", source], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        ports = [int(word) for word in process.stdout.readline().split()]
        assert [serves(port, timeout=60) for port in ports] == [True, True]
        process.kill()
    until(lambda: not any(map(serves, ports)))
