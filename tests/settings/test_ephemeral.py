"""`leveret server --ephemeral`: its line of URLs, its temporary directory, and the ways in which it ends."""

import base64
import json
import os
import socket
import subprocess
import sys
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlsplit

import pika
import pytest
from harness.bridge import until
from harness.manual import shell_block
from harness.paths import ROOT
from harness.servers import free_port, have, serves
from harness.switches import missing_tool

pytestmark = pytest.mark.leveret_only


@pytest.fixture
def temporary(tmp_path):
    (tmp_path / "tmp").mkdir()
    return tmp_path / "tmp"


@pytest.fixture
def command(pytestconfig):
    return [str(Path(pytestconfig.getoption("--binary")).resolve()), "server", "--ephemeral"]


@pytest.fixture
def spawn(temporary):
    started = []

    def spawn(words, stdout=subprocess.PIPE, **variables):
        environment = {**os.environ, "TMPDIR": str(temporary), **variables}
        started.append(subprocess.Popen(words, stdout=stdout, stderr=subprocess.PIPE, env=environment, cwd=temporary, text=True))
        return started[-1]

    yield spawn
    for process in started:
        with process:
            process.kill()


@pytest.fixture
def start(spawn, command):
    def start(*options, **variables):
        process = spawn([*command, *options], **variables)
        line = process.stdout.readline()
        assert line, process.stderr.read()
        return process, json.loads(line)

    return start


def connect(ready):
    return pika.BlockingConnection(pika.URLParameters(ready["amqp"]))


def first_bytes(url, request):
    address = urlsplit(url)
    with socket.create_connection((address.hostname, address.port), timeout=60) as client:
        client.sendall(request)
        return client.recv(4, socket.MSG_WAITALL)


def get(ready, url):
    login = base64.b64encode(f"{ready['user']}:{ready['password']}".encode()).decode()
    with urllib.request.urlopen(urllib.request.Request(url, headers={"Authorization": f"Basic {login}"}), timeout=60) as reply:
        return reply.read()


def test_every_url_serves_once_the_line_is_printed(start, temporary):
    process, ready = start()
    with connect(ready) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("q", durable=True)
        larger_than_a_segment = os.urandom(5 << 20)
        channel.basic_publish("", "q", larger_than_a_segment, pika.BasicProperties(delivery_mode=2))
        assert channel.basic_get("q", auto_ack=True)[2] == larger_than_a_segment
    assert json.loads(get(ready, ready["http"] + "api/queues/%2F/q"))["durable"]
    assert b"rabbitmq_" in get(ready, ready["metrics"])
    assert first_bytes(ready["mqtt"], b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x00\x00\x01c") == b"\x20\x02\x00\x00"
    assert first_bytes(ready["stomp"], b"CONNECT\nlogin:guest\npasscode:guest\n\n\x00") == b"CONN"
    assert set(ready) == {"amqp", "mqtt", "stomp", "stream", "http", "metrics", "user", "password", "data_dir", "pid"}
    assert {urlsplit(it).hostname for it in ready.values() if "://" in str(it)} == {"127.0.0.1"}
    assert ready["pid"] == process.pid
    assert [(it, it.stat().st_mode & 0o777) for it in temporary.iterdir()] == [(Path(ready["data_dir"]), 0o700)]


def test_two_nodes_share_nothing(start):
    options = ("--set", "leveret.plugins.web_mqtt=true", "--set", "leveret.plugins.web_stomp=true")
    (_, first), (_, second) = start(*options), start(*options)
    assert {key for key in first if first[key] == second[key]} == {"user", "password"}
    assert first["web_mqtt"].endswith("/ws") and first["web_stomp"].startswith("ws://127.0.0.1:")


def test_tls_listeners_get_urls_and_no_plain_websocket(start, authority):
    files = dict(zip(("ssl_options.certfile", "ssl_options.keyfile"), authority.server(), strict=True))
    settings = {**files, "listeners.ssl.1": "127.0.0.1:0", "web_mqtt.ssl.port": 0, "management.ssl.port": 0}
    _, ready = start(*(f"--set={key}={value}" for key, value in settings.items()))
    schemes = {key: urlsplit(url).scheme for key, url in ready.items() if key.endswith("_tls")}
    assert schemes == {"amqp_tls": "amqps", "web_mqtt_tls": "wss", "http_tls": "https"}
    assert not {"web_mqtt", "http"} & set(ready)


def test_signal_right_after_the_line_leaves_nothing(start, temporary):
    process, _ = start("--set", "log.console.level=info")
    process.terminate()
    output, log = process.communicate(timeout=60)
    assert (process.returncode, output) == (0, "")
    assert "Server startup complete" in log
    assert not list(temporary.iterdir())


def test_node_ends_with_its_killed_parent(spawn, command, temporary):
    parent = spawn([sys.executable, "-c", "import subprocess, sys; subprocess.run(sys.argv[1:])", *command])
    with connect(json.loads(parent.stdout.readline())) as connection:
        parent.kill()
        # The node holds the pipe open until it exits.
        assert parent.stdout.read() == ""
        with pytest.raises(pika.exceptions.AMQPConnectionError):
            connection.channel()
    assert not list(temporary.iterdir())


def test_node_ends_if_nobody_can_read_its_urls(spawn, command, temporary):
    reader, writer = os.pipe()
    os.close(reader)
    process = spawn(command, stdout=writer)
    os.close(writer)
    assert "cannot print the URLs" in process.communicate(timeout=60)[1]
    assert process.returncode == 1
    assert not list(temporary.iterdir())


def test_only_the_old_directory_of_a_killed_node_is_removed(start, temporary):
    (_, living), (killed, abandoned) = start(), start()
    killed.kill()
    killed.wait()
    recent, other, link = (temporary / f"leveret-ephemeral-{suffix}" for suffix in ("0" * 16, "notes", "1" * 16))
    recent.mkdir()
    os.utime(recent, (2**32, 2**32))
    other.mkdir()
    (other / "file").touch()
    link.symlink_to(other)
    for path in (living["data_dir"], abandoned["data_dir"], other):
        os.utime(path, (0, 0))
    process, ready = start()

    def is_cleaning():
        try:
            return any(it.read_text() == "cleanup\n" for it in Path(f"/proc/{process.pid}/task").glob("*/comm"))
        except OSError:
            return True

    until(lambda: not Path(abandoned["data_dir"]).exists())
    until(lambda: not is_cleaning())
    assert set(temporary.iterdir()) == {Path(living["data_dir"]), Path(ready["data_dir"]), recent, other, link}
    assert (other / "file").exists()


def test_settings_apply_except_for_the_data_directory(start, tmp_path):
    kept, port = tmp_path / "kept", free_port()
    kept.mkdir()
    lines = [f"leveret.data_dir = {kept}", f"listeners.tcp.1 = 127.0.0.1:{port}", "default_vhost = a/b", "management.path_prefix = /mq"]
    (tmp_path / "rabbitmq.conf").write_text("\n".join([*lines, "prometheus.tcp = none", "mqtt.listeners.tcp = none", "leveret.plugins.stomp = false"]))
    process, ready = start("--config", tmp_path / "rabbitmq.conf", RABBITMQ_DEFAULT_PASS="p@ss:/ é", LEVERET_DATA_DIR=str(kept))
    assert ready["amqp"] == f"amqp://guest:p%40ss%3A%2F%20%C3%A9@127.0.0.1:{port}/a%2Fb"
    connect(ready).close()
    assert json.loads(get(ready, ready["http"] + "api/whoami"))["name"] == "guest"
    assert not {"metrics", "mqtt", "stomp"} & set(ready)
    process.terminate()
    assert process.wait(60) == 0
    assert not list(kept.iterdir())


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (["--data-dir", "d"], "cannot be used with"),
        (["--set", "leveret.data_dir=d"], "set TMPDIR"),
        (["--set", "cluster_formation.classic_config.nodes.1=a@127.0.0.1"], "local-cluster"),
        (["--set", "cluster_formation.peer_discovery_backend=k8s"], "local-cluster"),
        (["--set", "cluster_formation.peer_discovery_backend=etcd"], "local-cluster"),
        (["--set", "no_such_key=1"], "no_such_key"),
        (["--set", "load_definitions=missing.json"], "missing.json"),
    ],
)
def test_failed_start_prints_no_line_and_leaves_nothing(spawn, command, temporary, options, error):
    process = spawn([*command, *options])
    output, log = process.communicate(timeout=60)
    assert process.returncode > 0 and output == ""
    assert error in log
    assert not list(temporary.iterdir())


def test_reset_keeps_the_ports_and_the_directory(start, command, temporary):
    process, ready = start()
    with connect(ready) as connection:
        connection.channel().queue_declare("q", durable=True)
    with ExitStack() as held:
        # The kernel gives no other program a port that still has a connection, even while nothing listens on it.
        for listener in ("amqp", "mqtt", "stomp", "stream", "http", "metrics"):
            held.enter_context(socket.create_connection(("127.0.0.1", urlsplit(ready[listener]).port), timeout=60))
        for verb in ("stop_app", "reset", "start_app"):
            subprocess.run([command[0], "ctl", "--data-dir", ready["data_dir"], verb], check=True, timeout=60)
        until(lambda: serves(urlsplit(ready["amqp"]).port))
    assert json.loads(get(ready, ready["http"] + "api/queues")) == []
    assert list(temporary.iterdir()) == [Path(ready["data_dir"])]
    process.terminate()
    assert process.communicate(timeout=60)[0] == ""
    assert not list(temporary.iterdir())


def test_bash_example_of_the_manual_gives_a_node_that_ends_with_the_script(spawn, command, tmp_path, temporary):
    if not have("jq"):
        missing_tool("jq is not installed")
    (tmp_path / "leveret").symlink_to(command[0])
    script = shell_block(ROOT / "docs/clients/testing.md", "--ephemeral") + "LEVERET_URL=${AMQP_URL:?} leveret declare hello"
    shell = spawn(["bash", "-ec", script], PATH=f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
    # The node inherits stderr, so this returns only when the node has ended too.
    output, errors = shell.communicate(timeout=60)
    assert shell.returncode == 0 and "Declared queue 'hello'" in output + errors, errors
    assert list(temporary.iterdir()) == []
