"""Erlang's options for TLS between nodes: the node is never more open than they say."""

import os
import socket
import ssl
import subprocess

import pytest
from harness.authority import Authority
from harness.federation import until
from harness.logins import listens
from harness.management import DEADLINE_S
from harness.servers import free_port

pytestmark = pytest.mark.leveret_only
FLAGS = "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS"
PEER = "{verify, verify_peer}"


class Files:
    """The files of `rabbitmq-server` below SYS_PREFIX. Its certificate is for servers, and for another host."""

    def __init__(self, folder, binary):
        self.folder, self.binary, self.port = folder, os.path.abspath(binary), free_port()
        self.authority = Authority(folder / "ca", "cluster")
        self.identity = self.authority.sign("/CN=other", "subjectAltName=DNS:other\nextendedKeyUsage=serverAuth")
        (folder / "etc/rabbitmq").mkdir(parents=True)
        self.conf = folder / "etc/rabbitmq/rabbitmq.conf"
        self.conf.write_text("listeners.tcp.1 = 127.0.0.1:0\nmanagement.tcp = none\nprometheus.tcp = none\n")
        self.environment = {
            "SYS_PREFIX": str(folder),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODENAME": "rabbit@127.0.0.1",
            "RABBITMQ_DIST_PORT": str(self.port),
            "RABBITMQ_ERLANG_COOKIE": "cookie",
            FLAGS: f"-proto_dist inet_tls -ssl_dist_optfile '{folder}/options'",
        }

    def options(self, server, client):
        files = f'{{cacertfile, "{self.authority.pem}"}}, {{certfile, "{self.identity[0]}"}}, {{keyfile, "{self.identity[1]}"}}'
        server, client = (", ".join(filter(None, [files, more])) for more in (server, client))
        (self.folder / "options").write_text(f"[{{server, [{server}]}},\n {{client, [{client}]}}].\n")

    def check(self):
        words = [self.binary, "config", "check", "--rabbitmq-server", "--verbose"]
        done = subprocess.run(words, env=self.environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        return done.returncode, done.stdout + done.stderr

    def admits(self, identity, version):
        """Whether a TLS 1.2 handshake succeeds, or one of TLS 1.3 gets past the server's choice of version."""
        context = self.authority.trust(identity)
        context.check_hostname, context.minimum_version, context.maximum_version = False, version, version
        with socket.create_connection(("127.0.0.1", self.port), DEADLINE_S) as plain:
            try:
                context.wrap_socket(plain).close()
            except (ssl.SSLError, ConnectionError):
                return False
        return True


@pytest.fixture
def files(pytestconfig, tmp_path):
    return Files(tmp_path, pytestconfig.getoption("--binary"))


def test_listener_has_the_versions_of_the_file_and_admits_only_its_authority(files, tmp_path):
    files.options("{verify, verify_none}, {versions, ['tlsv1.2', 'tlsv1.3']}", "{verify, verify_none}, {versions, ['tlsv1.2']}")
    # A node that waits for its peer keeps one listener open.
    with files.conf.open("a") as conf:
        conf.write(f"cluster_formation.classic_config.nodes.1 = rabbit@127.0.0.1\ncluster_formation.classic_config.nodes.2 = absent@127.0.0.1:{free_port()}\n")
    with subprocess.Popen(["rabbitmq-server"], executable=files.binary, env=files.environment) as server:
        try:
            until(lambda: listens(files.port), "the inter-node port is open")
            assert files.admits(files.identity, ssl.TLSVersion.TLSv1_2)
            assert not files.admits(files.identity, ssl.TLSVersion.TLSv1_3)
            assert not files.admits(None, ssl.TLSVersion.TLSv1_2)
            assert not files.admits(Authority(tmp_path / "other", "cluster").server(), ssl.TLSVersion.TLSv1_2)
        finally:
            server.kill()


def test_node_prefers_the_cipher_that_lasts_with_tls_1_2(files):
    """rustls ends a TLS 1.2 connection with AES-GCM after 2^24 records."""
    files.options(*["{verify, verify_none}, {versions, ['tlsv1.2']}"] * 2)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*files.identity)
    context.options &= ~ssl.OP_CIPHER_SERVER_PREFERENCE
    with socket.create_server(("127.0.0.1", 0)) as peer:
        peer.settimeout(DEADLINE_S)
        with files.conf.open("a") as conf:
            conf.write(f"cluster_formation.classic_config.nodes.1 = rabbit@127.0.0.1\ncluster_formation.classic_config.nodes.2 = peer@127.0.0.1:{peer.getsockname()[1]}\n")
        with subprocess.Popen(["rabbitmq-server"], executable=files.binary, env=files.environment) as server:
            try:
                with context.wrap_socket(peer.accept()[0], server_side=True) as stream:
                    assert stream.version() == "TLSv1.2" and "CHACHA20" in stream.cipher()[0]
            finally:
                server.kill()


def test_each_side_keeps_the_checks_that_it_asks_for(files):
    with files.conf.open("a") as conf:
        conf.write("cluster_formation.classic_config.nodes.1 = rabbit@127.0.0.1\n")
    none = "{verify, verify_none}"
    for server, client, is_valid in (none, none, True), (PEER, none, False), (none, PEER, False), (none, "", False):
        files.options(server, client)
        code, report = files.check()
        assert (code == 0, "reject this certificate" in report) == (is_valid, not is_valid), report


def test_restrictions_of_both_sides_become_settings(files):
    https = "{customize_hostname_check, [{match_fun, public_key:pkix_verify_hostname_match_fun(https)}]}"
    ciphers = '"ECDHE-ECDSA-AES256-GCM-SHA384"'
    crl = f'{{crl_check, peer}}, {{crl_cache, {{ssl_crl_hash_dir, {{internal, [{{dir, "{files.folder}"}}]}}}}}}'
    files.options(f'{PEER}, {{depth, 10}}, {{ciphers, ["TLS_AES_128_GCM_SHA256", {ciphers}]}}, {crl}', f"{https}, {{depth, 2}}, {{ciphers, [{ciphers}]}}")
    code, report = files.check()
    for line in "depth = 2", "ciphers.1 = ECDHE-ECDSA-AES256", "crl_check = peer", "check_hostname = true", "check_purpose = true":
        assert code == 0 and f"cluster.ssl_options.{line}" in report, report
    assert f".path = {files.folder}" in report and "ciphers.2" not in report and "Ignored: none" in report


def test_options_on_the_command_line_count_too(files):
    pairs = f"server_certfile {files.identity[0]} server_keyfile {files.identity[1]} -ssl_dist_opt client_cacertfile {files.authority.pem}"
    files.environment[FLAGS] = f"-proto_dist inet6_tls -ssl_dist_opt {pairs} -crypto fips_mode true"
    code, report = files.check()
    assert code == 0 and f"cluster.ssl_options.cacertfile = {files.authority.pem}" in report and "not FIPS-validated" in report, report


def test_options_that_cannot_be_followed_stop_the_start(files):
    assert files.check()[0] == 1
    for server, client, named in [
        ("{verify_fun, {fun pin:check/3, []}}", "", "`verify_fun`"),
        ("{signature_algs, [ed25519]}", "", "`signature_algs`"),
        ("", "{customize_hostname_check, [{match_fun, fun own:match/2}]}", "`customize_hostname_check`"),
        ("", '{server_name_indication, "pinned"}', "`server_name_indication`"),
        ("{verify, maybe}", "", "`verify`"),
        (f"{PEER}, {{verify, verify_none}}", "", "`verify` is given twice"),
        ("{versions, ['tlsv1.2']}", "{versions, ['tlsv1.3']}", "`versions` differs"),
        ("{versions, ['tlsv1.1']}", "", "names no version"),
        ("", "{depth", "line 2"),
    ]:
        files.options(server, client)
        code, report = files.check()
        assert code == 1 and named in report, report
    # A key that names no file does not turn TLS on.
    files.conf.write_text("cluster.ssl_options.password = x\n")
    for flags in "-proto_dist inet_tls", '"-proto_dist inet_tls"':
        files.environment[FLAGS] = flags
        assert files.check()[0] == 1
