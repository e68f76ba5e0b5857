"""The contents of the image and of the Debian package, as far as they can be checked without building either."""

import os
import platform
import re
import shutil
import signal
import subprocess
from pathlib import Path

import pytest
from harness.machine import Machine
from harness.markdown import dead_links
from harness.paths import ROOT
from harness.switches import missing_tool

pytestmark = pytest.mark.leveret_only

PACKAGING = ROOT / "broker/packaging"


def test_installed_pages_have_no_dead_links(tmp_path):
    subprocess.run([PACKAGING / "stage-docs", tmp_path], check=True)
    assert "](reference/configuration.md)" in (tmp_path / "README.md").read_text()
    assert dead_links(tmp_path) == []


def test_packaged_files_name_installed_pages(tmp_path):
    subprocess.run([PACKAGING / "stage-docs", tmp_path], check=True)
    for file in "leveret.conf", "leveret.service":
        (page,) = re.findall(r"/usr/share/doc/leveret/(\S+)", (PACKAGING / file).read_text())
        assert (tmp_path / page).is_file()


def test_image_installs_ca_certificates():
    last_stage = (PACKAGING / "Dockerfile").read_text().rpartition("\nFROM ")[2]
    assert re.search(r"^RUN .*apt-get install [^&]*ca-certificates", last_stage, re.MULTILINE)


def test_unit_allows_log_files():
    assert {"LogsDirectory=leveret", "ReadWritePaths=-/var/log"} <= set((PACKAGING / "leveret.service").read_text().splitlines())


def test_unit_allows_what_the_node_reads_and_calls():
    lines = (PACKAGING / "leveret.service").read_text().splitlines()
    assert "SystemCallFilter=@system-service mincore" in lines
    assert not [line for line in lines if line.startswith(("ProtectProc=", "ProcSubset="))]


def test_notices_cover_the_dependencies_of_the_binary(tmp_path):
    subprocess.run([PACKAGING / "write-notices", tmp_path / "notices"], check=True)
    text = (tmp_path / "notices").read_text()
    crates = set(re.findall(r"^(\S+) \d\S* \(", text, re.MULTILINE))
    assert {"tokio", "aws-lc-sys", "openraft", "libmimalloc-sys"} <= crates and not {"proptest", "lapin", "leveret-node"} & crates
    assert "Daan Leijen" in text and "Tokio Contributors" in text


def test_binary_has_small_allocator_pages_on_x86_64(pytestconfig):
    command = [pytestconfig.getoption("--binary"), "--version"]
    options = subprocess.run(command, env={"MIMALLOC_VERBOSE": "1"}, capture_output=True, text=True, check=True).stderr
    # mimalloc does not print the size of its slices, but this limit is a multiple of it.
    assert ("'arena_max_object_size': 524288 KiB" in options) == (platform.machine() == "x86_64")
    assert "'allow_thp': 0" in options


@pytest.fixture
def as_root():
    if os.geteuid() != 0:
        missing_tool("creating a namespace needs root")


# Runs a maintainer script with stand-ins for the programs that would change this machine.
IN_PRIVATE_MOUNTS = 'mount -t tmpfs none /run && mkdir -p /run/systemd/system && mount --bind "$0" /usr/sbin && PATH=$0:$PATH exec sh "$@"'


@pytest.mark.parametrize("is_allowed", [True, False])
@pytest.mark.parametrize(("script", "words", "action"), [("postinst", ["configure", "0.4.0"], "restart"), ("prerm", ["remove"], "stop")])
def test_maintainer_scripts_obey_policy_rc_d(as_root, tmp_path, script, words, action, is_allowed):
    calls = tmp_path / "calls"
    calls.touch()
    programs = dict.fromkeys(("groupadd", "useradd", "install", "chgrp", "chmod"), "true")
    programs |= {"policy-rc.d": f"exit {0 if is_allowed else 101}", "systemctl": f'echo "$*" >>{calls}; echo enabled'}
    for name, line in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / name).chmod(0o755)
    subprocess.run(["unshare", "--mount", "sh", "-c", IN_PRIVATE_MOUNTS, tmp_path, PACKAGING / "debian" / script, *words], check=True)
    assert (f"{action} leveret.service" in calls.read_text()) == is_allowed


@pytest.mark.parametrize("has_systemd", [True, False])
def test_first_installation_enables_the_unit_in_an_image(tmp_path, has_systemd):
    with Machine(tmp_path / "image") as image:
        shutil.copytree(PACKAGING / "debian", image.root / "scripts")
        image.build("mkdir -p /etc/leveret /lib/systemd/system" + ("" if has_systemd else "; rm -f /bin/systemctl /usr/bin/systemctl"))
        shutil.copy(PACKAGING / "leveret.service", image.root / "usr/lib/systemd/system")
        link = "/etc/systemd/system/multi-user.target.wants/leveret.service"
        image.build(f"/scripts/postinst configure ''; grep -q ExecStart {link}")
        image.build(f"rm {link}; /scripts/postinst configure 0.5.0; test ! -L {link}")


@pytest.mark.parametrize(("variables", "path", "is_refused"), [
    ("", "/var/lib/rabbitmq/mnesia/rabbit@old-name/schema.DAT", True),
    ("MNESIA_BASE=/srv/mq", "/srv/mq/rabbit@one/coordination", True),
    ("MNESIA_BASE=/srv/mq", "/var/lib/rabbitmq/mnesia/rabbit@one/quorum", True),
    ("RABBITMQ_MNESIA_DIR=/srv/mq", "/srv/mq/msg_stores", True),
    ("", "/var/lib/leveret/journal", True),
    ("", "/var/lib/rabbitmq/mnesia/rabbit@one/journal", False),
    ("", "/var/lib/rabbitmq/mnesia.old/rabbit@one/schema.DAT", False),
])
def test_rabbitmq_server_does_not_start_beside_the_data_of_another_broker(tmp_path, variables, path, is_refused):
    with Machine(tmp_path / "host") as host:
        shutil.copy(PACKAGING / "rabbitmq-server/run-tool", host.root / "run-tool")
        printed = host.build(f"""
            rm -f /usr/bin/leveret; id rabbitmq || useradd rabbitmq
            mkdir -p /etc/rabbitmq {path}; echo '{variables}' >/etc/rabbitmq/rabbitmq-env.conf
            install /usr/bin/id /usr/bin/leveret; ln -s run-tool /rabbitmq-server
            env LC_ALL=xx_XX.UTF-8 /rabbitmq-server -un || echo "exit code $?"
        """)
    assert "locale" not in printed
    if is_refused:
        assert os.path.dirname(path) in printed and printed.endswith("exit code 78\n")
    else:
        assert printed.splitlines()[-1] == "rabbitmq"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_first_process_of_a_container_ends_on_a_signal_during_its_start(as_root, pytestconfig, tmp_path, number):
    # The start waits while it reads its configuration from a pipe.
    os.mkfifo(config := tmp_path / "leveret.conf")
    server = [pytestconfig.getoption("--binary"), "server", "--config", config, "--data-dir", tmp_path / "data"]
    with subprocess.Popen(["unshare", "--pid", "--net", "--kill-child", *server]) as parent, config.open("w"):
        try:
            os.kill(int(Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text()), number)
            assert parent.wait(30) == 128 + number
        finally:
            parent.kill()
