"""AMQP and HTTP on Unix sockets."""

import base64
import http.client
import os
import re
import socket
import stat
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from harness.cluster import ctl, rows
from harness.federation import until
from harness.logins import code
from harness.reloading import FromFile
from harness.servers import have
from harness.switches import missing_tool
from wire import DEADLINE_S, Wire

pytestmark = pytest.mark.leveret_only

PROXY_HEADER = b"PROXY TCP4 192.0.2.7 192.0.2.1 4711 5672\r\n"


@pytest.fixture
def path():
    """A socket's path, short enough for `bind`, in a folder that every user may enter."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        Path(folder).chmod(0o755)
        yield Path(folder) / "socket"


def connect(path):
    client = socket.socket(socket.AF_UNIX)
    client.settimeout(DEADLINE_S)
    client.connect(str(path))
    return client


def open_amqp(node, path, preface=b"", **login):
    class OverUnix(Wire):
        @classmethod
        def dialled(cls, _):
            wire = cls(connect(path))
            wire.send_raw(preface)
            return wire

    return OverUnix.opened(node.address(**login))


def get(path, route, **headers):
    with closing(http.client.HTTPConnection("localhost")) as client:
        client.sock = connect(path)
        client.request("GET", route, headers={"Authorization": f"Basic {base64.b64encode(b'guest:guest').decode()}", **headers})
        return client.getresponse().status


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


def test_amqp(reloadable, path):
    reloadable.reload({"listeners.unix.path": path})
    assert mode(path) == 0o600
    first, second = open_amqp(reloadable, path), open_amqp(reloadable, path)
    assert len({row["name"] for row in rows(reloadable, "list_connections", "name")}) == 2
    second.close()
    reloadable.reload({"listeners.unix.path": path, "listeners.unix.mode": "0660"})
    assert mode(path) == 0o660
    open_amqp(reloadable, path).close()
    reloadable.reload({})
    assert not path.exists()
    channel, body = first.channel(), os.urandom(1 << 20)
    queue = channel.declare(exclusive=True).queue
    channel.confirm()
    channel.put(queue, body)
    assert channel.bodies(queue) == [body]
    first.close()


def test_http(reloadable, path):
    metrics = path.with_name("metrics")
    reloadable.reload({"management.unix.path": path, "prometheus.unix.path": metrics, "prometheus.unix.mode": 666})
    assert (mode(path), mode(metrics)) == (0o600, 0o666)
    assert (get(path, "/api/overview"), get(path, "/api/aliveness-test/%2F"), get(metrics, "/metrics")) == (200, 200, 200)
    assert get(path, "/api/overview", Forwarded="for=192.0.2.7") == 401


def test_blocked_publisher_stays_connected_until_it_leaves(reloadable, path):
    settings = {"listeners.unix.path": path}
    reloadable.reload({**settings, "vm_memory_high_watermark.absolute": 1})
    staying, leaving = open_amqp(reloadable, path), open_amqp(reloadable, path)
    channel = staying.channel()
    queue = channel.declare(exclusive=True).queue
    channel.publish("", queue, b"held")
    leaving.channel().publish("", "nowhere", b"held")
    until(lambda: [row["state"] for row in rows(reloadable, "list_connections", "state")] == ["blocked"] * 2, "both are blocked")
    leaving.sock.close()
    until(lambda: len(rows(reloadable, "list_connections", "state")) == 1, "the node notices")
    reloadable.reload(settings)
    assert channel.bodies(queue) == [b"held"]
    staying.close()


def test_proxy_header_is_believed_only_if_the_socket_asks_for_it(reloadable, path):
    def hosts():
        with closing(open_amqp(reloadable, path, PROXY_HEADER, user="proxied", password="secret")):
            return {row["peer_host"] for row in rows(reloadable, "list_connections", "peer_host")}

    ctl(reloadable, "add_user", "proxied", "secret")
    ctl(reloadable, "set_permissions", "proxied", "", "", "")
    reloadable.reload({"listeners.unix.path": path, "leveret.proxy_protocol.trusted.1": "0.0.0.0/0"})
    assert hosts() == {"0.0.0.0"}
    assert code(lambda: open_amqp(reloadable, path, PROXY_HEADER)) == 403
    reloadable.reload({"listeners.unix.path": path, "listeners.unix.proxy_protocol": "true"})
    assert "192.0.2.7" in hosts()
    assert code(lambda: open_amqp(reloadable, path, PROXY_HEADER.replace(b"192.0.2.7", b"127.0.0.1"))) == 403


def test_only_a_stale_socket_is_replaced(reloadable, path):
    settings = {"listeners.unix.path": path}
    path.write_text("precious")
    assert "is not a socket" in reloadable.refusal(settings)
    assert path.read_text() == "precious"
    path.unlink()
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(str(path))
        other.listen()
        assert "Stop the program that has the socket" in reloadable.refusal(settings)
        connect(path).close()
    assert "cannot listen" in reloadable.refusal({"listeners.unix.path": path.with_name("x" * 200)})
    assert "listeners.unix.mode" in reloadable.refusal({**settings, "listeners.unix.mode": "0668"})
    reloadable.reload(settings)
    open_amqp(reloadable, path).close()


def test_file_is_private_from_its_creation_and_goes_with_the_node(pytestconfig, tmp_path, path):
    if not have("strace"):
        missing_tool("strace is not installed")
    node = FromFile(pytestconfig.getoption("--binary"), tmp_path, {"listeners.unix.path": path})
    # The node's `chmod` of the file does nothing here, so the file keeps the mode of its creation.
    skip_chmod = ["strace", "-D", "-o", str(tmp_path / "calls"), "-P", str(path), "-e", "inject=/chmod:retval=0"]
    try:
        node.start(prefix=["sh", "-c", 'umask 0; exec "$@"', "sh", *skip_chmod])
        assert mode(path) == 0o600 and "INJECTED" in (tmp_path / "calls").read_text()
        check = [node.binary, "config", "check", "--config", node.file, "--data-dir", node.data_dir]
        listed = subprocess.run(check, capture_output=True, text=True, timeout=DEADLINE_S, check=False).stdout
        assert re.search(f"amqp on {path} with mode 0600", listed)
        assert node.stop() == 0
        assert not path.exists()
    finally:
        node.close()
