"""The ways in which tools and operators spread a certificate, its key and its issuers over files."""

import re
import socket
import ssl
import subprocess
import threading
from http.server import ThreadingHTTPServer

import pytest
from harness import management
from harness.authority import Authority
from harness.certificates import certify, greeter, openssl, replace
from harness.cluster import ctl
from harness.federation import federate, until
from harness.protocols import start_with_protocols
from harness.servers import StartFailed, free_port
from test_outgoing_tls import Allow, set_shovel

pytestmark = pytest.mark.leveret_only

HOST = "127.0.0.1"
CHAIN = ["leaf", "issuing", "policy"]

# The blocks of certfile, keyfile and cacertfile, and the chain that a listener sends.
LAYOUTS = {
    "certbot-cert": ("leaf", "key", "issuing policy", CHAIN),
    "certbot-fullchain": ("leaf issuing policy", "key", "", CHAIN),
    "cert-manager": ("leaf issuing policy", "sec1", "root", CHAIN),
    "cert-manager-combined": ("sec1 leaf issuing policy", "", "root", CHAIN),
    "vault": ("leaf", "sec1", "issuing policy root", CHAIN),
    "vault-bundle": ("sec1 leaf issuing", "", "issuing policy root", CHAIN),
    "kolla": ("leaf", "leaf key", "other root policy issuing", CHAIN),
    "unordered": ("policy issuing leaf issuing leaf", "key", "", CHAIN),
    "ec-parameters": ("leaf", "parameters sec1", "issuing policy", CHAIN),
    "key-without-public-half": ("leaf", "bare", "issuing policy", CHAIN),
    "rekeyed-ca": ("leaf", "key", "namesake issuing policy", CHAIN),
    "expired-in-ca-file": ("leaf", "key", "expired issuing policy", CHAIN),
    "expired-in-certfile": ("leaf expired", "key", "issuing policy", CHAIN),
    "cross-signed": ("leaf issuing policy cross", "key", "root", [*CHAIN, "cross"]),
    "cross-signed-ca-file": ("leaf", "key", "root cross policy issuing", [*CHAIN, "cross"]),
}


class Hierarchy:
    """A certificate below two intermediate CAs. The CA `other` has cross-signed the root."""

    def __init__(self, folder):
        root, other, policy, issuing = (Authority(folder / name, name) for name in ("root", "other", "policy", "issuing"))
        leaf, key = issuing.server()
        self.root, self.other, self.issuing, self.key = root, other, issuing, key
        self.blocks = {
            "root": root.pem.read_text(),
            "other": other.pem.read_text(),
            "cross": certify(other, root),
            "policy": certify(root, policy),
            "issuing": certify(policy, issuing),
            "expired": certify(policy, issuing, has_expired=True),
            "namesake": certify(policy, Authority(folder / "namesake", "issuing")),
            "leaf": leaf.read_text(),
            "key": key.read_text(),
            "sec1": openssl("ec", "-in", key),
            "bare": openssl("ec", "-in", key, "-no_public"),
            "parameters": openssl("ecparam", "-name", "prime256v1"),
        }

    def text(self, names):
        return "".join(self.blocks[name] for name in names.split())

    def write(self, folder, certfile, keyfile, cacertfile):
        """Writes the files that have blocks, and returns their paths by option."""
        given = {"certfile": certfile, "keyfile": keyfile, "cacertfile": cacertfile}
        paths = {option: folder / f"{option}.pem" for option, names in given.items() if names}
        for option, path in paths.items():
            replace(path, self.text(given[option]))
        return paths

    def sent(self, port):
        """The names of the certificates that a listener sends."""
        command = ["openssl", "s_client", "-showcerts", "-connect", f"{HOST}:{port}"]
        shown = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False).stdout
        names = {text: name for name, text in self.blocks.items()}
        return [names.get(block) for block in re.findall(r"-----BEGIN CERTIFICATE.*?END CERTIFICATE-----\n", shown, re.DOTALL)]


@pytest.fixture(scope="module")
def pki(authority, tmp_path_factory):
    return Hierarchy(tmp_path_factory.mktemp("hierarchy"))


def below(prefix, files):
    return {f"{prefix}.{option}": path for option, path in files.items()}


def listener(launch, files, **settings):
    """A node that has not started, and the port of its TLS listener."""
    port = free_port()
    return launch("layout", **{"listeners.ssl.1": f"{HOST}:{port}", **below("ssl_options", files), **settings}), port


def verifies(root, port):
    with socket.create_connection((HOST, port), timeout=60) as plain:
        try:
            root.trust().wrap_socket(plain, server_hostname=HOST).close()
        except ssl.SSLCertVerificationError:
            return False
    return True


@pytest.mark.parametrize("layout", LAYOUTS)
def test_listener_sends_the_whole_chain(launch, pki, tmp_path, layout):
    *blocks, chain = LAYOUTS[layout]
    node, port = listener(launch, pki.write(tmp_path, *blocks))
    with node.start():
        assert pki.sent(port) == chain
        assert verifies(pki.root, port)
        assert verifies(pki.other, port) == ("cross" in chain)


@pytest.mark.parametrize("verify", ["verify_none", "verify_peer"])
def test_every_listener_completes_its_chain(launch, pki, tmp_path, verify):
    files = pki.write(tmp_path, "key leaf", "", "issuing policy")
    ports = {service: free_port() for service in ("management", "prometheus", "web_amqp")}
    settings = {f"{service}.ssl.port": port for service, port in ports.items()} | below("ssl_options", files) | {"ssl_options.verify": verify}
    for service in ("management", "web_mqtt"):
        settings |= below(f"{service}.ssl", files)
    with (node := start_with_protocols(launch, settings, tls=True).server):
        ports |= {name: port for name, port in node.ports.items() if name.endswith("/ssl")}
        assert [name for name, port in ports.items() if not verifies(pki.root, port)] == []


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le"])
def test_files_from_windows_are_used_and_shown(launch, pki, tmp_path, encoding):
    files = pki.write(tmp_path, *LAYOUTS["vault"][:3])
    for path in files.values():
        path.write_text("\ufeff" + path.read_text().replace("-----\n-----", "-----\nBag Attributes\n-----"), encoding=encoding, newline="\r\n")
    node, port = listener(launch, files)
    with node.start():
        assert pki.sent(port) == CHAIN
        assert pki.blocks["leaf"] in ctl(node, "certificates")


@pytest.mark.parametrize(("option", "encoding"), [("certfile", "utf-16-le"), ("keyfile", "latin-1")])
def test_file_in_another_encoding_is_refused(launch, pki, tmp_path, option, encoding):
    files = pki.write(tmp_path, *LAYOUTS["vault"][:3])
    files[option].write_text("friendlyName: é\n" + files[option].read_text(), encoding=encoding)
    node, _ = listener(launch, files)
    with pytest.raises(StartFailed, match=f"{option}.pem: line 1 is not UTF-8; save the file as UTF-8"):
        node.start()


def test_reload_follows_a_linked_secret_and_the_ca_file(launch, pki, tmp_path):
    """Kubernetes replaces the link `..data`, through which each file of a secret is linked."""

    def publish(version, cacertfile):
        (tmp_path / version).mkdir()
        written = pki.write(tmp_path / version, "leaf", "key", cacertfile)
        (tmp_path / "..new").symlink_to(version)
        (tmp_path / "..new").rename(tmp_path / "..data")
        return {option: tmp_path / path.name for option, path in written.items()}

    files = publish("first", "root")
    for path in files.values():
        path.symlink_to(f"..data/{path.name}")
    node, port = listener(launch, files, **{"leveret.tls_reload_interval": 50})
    with node.start():
        assert not verifies(pki.root, port)
        publish("second", "issuing policy")
        until(lambda: verifies(pki.root, port), "the chain is complete")
        assert str(files["cacertfile"]) in ctl(node, "check_certificate_expiration", "--within", "5", code=69)
        replace(files["cacertfile"].resolve(), pki.blocks["issuing"][:100])
        until(lambda: "damaged PEM block" in node.log(), "the damaged CA file is refused")
        assert verifies(pki.root, port)


def test_depth_counts_the_path_and_not_what_a_client_sends(launch, pki, tmp_path):
    (tmp_path / "client").mkdir()
    client = pki.write(tmp_path / "client", "leaf expired policy policy issuing", "key", "")
    settings = {"ssl_options.verify": "verify_peer", "ssl_options.depth": 2, "ssl_options.versions.1": "tlsv1.2"}
    node, port = listener(launch, pki.write(tmp_path, *LAYOUTS["cert-manager"][:3]), **settings)
    context = pki.root.trust(tuple(client.values()))
    with node.start(), context.wrap_socket(socket.create_connection((HOST, port), timeout=60), server_hostname=HOST) as stream:
        assert stream.version() == "TLSv1.2"


@pytest.mark.parametrize("how", ["pkcs8 -topk8 -v1 PBE-MD5-DES", "ec -des"])
def test_key_that_openssl_1_0_has_encrypted(launch, pki, tmp_path, how):
    files = pki.write(tmp_path, "leaf issuing policy", "key", "")
    openssl(*how.split(), "-provider", "legacy", "-provider", "default", "-in", pki.key, "-passout", "pass:sesame", "-out", files["keyfile"])
    node, port = listener(launch, files, **{"ssl_options.password": "sesame"})
    with node.start():
        assert verifies(pki.root, port)


@pytest.mark.parametrize("verify", ["verify_none", "verify_peer"])
def test_clients_complete_their_chain(launch, pki, pytestconfig, tmp_path, verify):
    """The servers trust only the root, and require a certificate."""
    files = pki.write(tmp_path, "leaf key", "", "root policy issuing")
    query = "&".join(f"{option}={value}" for option, value in {**files, "verify": verify}.items())
    identity = pki.root.server()
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=pki.root.pem)
    context.load_cert_chain(*identity)
    context.verify_mode = ssl.CERT_REQUIRED
    with ThreadingHTTPServer((HOST, 0), Allow) as service:
        service.socket = context.wrap_socket(service.socket, server_side=True)
        threading.Thread(target=service.serve_forever, args=(0.01,), daemon=True).start()
        settings = {f"auth_http.{kind}_path": f"https://{HOST}:{service.server_port}/" for kind in ("user", "vhost", "resource", "topic")}
        settings |= {"auth_backends.1": "internal", "auth_backends.2": "http", "auth_http.http_method": "get", **below("auth_http.ssl_options", {**files, "verify": verify})}
        https = free_port()
        settings |= below("management.ssl", {"port": https, "certfile": identity[0], "keyfile": identity[1], "cacertfile": pki.root.pem})
        settings |= below("management.ssl", {"verify": "verify_peer", "fail_if_no_peer_cert": "true"})
        node = management.start(launch, "clients", **settings)
        with node.server, greeter(identity, pki.root.pem) as (shovel, shovel_calls), greeter(identity, pki.root.pem) as (upstream, upstream_calls):
            assert node.api.user("ann").get("/whoami").status == 200
            set_shovel(node.api, "out", f"{shovel}?{query}")
            assert node.api.put("/exchanges/%2F/fed", {"type": "fanout", "durable": True}).status == 201
            federate(node.api, "%2F", f"{upstream}?{query}")
            until(lambda: shovel_calls and upstream_calls, "both links connect")
            assert shovel_calls[0] and upstream_calls[0]
            command = [pytestconfig.getoption("--binary"), "ctl", "list_users", "--uri", f"https://guest:guest@{HOST}:{https}?{query}"]
            assert "guest" in subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
        service.shutdown()


@pytest.mark.parametrize(
    ("certfile", "cacertfile", "missing"),
    [
        ("leaf", "", None),
        ("leaf", "root", "CN=issuing"),
        ("leaf", "namesake expired policy root", "CN=issuing"),
        ("leaf issuing", "root", "CN=policy"),
        ("leaf", "issuing", None),
        ("policy issuing leaf", "root", None),
        ("leaf issuing policy", "", None),
    ],
)
def test_config_check_names_the_missing_issuer(pytestconfig, pki, tmp_path, certfile, cacertfile, missing):
    settings = {"listeners.ssl.1": 5671, **below("ssl_options", pki.write(tmp_path, certfile, "key", cacertfile))}
    command = [pytestconfig.getoption("--binary"), "config", "check", *(f"--set={key}={value}" for key, value in settings.items())]
    report = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True, cwd=tmp_path).stdout
    assert re.findall(r"chain is incomplete.*issuer `(.*?)`", report) == ([missing] if missing else [])
