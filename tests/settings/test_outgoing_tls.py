"""Which servers the commands, the links and the backends send a password to."""

import json
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from harness import management
from harness.certificates import PASSWORD, expired, greeter, openssl, replace, revocation_list, version_1
from harness.cluster import ctl
from harness.federation import federate, until
from harness.servers import free_port

pytestmark = pytest.mark.leveret_only

HOST = "127.0.0.1"
SENT = "the password was sent"


@pytest.fixture
def leveret(pytestconfig, tmp_path):
    def run(*words):
        return subprocess.run([pytestconfig.getoption("--binary"), *map(str, words)], capture_output=True, text=True, timeout=60, check=False, cwd=tmp_path)

    return run


@pytest.fixture
def dial(leveret, authority):
    """Runs a command against a server with this identity. Returns SENT, or the command's error."""

    def run(identity, query="", ca=authority.pem, **server):
        with greeter(identity, **server) as (uri, calls):
            done = leveret("declare", "q", "--url", f"{uri}?{query}" + (f"&cacertfile={ca}" if ca else ""))
        assert PASSWORD not in done.stderr
        return SENT if any(calls) else done.stderr

    return run


def test_bare_uri_is_verified_against_the_cas_of_the_system(dial, authority, monkeypatch):
    server = authority.server()
    assert "verify=verify_none" in dial(server, ca=None)
    assert dial(server, "verify=verify_none", ca=None) == SENT
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.pem))
    assert dial(server, ca=None) == SENT
    assert "not valid for the name" in dial(authority.sign("/CN=other"), "server_name_indication=disable", ca=None)


def test_hand_made_certificates_are_accepted(dial, authority, tmp_path):
    old = version_1(authority, HOST)
    assert dial(old) == SENT
    assert dial(old, newest=ssl.TLSVersion.TLSv1_2) == SENT
    assert dial(old, "verify=verify_none") == SENT
    assert dial(authority.sign("/O=x/CN=*.mq.example"), "server_name_indication=a.mq.example") == SENT
    assert dial(authority.sign("/CN=other"), "server_name_indication=disable") == SENT
    own = (tmp_path / "self-signed.pem", old[1])
    openssl("req", "-x509", "-key", own[1], "-subj", f"/CN={HOST}", "-out", own[0])
    assert dial(own, ca=own[0]) == SENT
    assert "self-signed" in dial(own)


def test_hand_made_certificates_are_still_checked(dial, authority, other_authority):
    assert "invalid signature" in dial(version_1(other_authority, HOST))
    assert "invalid signature" in dial(version_1(other_authority, HOST), "server_name_indication=disable")
    assert "has expired" in dial(expired(authority))
    assert "not valid for the name" in dial(version_1(authority, "other"))
    assert "not valid for the name" in dial(authority.sign(f"/CN={HOST}", "subjectAltName=DNS:other"))
    assert "serverAuth" in dial(authority.sign(f"/CN={HOST}", "extendedKeyUsage=clientAuth"))
    error = dial(version_1(authority, HOST, "-sha1"))
    assert "SHA-1" in error and "openssl req" in error and str(authority.pem) in error
    for no_ca in (version_1(authority, "client"), authority.sign("/CN=client")):
        assert "not marked as a CA" in dial(version_1(authority, HOST, issuer=no_ca))


def test_limits_in_a_uri_are_obeyed(dial, leveret, authority):
    server, old = authority.server(), {"newest": ssl.TLSVersion.TLSv1_2}
    assert dial(server, "versions=tlsv1.2,tlsv1.3&depth=0", **old) == SENT
    assert "TLS" in dial(server, "versions=tlsv1.3", **old)
    assert "TLS" in dial(server, "ciphers=ECDHE-RSA-AES256-GCM-SHA384", **old)
    assert "`versions` names no version" in dial(server, "versions=tlsv1.1")
    assert "has no revocation list" in dial(server, "crl_check=true")
    below_a_team = version_1(authority, HOST, issuer=authority.sign("/CN=team", "basicConstraints=CA:TRUE"))
    assert dial(below_a_team, "depth=1") == SENT != dial(below_a_team, "depth=0")
    with greeter(server) as (uri, calls):
        done = leveret("declare", "q", "--url", f"{uri.replace('amqps', 'amqp')}?cacertfile={authority.pem}")
    assert "`cacertfile` asks for TLS" in done.stderr and not calls


def test_syslog_and_backend_obey_their_tls_versions(launch, authority):
    with greeter(authority.server(), newest=ssl.TLSVersion.TLSv1_2) as (uri, calls):
        port = uri.rpartition(":")[2]
        settings = {"auth_backends.1": "internal", "auth_backends.2": "http", "auth_http.user_path": f"https://{HOST}:{port}/"}
        settings |= {"log.syslog": "true", "log.syslog.transport": "tls", "log.syslog.protocol": "rfc5424", "log.syslog.host": HOST, "log.syslog.port": port}
        for client in "auth_http", "log.syslog":
            settings |= {f"{client}.ssl_options.cacertfile": authority.pem, f"{client}.ssl_options.versions.1": "tlsv1.3"}
        node = management.start(launch, "limited", **settings)
        with node.server:
            assert node.api.user("ann", PASSWORD).get("/whoami").status != 200
            assert "ProtocolVersion" in ctl(node.server, "list_auth_backends")
            until(lambda: any("syslog" in line and "ProtocolVersion" in line for line in node.server.log().splitlines()), "syslog fails too")


def test_name_constraints_apply_to_a_common_name(dial, authority):
    issuer = authority.sign("/CN=team", "basicConstraints=CA:TRUE\nnameConstraints=permitted;DNS:team.example")
    assert dial(version_1(authority, "a.team.example", issuer=issuer), "server_name_indication=a.team.example") == SENT
    assert "may not certify" in dial(version_1(authority, "b.example", issuer=issuer), "server_name_indication=b.example")


def test_revocation_list_in_the_ca_file_is_obeyed(dial, authority, tmp_path):
    revoked, ca = authority.server(), tmp_path / "ca.pem"
    ca.write_text(authority.pem.read_text() + revocation_list(authority, revoked))
    assert "is revoked" in dial(revoked, ca=ca)
    assert dial(authority.server(), ca=ca) == SENT


@pytest.mark.parametrize("how", ["pkey -aes256", "pkey -des3", "pkcs8 -topk8 -v2 aes128 -v2prf hmacWithSHA1", "ec -aes128", "ec -aes256", "ec -des3"])
def test_encrypted_client_key(dial, authority, tmp_path, how):
    server, (certificate, plain), key = authority.server(), version_1(authority, "client"), tmp_path / "key.pem"
    openssl(*how.split(), "-in", plain, "-passout", "pass:a b&c", "-out", key)
    files = f"certfile={certificate}&keyfile={key}"
    assert dial(server, f"password=a%20b%26c&{files}", clients=authority.pem) == SENT
    assert f"{key}: the private key is encrypted" in dial(server, files)
    assert f"{key}: `password` does not decrypt" in dial(server, f"{files}&password={PASSWORD}")


def test_commands_over_https_verify(leveret, tls_server, authority):
    port = free_port()
    tls_server(**{"management.ssl.port": port})
    uri = f"https://guest:guest@{HOST}:{port}"
    for words in (("ctl", "list_users", "--uri", uri), ("backup", "file", "--uri", uri), ("migrate", "--from", f"amqp+{uri}", "--to", f"amqp+{uri.replace(HOST, 'localhost')}")):
        done = leveret(*words)
        assert done.returncode != 0 and "verify=verify_none" in done.stderr, words
    for query in ("verify=verify_none", f"cacertfile={authority.pem}"):
        assert "guest" in leveret("ctl", "list_users", "--uri", f"{uri}?{query}").stdout


def set_shovel(api, name, uri):
    value = {"src-uri": [uri], "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b", "reconnect-delay": 1}
    assert api.put(f"/parameters/shovel/%2F/{name}", {"value": value}).status in (201, 204)


def unverified(server):
    findings = json.loads(ctl(server, "doctor", "--formatter", "json", code=None))["findings"]
    return [finding["summary"] for finding in findings if finding["kind"] == "unverified_link"]


def test_links_of_an_earlier_release_verify_their_server(launch, authority):
    node, identity = management.start(launch, "links"), authority.server()
    server, api = node.server, node.api
    with server, greeter(identity) as (shovel, shovel_calls), greeter(identity) as (upstream, upstream_calls):
        # The first is as release 0.2.0 stores it, and the second as the upgrade to a later one has left it.
        set_shovel(api, "old", shovel)
        assert api.put("/exchanges/%2F/fed", {"type": "fanout", "durable": True}).status == 201
        federate(api, "%2F", f"{upstream}?verify=verify_none&set_by=upgrade")
        # Without this file the directory counts as that of release 0.1.0.
        server.stop()
        (version_file := server.data_dir / "checkpoints/group-4294967295.checkpoint").unlink()
        server.start()
        for path in ("/shovels", "/federation-links"):
            api.eventually(path, lambda rows: "Name the server's CA" in json.dumps(rows))
        assert not any(shovel_calls + upstream_calls) and len(unverified(server)) == 1
        # The check names the links only beside a node that has not migrated its data.
        version_file.unlink()
        checked = subprocess.run([server.binary, "check-upgrade", "--data-dir", server.data_dir], capture_output=True, text=True, timeout=60, check=False)
        assert "federation-upstream 'up' in vhost '/' will verify its server" in checked.stdout

        set_shovel(api, "old", f"{shovel}?cacertfile={authority.pem}")
        federate(api, "%2F", f"{upstream}?verify=verify_none")
        until(lambda: any(shovel_calls) and any(upstream_calls), "both links log in")
        assert unverified(server) == []
        assert f"outgoing connections: {authority.pem}" in ctl(server, "check_certificate_expiration", "--within", "5", code=69)


class Allow(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "19")
        self.end_headers()
        self.wfile.write(b"allow administrator")


def test_backend_reloads_its_ca_file_and_revocation_list(launch, authority, other_authority, tmp_path):
    identity, ca = version_1(authority, HOST), tmp_path / "ca.pem"
    replace(ca, other_authority.pem.read_text())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*identity)
    with ThreadingHTTPServer((HOST, 0), Allow) as service:
        service.socket = context.wrap_socket(service.socket, server_side=True)
        threading.Thread(target=service.serve_forever, args=(0.01,), daemon=True).start()
        settings = {f"auth_http.{kind}_path": f"https://{HOST}:{service.server_port}/" for kind in ("user", "vhost", "resource", "topic")}
        settings |= {"auth_backends.1": "internal", "auth_backends.2": "http", "auth_http.http_method": "get", "leveret.tls_reload_interval": 50}
        settings |= {"auth_http.ssl_options.cacertfile": ca, "auth_http.ssl_options.crl_check": "best_effort"}
        node = management.start(launch, "backend", **settings)
        with node.server:
            assert node.api.user("ann").get("/whoami").status != 200
            assert "verify=verify_none" in ctl(node.server, "list_auth_backends")
            assert str(ca) in ctl(node.server, "check_certificate_expiration", "--within", "5", code=69)
            replace(ca, authority.pem.read_text())
            until(lambda: node.api.user("bob").get("/whoami").status == 200, "the new CA is trusted")
            replace(ca, authority.pem.read_text() + revocation_list(authority, identity))
            until(lambda: node.server.log().count("reloaded the certificates") >= 2, "the list is loaded")
            assert node.api.user("cat").get("/whoami").status != 200
        service.shutdown()
