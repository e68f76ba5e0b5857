"""`config check` gives its verdict first, and fails exactly if a node of the same user does not start."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from harness.certificates import openssl
from harness.federation import until
from harness.servers import free_port, serves

pytestmark = pytest.mark.leveret_only

NOBODY = 65534


class Host:
    """The package's files below a prefix, with a certificate that a private CA has signed."""

    def __init__(self, binary, root):
        self.binary, self.root, self.port = binary, root, free_port()
        self.etc, self.data, self.logs = root / "etc/leveret", root / "var/lib/leveret", root / "var/log/leveret"
        for folder in self.etc / "conf.d", self.data, self.logs:
            folder.mkdir(parents=True)
        self.issue("ca", "-subj", "/CN=ca")
        self.issue("server", "-CA", self.etc / "ca.pem", "-CAkey", self.etc / "ca.key")
        (self.etc / "cookie").write_text("5b1e9c07d3a84f62b7e0")
        (self.etc / "cookie").chmod(0o600)
        (self.etc / "definitions.json").write_text('{"vhosts": [{"name": "/"}]}')
        (self.etc / "conf.d/more.conf").write_text("heartbeat = 30\n")
        peer = f"127.0.0.1:{free_port()}"
        self.settings = {
            "listeners.tcp.default": f"127.0.0.1:{self.port}",
            "listeners.ssl.default": f"127.0.0.1:{free_port()}",
            "management.tcp": "none",
            "prometheus.tcp": "none",
            "ssl_options.certfile": self.etc / "server.pem",
            "ssl_options.keyfile": self.etc / "server.key",
            "cluster.cookie_file": self.etc / "cookie",
            "cluster.listen": peer,
            "cluster.queue_groups": 1,
            "cluster_formation.classic_config.nodes.1": f"one@{peer}",
            "leveret.node_name": "one@127.0.0.1",
            "leveret.pid_file": self.data / "pid",
            "journal.segment_size_bytes": "1MiB",
            "load_definitions": self.etc / "definitions.json",
            "log.file": self.logs / "node.log",
        }
        self.configure()

    def issue(self, name, *options):
        key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", self.etc / f"{name}.key")
        leaf = ("-subj", "/CN=localhost", "-addext", "basicConstraints=CA:FALSE") if name == "server" else ()
        openssl("req", "-x509", *key, "-days", 365, "-out", self.etc / f"{name}.pem", *leaf, *options)

    def configure(self, **more):
        (self.etc / "leveret.conf").write_text("".join(f"{key} = {value}\n" for key, value in (self.settings | more).items()))

    def check(self, *words, code=0):
        """Both streams, in the order in which a terminal shows them."""
        command = [self.binary, "config", "check", *words]
        environment = {"SYS_PREFIX": str(self.root)}
        done = subprocess.run(command, env=environment, cwd=self.root, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=60, check=False)
        assert done.returncode == code, done.stdout
        return done.stdout

    def starts(self):
        """Whether a node of the user nobody starts as the package's unit starts it."""
        words = ["leveret", "server", "--config", self.etc / "leveret.conf", "--data-dir", self.data]
        # That user may be unable to reach the binary by its path.
        with open(self.binary, "rb") as program:
            options = {"executable": f"/proc/self/fd/{program.fileno()}", "pass_fds": [program.fileno()], "stdout": subprocess.DEVNULL}
            with subprocess.Popen(words, user=NOBODY, group=NOBODY, extra_groups=[], cwd=self.root, **options) as node:
                try:
                    until(lambda: node.poll() is not None or serves(self.port), "the node serves or exits")
                    return node.poll() is None
                finally:
                    node.terminate()


@pytest.fixture
def host(pytestconfig):
    # Other users cannot enter pytest's own folders.
    with tempfile.TemporaryDirectory() as root:
        os.chmod(root, 0o755)
        yield Host(os.path.abspath(pytestconfig.getoption("--binary")), Path(root))


def test_verdict_comes_first_and_the_report_fits_a_screen(host):
    report = host.check()
    assert report.startswith(f"The configuration in {host.etc}/leveret.conf is valid.\n\nWarnings: none\n") and report.count("\n") <= 24, report
    assert "heartbeat = 30" in host.check("--verbose")

    (host.etc / "server.key").write_text("no key")
    host.configure(**{"log.file": host.logs, "leveret.pid_file": host.root / "missing/pid"})
    verdict, *errors = host.check(code=1).partition("\n\n")[0].splitlines()
    assert verdict == "The configuration is not valid."
    assert [error.split(":")[0] for error in errors] == ["  log file", "  pid file", "  listeners.ssl"]


def test_no_file_is_not_called_valid(host):
    shutil.rmtree(host.etc)
    assert "nothing was checked" in host.check(code=1)
    for words in ["--data-dir", "data"], ["--rabbitmq-server"], ["--config", host.logs]:
        report = host.check(*words)
        assert report.startswith("No file was read.") and "valid" not in report, report
    assert host.check("--config", "missing.conf", code=1).startswith("The configuration is not valid.")


def test_certificate_that_names_its_issuers_address_needs_that_issuer(host):
    host.issue("server", "-CA", host.etc / "ca.pem", "-CAkey", host.etc / "ca.key", "-addext", "authorityInfoAccess=caIssuers;URI:http://ca.example/ca.der")
    assert "chain is incomplete" in host.check()


def test_files_that_a_node_starts_without_give_warnings(host):
    del host.settings["cluster_formation.classic_config.nodes.1"]
    (host.etc / "cookie").chmod(0o644)
    host.configure(**{"log.syslog": "true", "log.syslog.transport": "tls", "log.syslog.ssl_options.cacertfile": host.etc / "definitions.json"})
    report = host.check()
    assert "no other node can join" in report and "will not reach syslog" in report, report


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_files_are_checked_as_the_owner_of_the_data(host):
    for path in host.root.rglob("*"):
        os.chown(path, NOBODY, NOBODY)
    assert "is valid for the user nobody." in host.check().splitlines()[0]
    assert host.starts()
    read = [host.etc / name for name in ("server.key", "server.pem", "cookie", "definitions.json", "leveret.conf", "conf.d/more.conf")]
    for path in *read, host.logs / "node.log", host.logs, host.data, host.data / "journal/lock", host.data / "cluster":
        mode = path.stat().st_mode
        os.chown(path, 0, 0)
        path.chmod(mode & 0o700)
        # Without access to the directory, the owner of its journal still shows the user.
        report = host.check(code=1)
        assert report.startswith("The configuration is not valid for the user nobody.") and str(path) in report, report
        assert not host.starts(), path
        host.check("--user", "root")
        os.chown(path, NOBODY, NOBODY)
        path.chmod(mode)

    # A key is often readable only through a group.
    os.chown(host.etc / "server.key", 0, NOBODY)
    (host.etc / "server.key").chmod(0o640)
    host.check()
    assert "no such user" in host.check("--user", "no-such-user", code=1)
