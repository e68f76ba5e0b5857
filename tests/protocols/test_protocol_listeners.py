"""When the ports of the optional protocols open, and whom they admit."""

import ctypes
import shutil
import socket
import subprocess
from pathlib import Path

import pytest
from harness.authority import Authority
from harness.cluster import ctl
from harness.doctor import find
from harness.federation import until
from harness.logins import listens
from harness.management import DEADLINE_S
from harness.protocols import enable
from harness.servers import serves
from harness.stomp_wire import StompError, StompWire
from harness.stream_wire import StreamWire

pytestmark = pytest.mark.leveret_only
CLONE_NEWNET = 0x40000000
MQTT_CONNECT = b"\x10\x0d\0\x04MQTT\x04\x02\0\0\0\x01c"


def proxied(address):
    return f"PROXY TCP4 {address} 127.0.0.1 40000 1\r\n".encode()


def answer(port, request):
    """The first bytes of the answer, or none if the broker closes the socket."""
    with socket.create_connection(("127.0.0.1", port), DEADLINE_S) as sock:
        try:
            sock.sendall(request)
            return sock.recv(4, socket.MSG_WAITALL)
        except ConnectionError:
            return b""


@pytest.fixture
def own_network():
    """Moves this thread, and the processes that it starts, into a network namespace in which every port is free.

    Without root, the test relies on port 61613 being above both the harness's ports and Linux's default ephemeral range.
    """
    libc = ctypes.CDLL(None)
    with Path("/proc/thread-self/ns/net").open("rb") as original:
        is_private = shutil.which("ip") and libc.unshare(CLONE_NEWNET) == 0
        try:
            if is_private:
                subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
        finally:
            assert not is_private or libc.setns(original.fileno(), CLONE_NEWNET) == 0


@pytest.mark.usefixtures("own_network")
def test_plugins_open_and_close_their_default_ports(node):
    def plugins(*words):
        return subprocess.run(["rabbitmq-plugins", "--data-dir", node.data_dir, *words], executable=node.binary, check=False).returncode

    def listeners():
        return ctl(node, "listeners")

    assert "stomp" not in listeners() and "mqtt" not in listeners()
    assert plugins("is_enabled", "rabbitmq_stomp") == 69
    assert plugins("enable", "rabbitmq_stomp") == 0
    assert "Interface: 127.0.0.1, port: 61613, protocol: stomp" in listeners()
    node.restart()
    assert plugins("is_enabled", "rabbitmq_stomp", "rabbitmq_amqp1_0") == 0
    with StompWire(61613).connect() as wire:
        assert plugins("disable", "rabbitmq_stomp") == 0
        with pytest.raises(StompError, match="plugin disabled"):
            wire.frame()
    assert "stomp" not in listeners() and not listens(61613)


@pytest.mark.usefixtures("own_network")
@pytest.mark.parametrize("plugin", ["rabbitmq_stream", "rabbitmq_stream_management"])
def test_stream_plugins_open_and_close_the_default_port(node, plugin):
    def plugins(*words):
        subprocess.run(["rabbitmq-plugins", "--data-dir", node.data_dir, *words], executable=node.binary, check=True)

    assert "protocol: stream" not in ctl(node, "listeners")
    plugins("enable", plugin)
    assert "Interface: 127.0.0.1, port: 5552, protocol: stream" in ctl(node, "listeners")
    with StreamWire(5552).connect() as wire:
        plugins("disable", "rabbitmq_stream")
        with pytest.raises(ConnectionError):
            wire.frame()
    assert not listens(5552)


def test_config_check_lists_the_ports_of_enabled_plugins(pytestconfig, tmp_path):
    def run(line):
        environment = {"SYS_PREFIX": str(tmp_path), "HOME": str(tmp_path)}
        return subprocess.check_output(line.split(), executable=pytestconfig.getoption("--binary"), env=environment, cwd=tmp_path, text=True)

    (tmp_path / "etc/rabbitmq").mkdir(parents=True)
    run("rabbitmq-plugins enable --offline rabbitmq_web_mqtt")
    report = run("leveret config check --rabbitmq-server")
    for line in "  mqtt on port 1883 of all interfaces", "http/web-mqtt on port 15675 of all interfaces", "Warnings: none":
        assert line in report
    assert "stomp on" not in report
    (tmp_path / "etc/rabbitmq/rabbitmq.conf").write_text("leveret.plugins.all_interfaces = FALSE\n")
    report = run("leveret config check --rabbitmq-server")
    for line in "  mqtt on 127.0.0.1:1883", "http/web-mqtt on 127.0.0.1:15675", "Set `mqtt.listeners.tcp.default` for other hosts":
        assert line in report


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "latin-1"])
def test_enabled_plugins_is_read_as_utf16_only_with_a_mark(pytestconfig, tmp_path, encoding):
    (etc := tmp_path / "etc/rabbitmq").mkdir(parents=True)
    (etc / "enabled_plugins").write_text("% é\n[rabbitmq_mqtt].", encoding=encoding)
    words = [pytestconfig.getoption("--binary"), "config", "check", "--rabbitmq-server"]
    done = subprocess.run(words, env={"SYS_PREFIX": str(tmp_path), "HOME": str(tmp_path)}, capture_output=True, text=True, check=False)
    expected = "mqtt on port 1883" if encoding == "utf-16" else "enabled_plugins: line 1 is not UTF-8; save the file as UTF-8"
    assert expected in done.stdout + done.stderr


def test_key_closes_the_stream_port_and_keeps_the_http_api(pytestconfig, tmp_path):
    (etc := tmp_path / "etc/rabbitmq").mkdir(parents=True)
    (etc / "enabled_plugins").write_text("[rabbitmq_stream_management].")
    words = [pytestconfig.getoption("--binary"), "config", "check", "--rabbitmq-server"]
    for setting in "", "leveret.plugins.stream = false":
        (etc / "rabbitmq.conf").write_text(setting)
        report = subprocess.check_output(words, env={"SYS_PREFIX": str(tmp_path), "HOME": str(tmp_path)}, text=True)
        assert ("stream on port 5552 of all interfaces" in report) == (not setting)
        assert "http on port 15672 of all interfaces" in report


def test_tls_port_of_an_enabled_plugin_ignores_the_plain_ports_interface(pytestconfig, tmp_path):
    certificate, key = Authority(tmp_path / "ca", "http").server()
    (etc := tmp_path / "etc/rabbitmq").mkdir(parents=True)
    settings = f"management.tcp.ip = 127.0.0.1\nmanagement.ssl.port = 15671\nmanagement.ssl.certfile = {certificate}\nmanagement.ssl.keyfile = {key}\n"
    words = [pytestconfig.getoption("--binary"), "config", "check", "--rabbitmq-server"]
    for plugin, more, address in [
        ("rabbitmq_management", "", "0.0.0.0"),
        ("rabbitmq_management", "management.ssl.ip = 127.0.0.2", "127.0.0.2"),
        ("", "", "127.0.0.1"),
    ]:
        (etc / "enabled_plugins").write_text(f"[{plugin}].")
        (etc / "rabbitmq.conf").write_text(settings + more)
        report = subprocess.check_output(words, env={"SYS_PREFIX": str(tmp_path), "HOME": str(tmp_path)}, text=True)
        assert f"https on {address}:15671" in report


@pytest.mark.parametrize(
    "setting, cause",
    [
        ("mqtt.allow_anonymous=never", "`mqtt.allow_anonymous = never`: expected `true` or `false`"),
        ("stomp.listener.tcp.1=127.0.0.1:0", "unknown key `stomp.listener.tcp.1`"),
        ("stream.listeners.tcp.1=many", "stream.listeners.tcp.1"),
        ("web_stomp.ssl.port=0", "web_stomp: "),
    ],
)
def test_requested_listener_that_cannot_open_fails_the_check_and_the_start(pytestconfig, tmp_path, setting, cause):
    settings = "listeners.tcp.1=127.0.0.1:0", "mqtt.listeners.tcp.1=127.0.0.1:0", "management.tcp=none", "prometheus.tcp=none", setting
    for command in ["config", "check"], ["server"]:
        words = [pytestconfig.getoption("--binary"), *command, "--data-dir", tmp_path / "data", *(f"--set={it}" for it in settings)]
        done = subprocess.run(words, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert done.returncode == 1 and cause in done.stderr, done
        assert "startup complete" not in done.stdout + done.stderr


def test_bad_parameter_of_an_unused_protocol_keeps_only_its_ports_closed(launch, monkeypatch):
    monkeypatch.setenv("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "-rabbitmq_mqtt allow_anonymous never")
    with launch("unused").start() as node:
        until(lambda: "takes `true` or `false`. The ports of this protocol stay closed" in node.log(), "the warning is logged")
        enabling = subprocess.run(["rabbitmq-plugins", "--data-dir", node.data_dir, "enable", "rabbitmq_mqtt"], executable=node.binary, check=False)
        assert enabling.returncode == 69 and "mqtt" not in ctl(node, "listeners")
        find(node, "node_refuses_clients", "mqtt.allow_anonymous")


def test_anonymous_clients_connect_only_from_where_guest_may(launch):
    settings = {f"{name}.proxy_protocol": "true" for name in ("mqtt", "stomp", "web_stomp")} | {"leveret.proxy_protocol.trusted.1": "127.0.0.1"}
    node = launch("proxied", default_user="app", anonymous_login_user="app", **settings)
    ports = enable(node)
    with node.start():
        assert answer(ports["mqtt"], proxied("127.0.0.2") + MQTT_CONNECT) == b"\x20\x02\0\0"
        assert answer(ports["mqtt"], proxied("192.0.2.1") + MQTT_CONNECT) in (b"\x20\x02\0\x04", b"\x20\x02\0\x05")
        for name, web in ("stomp", False), ("web_stomp", True):
            StompWire(ports[name], web, preamble=proxied("127.0.0.2")).connect()
            with pytest.raises(StompError, match="Bad CONNECT"):
                StompWire(ports[name], web, preamble=proxied("192.0.2.1")).connect()
            with StompWire(ports[name], web, preamble=proxied("192.0.2.1")).connect(login="app", passcode="guest"):
                assert "192.0.2.1" in ctl(node, "list_connections", "peer_host")


def test_connections_count_for_their_protocol_and_for_the_node(launch):
    node = launch("limited", connection_max=2, **{"stomp.max_connections": 1})
    ports = enable(node)
    with node.start(wait=False):
        until(lambda: "Server startup complete" in node.log(), "the node has started")
        with StompWire(ports["stomp"]).connect():
            assert answer(ports["stomp"], b"CONNECT\n\n\0") == b""
            with StompWire(ports["web_stomp"], web=True).connect():
                assert answer(ports["mqtt"], MQTT_CONNECT) == b""
                assert not serves(node.port)
        until(lambda: answer(ports["stomp"], b"CONNECT\n\n\0") == b"CONN", "the slots are free")


def test_silent_client_is_disconnected(launch):
    node = launch("impatient", **{"mqtt.login_timeout": 100, "stomp.login_timeout": 100, "handshake_timeout": "infinity"})
    ports = enable(node)
    with node.start():
        clients = [socket.create_connection(("127.0.0.1", port), DEADLINE_S) for name, port in ports.items() if name not in ("amqp", "stream")]
        assert [client.recv(1) for client in clients] == [b""] * 4
