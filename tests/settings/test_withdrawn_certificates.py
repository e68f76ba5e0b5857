"""One table: each TLS listener against each way in which a certificate ends, for a client that resumes its session.

It extends the table of protocols/test_withdrawn_access.py."""

import socket
import ssl
import threading
import time
from contextlib import suppress
from http.server import ThreadingHTTPServer

import pytest
from harness import management
from harness.authority import Authority
from harness.certificates import ca_options, openssl, replace, revocation_list
from harness.federation import until
from harness.protocols import start_with_protocols
from harness.servers import free_port
from test_outgoing_tls import Allow

pytestmark = pytest.mark.leveret_only

VERSIONS = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3
# The life of a certificate that is to expire. A test that needs longer to get its sessions fails.
LIFE_S = 6
HTTP = b"GET /none HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
# What makes each listener answer, without a login.
REQUESTS = {
    "amqp": b"AMQP\0\0\x09\x01",
    "mqtt": b"\x10\x0c\0\x04MQTT\x04\0\0\0\0\0",
    "stomp": b"CONNECT\nlogin:a\npasscode:b\naccept-version:0\n\n\0",
    "stream": bytes.fromhex("0000000c 0011 0001 00000001 00000000"),
    **dict.fromkeys(("web_amqp", "web_mqtt", "web_stomp", "management", "prometheus"), HTTP),
}


def start(launch, authority, ca_file, **settings):
    """Returns a node, and the TLS port of each listener."""
    certificate, key = authority.server()
    ports = {name: free_port() for name in ("management", "prometheus", "web_amqp")}
    settings |= {f"{name}.ssl.port": port for name, port in ports.items()} | {"web_amqp.ssl.ip": "127.0.0.1", "leveret.tls_reload_interval": 50}
    options = {"cacertfile": ca_file, "certfile": certificate, "keyfile": key, "verify": "verify_peer", "fail_if_no_peer_cert": "true", "crl_check": "best_effort"}
    node = start_with_protocols(launch, settings | {f"ssl_options.{name}": value for name, value in options.items()}, tls=True)
    return node.server, {name: ports.get(name) or node.server.ports[f"{name}/ssl"] for name in REQUESTS}


class Client:
    """Offers the session of its previous connection, as Java does."""

    def __init__(self, listener, port, context, version):
        self.name, self.port, self.request, self.session = f"{listener} {version.name}", port, REQUESTS[listener], None
        self.context = context
        context.maximum_version = version

    def connect(self):
        with suppress(ssl.SSLError, ConnectionError), socket.create_connection(("127.0.0.1", self.port), management.DEADLINE_S) as plain:
            with self.context.wrap_socket(plain, server_hostname="127.0.0.1", session=self.session) as tls:
                tls.sendall(self.request)
                if tls.recv(1):
                    self.session = tls.session
                    return "resumed" if tls.session_reused else "new"
        return "refused"


def clients_of(ports, authority, identity):
    return [Client(listener, port, authority.trust(identity), version) for listener, port in ports.items() for version in VERSIONS]


def expect(clients, outcome):
    assert {client.name: client.connect() for client in clients} == {client.name: outcome for client in clients}


def short_lived(authority, subject, extensions, end_s):
    certificate, key = authority.sign(subject, extensions)
    end = time.strftime("%y%m%d%H%M%SZ", time.gmtime(end_s))
    files = "-extfile", certificate.with_suffix(".ext"), "-outdir", authority.folder, "-in", certificate.with_suffix(".csr"), "-out", certificate
    openssl(*ca_options(authority, "rand_serial=yes"), "-notext", "-enddate", end, *files)
    return certificate, key


def test_certificate_that_has_ended_resumes_no_session(launch, authority, tmp_path):
    dropped, expiring = Authority(tmp_path / "dropped", "dropped"), Authority(tmp_path / "expiring", "expiring")
    identities = {"kept": authority.sign("/CN=kept"), "revoked": authority.sign("/CN=revoked"), "CA dropped": dropped.sign("/CN=a")}
    replace(ca_file := tmp_path / "ca.pem", authority.pem.read_text() + dropped.pem.read_text())
    server, ports = start(launch, authority, ca_file)
    with server:
        end_s = int(time.time()) + LIFE_S
        identities["expired"] = short_lived(authority, "/CN=expired", "", end_s)
        expiring.pem, expiring.key = short_lived(authority, "/CN=expiring", "basicConstraints=CA:TRUE", end_s)
        certificate, _ = identities["CA expired"] = expiring.sign("/CN=b")
        certificate.write_text(certificate.read_text() + expiring.pem.read_text())
        clients = {name: clients_of(ports, authority, identity) for name, identity in identities.items()}
        for name in "expired", "CA expired", "kept", "revoked", "CA dropped":
            expect(clients[name], "new")
            expect(clients[name], "resumed")
        time.sleep(max(0, end_s + 1.1 - time.time()))
        expect(clients["expired"], "refused")
        expect(clients["CA expired"], "refused")
        expect(clients["kept"], "resumed")

        replace(ca_file, authority.pem.read_text() + revocation_list(authority, identities["revoked"]))
        until(lambda: server.log().count("reloaded the TLS certificates") >= len(ports), "each listener has the new file")
        expect(clients["revoked"], "refused")
        expect(clients["CA dropped"], "refused")
        expect(clients["kept"], "new")


def test_reuse_sessions_turns_resumption_off_for_each_listener_that_inherits_it(launch, authority):
    server, ports = start(launch, authority, authority.pem, **{"ssl_options.reuse_sessions": "false", "prometheus.ssl.reuse_sessions": "true"})
    with server:
        identity = authority.sign("/CN=a")
        resuming = clients_of({"prometheus": ports.pop("prometheus")}, authority, identity)
        others = clients_of(ports, authority, identity)
        expect(resuming + others, "new")
        expect(resuming, "resumed")
        expect(others, "new")


def test_backend_resumes_no_session_with_its_server(launch, authority):
    """So each connection verifies the server's certificate."""
    context, resumed = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), []
    context.load_cert_chain(*authority.server())

    class Recording(Allow):
        def do_GET(self):
            resumed.append(self.connection.session_reused)
            super().do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Recording) as service:
        service.socket = context.wrap_socket(service.socket, server_side=True)
        threading.Thread(target=service.serve_forever, args=(0.01,), daemon=True).start()
        settings = {"auth_backends.1": "internal", "auth_backends.2": "http", "auth_http.http_method": "get", "auth_http.ssl_options.cacertfile": authority.pem}
        node = management.start(launch, "backend", **settings, **{"auth_http.user_path": f"https://127.0.0.1:{service.server_port}/"})
        with node.server:
            assert [node.api.user(user).get("/whoami").status for user in ("ann", "bob", "cat")] == [200] * 3
        service.shutdown()
    assert len(resumed) >= 3 and not any(resumed)
