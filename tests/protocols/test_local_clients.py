"""The default password and anonymous logins work only for a direct client on the node's host."""

import contextlib
import re
import socket
import socketserver
import subprocess
import threading
from types import SimpleNamespace

import pytest
from harness.any_client import REFUSED, Amqp10, Amqp091, Mqtt, Stomp, Stream, WebMqtt, WebStomp
from harness.federation import until
from harness.logins import running
from harness.protocols import start_with_protocols

pytestmark = pytest.mark.leveret_only
ALL = {"configure": ".*", "write": ".*", "read": ".*"}
OWN_SITE = "https://app.example"
PROXIED = ("mqtt", "stomp", "stream", "web_mqtt", "web_stomp")


@contextlib.contextmanager
def proxy(port, edit):
    """Yields the port of a proxy on this host, which passes a client's first bytes through `edit`."""

    def copy(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection(("127.0.0.1", port)) as node:
                node.sendall(edit(self.request.recv(1 << 16)))
                threading.Thread(target=copy, args=(self.request, node), daemon=True).start()
                copy(node, self.request)

    with running(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay)) as server:
        yield server.server_address[1]


def proxy_header(source):
    addresses = f"TCP4 {source} 127.0.0.1 40000 1" if source else "UNKNOWN"
    return lambda start: f"PROXY {addresses}\r\n".encode() + start


def http_header(name, value):
    def edit(request):
        others = re.sub(f"\r\n{name}:[^\r]*".encode(), b"", request, flags=re.IGNORECASE)
        return others.replace(b"\r\n", f"\r\n{name}: {value}\r\n".encode(), 1)

    return edit


def admitted(node, client, edit):
    """The users that can log in through a proxy. None is an anonymous client."""

    def logs_in(user):
        with contextlib.suppress(*REFUSED), client(behind, user):
            return True
        return False

    with proxy(node.server.ports[client.listener], edit) as port:
        behind = SimpleNamespace(api=node.api, server=SimpleNamespace(ports={client.listener: port}))
        return [user for user in ("app", "guest", None)[: 2 if client is Amqp091 else 3] if logs_in(user)]


def everyone(client):
    return ["app", "guest"] if client is Amqp091 else ["app", "guest", None]


@contextlib.contextmanager
def started(launch, settings):
    """A node with the further administrator `app`, and one more confined user."""
    node = start_with_protocols(launch, {"loopback_users.monitor": "true", **settings})
    with node.server:
        node.api.put("/users/app", {"password": "guest", "tags": "administrator"})
        node.api.put("/permissions/%2F/app", ALL)
        yield node


@pytest.fixture(scope="module")
def node(launch):
    origins = {f"{name}.allow_origins.{at}": site for name in ("web_mqtt", "web_stomp", "management.cors") for at, site in enumerate(("*", OWN_SITE))}
    with started(launch, origins) as node:
        yield node


@pytest.fixture(scope="module")
def behind_unlisted(launch):
    with started(launch, {f"{name}.proxy_protocol": "true" for name in PROXIED}) as node:
        yield node


@pytest.fixture(scope="module")
def behind_listed(launch):
    with started(launch, {"leveret.proxy_protocol.trusted.1": "127.0.0.1"} | {f"{name}.proxy_protocol": "true" for name in PROXIED}) as node:
        yield node


every = pytest.mark.parametrize("client", [Amqp091, Amqp10, Mqtt, WebMqtt, Stomp, WebStomp, Stream])


@every
def test_proxy_header_of_an_unlisted_address_makes_no_client_local(behind_unlisted, client):
    for source in "192.0.2.7", "127.0.0.1", None:
        assert admitted(behind_unlisted, client, proxy_header(source)) == ["app"], source


@every
def test_listed_proxy_vouches_only_for_a_client_on_loopback(behind_listed, client):
    assert admitted(behind_listed, client, proxy_header("127.0.0.1")) == everyone(client)
    for source in "192.0.2.7", None:
        assert admitted(behind_listed, client, proxy_header(source)) == ["app"], source


HEADERS = pytest.mark.parametrize(("header", "value", "is_local"), [
    ("Origin", "http://localhost:3000", True),
    ("Origin", OWN_SITE, True),
    ("Host", "localhost:15672", True),
    ("Origin", "https://other.example", False),
    ("Origin", "null", False),
    ("Host", "rebound.example:15672", False),
    ("Forwarded", "for=192.0.2.7", False),
    ("X-Forwarded-For", "127.0.0.1", False),
])


@HEADERS
@pytest.mark.parametrize("client", [WebMqtt, WebStomp])
def test_websocket_is_local_only_from_an_own_site(node, client, header, value, is_local):
    assert admitted(node, client, http_header(header, value)) == (everyone(client) if is_local else ["app"])


@HEADERS
def test_http_request_is_local_only_from_an_own_site(node, header, value, is_local):
    assert node.api.user("app", "guest").get("/whoami", **{header: value}).status == 200
    assert node.api.get("/whoami", **{header: value}).status == (200 if is_local else 401)


def test_log_says_why_guest_is_not_local(node):
    admitted(node, WebStomp, http_header("Origin", "https://other.example"))
    node.api.get("/whoami", Host="rebound.example")
    for reason in "from a page of another site", "under another host name":
        until(lambda reason=reason: f"user 'guest' can only connect via localhost, and not {reason}" in node.server.log(), reason)


@pytest.mark.parametrize("setting", [{"loopback_users.guest": "false"}, {"loopback_users": "none"}])
def test_setting_that_names_guest_or_nobody_opens_it(launch, setting):
    with started(launch, setting) as node:
        assert admitted(node, Amqp10, proxy_header("192.0.2.7")) == everyone(Amqp10)
        assert node.api.get("/whoami", Host="mq.example").status == 200


def test_config_check_names_the_confined_users(node, tmp_path):
    (conf := tmp_path / "leveret.conf").write_text("loopback_users.monitor = true\n")
    report = subprocess.check_output([node.server.binary, "config", "check", "--config", conf], text=True)
    assert re.findall("The user `(.*?)`.* only directly from this host", report) == ["guest", "monitor"]
