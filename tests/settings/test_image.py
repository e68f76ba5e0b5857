"""The image's entry point and files, below SYS_PREFIX in a mount namespace. No container runtime takes part."""

import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

import pika
import pytest
from harness.paths import ROOT
from harness.servers import free_port
from harness.switches import missing_tool

IMAGE = ROOT / "broker/packaging/image"
DEADLINE_S = 60
# The mount table shows no `volumes/` before the name if Docker's volumes have their own file system.
ANONYMOUS = "5f" * 32 + "/_data"


class Container:
    """The image's file system. `volumes` maps a directory of /var/lib to the name of its volume."""

    def __init__(self, folder, binary):
        self.folder, self.root, self.port, self.process = folder, folder / "root", free_port(), None
        shutil.copytree(IMAGE, self.root)
        self.bin = self.root / "usr/local/bin"
        # The user rabbitmq may not be able to reach the checkout.
        shutil.copy(binary, self.bin / "leveret")
        for name in ("rabbitmq-server", "rabbitmq-diagnostics"):
            (self.bin / name).symlink_to("leveret")
        listeners = f"listeners.tcp.default = 127.0.0.1:{self.port}\nmanagement.tcp = none\nprometheus.tcp = none\n"
        for path in ("etc/leveret/leveret.conf", "usr/share/leveret/leveret.conf", "etc/rabbitmq/rabbitmq.conf"):
            self.write(path, listeners)
        self.write("etc/passwd", "root:x:0:0::/root:/bin/sh\nrabbitmq:x:999:999::/var/lib/rabbitmq:/bin/sh\n")
        self.write("etc/group", "root:x:0:\nrabbitmq:x:999:\n")

    def write(self, path, text):
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        with (self.root / path).open("a") as file:
            file.write(text)

    def start(self, mounted, *command, **variables):
        """Runs the entry point as root. The user has mounted /var/lib/`mounted`; the runtime mounts the other volume."""
        mounts = [f"mount --bind {self.root}/etc/{name} /etc/{name}" for name in ("passwd", "group")]
        for name in ("rabbitmq", "leveret"):
            source = self.folder / ("volume" if name == mounted else ANONYMOUS)
            for path in (source, self.root / "var/lib" / name):
                path.mkdir(parents=True, exist_ok=True)
            mounts.append(f"mount --bind {source} {self.root}/var/lib/{name}")
        self.environment = {"PATH": f"{self.bin}:/usr/sbin:/usr/bin:/sbin:/bin", "SYS_PREFIX": str(self.root), **variables}
        words = ["unshare", "--mount", "sh", "-c", " && ".join([*mounts, 'exec "$@"']), "sh", "docker-entrypoint.sh"]
        with (self.folder / "log").open("ab") as log:
            self.process = subprocess.Popen([*words, *(command or ["start-node"])], env=self.environment, cwd="/", stdout=log, stderr=log)

    def log(self):
        return (self.folder / "log").read_text(errors="replace")

    def await_start(self):
        deadline = time.monotonic() + DEADLINE_S
        while "Server startup complete" not in self.log():
            assert self.process.poll() is None and time.monotonic() < deadline, self.log()
            time.sleep(0.02)

    def printed_login(self):
        self.await_start()
        (login,) = re.findall(r"Created the user '(\w+)' with the password (\w{32})\n", self.log())
        return login

    def connect(self, user="guest", password="guest"):
        self.await_start()
        return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", self.port, credentials=pika.PlainCredentials(user, password)))

    def check_health(self):
        """Runs the image's HEALTHCHECK, which does not pass through the entry point."""
        words = ["nsenter", "--mount", "--target", str(self.process.pid), self.bin / "rabbitmq-diagnostics", "check_readiness"]
        subprocess.run(words, env=self.environment, check=True, timeout=DEADLINE_S)

    def stop(self):
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(DEADLINE_S) == 0
        (self.folder / "log").unlink()


@pytest.fixture
def container(pytestconfig):
    if os.geteuid() != 0 or not shutil.which("setpriv"):
        missing_tool("the image's entry point needs root, unshare and setpriv")
    with tempfile.TemporaryDirectory(prefix="leveret-image-") as name:
        Path(name).chmod(0o755)
        made = Container(Path(name), pytestconfig.getoption("--binary"))
        yield made
        if made.process and made.process.poll() is None:
            made.process.kill()
            made.process.wait()


@pytest.mark.leveret_only
def test_default_command_takes_rabbitmqs_variables_files_and_volume(container):
    container.write("etc/rabbitmq/conf.d/20-own.conf", "channel_max = 7\n")
    container.start("rabbitmq", RABBITMQ_DEFAULT_USER="app", RABBITMQ_DEFAULT_PASS="secret")
    with container.connect("app", "secret") as connection:
        assert connection._impl.params.channel_max == 7
    with pytest.raises(pika.exceptions.ProbableAuthenticationError):
        container.connect()
    (journal,) = (container.folder / "volume/mnesia").glob("rabbit@*/journal")
    assert journal.stat().st_uid == 999
    container.check_health()


@pytest.mark.leveret_only
def test_volume_of_leveret_server_opens_under_the_default_command(container):
    root = container.root
    container.start("leveret", "leveret", "server", "--config", f"{root}/etc/leveret/leveret.conf", "--data-dir", f"{root}/var/lib/leveret")
    with container.connect() as connection:
        connection.channel().queue_declare("kept", durable=True)
    container.stop()
    container.start("leveret")
    with container.connect() as connection:
        connection.channel().queue_declare("kept", passive=True)


@pytest.mark.leveret_only
def test_empty_volume_at_var_lib_leveret_gets_the_data(container):
    container.start("leveret")
    container.connect(*container.printed_login()).close()
    assert (container.folder / "volume/journal").is_dir()


@pytest.mark.leveret_only
def test_customised_leveret_conf_is_followed(container):
    container.write("etc/leveret/leveret.conf", "default_user = own\n")
    container.start("leveret")
    container.connect("own").close()
    assert (container.folder / "volume/journal").is_dir()


@pytest.mark.leveret_only
def test_customised_leveret_conf_does_not_put_the_data_outside_the_volume(container):
    container.write("etc/leveret/leveret.conf", "default_user = own\n")
    container.start("rabbitmq")
    assert container.process.wait(DEADLINE_S) == 1
    assert "outside the volume" in container.log()


@pytest.mark.leveret_only
@pytest.mark.parametrize("name", ["RABBITMQ_DEFAULT_PASS_FILE", "RABBITMQ_SSL_VERIFY"])
def test_variable_that_would_be_ignored_stops_the_start(container, name):
    container.start("rabbitmq", **{name: "set"})
    assert container.process.wait(DEADLINE_S) == 1
    assert name in container.log()
