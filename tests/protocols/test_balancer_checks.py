"""The health checks of load balancers pass on every listener, log nothing, and keep a full node's clients connected."""

import signal
import socket
import struct
from contextlib import ExitStack, suppress

import pytest
from harness import haproxy
from harness.authority import Authority
from harness.federation import until
from harness.paths import ROOT
from harness.protocols import start_with_protocols
from harness.servers import free_port
from wire import DEADLINE_S, Broker, Wire

pytestmark = pytest.mark.leveret_only

PACKAGED = (ROOT / "broker/packaging/haproxy.cfg").read_text()
REQUEST, ANSWER = b"AMQP\0\0\0\0", b"AMQP\0\0\x09\x01"


@pytest.fixture(scope="module")
def tls(tmp_path_factory):
    certificate, key = Authority(tmp_path_factory.mktemp("authority"), "checked").server()
    return {"ssl_options.certfile": certificate, "ssl_options.keyfile": key, "leveret.proxy_protocol.trusted.1": "127.0.0.1"}


def ordinary_checks(name):
    """Yields HAProxy's option and the server's keywords for each check that fits the listener."""
    secured = "check-ssl verify none" if name.endswith("/ssl") else ""
    yield "", ""
    if not name.startswith(("http", "metrics")):
        yield "", "send-proxy-v2 check-send-proxy"
    if secured:
        yield "", secured
        yield "option ssl-hello-chk", ""
    if name.startswith(("http", "metrics", "web_")):
        for request in ("", "GET /", "HEAD /", *{"htt": ["GET /api/", "GET /api/index.html"], "met": ["OPTIONS /metrics"], "web": ["GET /ws"]}[name[:3]]):
            yield f"option httpchk {request}\n    http-check expect status 200", secured


def test_ordinary_checks_pass_on_every_listener_and_log_nothing(launch, tls, tmp_path):
    secured = {"http/ssl": free_port(), "metrics/ssl": free_port()}
    node = start_with_protocols(launch, tls | {"management.ssl.port": secured["http/ssl"], "prometheus.ssl.port": secured["metrics/ssl"]}, tls=True)
    ports = node.server.ports | secured | {"http": node.api.port, "metrics": node.server.settings["prometheus.tcp.port"]}
    checks = [(port, *check) for name, port in ports.items() for check in ordinary_checks(name)]
    text = f"global\n    log stdout format raw local0\n    max-spread-checks 200\n\ndefaults\n    log global\nlisten unused\n    bind 127.0.0.1:{free_port()}\n"
    for number, (port, option, keywords) in enumerate(checks):
        text += f"backend b{number}\n    {option}\n    server s 127.0.0.1:{port} check inter {DEADLINE_S:.0f}s {keywords}\n"
    with node.server:
        until(lambda: "startup complete" in node.server.log(), "the node has started")
        before = node.server.log_path.read_text()
        with haproxy.running(text, tmp_path) as (_, log):
            until(lambda: all(f"server b{number}/s " in log.read_text() for number in range(len(checks))), "every check has run")
            assert "failed" not in log.read_text()
        assert node.api.get("/whoami").status == 200
        assert node.server.log_path.read_text() == before


def answer(port):
    with socket.create_connection(("127.0.0.1", port), DEADLINE_S) as plain:
        plain.sendall(REQUEST)
        return plain.recv(64)


def login(port):
    return Wire.opened(Broker("127.0.0.1", port, "guest", "guest", "/"))


def test_full_node_answers_the_check_among_silent_clients(launch, tls):
    with (node := start_with_protocols(launch, tls | {"connection_max": 1}, tls=True)).server, ExitStack() as stack:
        stack.enter_context(socket.create_connection(("127.0.0.1", node.server.port)))
        until(lambda: answer(node.server.port) == ANSWER + b"full", "the node is full")
        with socket.create_connection(("127.0.0.1", node.server.port)) as port_check:
            port_check.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        assert answer(node.server.ports["amqp/ssl"]) == ANSWER + b"full"
        assert "connection refused" not in node.server.log()
        for _ in range(50):
            stack.enter_context(socket.create_connection(("127.0.0.1", node.server.port)))
            assert answer(node.server.port) == ANSWER + b"full"


def test_packaged_haproxy_spares_the_clients_of_a_full_node_and_keeps_none_unchecked(launch, tls, tmp_path):
    front = free_port()
    with (node := start_with_protocols(launch, tls | {"connection_max": 4})).server:
        text = PACKAGED.partition("    server node1")[0].replace("bind :5670", f"bind 127.0.0.1:{front}").replace("inter 1s", "inter 300ms\n    timeout check 30s\n    default-server")
        with haproxy.running(f"{text}    server node1 127.0.0.1:{node.server.port} check\n", tmp_path) as (process, log):
            until(lambda: "succeeded" in log.read_text(), "HAProxy has checked the node")
            client = login(front)
            with ExitStack() as stack:

                def is_drained():
                    stack.enter_context(socket.create_connection(("127.0.0.1", node.server.port)))
                    return "is stopping" in log.read_text()

                until(is_drained, "HAProxy sends the node no new clients")
                client.channel()
            until(lambda: "node1 is UP" in log.read_text(), "HAProxy uses the node again")
            client.channel()
            assert "is DOWN" not in log.read_text()

            process.send_signal(signal.SIGUSR2)
            client.sock.settimeout(DEADLINE_S)
            # The old process checks no node, so it has to close its connections.
            with suppress(ConnectionResetError):
                assert not client.sock.recv(1)
