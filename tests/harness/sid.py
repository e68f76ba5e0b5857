"""Unpacks RabbitMQ 4.3 and its Erlang from Debian sid into one folder, without root and without a chroot.

apt gets package lists and a status file of its own, so the machine's packages stay as they are. Erlang's programs need sid's C library,
so each is replaced by a script that starts it through sid's dynamic loader.
"""

import fcntl
import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path

from harness.programs import TOOLS, update_package_lists

PREFIX = TOOLS.resolve() / "rabbitmq43"
ERLANG = PREFIX / "usr/lib/erlang"
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
# Of the packages that RabbitMQ depends on, it runs with these. The others serve its service unit and its installation.
NEEDED = ("rabbitmq-", "erlang-", "libc6", "libgcc", "libstdc++", "libssl", "libtinfo", "libsystemd0", "libcap2", "libzstd", "zlib")


def output(*command: str, folder: Path | None = None) -> str:
    return subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, text=True, check=True).stdout


def mirror() -> str:
    """The address of the Debian archive that this machine uses."""
    query = ("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian")
    if not output(*query):
        update_package_lists()
    if not (addresses := output(*query).split()):
        raise FileNotFoundError("apt has no source for Debian's archive")
    return addresses[0]


def private_apt(folder: Path) -> list[str]:
    """Returns an apt-get command that knows only sid, and keeps its state in the folder."""
    (folder / "lists/partial").mkdir(parents=True)
    (folder / "status").touch()
    (folder / "sources.list").write_text(f"deb [signed-by={KEYRING} target=Packages] {mirror()} sid main\n")
    options = {
        "Dir::Etc::SourceList": folder / "sources.list",
        "Dir::Etc::SourceParts": "-",
        "Dir::State": folder,
        "Dir::State::status": folder / "status",
        "Dir::Cache": folder,
        "APT::Sandbox::User": "root",
    }
    return ["apt-get", "-qq", "--no-install-recommends", *(f"--option={name}={value}" for name, value in options.items())]


def unpack() -> None:
    with tempfile.TemporaryDirectory(dir=TOOLS) as name:
        folder = Path(name)
        apt = private_apt(folder)
        output(*apt, "update")
        plan = output(*apt, "install", "--simulate", "rabbitmq-server=4.3.*").splitlines()
        packages = [line.split()[1] for line in plan if line.startswith("Inst ")]
        output(*apt, "download", *(package for package in packages if package.startswith(NEEDED)), folder=folder)
        for archive in folder.glob("*.deb"):
            output("dpkg", "--extract", str(archive), str(PREFIX))


def relocate() -> None:
    loader = next(PREFIX.glob("usr/lib/*-linux-gnu/ld-linux*"))
    for program in [*ERLANG.glob("erts-*/bin/*"), *ERLANG.glob("bin/*"), *ERLANG.glob("lib/*/priv/bin/*")]:
        if program.is_symlink():
            continue
        content = program.read_bytes()
        if content.startswith(b"\x7fELF"):
            binary = program.rename(f"{program}.elf")
            start = shlex.join([str(loader), "--library-path", str(loader.parent)])
            program.write_text(f'#!/bin/sh\nexec {start} --argv0 "$0" {shlex.quote(str(binary))} "$@"\n')
            program.chmod(0o755)
        elif content.startswith(b"#!"):
            program.write_bytes(content.replace(b"/usr/lib/erlang", bytes(ERLANG)))


def install() -> None:
    """Installs RabbitMQ 4.3 under PREFIX, unless it is there."""
    TOOLS.mkdir(parents=True, exist_ok=True)
    with (TOOLS / "rabbitmq43.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (PREFIX / "complete").exists():
            shutil.rmtree(PREFIX, ignore_errors=True)
            unpack()
            relocate()
            (PREFIX / "complete").touch()
