"""A disposable host for tests of packages: an overlay of this machine's file system, with its own systemd.

It has its own mounts, processes, network, host name and control group, and its changes are kept in memory. This machine
stays as it is. Needs root.
"""

import functools
import os
import signal
import subprocess
from pathlib import Path
from typing import Self

from harness.federation import until
from harness.switches import missing_tool

DEADLINE_S = 300
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "LANG": "C.UTF-8", "DEBIAN_FRONTEND": "noninteractive"}

# Mounts the overlay in the current directory, and keeps its namespace until standard input closes. Only the units that
# a test enables start at a boot. A container image forbids starting services with policy-rc.d; a host does not.
MOUNT = """set -e
mount -t tmpfs -o mode=755 none "$PWD"; cd "$PWD"; mkdir upper work root cgroup
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work none root
cd root
mount -t tmpfs -o mode=755 none dev
for device in null zero full random urandom tty; do cp -a /dev/$device dev; done
mkdir dev/pts dev/shm; ln -s pts/ptmx dev/ptmx; ln -s /proc/self/fd dev/fd; ln -s fd/0 dev/stdin
mount -t devpts -o newinstance,ptmxmode=666 none dev/pts
mount -t tmpfs -o mode=755 none run
rm -rf usr/sbin/policy-rc.d etc/systemd/system/*.wants; mkdir -p etc/systemd/system
for unit in sysinit basic multi-user; do
    printf '[Unit]\\nWants=systemd-journald.service\\nAfter=systemd-journald.service\\n' >etc/systemd/system/$unit.target
done
for name in leveret rabbitmq; do rm -rf etc/$name var/lib/$name var/log/$name; done
rm -rf lib/systemd/system/sysinit.target.wants lib/systemd/system/multi-user.target.wants
rm -f etc/hostname etc/hosts; echo "$0" >etc/hostname; echo "127.0.0.1 localhost $0" >etc/hosts
cd ..; echo mounted; read -r _ || true
"""

# Starts process 1 in a new control group, and removes that group when the process has ended.
SUPERVISE = """set -e
mount -t cgroup2 none cgroup
group=cgroup$(sed -n 's/^0:://p' /proc/self/cgroup)/leveret-test-$$
mkdir "$group"
trap 'find "$group" -depth -type d -delete' EXIT
sh -c 'echo $$ >"$0/cgroup.procs" && exec unshare --mount --pid --net --uts --ipc --cgroup --kill-child sh -c "$1"' "$group" "$0"
"""

# Runs as process 1. pivot_root, unlike chroot, lets systemd give its units mount namespaces.
BOOT = """set -e
cd root; mount -t tmpfs -o mode=755 none run
mount -t proc none proc; mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro none sys; mount -t cgroup2 none sys/fs/cgroup
pivot_root . mnt; umount -l /mnt
hostname "$(cat /etc/hostname)"
exec env container=leveret-test /lib/systemd/systemd --unit=multi-user.target
"""


def systemd_below(pid: int) -> int:
    """Follows the first children of a process. Returns 0 if none of them is systemd."""
    try:
        while Path(f"/proc/{pid}/comm").read_text() != "systemd\n":
            pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])
    except (OSError, IndexError):
        return 0
    return pid


class Machine:
    """The host. `build` works on it as on an image, and `run` works on it after `boot`."""

    def __init__(self, folder: Path, name: str = "one") -> None:
        if os.geteuid() != 0:
            missing_tool("creating a namespace needs root")
        folder.mkdir(parents=True)
        self.mounts = subprocess.Popen(["unshare", "--mount", "sh", "-c", MOUNT, name], cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.mounts.stdout and self.mounts.stdout.readline() == b"mounted\n"
        self.enter_mounts = ["nsenter", f"--target={self.mounts.pid}", "--mount", "--wd"]
        self.root = Path(f"/proc/{self.mounts.pid}/cwd/root")
        self.booted: subprocess.Popen[bytes] | None = None
        self.pid = 0

    def build(self, script: str, *, online: bool = False) -> str:
        """Runs a script without systemd. With `online`, it has this machine's network, for downloads by apt."""
        namespaces = ["unshare", "--mount-proc=root/proc", "--pid", "--kill-child", *([] if online else ["--net"])]
        proxies = {name: value for name, value in os.environ.items() if online and name.lower().endswith("_proxy")}
        return self._execute([*self.enter_mounts, *namespaces, "chroot", "root"], script, 0, proxies)

    def boot(self) -> Self:
        """Starts systemd, after a power cut if it runs, and waits until it has started the enabled units."""
        if not Path("/lib/systemd/systemd").exists():
            missing_tool("systemd is not installed")
        self.power_off()
        command = [*self.enter_mounts, "unshare", "--mount", "sh", "-c", SUPERVISE, BOOT]
        self.booted = subprocess.Popen(command, env=ENVIRONMENT, stdin=subprocess.DEVNULL)
        self.pid = until(functools.partial(systemd_below, self.booted.pid), "systemd runs")
        until(lambda: self.run("systemctl is-active multi-user.target", None) == "active\n", "the boot ends")
        return self

    def run(self, script: str, code: int | None = 0) -> str:
        """Runs a script as root and returns both of its streams. Any exit code will do if `code` is None."""
        return self._execute(["nsenter", f"--target={self.pid}", "--all"], script, code, {})

    def _execute(self, prefix: list[str], script: str, code: int | None, variables: dict[str, str]) -> str:
        command = [*prefix, "bash", "-ec", script]
        done = subprocess.run(command, env=ENVIRONMENT | variables, input="", stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                              text=True, timeout=DEADLINE_S, check=False)
        assert code in (None, done.returncode), f"{script}: {done.returncode}\n{done.stdout}"
        return done.stdout

    def power_off(self) -> None:
        if self.booted is not None:
            if self.booted.poll() is None:
                os.kill(self.pid or self.booted.pid, signal.SIGKILL)
            self.booted.wait()
            self.booted, self.pid = None, 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.power_off()
        self.mounts.communicate()
