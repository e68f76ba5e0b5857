"""The algorithms of CAs, keys and revocation lists: each one works, or stops the start by name."""

import socket
import ssl
import subprocess

import pytest
from harness.authority import Authority
from harness.certificates import ca_options, certify, openssl, replace, revocation_list
from harness.federation import until
from test_certificates import admits
from wire import DEADLINE_S

pytestmark = pytest.mark.leveret_only

PSS = "-sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:"


def curve(name):
    return f"-newkey ec -pkeyopt ec_paramgen_curve:{name}"


def issue(folder, name, options, issuer=None):
    """A CA, or with an `issuer` the certificate of an endpoint."""
    certificate, key = folder / f"{name}.pem", folder / f"{name}.key"
    signer = ("-CA", issuer[0], "-CAkey", issuer[1], "-addext", "basicConstraints=CA:FALSE") if issuer else ()
    openssl("req", "-x509", "-nodes", "-subj", f"/CN={name}", "-out", certificate, "-keyout", key, *options.split(), *signer)
    return certificate, key


def test_clients_of_each_kind_of_ca_connect(tls_server, authority, tmp_path):
    restricted = "-pkeyopt rsa_pss_keygen_md:sha256 -pkeyopt rsa_pss_keygen_mgf1_md:sha256 -pkeyopt rsa_pss_keygen_saltlen:32"
    # The CA's key, how it signs, and the client's key.
    kinds = [
        (curve("P-521"), "-sha512", curve("P-521")),
        (curve("P-384"), "-sha512", curve("P-256")),
        (curve("P-256"), "-sha512", "-newkey ed25519"),
        ("-newkey rsa:2048", f"-sha384 {PSS}digest", curve("P-256")),
        ("-newkey rsa-pss", f"{PSS}digest", "-newkey rsa-pss"),
        (f"-newkey rsa-pss {restricted}", "", curve("P-256")),
    ]
    cas = [issue(tmp_path, f"ca{at}", f"{key} {signs}") for at, (key, signs, _) in enumerate(kinds)]
    old_root = issue(tmp_path, "old", f"{curve('P-256')} -sha1")
    replace(tmp_path / "all.pem", "".join(certificate.read_text() for certificate, _ in [*cas, old_root]))
    port = tls_server(**{"ssl_options.cacertfile": tmp_path / "all.pem", "ssl_options.fail_if_no_peer_cert": "true"})
    for ca, (_, signs, key) in zip([*cas, old_root], [*kinds, ("", "", curve("P-256"))], strict=True):
        assert admits(port, authority, issue(tmp_path, "client", f"{key} {signs}", ca)), ca


def test_own_key_may_be_large_or_rsa_pss(tls_server, authority, tmp_path):
    files = authority.server()
    port = tls_server(files, **{"leveret.tls_reload_interval": 50})
    context = authority.trust()
    context.check_hostname = False

    def shown():
        with port.dialled(context).sock as stream:
            return ssl.DER_cert_to_PEM_cert(stream.getpeercert(binary_form=True))

    for key in curve("P-521"), "-newkey rsa:4352", "-newkey rsa-pss":
        identity = issue(tmp_path, "server", key, (authority.pem, authority.key))
        for path, new in zip(files, identity, strict=True):
            replace(path, new.read_text())
        until(lambda: shown() == files[0].read_text(), key)


def test_listener_offers_the_post_quantum_key_exchange(tls_server):
    """A hello that lists only X25519MLKEM768, without a share, is asked for that share."""
    group = bytes.fromhex("11ec")
    extensions = bytes.fromhex("002b0003020304 000d000400020403 003300020000 000a00040002") + group
    hello = b"\3\3" + bytes(32) + bytes.fromhex("00 00021301 0100") + len(extensions).to_bytes(2) + extensions
    message = b"\1" + len(hello).to_bytes(3) + hello
    with socket.create_connection(("127.0.0.1", tls_server().port), DEADLINE_S) as stream:
        stream.sendall(b"\x16\3\1" + len(message).to_bytes(2) + message)
        assert bytes.fromhex("00330002") + group in stream.recv(1024)


def test_config_check_names_what_cannot_be_verified(pytestconfig, authority, tmp_path):
    good = authority.server()

    def check(ca=authority.pem, own=good, prefix="ssl_options"):
        settings = {f"{prefix}.cacertfile": ca, f"{prefix}.certfile": own[0], f"{prefix}.keyfile": own[1], f"{prefix}.crl_check": "best_effort"}
        if prefix == "ssl_options":
            settings |= {"listeners.ssl.default": 5671, "ssl_options.verify": "verify_peer"}
        else:
            settings |= {"cluster_formation.classic_config.nodes.1": "a@127.0.0.1", "leveret.node_name": "a@127.0.0.1", "cluster.cookie_file": cookie}
        (tmp_path / "check.conf").write_text("".join(f"{key} = {value}\n" for key, value in settings.items()))
        command = [pytestconfig.getoption("--binary"), "config", "check", "--config", tmp_path / "check.conf"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        return done.stdout + done.stderr if done.returncode else ""

    replace(cookie := tmp_path / "cookie", "a secret of this test")
    assert check() == check(prefix="cluster.ssl_options") == ""
    for name, options in {
        "Ed448": "-newkey ed448",
        "secp256k1": curve("secp256k1"),
        "brainpoolP256r1": curve("brainpoolP256r1"),
        "RSA of 1024 bits": "-newkey rsa:1024",
        "ECDSA with SHA3-256": f"{curve('P-256')} -sha3-256",
        "RSA-PSS with SHA-256 and a salt of 222 bytes": f"-newkey rsa:2048 {PSS}max",
    }.items():
        ca = issue(tmp_path, "ca", options)
        assert name in check(ca=ca[0])
        if "SHA" not in name:
            assert name in check(own=ca)
    weak = issue(tmp_path, "weak", f"{curve('P-256')} -sha1", (authority.pem, authority.key))
    assert "ECDSA with SHA-1" in check(own=weak) and "ECDSA with SHA-1" in check(own=weak, prefix="cluster.ssl_options")
    weak_list = openssl(*ca_options(authority), "-gencrl", "-crldays", 7, "-md", "sha1")
    replace(tmp_path / "listed.pem", authority.pem.read_text() + weak_list)
    assert "revocation list has a signature that cannot be verified: ECDSA with SHA-1" in check(ca=tmp_path / "listed.pem")


@pytest.mark.parametrize("check", ["true", "best_effort"])
def test_list_applies_only_to_the_key_that_signed_it(tls_server, authority, tmp_path, check):
    """Each CA here has three keys under one name, and their certificates have equal serial numbers."""
    roots, teams = ([Authority(tmp_path / f"{name}{at}", name) for at in range(3)] for name in ("root", "team"))
    bundle = "".join(root.pem.read_text() for root in roots) + revocation_list(authority) + authority.pem.read_text()
    expected = []
    for old, new, unlisted in roots, teams:
        clients = {ca: [ca.sign("/CN=first"), ca.sign("/CN=second")] for ca in (old, new, unlisted)}
        bundle += revocation_list(old, clients[old][0], numbered=False) + revocation_list(new, clients[new][1])
        expected += zip([*clients[old], *clients[new]], [False, True, True, False], strict=True)
        if old in roots:
            expected.append((clients[unlisted][0], check == "best_effort"))
        else:
            # Only the clients have the certificates of these CAs.
            for team, identities in clients.items():
                for certificate, _ in identities:
                    certificate.write_text(certificate.read_text() + certify(authority, team))
    replace(tmp_path / "ca.pem", bundle)
    port = tls_server(**{"ssl_options.cacertfile": tmp_path / "ca.pem", "ssl_options.crl_check": check})
    assert [(identity, admits(port, authority, identity)) for identity, _ in expected] == expected
