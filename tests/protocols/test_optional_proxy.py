"""One listener serves direct clients and those of a proxy, with or without TLS, and believes only a listed proxy."""

import shutil
import socket
import struct
import subprocess

import pytest
from harness.any_client import Amqp10, Amqp091, Mqtt, Stomp, Stream, WebMqtt, WebStomp
from harness.authority import Authority
from harness.cluster import rows
from harness.federation import until
from harness.haproxy import unprivileged
from harness.paths import ROOT
from harness.protocols import start_with_protocols
from harness.servers import free_port
from harness.switches import missing_tool
from test_local_clients import ALL, admitted, everyone, proxy_header
from wire import DEADLINE_S, Broker, Refused, Wire

pytestmark = pytest.mark.leveret_only

LISTED, UNLISTED = "127.0.0.1", "127.0.0.3"
V1 = b"PROXY TCP4 192.0.2.7 192.0.2.1 40000 5670\r\n"
V2 = b"\r\n\r\n\0\r\nQUIT\n\x21\x11" + struct.pack(">H4s4sHH", 12, bytes([192, 0, 2, 7]), bytes([192, 0, 2, 1]), 40000, 5670)


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    return Authority(tmp_path_factory.mktemp("authority"), "proxied")


@pytest.fixture(scope="module")
def node(launch, authority):
    certificate, key = authority.server()
    settings = {"ssl_options.certfile": certificate, "ssl_options.keyfile": key, "leveret.proxy_protocol.trusted.1": LISTED}
    node = start_with_protocols(launch, settings, tls=True)
    with node.server:
        node.api.put("/users/app", {"password": "guest", "tags": "administrator"})
        node.api.put("/permissions/%2F/app", ALL)
        yield node


def secured(authority, port, source, header):
    plain = socket.create_connection(("127.0.0.1", port), DEADLINE_S, (source, 0))
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for byte in header:
        plain.sendall(bytes([byte]))
    return authority.trust().wrap_socket(plain, server_hostname="127.0.0.1")


def address_seen(node, stream, user):
    """Logs in, and returns the client's address as the node lists it."""

    class Dialled(Wire):
        @classmethod
        def dialled(cls, _):
            return cls(stream)

    def listed():
        return rows(node.server, "list_connections", "peer_host")

    until(lambda: not listed(), "the earlier connections have ended")
    with stream:
        Dialled.opened(Broker("127.0.0.1", 0, user, "guest", "/"))
        (connection,) = listed()
    return connection["peer_host"]


@pytest.mark.parametrize(
    ("source", "header", "seen"),
    [(LISTED, b"", LISTED), (UNLISTED, b"", UNLISTED), (LISTED, V1, "192.0.2.7"), (LISTED, V2, "192.0.2.7"), (UNLISTED, V1, UNLISTED), (UNLISTED, V2, UNLISTED)],
    ids=["listed-direct", "unlisted-direct", "listed-v1", "listed-v2", "unlisted-v1", "unlisted-v2"],
)
def test_tls_listener_takes_an_address_only_from_a_listed_proxy(node, authority, source, header, seen):
    port = node.server.ports["amqp/ssl"]
    assert address_seen(node, secured(authority, port, source, header), "app") == seen
    if header:
        with pytest.raises(Refused, match="ACCESS_REFUSED"):
            address_seen(node, secured(authority, port, source, header), "guest")


def test_tls_listeners_of_all_protocols_serve_both_kinds_of_client(node, authority):
    ports = [port for name, port in node.server.ports.items() if name.endswith("/ssl")]
    assert len(ports) == 6
    for port in ports:
        for header in (b"", V2):
            with secured(authority, port, LISTED, header) as stream:
                assert stream.version()


@pytest.mark.parametrize("client", [Amqp091, Amqp10, Mqtt, WebMqtt, Stomp, WebStomp, Stream])
def test_plain_listeners_serve_both_kinds_of_client(node, client):
    assert admitted(node, client, lambda start: start) == everyone(client)
    assert admitted(node, client, proxy_header("192.0.2.7")) == ["app"]


def test_stomp_client_may_begin_like_a_header(node):
    assert admitted(node, Stomp, lambda start: b"\r\n\r\n" + start) == everyone(Stomp)


def test_packaged_haproxy_file_works_with_tls(node, authority, tmp_path):
    if not shutil.which("haproxy"):
        missing_tool("there is no haproxy")
    front, log = free_port(), tmp_path / "haproxy.log"
    text = unprivileged((ROOT / "broker/packaging/haproxy.cfg").read_text())
    text = text.replace("bind :5670", f"bind 127.0.0.1:{front}").replace("option tcp-check", "option tcp-check\n    option log-health-checks")
    for number in (1, 2, 3):
        text = text.replace(f"10.0.0.1{number}:5672", f"127.0.0.1:{node.server.ports['amqp/ssl']}")
    assert "10.0.0." not in text
    (tmp_path / "haproxy.cfg").write_text(text)
    with log.open("w") as output, subprocess.Popen(["haproxy", "-db", "-f", tmp_path / "haproxy.cfg"], stdout=output, stderr=output) as haproxy:
        try:
            until(lambda: all(f"leveret/node{number} " in log.read_text() for number in (1, 2, 3)), "HAProxy has checked all nodes")
            assert "failed" not in log.read_text()
            assert address_seen(node, secured(authority, front, "127.0.0.22", b""), "app") == "127.0.0.22"
        finally:
            haproxy.kill()
    assert "TLS handshake" not in node.server.log()
