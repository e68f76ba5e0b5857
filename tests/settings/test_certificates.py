"""A listener's certificates, keys and revocation lists, and their reload."""

import json
import signal
import ssl
import time

import pytest
from harness.authority import Authority
from harness.certificates import certify, expired, openssl, replace, revocation_list, version_1
from harness.cluster import ctl
from harness.federation import until
from harness.servers import StartFailed, free_port
from wire import DEADLINE_S

pytestmark = pytest.mark.leveret_only


def shown(port, context):
    """The certificate that the server shows now."""
    wire = port.dialled(context)
    try:
        return wire.sock.getpeercert(binary_form=True)
    finally:
        wire.sock.close()


def until_shown(port, context, certificate):
    wanted = ssl.PEM_cert_to_DER_cert(certificate.read_text())
    deadline = time.monotonic() + DEADLINE_S
    while shown(port, context) != wanted:
        assert time.monotonic() < deadline, "the new certificate is not shown"
        time.sleep(0.02)


def test_certificate_whose_key_follows_before_the_next_poll_logs_no_error(tls_server, authority):
    files, new = authority.server(), authority.server()
    server = tls_server(files, **{"leveret.tls_reload_interval": 86_400_000}).server
    for path, renewed in zip(files, new, strict=True):
        replace(path, renewed.read_text())
        # The check polls the files.
        ctl(server, "check_certificate_expiration", "--within", "1", "--unit", "days")
    until(lambda: "reloaded the TLS certificates" in server.log(), "the pair is loaded")
    assert "cannot be used" not in server.log()


@pytest.mark.parametrize("how", ["interval", "SIGHUP"])
def test_a_new_certificate_needs_no_restart(tls_server, authority, tmp_path, how):
    """It is shown to new connections; open ones go on; half a replacement changes nothing."""
    names = (tmp_path / "certificate.pem", tmp_path / "key.pem")

    def install(identity):
        for name, new in zip(names, identity, strict=True):
            fresh = name.with_suffix(".new")
            fresh.write_bytes(new.read_bytes())
            fresh.rename(name)

    old, new = authority.server(), authority.server()
    install(old)
    interval = {"interval": 50, "SIGHUP": 86_400_000}[how]
    port = tls_server(names, **{"leveret.tls_reload_interval": interval})
    process = port.server.pid()
    context = authority.trust(authority.sign("/CN=client"))
    until_shown(port, context, old[0])
    wire = port.connection(context).opened(port.broker)
    channel = wire.channel()
    queue = channel.declare(exclusive=True).queue

    # A certificate whose key is not there yet: the old pair is kept, and the log says why.
    names[0].write_bytes(new[0].read_bytes())
    if how == "SIGHUP":
        port.server.signal(signal.SIGHUP)
    deadline = time.monotonic() + DEADLINE_S
    while "cannot be used" not in port.server.log():
        assert time.monotonic() < deadline, port.server.log()
        time.sleep(0.02)
    until_shown(port, context, old[0])

    install(new)
    if how == "SIGHUP":
        port.server.signal(signal.SIGHUP)
    until_shown(port, context, new[0])
    channel.confirm()
    channel.put(queue, b"still here")
    assert channel.bodies(queue) == [b"still here"]
    wire.close()
    port.connection(context).opened(port.broker).close()
    assert port.server.pid() == process and port.server.process.poll() is None


def admits(port, authority, identity):
    """Whether the listener starts AMQP with a client that has this identity."""
    context = authority.trust(identity)
    context.check_hostname = False
    try:
        with port.dialled(context).sock as stream:
            stream.sendall(b"AMQP\0\0\x09\x01")
            return stream.recv(1) == b"\x01"
    except (ssl.SSLError, ConnectionError):
        return False


def test_version_1_certificates_and_an_encrypted_key(tls_server, authority, other_authority, tmp_path):
    (certificate, plain), key = version_1(authority, "localhost"), tmp_path / "encrypted.key"
    openssl("pkey", "-aes256", "-in", plain, "-passout", "pass:sesame", "-out", key)
    port = tls_server((certificate, key), **{"ssl_options.password": "sesame", "management.ssl.port": free_port()})
    assert admits(port, authority, version_1(authority, "client"))
    assert not admits(port, authority, version_1(other_authority, "client"))
    assert not admits(port, authority, expired(authority))
    assert "sesame" not in ctl(port.server, "environment") + ctl(port.server, "command_line_arguments") + port.server.log()
    with pytest.raises(StartFailed, match="the private key is encrypted"):
        tls_server((certificate, key))


def test_expired_renewal_is_refused_and_reported(tls_server, authority):
    files = authority.server()
    port = tls_server(files, **{"leveret.tls_reload_interval": 50})
    for path, new in zip(files, expired(authority), strict=True):
        replace(path, new.read_text())
    until(lambda: f"{files[0]}: the certificate expired" in port.server.log(), "the renewal is refused")
    assert admits(port, authority, None)
    assert "must be replaced" in ctl(port.server, "doctor", code=None)
    assert f"port {port.port}: {authority.pem}" in ctl(port.server, "check_certificate_expiration", "--within", "5", code=69)


@pytest.mark.parametrize(("check", "numbered"), [("true", True), ("peer", False), ("best_effort", True)])
def test_revocation_lists(tls_server, authority, tmp_path, check, numbered):
    kept, revoked = authority.sign("/CN=kept"), version_1(authority, "revoked")
    settings = {"ssl_options.crl_check": check, "ssl_options.crl_sources.1": "dir", "ssl_options.crl_sources.1.path": tmp_path}
    is_lenient = check == "best_effort"
    if not is_lenient:
        with pytest.raises(StartFailed, match="has no revocation list"):
            tls_server(**settings)
    replace(tmp_path / "a.pem", revocation_list(authority, outdated=True))
    port = tls_server(**settings, **{"leveret.tls_reload_interval": 50})
    assert admits(port, authority, revoked) == is_lenient
    assert "a.pem" in ctl(port.server, "doctor", code=None)

    # The newer list counts, although the older one is still there.
    replace(tmp_path / "b.crl", revocation_list(authority, revoked, numbered=numbered))
    until(lambda: "reloaded the TLS certificates" in port.server.log(), "the list is loaded")
    assert admits(port, authority, kept) and not admits(port, authority, revoked)
    assert "a.pem" not in ctl(port.server, "doctor", code=None)
    without_list = authority.sign("/CN=team", "basicConstraints=CA:TRUE")
    assert admits(port, authority, version_1(authority, "member", issuer=without_list)) == is_lenient

    replace(tmp_path / "b.crl", "<html>Not Found</html>")
    until(lambda: "is not a usable revocation list" in port.server.log(), "the damaged list is refused")
    assert admits(port, authority, kept) and not admits(port, authority, revoked)

    (tmp_path / "a.pem").write_text((tmp_path / "a.pem").read_text(), encoding="utf-16-le")
    until(lambda: "a.pem: is not a usable revocation list in DER, and line 1" in port.server.log(), "a list in another encoding is not skipped")


def test_expired_certificate_in_the_ca_file_admits_nobody(tls_server, authority, tmp_path):
    team, ca_file = Authority(tmp_path / "team", "team"), tmp_path / "ca.pem"
    member, outdated = team.sign("/CN=member"), certify(authority, team, has_expired=True)
    replace(ca_file, authority.pem.read_text() + outdated)
    port = tls_server(**{"ssl_options.cacertfile": ca_file, "leveret.tls_reload_interval": 50})
    assert admits(port, authority, authority.sign("/CN=other")) and not admits(port, authority, member)
    until(lambda: "has expired, or an intermediate or CA certificate has" in port.server.log(), "the log names the cause")
    replace(ca_file, authority.pem.read_text() + outdated + certify(authority, team))
    until(lambda: admits(port, authority, member), "the renewed CA admits its member")


@pytest.mark.parametrize("check", ["true", "peer", "best_effort"])
def test_revoked_intermediate_in_the_ca_file_admits_nobody(tls_server, authority, tmp_path, check):
    policy, issuing, kept = (Authority(tmp_path / name, name) for name in ("policy", "issuing", "kept"))
    revoked, ca_file = tmp_path / "revoked.pem", tmp_path / "ca.pem"
    revoked.write_text(certify(authority, policy))
    certificates = [authority.pem.read_text(), revoked.read_text(), certify(policy, issuing), certify(authority, kept)]
    lists = [revocation_list(authority, (revoked, policy.key)), *map(revocation_list, (policy, issuing, kept))]
    replace(ca_file, "".join(certificates + lists))
    port = tls_server(**{"ssl_options.cacertfile": ca_file, "ssl_options.crl_check": check})
    assert admits(port, authority, kept.sign("/CN=member"))
    for below in policy, issuing:
        assert admits(port, authority, below.sign("/CN=member")) == (check == "peer")


def test_expiry_is_a_date_in_text_and_seconds_in_json(tls_server, authority):
    node, check = tls_server(authority.server()).server, ("check_certificate_expiration", "--within", "5")
    first = json.loads(ctl(node, *check, "--formatter", "json", code=69))["expired"][0]
    date = time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(first["ends"]))
    assert f"{first['certfile']} is valid until {date} UTC" in ctl(node, *check, code=69)
