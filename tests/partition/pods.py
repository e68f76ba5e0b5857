"""A container without a runtime: the image's files as a read-only root, in a network namespace, run as user 999.

The host lends its /usr and libraries. The methods are the kubelet's part.
"""

import base64
import contextlib
import http.client
import os
import shlex
import shutil
import signal
import socket
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import network
import pika
from harness.federation import until
from harness.management import DEADLINE_S
from harness.paths import ROOT
from harness.switches import missing_tool

TOOLS = ("server", "diagnostics", "plugins", "queues", "upgrade")
BORROWED = ("usr", "bin", "sbin", "lib", "lib64", "etc/alternatives", "dev", "proc", "sys")
USER = 999
IMAGE_COMMAND = ("docker-entrypoint.sh", "start-node")


class Pod:
    """`volumes` lists the directories that the container may write to."""

    def __init__(self, root: Path, binary: str, address: str, namespace: str) -> None:
        self.root, self.binary, self.address, self.namespace = root, os.path.abspath(binary), address, namespace
        self.log_path = root.with_suffix(".log")
        self.process: subprocess.Popen[bytes] | None = None
        self.volumes = ["var/lib/rabbitmq"]
        self.environment = {"PATH": "/opt/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/var/lib/rabbitmq"}
        shutil.copytree(ROOT / "broker/packaging/image/etc", root / "etc")
        shutil.copytree(ROOT / "broker/packaging/image/usr/local/bin", root / "opt/bin")
        for name in ("rabbitmqctl", *(f"rabbitmq-{tool}" for tool in TOOLS)):
            (root / "opt/bin" / name).symlink_to("leveret")
        for path in ("/opt/bin/leveret", "/etc/leveret/leveret.conf", "/opt/share/leveret/leveret.conf"):
            self.write(path, "")
        # /usr is the host's, so the entry point finds the image's files in /opt.
        entry = root / "opt/bin/docker-entrypoint.sh"
        entry.write_text(entry.read_text().replace("/usr/share/", "/opt/share/"))
        self.write("/etc/hosts", "127.0.0.1 localhost\n")
        for path in (*BORROWED, "var/lib/leveret"):
            (root / path).mkdir(parents=True, exist_ok=True)

    def write(self, path: str, text: str) -> None:
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def inside(self, *command: str) -> list[str]:
        root = str(self.root)
        mounts = [["--bind", root, root], ["--bind", self.binary, f"{root}/opt/bin/leveret"]]
        mounts += [["--rbind", f"/{path}", f"{root}/{path}"] for path in BORROWED if Path("/", path).exists()]
        mounts += [["--bind", f"{root}/{path}", f"{root}/{path}"] for path in self.volumes]
        mounts.append(["-o", "remount,bind,ro", root])
        script = " && ".join([*(shlex.join(["mount", *words]) for words in mounts), 'exec "$@"'])
        user = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--groups=0", "--no-new-privs"]
        return ["ip", "netns", "exec", self.namespace, "sh", "-c", script, "sh", "chroot", root, *user, *command]

    def run(self, script: str, code: int | None = 0) -> subprocess.CompletedProcess[str]:
        """Runs a probe, a hook or `kubectl exec`. Any exit code will do if `code` is None."""
        for volume in self.volumes:
            (self.root / volume).mkdir(parents=True, exist_ok=True)
            os.chown(self.root / volume, USER, 0)
        words = self.inside("bash", "-c", script)
        done = subprocess.run(words, env=self.environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        assert code in (None, done.returncode), done.stdout + done.stderr
        return done

    def start(self, *command: str) -> None:
        assert self.run("touch /etc/leveret/new", 1).stderr
        with self.log_path.open("wb") as log:
            words = self.inside(*(command or IMAGE_COMMAND))
            self.process = subprocess.Popen(words, env=self.environment, stdout=log, stderr=log)

    def log(self) -> str:
        return self.log_path.read_text(errors="replace")

    def await_start(self) -> None:
        def has_started() -> bool:
            assert self.process and self.process.poll() is None, self.log()
            return "Server startup complete" in self.log()

        until(has_started, "the node has started")

    def stop(self) -> None:
        assert self.process
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(DEADLINE_S) == 0

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def is_open(self, port: int) -> bool:
        """Whether another host can connect to the port."""
        with socket.socket() as client:
            return client.connect_ex((self.address, port)) == 0

    def get(self, port: int, path: str, tls: bool = False, login: str = "") -> tuple[int, bytes]:
        """The status and the body. Like the kubelet, it does not verify the certificate."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        plain = http.client.HTTPConnection(self.address, port, timeout=DEADLINE_S)
        client = http.client.HTTPSConnection(self.address, port, timeout=DEADLINE_S, context=context) if tls else plain
        with contextlib.closing(client):
            headers = {"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"} if login else {}
            client.request("GET", path, headers=headers)
            answer = client.getresponse()
            return answer.status, answer.read()

    def connect(self, user: str, password: str) -> Any:
        credentials = pika.PlainCredentials(user, password)
        return pika.BlockingConnection(pika.ConnectionParameters(self.address, credentials=credentials))


@contextlib.contextmanager
def pods(folder: Path, binary: str, count: int) -> Iterator[list[Pod]]:
    """Pods on one network. None is started."""
    try:
        network.require()
    except network.Missing as reason:
        missing_tool(str(reason))
    net, made = network.Network(count), []
    try:
        made += [Pod(folder / f"pod{at}", binary, net.addresses[at], net.namespaces[at]) for at in range(count)]
        yield made
    finally:
        for pod in made:
            pod.kill()
            if pod.process:
                print(f"--- {pod.root.name}\n{pod.log()[-4000:]}")
        net.close()
