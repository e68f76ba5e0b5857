"""Certificates and revocation lists as operators make them with openssl, and a TLS server to try them on."""

import contextlib
import socketserver
import ssl
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pika

from .authority import Authority
from .management import DEADLINE_S

Identity = tuple[Path, Path]
PASSWORD = "sesame"


def openssl(*words: object) -> str:
    done = subprocess.run(["openssl", *map(str, words)], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def ca_options(authority: Authority, more: str = "") -> tuple[object, ...]:
    """The start of an `openssl ca` command, with an empty database."""
    index, config = authority.folder / "index", authority.folder / "ca.cnf"
    index.write_text("")
    config.write_text(f"[ca]\ndefault_ca=own\n[own]\ndatabase={index}\ndefault_md=sha256\nunique_subject=no\npolicy=any\n{more}\n[any]\ncommonName=supplied\n")
    return "ca", "-batch", "-config", config, "-cert", authority.pem, "-keyfile", authority.key


def version_1(authority: Authority, name: str, *options: object, issuer: Identity | None = None) -> Identity:
    """A version 1 certificate. An intermediate `issuer` is appended to its file."""
    certificate, key = authority.sign(f"/CN={name}")
    ca, ca_key = issuer or (authority.pem, authority.key)
    rest = ("-in", certificate.with_suffix(".csr"), "-CA", ca, "-CAkey", ca_key, "-set_serial", authority.made, "-out", certificate, *options)
    openssl("x509", "-req", *rest)
    # From OpenSSL 3.2 on, version 1 has to be asked for.
    if "Version: 1" not in openssl("x509", "-in", certificate, "-text"):
        openssl("req", "-x509v1", "-config", "/dev/null", *rest)
    if issuer:
        certificate.write_text(certificate.read_text() + ca.read_text())
    return certificate, key


def expired(authority: Authority) -> Identity:
    """A certificate for 127.0.0.1 that expired in 2021."""
    certificate, key = authority.sign("/CN=127.0.0.1")
    dates = ("-startdate", "200101000000Z", "-enddate", "210101000000Z")
    openssl(*ca_options(authority, "rand_serial=yes"), *dates, "-outdir", authority.folder, "-in", certificate.with_suffix(".csr"), "-out", certificate)
    return certificate, key


def certify(parent: Authority, child: Authority, has_expired: bool = False) -> str:
    """A certificate in PEM by which `parent` makes `child` an intermediate CA."""
    request, extensions = child.folder / "ca.csr", child.folder / "ca.ext"
    extensions.write_text("basicConstraints=critical,CA:TRUE\n")
    openssl("x509", "-x509toreq", "-in", child.pem, "-signkey", child.key, "-out", request)
    dates = ("-startdate", "200101000000Z", "-enddate", "210101000000Z") if has_expired else ("-days", "30")
    return openssl(*ca_options(parent, "rand_serial=yes"), *dates, "-notext", "-extfile", extensions, "-outdir", parent.folder, "-in", request)


def revocation_list(authority: Authority, *revoked: Identity, numbered: bool = True, outdated: bool = False) -> str:
    """A list in PEM. It has version 1 unless it is `numbered`."""
    number = authority.folder / "number"
    if not number.exists():
        number.write_text("01\n")
    options = ca_options(authority, f"crlnumber={number}" if numbered else "")
    for certificate, _ in revoked:
        openssl(*options, "-revoke", certificate)
    dates = ("-crl_lastupdate", "200101000000Z", "-crl_nextupdate", "210101000000Z") if outdated else ("-crldays", "7")
    return openssl(*options, "-gencrl", *dates)


def replace(path: Path, text: str) -> None:
    """Replaces a file atomically with one that only its owner can read."""
    fresh = path.with_name(f".{path.name}")
    fresh.write_text(text)
    fresh.chmod(0o600)
    fresh.rename(path)


@contextlib.contextmanager
def greeter(identity: Identity, clients: Path | None = None, newest: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3) -> Iterator[tuple[str, list[bool]]]:
    """Starts AMQP handshakes over TLS. Yields its URI, and for each caller so far whether it sent the password."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.set_ciphers("DEFAULT:@SECLEVEL=0")
    context.maximum_version = newest
    context.load_cert_chain(*identity)
    if clients:
        context.load_verify_locations(clients)
        context.verify_mode = ssl.CERT_REQUIRED
    calls: list[bool] = []

    class Greet(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.settimeout(DEADLINE_S)
            try:
                with context.wrap_socket(self.request, server_side=True) as peer:
                    peer.recv(8)
                    peer.sendall(pika.frame.Method(0, pika.spec.Connection.Start(server_properties={})).marshal())
                    calls.append(PASSWORD.encode() in peer.recv(9000))
            except OSError:
                calls.append(False)

    with socketserver.TCPServer(("127.0.0.1", 0), Greet) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"amqps://link:{PASSWORD}@127.0.0.1:{server.server_address[1]}", calls
        finally:
            server.shutdown()
