"""Hosts for the manual's set-up: each has a network namespace, and an `/etc` and a `/var/lib` of its own.

Two scripts stand in for programs that need a booted system. `ssh` enters a host's namespaces, and
`systemctl restart` runs a service's command, for Leveret that of the packaged unit as its user.
"""

import contextlib
import os
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from harness.paths import ROOT
from network import Network, ip

PACKAGING = ROOT / "broker/packaging"
SERVICE_ID = 64001
PROXY_ID = 64002
TIMEOUT_S = 120

SSH = """#!/bin/sh
pid=$(cat {folder}/"${{1#root@}}"/pid) || exit 255
shift
exec nsenter --target "$pid" --mount --net sh -c "$*"
"""
SYSTEMCTL = """#!/bin/sh
[ "$1" = restart ] || exit 1
for unit; do :; done
cd /var/lib
[ ! -e $unit.pid ] || kill "$(cat $unit.pid)" 2>/dev/null
flock $unit.lock true
case $unit in
leveret) set -- setpriv --reuid leveret --regid leveret --clear-groups {leveret} ;;
haproxy) set -- haproxy -db -f /etc/haproxy/haproxy.cfg ;;
prometheus) set -- prometheus --config.file=/etc/prometheus/prometheus.yml ;;
esac
flock --no-fork $unit.lock "$@" </dev/null >>$unit.log 2>&1 &
echo $! >$unit.pid
"""
# Prints a line once the host is ready, and then keeps its mount namespace alive.
BOOT = 'mount --bind "$1" var/bin/leveret && mount --rbind var /var/lib && mount --bind etc /etc && echo && exec cat'


class Hosts:
    """Hosts that know each other by these names."""

    def __init__(self, names: Sequence[str], folder: Path, binary: str) -> None:
        self.folder = folder
        self.network = Network(len(names))
        self.addresses = dict(zip(names, self.network.addresses, strict=True))
        self.environment = {"PATH": f"/var/lib/bin:{os.environ['PATH']}"}
        self.keepers: dict[str, subprocess.Popen[bytes]] = {}
        try:
            for name, namespace in zip(names, self.network.namespaces, strict=True):
                self.boot(name, namespace, Path(binary).resolve())
        except BaseException:
            self.close()
            raise

    def boot(self, name: str, namespace: str, binary: Path) -> None:
        root = self.folder / name
        for directory in ("etc/ssl", "etc/haproxy", "etc/prometheus", "var/bin", "home"):
            (root / directory).mkdir(parents=True)
        unit = re.findall("^ExecStart=/usr/bin/(.+)$", (PACKAGING / "leveret.service").read_text(), re.MULTILINE)
        for path, text in {
            "etc/hosts": "127.0.0.1 localhost\n" + "".join(f"{address} {host}\n" for host, address in self.addresses.items()),
            "etc/nsswitch.conf": "hosts: files\n",
            "etc/resolv.conf": "",
            "etc/passwd": f"root:x:0:0::/:/bin/sh\nleveret:x:{SERVICE_ID}:{SERVICE_ID}::/var/lib/leveret:/bin/false\nhaproxy:x:{PROXY_ID}:{PROXY_ID}::/:/bin/false\n",
            "etc/group": f"root:x:0:\nleveret:x:{SERVICE_ID}:\nhaproxy:x:{PROXY_ID}:\n",
            "var/bin/ssh": SSH.format(folder=shlex.quote(str(self.folder))),
            "var/bin/systemctl": SYSTEMCTL.format(leveret=unit[0]),
            "var/bin/leveret": "",
        }.items():
            (root / path).write_text(text)
            (root / path).chmod(0o755)
        shutil.copy("/etc/ld.so.cache", root / "etc")
        command = ["nsenter", f"--net=/run/netns/{namespace}", "unshare", "--mount", "sh", "-c", BOOT, "sh", str(binary)]
        self.keepers[name] = keeper = subprocess.Popen(command, cwd=root, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert keeper.stdout and keeper.stdout.readline(), f"{name} has no mount namespace"
        (root / "pid").write_text(str(keeper.pid))

    def install_package(self, name: str) -> None:
        """Leaves the host as the Debian package does: with a running standalone node."""
        self.run(name, "install -d -m 750 -g leveret /etc/leveret && install -d -m 750 -o leveret -g leveret /var/lib/leveret")
        self.run(name, f"install -m 644 {shlex.quote(str(PACKAGING / 'leveret.conf'))} /etc/leveret && systemctl restart leveret")

    def home(self, name: str) -> Path:
        return self.folder / name / "home"

    def prefix(self, name: str) -> list[str]:
        """The words that run a command on a host, in its home directory."""
        return ["nsenter", f"--target={self.keepers[name].pid}", "--mount", "--net", "env", f"--chdir={self.home(name)}"]

    def attempt(self, name: str, script: str) -> subprocess.CompletedProcess[str]:
        command = [*self.prefix(name), "bash", "-euo", "pipefail", "-c", script]
        return subprocess.run(command, env=self.environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)

    def run(self, name: str, script: str) -> str:
        """Returns the output of a script that must succeed."""
        done = self.attempt(name, script)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def node_pid(self, name: str) -> int:
        return int((self.folder / name / "var/leveret.pid").read_text())

    def close(self) -> None:
        for namespace in self.network.namespaces:
            for pid in ip("netns", "pids", namespace).split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
        for keeper in self.keepers.values():
            keeper.communicate()
        self.network.close()
        for log in sorted(self.folder.glob("*/var/*.log")):
            print(f"--- {log}\n{log.read_text(errors='replace')[-3000:]}")
