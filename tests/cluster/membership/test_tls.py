"""Nodes that speak TLS to each other, each with a certificate."""

import os
import signal
import socket
import ssl

import pytest
from harness.authority import Authority
from harness.certificates import certify, expired, openssl, replace, version_1
from harness.cluster import ctl
from harness.servers import have
from harness.switches import missing_tool
from test_nodes import MIRRORED, PERSISTENT, bodies, connect, until


@pytest.fixture
def authority(tmp_path):
    if not have("openssl"):
        missing_tool("openssl makes the certificates, and is not installed")
    return Authority(tmp_path / "authority", "between nodes")


def settings(authority):
    certificate, key = authority.server()
    return {
        "cluster.ssl_options.cacertfile": authority.pem,
        "cluster.ssl_options.certfile": certificate,
        "cluster.ssl_options.keyfile": key,
    }


def port(node):
    return int(node.settings["cluster.listen"].rsplit(":", 1)[1])


def hears(node, context):
    """Whether a node answers anything after the handshake that this context makes: a byte, or a clean end."""
    with socket.create_connection(("127.0.0.1", port(node)), timeout=30) as plain:
        try:
            with context.wrap_socket(plain, server_hostname="127.0.0.1") as stream:
                # The client's certificate is judged behind the handshake of TLS 1.3.
                stream.sendall(b"x" * 64)
                return stream.recv(1) is not None
        except ssl.SSLError:
            return False
        except ConnectionResetError:
            return False


def test_nodes_speak_tls_and_only_to_their_own(cluster_of, authority, tmp_path, name):
    cluster = cluster_of(settings(authority))
    connection = connect(cluster.nodes[0])
    channel = connection.channel()
    channel.confirm_delivery()
    channel.queue_declare(name, durable=True, arguments=MIRRORED)
    channel.basic_publish("", name, b"over TLS", PERSISTENT, mandatory=True)
    connection.close()
    node = cluster.nodes[0]
    assert "TLS: enabled" in ctl(node, "status")
    # They last 30 days.
    within = ("check_certificate_expiration", "--unit", "weeks", "--within")
    ctl(node, *within, "3")
    assert f"port {port(node)}: {node.settings['cluster.ssl_options.certfile']}" in ctl(node, *within, "5", code=69)
    assert hears(node, authority.trust(authority.sign("/CN=any", "subjectAltName=IP:127.0.0.1")))
    # Without a certificate, and with one of somebody else's.
    assert not hears(node, authority.trust())
    stranger = Authority(tmp_path / "stranger", "between nodes")
    assert not hears(node, authority.trust(stranger.server()))
    # New certificates, one node after the other, while they run.
    for running in cluster.nodes:
        new = authority.server()
        for key, path in zip(("certfile", "keyfile"), new, strict=True):
            os.replace(path, running.settings[f"cluster.ssl_options.{key}"])
        running.signal(signal.SIGHUP)
        until(lambda node=running: "reloaded the inter-node TLS certificates" in node.log(), "the certificates are read")
    cluster.nodes[2].kill()
    cluster.start()
    connection = connect(cluster.nodes[2])
    assert bodies(connection.channel(), name, 1) == [b"over TLS"]
    connection.close()


def test_node_completes_its_chain_for_a_peer_that_has_only_the_root(cluster_of, authority, tmp_path):
    issuing, ca, both = Authority(tmp_path / "issuing", "issuing"), tmp_path / "ca.pem", tmp_path / "both.pem"
    ca.write_text(authority.pem.read_text() + certify(authority, issuing))
    both.write_text("".join(path.read_text() for path in issuing.server()))
    cluster = cluster_of({"cluster.ssl_options.cacertfile": ca, "cluster.ssl_options.certfile": both})
    assert hears(cluster.nodes[0], authority.trust(authority.server()))


def test_a_part_of_the_files_is_refused(cluster_of, authority):
    from harness.servers import StartFailed

    files = settings(authority)
    del files["cluster.ssl_options.cacertfile"]
    with pytest.raises(StartFailed, match="set both cacertfile"):
        cluster_of(files)


def test_renewed_certificates_are_read_without_being_told(cluster_of, authority):
    """Connections outlive their certificates: old ones would be noticed when all of them break."""
    cluster = cluster_of(settings(authority) | {"leveret.tls_reload_interval": "100"})
    # One that runs alone hears operators on other machines, and members that it may have replaced.
    cluster.add(alone=True).start()
    for node in cluster.nodes:
        new = authority.server()
        for key, path in zip(("certfile", "keyfile"), new, strict=True):
            os.replace(path, node.settings[f"cluster.ssl_options.{key}"])
        until(lambda node=node: "reloaded the inter-node TLS certificates" in node.log(), "the certificates are read")


def test_renewal_that_peers_would_reject_is_refused(cluster_of, authority, tmp_path):
    (certificate, plain), key = version_1(authority, "127.0.0.1"), tmp_path / "encrypted.key"
    openssl("pkey", "-aes256", "-in", plain, "-passout", "pass:sesame", "-out", key)
    options = {"cacertfile": authority.pem, "certfile": certificate, "keyfile": key, "password": "sesame"}
    cluster = cluster_of({f"cluster.ssl_options.{name}": value for name, value in options.items()} | {"leveret.tls_reload_interval": 50})
    first, _, third = cluster.nodes
    renewals = {
        "has expired": expired(authority),
        "is not valid for the name 127.0.0.1": authority.sign("/CN=other"),
        "lacks serverAuth or clientAuth": authority.sign("/CN=127.0.0.1", "extendedKeyUsage=serverAuth"),
        "is not signed by a trusted CA": Authority(tmp_path / "stranger", "stranger").server(),
    }
    for reason, identity in renewals.items():
        for path, new in zip((certificate, key), identity, strict=True):
            replace(path, new.read_text())
        until(lambda reason=reason: all(f"reject this certificate: it {reason}" in node.log() for node in cluster.nodes), reason)
    assert ctl(first, "doctor", code=None).count("must be replaced") == 3
    # The running nodes have kept their certificates, so a node with a good one rejoins.
    third.kill()
    third.settings.update(settings(authority))
    cluster.start()


def test_change_of_the_ca_without_an_overlap_is_logged(cluster_of, authority, tmp_path):
    files = settings(authority)
    first = cluster_of(files | {"leveret.tls_reload_interval": 50}).nodes[0]
    new = settings(Authority(tmp_path / "stranger", "stranger"))
    for name in ("cacertfile", "certfile", "keyfile"):
        os.replace(new[f"cluster.ssl_options.{name}"], files[f"cluster.ssl_options.{name}"])
    until(lambda: "reloaded the inter-node TLS certificates" in first.log(), "the files are read")
    assert "reject each other" in first.log()
