"""Runs the commands of docs/clients/spring.md against three nodes with TLS, and kills each node in turn."""

import os
import re
import shutil
import signal
import subprocess
from contextlib import contextmanager, suppress

import pytest
from harness.authority import Authority
from harness.cluster import Cluster, ctl, rows
from harness.federation import until
from harness.manual import code_blocks, shell_block
from harness.paths import ROOT
from harness.programs import node_modules
from harness.servers import free_port, have
from harness.switches import missing_tool

pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(900)]

PAGE = ROOT / "docs/clients/spring.md"
PROGRAMS = {"java": "docs/examples/spring/Numbers.java", "js": "docs/course/javascript/tls.mjs"}
# A URL must escape these characters.
PASSWORD = "p@ss/w:rd"

@pytest.mark.parametrize("language", PROGRAMS)
def test_page_quotes_its_program(language):
    program = " ".join((ROOT / PROGRAMS[language]).read_text().split())
    quotes = [" ".join(quote.split()) for quote in code_blocks(PAGE, language)]
    assert quotes and [quote for quote in quotes if quote not in program] == []

@pytest.fixture(params=PROGRAMS)
def command(request, tmp_path):
    """Installs a program's libraries beside a copy of it, and returns the page's command that starts it."""
    program = PROGRAMS[request.param]
    folder = (tmp_path / program).parent
    shutil.copytree((ROOT / program).parent, folder, ignore=shutil.ignore_patterns("node_modules", "target"))
    install, start = shell_block(PAGE, program).splitlines()
    if request.param == "js":
        (folder / "node_modules").symlink_to(node_modules("amqplib"))
    elif not have("mvn"):
        missing_tool("Maven is not installed")
    elif (done := subprocess.run(["sh", "-c", install], cwd=tmp_path, capture_output=True, text=True, check=False)).returncode:
        missing_tool(f"Maven cannot get Spring AMQP: {done.stdout[:300]}")
    return start

@pytest.fixture
def nodes(pytestconfig, tmp_path):
    """Three nodes with a certificate for 127.0.0.1, and the files that `leveret init` would write for their clients."""
    authority = Authority(tmp_path / "leveret-init", "ca")
    shutil.copy(authority.pem, authority.folder / "ca.pem")
    (authority.folder / "app-password").write_text(PASSWORD)
    certificate, key = authority.sign("/CN=node", "subjectAltName=IP:127.0.0.1")
    settings = {"ssl_options.certfile": str(certificate), "ssl_options.keyfile": str(key), "default_user": "app", "default_pass": PASSWORD}
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path / "cluster", **settings)
    for node in cluster.nodes:
        node.settings["listeners.ssl.test"] = f"127.0.0.1:{free_port()}"
    try:
        yield cluster.start().nodes
    finally:
        cluster.close()

@contextmanager
def running(command, folder, addresses):
    """Runs the program, and gives its shell and a function that returns its output so far."""
    setup = re.sub(r"NODES=.*", f"NODES={','.join(addresses)}", shell_block(PAGE, "NODES="))
    log = folder / "output"
    with log.open("w") as output, subprocess.Popen(["sh", "-ec", setup + command], cwd=folder, stdout=output, stderr=output, start_new_session=True) as shell:
        try:
            yield shell, log.read_text
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            print(log.read_text())

def test_client_loses_nothing_while_each_node_is_killed(command, nodes, tmp_path):
    with running(command, tmp_path, [node.settings["listeners.ssl.test"] for node in nodes]) as (shell, output):

        def numbers(verb):
            assert shell.poll() is None, "the program has ended"
            return {int(number) for number in re.findall(rf"{verb} (\d+)\n", output())}

        def wait_for_progress():
            # One number may have been in flight already.
            wanted = set(range(1, len(numbers("Confirmed")) + 3))
            until(lambda: wanted <= numbers("Confirmed") & numbers("Received"), "further numbers are confirmed, and all have arrived")

        wait_for_progress()
        assert rows(nodes[0], "list_connections", "user", "ssl") == [{"user": "app", "ssl": True}]
        for node in nodes:
            ctl(node, "await_online_quorum_plus_one")
            node.kill()
            wait_for_progress()
            node.start()

def test_client_refuses_a_certificate_for_another_name(command, nodes, tmp_path):
    address = nodes[0].settings["listeners.ssl.test"].replace("127.0.0.1", "localhost")
    with running(command, tmp_path, [address]) as (_, output):
        until(lambda: re.search("No name matching localhost|ERR_TLS_CERT_ALTNAME_INVALID", output()), "the client refuses the node")
        assert "Confirmed" not in output()
