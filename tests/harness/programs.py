"""Provides the programs that tests need and this machine lacks, from Debian's packages.

A package that contains a system service is never installed. It is unpacked under `target/tools`, where it has no unit, no
user and no running process. A program that cannot be provided is left to its tests: see `switches.missing_tool`.
Run as a program, this module provides everything that needs no compiling.
"""

import fcntl
import functools
import hashlib
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterable
from pathlib import Path

from harness.paths import TARGET, TESTS

TOOLS = TARGET / "tools"
UNPACKED = TOOLS / "root"
ERLANG = UNPACKED / "usr/lib/erlang"
WRAPPERS = TOOLS / "bin"
RABBITMQ_4 = Path(os.environ.get("LEVERET_TEST_RABBITMQ_4", TOOLS / "rabbitmq4"))

# Programs and their packages, installed with apt-get if the user is root.
INSTALLED = {"ip": "iproute2", "nft": "nftables", "mkfs.btrfs": "btrfs-progs", **{name: name for name in ("chromium", "curl", "dnf", "faketime", "jq", "openssl", "pkg-config", "rpm", "rpmlint", "strace", "valgrind")}}
# Programs and their packages, unpacked with the dependencies that the machine lacks.
PRIVATE = {
    "epmd": "rabbitmq-server",
    "etcd": "etcd-server",
    "haproxy": "haproxy",
    "keepalived": "keepalived",
    "mosquitto_pub": "mosquitto-clients",
    "mosquitto_sub": "mosquitto-clients",
    "ocf-tester": "resource-agents",
    "prometheus": "prometheus",
    "promtool": "prometheus",
    "shellcheck": "shellcheck",
    "slapd": "slapd",
    "xmllint": "libxml2-utils",
}
# Programs that Debian lacks or has only in an old release, and their packages in conda-forge. They are provided only if micromamba is installed.
FROM_CONDA = {"actionlint": "actionlint=1.7.12", "consul": "consul", "helm": "kubernetes-helm", "mdbook": "mdbook=0.5.2", "npm": "nodejs=26"}
# Programs of npm packages, with their versions.
FROM_NPM = {"oauth2-mock-server": "oauth2-mock-server@9.4.0"}
# Libraries from npm, with their dependencies.
NPM_LIBRARIES = {
    "rhea": ["rhea@3.0.5", "debug@4.4.3", "ms@2.1.3"],
    "amqp-client": ["@cloudamqp/amqp-client@4.1.2"],
    "amqplib": ["amqplib@2.4.6"],
    "stream-js": ["rabbitmq-stream-js-client@1.0.0", "semver@7.8.6"],
}


def install_python_packages() -> None:
    """Installs the pinned packages into this interpreter's environment, unless it has these pins."""
    files = [TESTS / "requirements.txt", TESTS / "spec" / "requirements.txt"]
    pins = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()
    installed = Path(sys.prefix) / "pins"
    if not installed.exists() or installed.read_text() != pins:
        # Qpid Proton has no wheel for Linux. Unoptimised, its build takes a fraction of the time.
        headers = {"python3-dev": Path(sysconfig.get_path("include"), "Python.h"), "libssl-dev": Path("/usr/include/openssl")}
        missing = [package for package, path in headers.items() if not path.exists()] + ["pkg-config"] * (not shutil.which("pkg-config"))
        if missing and os.geteuid() == 0 and shutil.which("apt-get"):
            apt("install", "-y", *missing)
        pip = [sys.executable, "-m", "pip", "install", "-q", "--no-compile", "--disable-pip-version-check"]
        subprocess.run([*pip, *(f"--requirement={file}" for file in files)], env={"CFLAGS": "-O0 -g0", **os.environ}, check=True)
        installed.write_text(pins)


def provide(programs: Iterable[str]) -> None:
    """Puts the programs on this process's PATH where that is possible, and reports the others."""
    if str(WRAPPERS) not in os.environ["PATH"].split(os.pathsep):
        os.environ["PATH"] += f"{os.pathsep}{WRAPPERS}"
    for program in programs:
        if shutil.which(program):
            continue
        try:
            if program in PRIVATE:
                unpack(PRIVATE[program])
                if program == "epmd":
                    relocate_erlang()
                elif program == "ocf-tester":
                    relocate_ocf_tester()
                wrap(program)
            elif program in NPM_LIBRARIES:
                node_modules(program)
            elif program == "rabbitmq-4":
                install_rabbitmq_4()
            elif program == "rabbitmqadmin-2":
                build_rabbitmqadmin_2()
            elif program in FROM_CONDA:
                link_from_conda(program)
            elif program in FROM_NPM:
                link_from_npm(program)
            elif program == "chromium" and not shutil.which("dbus-daemon"):
                # Chromium depends on a session bus. The default one brings the system's D-Bus service with it.
                apt("install", "-y", "chromium", "dbus-x11")
            else:
                apt("install", "-y", INSTALLED[program])
        except (OSError, subprocess.CalledProcessError) as error:
            package = (INSTALLED | PRIVATE | FROM_CONDA | FROM_NPM).get(program, program)
            print(f"tests/run: cannot provide {program} (package {package}): {error}", file=sys.stderr, flush=True)
    rabbitmq = UNPACKED / "usr/lib/rabbitmq"
    if rabbitmq.is_dir():
        os.environ.setdefault("LEVERET_TEST_RABBITMQ", str(rabbitmq))


@functools.cache
def update_package_lists() -> None:
    if os.geteuid() == 0:
        subprocess.run(["apt-get", "-qq", "update"], check=False)


def apt(*words: str, folder: Path | None = None) -> str:
    update_package_lists()
    command = ["apt-get", "-qq", "--no-install-recommends", "-o", "DPkg::Lock::Timeout=300", *words]
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    return subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, check=True).stdout


def unpack(package: str) -> None:
    plan = apt("install", "--simulate", package).splitlines()
    packages = {package, *(line.split()[1] for line in plan if line.startswith("Inst "))}
    UNPACKED.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=TOOLS) as folder:
        apt("-o", "APT::Sandbox::User=root", "download", *packages, folder=Path(folder))
        for archive in Path(folder).glob("*.deb"):
            subprocess.run(["dpkg", "--extract", archive, UNPACKED], check=True)


def link_from_conda(program: str) -> None:
    prefix = TOOLS / program
    subprocess.run(["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", FROM_CONDA[program]], check=True)
    WRAPPERS.mkdir(exist_ok=True)
    for name in ("npm", "node") if program == "npm" else (program,):
        (WRAPPERS / name).symlink_to(prefix / "bin" / name)


def install_rabbitmq_4() -> None:
    """Installs RabbitMQ 4.2 from conda-forge, unless it is there. It stays off the PATH, which may have Debian's."""
    TOOLS.mkdir(parents=True, exist_ok=True)
    with (TOOLS / "rabbitmq4.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (RABBITMQ_4 / "bin/rabbitmq-server").exists():
            package = "rabbitmq-server=4.2.5"
            subprocess.run(["micromamba", "create", "-qy", "-p", RABBITMQ_4, "-c", "conda-forge", package], check=True)


def build_rabbitmqadmin_2() -> None:
    """Builds `rabbitmqadmin` 2 from crates.io, unless `RABBITMQADMIN_V2` names it. It stays off the PATH, which may have version 1."""
    prefix = TOOLS / "rabbitmqadmin"
    if "RABBITMQADMIN_V2" not in os.environ:
        # An unoptimised build is quicker. Its `import definitions` would fail a debug assertion of clap.
        profile = ["--debug", "--config=profile.dev.debug-assertions=false", "--config=profile.dev.debug=false"]
        subprocess.run(["cargo", "install", "--quiet", "--locked", *profile, "--root", prefix, "rabbitmqadmin@2.35.0"], check=True)
        os.environ["RABBITMQADMIN_V2"] = str(prefix / "bin/rabbitmqadmin")


def link_from_npm(program: str) -> None:
    provide(["npm"])
    prefix = TOOLS / program
    options = ["--ignore-scripts", "--no-audit", "--no-fund", "--prefix", str(prefix)]
    subprocess.run(["npm", "install", *options, FROM_NPM[program]], check=True)
    WRAPPERS.mkdir(exist_ok=True)
    (WRAPPERS / program).symlink_to(prefix / "node_modules" / ".bin" / program)


def node_modules(library: str) -> str:
    """Installs one of NPM_LIBRARIES unless it is there, and returns the NODE_PATH for it."""
    provide(["npm"])
    prefix = TOOLS / NPM_LIBRARIES[library][0]
    if not (prefix / "package-lock.json").exists():
        options = ["--ignore-scripts", "--no-audit", "--no-fund", "--prefix", str(prefix)]
        subprocess.run(["npm", "install", *options, *NPM_LIBRARIES[library]], check=True)
    return str(prefix / "node_modules")


def relocate_erlang() -> None:
    """Points Debian's `erl`, a script with a fixed root folder, at the unpacked files."""
    script = ERLANG / "bin" / "erl"
    script.write_text(script.read_text().replace("ROOTDIR=/usr/lib/erlang", f"ROOTDIR={shlex.quote(str(ERLANG))}"))
    wrap("erl")
    wrap("escript")


def relocate_ocf_tester() -> None:
    """Points `ocf-tester`, a script with fixed folders, at the unpacked files."""
    script = UNPACKED / "usr/sbin/ocf-tester"
    usr = shlex.quote(str(UNPACKED / "usr"))
    script.write_text(script.read_text().replace("DATADIR=/usr/share", f"DATADIR={usr}/share\nexport OCF_ROOT={usr}/lib/ocf"))


def wrap(program: str) -> None:
    """Writes a script that starts an unpacked program with the unpacked libraries."""
    folders = [ERLANG / "bin", UNPACKED / "usr/sbin", UNPACKED / "usr/bin"]
    path = shutil.which(program, path=os.pathsep.join(map(str, folders)))
    if path is None:
        raise FileNotFoundError(f"the package has no {program}")
    libraries = [*UNPACKED.glob("usr/lib/*-linux-gnu"), *UNPACKED.glob("lib/*-linux-gnu"), UNPACKED / "usr/lib"]
    command = shlex.join(["env", f"LD_LIBRARY_PATH={os.pathsep.join(map(str, libraries))}", path])
    WRAPPERS.mkdir(exist_ok=True)
    (WRAPPERS / program).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    (WRAPPERS / program).chmod(0o755)


if __name__ == "__main__":
    provide([*INSTALLED, *PRIVATE, *FROM_CONDA, *FROM_NPM, *NPM_LIBRARIES, "rabbitmq-4"])
